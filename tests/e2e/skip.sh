# shellcheck shell=bash
# The test scripts source this file. tests/support/skip.rs does the same for the Rust tests.

# skip WHAT REASON: reports a check that cannot begin, and records it for CI's summary.
skip() {
    printf 'SKIPPED %s: %s\n' "$1" "$2"
    printf '%s: %s\n' "$1" "$2" >>"${KVS_TEST_SKIPPED:-/dev/null}"
}

# cannot REASON: ends a script, or its $suite, for which this machine lacks a prerequisite.
cannot() {
    skip "${suite:-${0##*/}}" "$*"
    exit 3
}
