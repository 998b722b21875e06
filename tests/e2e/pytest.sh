#!/usr/bin/env bash
# Runs the Python tests in tests/e2e against a kvs binary. .ci/run installs what they need.
#
#   tests/e2e/pytest.sh BIN consul|deploy/standins|outside|page|programs [PYTEST_OPTION ...]
set -euo pipefail
if (($# < 2)); then
    sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//' >&2
    exit 2
fi
KVS_TEST_BIN=$(realpath "$1")
export KVS_TEST_BIN PYTHONDONTWRITEBYTECODE=1 PATH=$HOME/.cache/kvs/tools/pytest/bin:$PATH
cd "$(dirname "${BASH_SOURCE[0]}")"
options=(-q -p no:cacheprovider --tb=short)
# One process for each client, one for the command line, and one for all clients together.
if [[ $2 == programs* ]]; then options+=(--numprocesses 7 --dist loadgroup); fi
if [[ $2 == outside* ]]; then
    options+=(-ra)
    PATH=$HOME/.cache/kvs/tools/bin:$PATH:/usr/sbin
fi
if [[ $2 == deploy* ]]; then
    options+=(--numprocesses 3 --maxschedchunk 1)
    # Each host syncs its own copy of the binary, which would stall every other test on that disk.
    free=$(findmnt --noheadings --bytes --output AVAIL,OPTIONS /dev/shm | awk '!/noexec/ { free = $1 } END { print free }') || true
    if ((${free:-0} > 4 << 30)); then
        memory=$(mktemp -d -p /dev/shm)
        trap 'rm -rf "$memory"' EXIT
        options+=(--basetemp "$memory")
    fi
fi
pytest "${options[@]}" "${@:2}"
