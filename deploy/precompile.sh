#!/usr/bin/env bash
# Compiler wrapper that precompiles the C++ standard headers for RocksDB, whose 343 source files
# would otherwise each parse them again. ccache calls it on a cache miss; see deploy/prepare.sh.
set -euo pipefail
[[ ${OUT_DIR:-} && ${*: -1} == rocksdb/*.cc ]] || exec "$@"

# GCC only uses a precompiled header that was built with the same flags.
flags=()
for ((at = 2; at < $#; at++)); do
    case ${!at} in
        -o | -include) ((at++)) ;;
        *) flags+=("${!at}") ;;
    esac
done

header=$OUT_DIR/standard.h
(
    flock 9
    [[ ! -f $header ]] || exit 0
    printf '#include <%s>\n' algorithm array atomic chrono condition_variable deque functional \
        future list map memory mutex optional queue random set sstream string thread \
        unordered_map unordered_set variant vector >"$header"
    "$1" "${flags[@]}" -x c++-header "$header" -o "$header.new" && mv "$header.new" "$header.gch"
) 9>"$header.lock" || true

# This is only an optimisation, so it must never be the reason that a build fails.
"$1" -include "$header" "${@:2}" || exec "$@"
