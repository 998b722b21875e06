#!/usr/bin/env bash
# A C++ compiler wrapper that builds RocksDB in a few large units (a "unity build"), so that its
# headers and templates are compiled a few times instead of once for each of its 343 files.
#
# Cargo calls it for every file; see .cargo/config.toml. The call for the first file of a unit
# compiles the whole unit, and the calls for the other files produce empty objects.
set -euo pipefail

read -ra compiler <<<"${CXX:-c++}"
if [[ ${compiler[0]} != *ccache ]] && command -v ccache >/dev/null; then
    compiler=(ccache "${compiler[@]}")
fi
source=${*: -1}
[[ $source == rocksdb/*.cc ]] || exec "${compiler[@]}" "$@"

# Other projects share the crate's source, so patch copies of its files.
patch=$(dirname "${BASH_SOURCE[0]}")/rocksdb.patch
# The copies for an earlier version of the patch may still be there.
patched=$OUT_DIR/patched-$(cksum <"$patch" | cut -d ' ' -f 1)
copies=$(mktemp -d "$patched.XXXXXX")
sed -n 's|^+++ b/||p' "$patch" | (cd rocksdb && xargs cp --parents -t "$copies")
patch --quiet --force --fuzz=0 --strip=1 --directory="$copies" <"$patch" >&2 || {
    echo "unity.sh: cannot apply $patch; install \`patch\`, or update the file if RocksDB has changed" >&2
    exit 1
}
# Other calls may be reading the same files, so replace each in one step.
sed -n 's|^+++ b/||p' "$patch" | while read -r file; do
    mkdir -p "$patched/${file%/*}"
    mv "$copies/$file" "$patched/$file"
done
rm -r "$copies"

# Prints the path of a source file's patched copy, or else its own.
as_patched() {
    if [[ -f $patched/${1#rocksdb/} ]]; then echo "$patched/${1#rocksdb/}"; else echo "$1"; fi
}
set -- -I "$patched" "${@:1:$#-1}" "$(as_patched "$source")"

sources=rocksdb_lib_sources.txt
[[ -f $sources && -r /proc/meminfo ]] || exec "${compiler[@]}" "$@"

# Prints the machine's memory and the limits of this cgroup and its parents (v1 or v2), in bytes.
memory_limits() {
    local controller group
    awk '/^MemTotal:/ { printf "%.0f\n", $2 * 1024 }' /proc/meminfo
    while IFS=: read -r _ controller group; do
        [[ $controller == memory || -z $controller ]] || continue
        group=$group/
        while [[ $group ]]; do
            group=${group%/*}
            cat "/sys/fs/cgroup/$controller$group"/memory.{max,limit_in_bytes} 2>/dev/null || true
        done
    done </proc/self/cgroup
}

# Every call must arrive at the same units, so this looks at total memory and not at free memory.
memory=$(memory_limits | grep -x '[0-9]*' | sort -n | sed -n 1p)
megabytes_per_job=$((memory / 1000000 / ${NUM_JOBS:-1}))
# With GCC 12, one of 4 units needs about 2.2 GB, and one of 16 about 1.1 GB.
if ((megabytes_per_job >= 3000)); then
    units=4
elif ((megabytes_per_job >= 1500)); then
    units=16
else
    exec "${compiler[@]}" "$@"
fi

# Prints the files of the unit that begins with $source, or nothing if no unit begins there. Units
# are runs of neighbouring files, which share most headers, with about the same amount of code.
unit_files() {
    # The crate compiles its own copy of build_version.cc.
    sed '/build_version/d; s|^|rocksdb/|' "$sources" | xargs stat -c '%s %n' |
        awk -v units="$units" -v source="$source" '
            { file[NR] = $2; offset[NR] = total; total += $1 }
            END {
                for (i = 1; i <= NR; i++) {
                    unit = int(offset[i] * units / total)
                    if (!(unit in first)) first[unit] = file[i]
                    if (first[unit] == source) print file[i]
                }
            }'
}

flags=(-w)
while (($# > 1)); do
    case $1 in
        -o) object=$2 && shift ;;
        -c) ;;
        *) flags+=("$1") ;;
    esac
    shift
done

listed=$(unit_files)
[[ $listed ]] || exec "${compiler[@]}" "${flags[@]}" -o "$object" -c -x c++ /dev/null
mapfile -t files <<<"$listed"
work=$(mktemp -d "$object.XXXXXX")
trap 'rm -rf "$work"' EXIT

# Some headers are in the target directory. Removing their directories from the preprocessed source
# lets all target directories share one entry in ccache.
compile_unit() {
    printf '#include "%s"\n' "${files[@]#rocksdb/}" | "${compiler[@]}" "${flags[@]}" -E -x c++ - |
        sed -E 's|^(# [0-9]+ ")/.*/|\1|' >"$work/unit.ii" &&
        "${compiler[@]}" "${flags[@]}" -o "$object" -c "$work/unit.ii"
}

if ! compile_unit; then
    echo "unity.sh: the unit that begins with $source failed; compiling its files one by one" >&2
    for file in "${files[@]}"; do
        "${compiler[@]}" "${flags[@]}" -o "$work/${file//\//-}.o" -c "$(as_patched "$file")"
    done
    "${compiler[@]}" -r -nostdlib -o "$object" "$work"/*.o
fi
