#!/usr/bin/env bash
# Runs a Rust test binary, and fails with the names of its unfinished tests if the binary hangs.
# tests/run.sh and .ci/run pass this script to cargo as its runner.
#
#   KVS_TEST_TIMEOUT=SECONDS tests/watchdog.sh BINARY [ARGUMENT ...]
#
# The binary prints a line whenever a test ends, so it counts as hung after SECONDS without output.
# Use more than 60, because the binary names a running test only after a minute. 0 means no limit.
set -uo pipefail
limit=${KVS_TEST_TIMEOUT:-0}
if [[ $limit == 0 ]]; then exec "$@"; fi
if [[ ! $limit =~ ^[1-9][0-9]*$ ]]; then
    echo "KVS_TEST_TIMEOUT must be a whole number of seconds, not \"$limit\"" >&2
    exit 2
fi

# Kills a process and its descendants, such as the nodes that a test has started.
kill_tree() {
    local child
    kill -STOP "$1"
    grep -lsx "PPid:.$1" /proc/[0-9]*/status | cut -d/ -f3 | while read -r child; do kill_tree "$child"; done
    kill -KILL "$1"
}

# Reads the binary's process id, and then copies the binary's output.
watch() {
    local LC_ALL=C pid text line='' silent=0 exited=0 name
    local -A running=()
    read -r pid
    while ((silent < limit)); do
        if IFS= read -r -t 1 text; then
            printf '%s\n' "$text"
            if [[ $line$text =~ test\ ([[:alnum:]_:]+)\ has\ been\ running ]]; then
                running[${BASH_REMATCH[1]}]=1
            elif [[ $line$text =~ test\ ([[:alnum:]_:]+)\ .*\.\.\. ]]; then
                unset "running[${BASH_REMATCH[1]}]"
            fi
            line='' silent=0
        elif (($? > 128 && !exited)); then
            # A second has passed without a complete line.
            printf %s "$text"
            line+=$text silent=$((${#text} > 0 ? 0 : silent + 1))
            # A process that outlives the binary may keep the pipe open.
            kill -0 "$pid" 2>/dev/null || exited=1
        else
            printf %s "$text"
            return 0
        fi
    done
    # With one thread, the binary prints each test's name before it starts the test.
    if [[ $line =~ ^test\ ([[:alnum:]_:]+) ]]; then running[${BASH_REMATCH[1]}]=1; fi
    printf '\nerror: the tests have printed nothing for %d s (KVS_TEST_TIMEOUT)\n' "$limit" >&2
    for name in "${!running[@]}"; do printf 'test %s ... FAILED (timed out)\n' "$name" >&2; done
    kill_tree "$pid" 2>/dev/null
    return 1
}

# The pipe would turn the colours off.
if [[ -t 1 && $* != *--color* ]]; then set -- "$1" --color=always "${@:2}"; fi
{ echo "$BASHPID" && exec "$@"; } | watch
