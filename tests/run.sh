#!/usr/bin/env bash
# Installs what the build needs, and runs `cargo test` on the same build as the demo.
#
#   tests/run.sh [--no-install] [ARGUMENT ...]    passes the arguments to `cargo test`
#   tests/run.sh [--no-install] -p CRATE [NAME]   runs the unit tests of one crate, such as kvs-store
#
# A test that hangs fails after KVS_TEST_TIMEOUT seconds (default: 1800; 0 means no limit).
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=deploy/release/prepare.sh
. deploy/release/prepare.sh

case ${1:-} in
    -h | --help) sed -n '2,/^set /p' tests/run.sh | sed '$d; s/^# \{0,1\}//' && exit ;;
    --no-install) prepare_install=0 && shift ;;
esac
# shellcheck disable=SC2119
prepare
use_prebuilt_rocksdb
if [[ ${1:-} == -p ]]; then
    # For a few tests, optimising an edited crate takes longer than it saves.
    if (($# > 2)); then set -- "--config=profile.dev.package.$2.opt-level=0" "$@"; fi
    # Without the root package, cargo would choose other features and build the dependencies again.
    set -- --lib -p kvs "$@"
fi
# Many tests wait for other processes, so one thread per core would leave the cores idle. The
# threads share one limit of open files, which is often 1,024.
threads=$(($(nproc) + 2))
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((threads < 16 ? threads : 16))}
# These variables can make a test run for hours, so they turn the default limit off.
if [[ ! ${!KVS_SIM_*}${KVS_TEST_SCALE:-}${KVS_CHAOS_SECONDS:-}${KVS_RULES_DEPTH:-} ]]; then
    export KVS_TEST_TIMEOUT=${KVS_TEST_TIMEOUT:-1800}
fi
exec cargo test --locked '--config=target."cfg(unix)".runner="tests/watchdog.sh"' "$@"
