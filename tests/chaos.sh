#!/usr/bin/env bash
# Breaks a cluster of four real nodes while clients use it, and checks everything that they saw.
#
#   tests/chaos.sh [--seed N] [--seconds 110] [--faults NAME,...] [--out DIR] [--no-install]
#
#   --seed     repeats the faults and requests of an earlier run, though not their timing
#   --seconds  no fault begins after this long, unless there are too few writes for a verdict
#   --out      where to save the history and the plot (default: target/chaos)
#   --faults   played in random order; the default is the first eight:
#     halves      two nodes are cut off from the other two
#     isolate     one node is cut off
#     one-way     one direction of one link is cut
#     loss        every link loses 10 to 40 % of its packets
#     kill        kill -9, and a restart at once
#     kill-most   the same for all nodes but one, in turn
#     pause       a node is frozen until the others declare it down
#     wipe        a node restarts with an empty disk
#     slow        every link delays, duplicates, reorders and throttles packets
#     rolling     each node in turn is cut off
#     kill-alone  a node is killed while it is cut off
#     outage      a node is down for a while
#     rollback    the disk of the node that does not vote is set back to a snapshot
#     clock       a node's clock jumps by up to 20 s
#
# It uses the demo's build and needs no root. Exit status: 0 passed, 1 failed, 2 usage error.
set -euo pipefail
tests=$(dirname "${BASH_SOURCE[0]}")

help() { sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//'; }
usage() {
    printf 'chaos.sh: %s (tests/chaos.sh --help)\n' "$*" >&2
    exit 2
}

seed=$RANDOM seconds=110 faults='' out=$tests/../target/chaos options=()
while (($# > 0)); do
    case $1 in
        --seed | --seconds | --faults | --out)
            [[ ${2:-} ]] || usage "$1 needs a value"
            printf -v "${1#--}" %s "$2"
            shift
            ;;
        --no-install) options+=("$1") ;;
        -h | --help) help && exit ;;
        *) usage "unknown option: $1" ;;
    esac
    shift
done
[[ $seed$seconds =~ ^[0-9]{2,19}$ ]] || usage "--seed and --seconds take whole numbers"
[[ $faults =~ ^([a-z-]+(,[a-z-]+)*)?$ ]] || usage "--faults takes names with commas between them"
for name in ${faults//,/ }; do
    grep -q -- "^#     $name  " "$0" || usage "there is no fault $name"
done

echo "Building the test, which takes a few minutes the first time ..."
"$tests/run.sh" "${options[@]}" --quiet --test it --no-run || exit 1
export KVS_CHAOS_SEED=$seed KVS_CHAOS_SECONDS=$seconds KVS_CHAOS_FAULTS=$faults RUST_BACKTRACE=0
KVS_CHAOS_OUT=$(realpath -m "$out") && export KVS_CHAOS_OUT
experiment=(--quiet --test it -- --exact chaos::experiment::report --ignored --nocapture)
# A failure ends with the nodes' logs, which would bury its explanation.
divert_logs() {
    local line
    while IFS= read -r line; do
        [[ $line != '--- the log of '* ]] || break
        printf '%s\n' "$line"
    done
    [[ $line ]] || return 0
    mkdir -p "$KVS_CHAOS_OUT"
    { printf '%s\n' "$line" && cat; } >"$KVS_CHAOS_OUT/nodes.log"
    printf "The nodes' logs are in %s/nodes.log\n" "$KVS_CHAOS_OUT"
}

# The report goes to stderr, and the test harness's own lines to stdout.
if { "$tests/run.sh" --no-install "${experiment[@]}" >/dev/null; } 2>&1 | divert_logs; then
    printf '\nPASSED with --seed %s\n' "$seed"
else
    printf '\nFAILED with --seed %s; see above\n' "$seed"
    exit 1
fi
