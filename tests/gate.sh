#!/usr/bin/env bash
# Runs every check that a change must pass, and stops at the first phase that fails.
#
#   tests/gate.sh [--quick] [--no-install]
#
#   --quick        only check formatting and lints, and run what `cargo test` runs
#   --no-install   list missing tools instead of installing them
#
# The first run compiles RocksDB. Each run ends with the time of every phase and a list of the checks
# that were skipped. A check is skipped only if a prerequisite is missing; once begun, it must pass.
# Exit status: 0 passed, 1 a phase failed, 2 a required tool is missing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

case ${1:-} in
    -h | --help)
        sed -n '2,/^set /p' "tests/gate.sh" | sed '$d; s/^# \{0,1\}//'
        exit 0
        ;;
esac

quick=0 options=()
for option in "$@"; do
    if [[ $option == --quick ]]; then quick=1; else options+=("$option"); fi
done

# shellcheck source=deploy/release/prepare.sh
. deploy/release/prepare.sh
# shellcheck source=tests/e2e/skip.sh
. tests/e2e/skip.sh
export CARGO_TERM_PROGRESS_WHEN=never
# Most tests wait for other processes, so one thread per core would leave the cores idle.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + 2))}
colour=auto
if [[ ! -t 1 ]]; then
    colour=never
    export CARGO_TERM_COLOR=never
fi

deny_version=0.20.2
phases=()
hosts='' clients=''
work=$(mktemp -d)
trap 'wait; rm -rf "$work"' EXIT
# The scripts and tests append a line to this file for each check that they skip.
export KVS_TEST_SKIPPED=$work/skipped
: >"$KVS_TEST_SKIPPED"

# phase NAME ADVICE COMMAND...: runs COMMAND, prints its time; on failure prints ADVICE and exits.
phase() {
    local name=$1 advice=$2 start=$SECONDS status=0
    shift 2
    printf '\n=== %s\n' "$name"
    "$@" || status=$?
    if ((status != 0)); then
        printf '=== %s: FAILED after %d s\n\ngate: %s\n' "$name" "$((SECONDS - start))" "$advice" >&2
        # A missing tool is not a fault in the code, so keep its exit status.
        if [[ $name == prepare ]]; then exit "$status"; fi
        exit 1
    fi
    printf '=== %s: ok, %d s\n' "$name" "$((SECONDS - start))"
    phases+=("$(printf '%5d s  %s' "$((SECONDS - start))" "$name")")
}

scripts() {
    git ls-files -z -- '*.sh' '.ci/run' 2>/dev/null || find deploy tests -name '*.sh' -print0
}

check_scripts() { scripts | xargs -0 -r shellcheck -x; }

# --all-targets leaves out the suites that have `test = false`.
check_lints() {
    cargo clippy --all-targets --locked -- -D warnings &&
        cargo clippy --test '*' --locked -- -D warnings
}

check_docs() { RUSTDOCFLAGS="-D warnings" cargo doc --no-deps --lib --locked; }

# Other versions read .deny.toml differently.
have_cargo_deny() { [[ $(cargo-deny --version 2>/dev/null) == "cargo-deny $deny_version" ]]; }

have_chromium() { [[ $(type -P chromium chromium-browser google-chrome) ]]; }

check_dependencies() { cargo-deny --locked --log-level error check bans licenses sources; }

# Offline: the gate has just fetched the database.
check_advisories() { cargo-deny --locked --offline --log-level error check advisories; }

# await PID NAME: waits for a test that runs in the background, and prints its output.
await() {
    local status=0
    wait "$1" || status=$?
    cat "$work/$2"
    return "$status"
}

lint_phase() {
    phase "clippy" "fix what clippy reports above; an exception needs #[expect(..., reason = \"...\")]" \
        check_lints
}

test_phase() {
    phase "tests" "run the failing test alone with: cargo test NAME" cargo test --locked
}

summary() {
    printf '\ngate: passed in %d s\n' "$SECONDS"
    printf '  %s\n' "${phases[@]}"
    printf 'skipped:\n'
    sort -u "$KVS_TEST_SKIPPED" | sed 's/^/  /'
}

phase prepare "prepare the machine as described above, then run tests/gate.sh again" \
    prepare --gate "${options[@]}"
# no later phase may ask for input
exec </dev/null
phase "format" "run: cargo fmt" cargo fmt --check -- --color "$colour"
if command -v shellcheck >/dev/null; then
    phase "scripts" "fix what shellcheck reports above" check_scripts
else
    skip "scripts" "shellcheck is not installed"
fi
tsc=$kvs_tools/typescript/node_modules/.bin/tsc
if "$tsc" --version >/dev/null 2>&1; then
    phase "page types" "fix the type errors above; run: $tsc -p src/server/http/ui" "$tsc" -p src/server/http/ui
else
    skip "page types" "TypeScript is not installed, or needs a newer Node"
fi
printf '\n(a first build takes about 25 minutes on two cores, with long pauses in the output)\n'
if ((quick)); then
    phase "build" "fix the compiler errors above" cargo test --locked --no-run
    lint_phase
    test_phase
    skip "the slow suites, documentation, dependencies and deployment samples" "--quick was given"
    summary
    exit 0
fi
phase "build" "fix the compiler errors above" cargo test --locked --no-run --lib --test '*'
# The hosts test mostly waits, so it runs alongside the next phases.
if tests/e2e/hosts.sh --check; then
    # It copies and hashes the binary many times, and most of that is debug information.
    strip -o "$work/kvs" "$CARGO_TARGET_DIR/debug/kvs"
    tests/e2e/hosts.sh --bin "$work/kvs" --short >"$work/hosts" 2>&1 &
    hosts=$!
fi
lint_phase
phase "docs" "fix the documentation named above" check_docs
if ! have_cargo_deny && ((prepare_install)); then
    phase "install cargo-deny" "run: cargo install cargo-deny --locked --root $kvs_tools" \
        install_tool cargo-deny "$deny_version"
    hash -r
fi
if have_cargo_deny; then
    phase "dependencies" "a new licence, source or wildcard must be allowed in .deny.toml" \
        check_dependencies
    if timeout 120 cargo-deny --locked fetch db >/dev/null 2>&1; then
        phase "advisories" "update the crate, or add the advisory to .deny.toml with a reason" \
            check_advisories
    else
        skip "advisories" "the advisory database cannot be reached"
    fi
else
    skip "dependencies and advisories" "cargo-deny $deny_version is not installed, and --no-install was given"
fi
if [[ -x $kvs_tools/schemathesis/bin/schemathesis ]]; then
    phase "api" "a response failed or does not match /openapi.json; see above" \
        env KVS_API_SECONDS=30 tests/long.sh api
else
    skip "api" "schemathesis is not installed"
fi
if [[ $hosts ]]; then
    phase "hosts" "deploy/cluster.sh failed on three hosts; run: tests/e2e/hosts.sh --bin PATH" \
        await "$hosts" hosts
fi
# The tests of the clients mostly wait for leases, so they run alongside the next phases too.
if [[ -x $kvs_tools/pytest/bin/pytest ]]; then
    tests/e2e/pytest.sh "$CARGO_TARGET_DIR/debug/kvs" programs >"$work/clients" 2>&1 &
    clients=$!
fi
phase "samples" "a sample in deploy/ does not work; run: tests/e2e/samples.sh BIN" \
    tests/e2e/samples.sh "$CARGO_TARGET_DIR/debug/kvs"
phase "proxies" "a sample in deploy/examples/proxy does not work; run: tests/e2e/proxies.sh BIN" \
    tests/e2e/proxies.sh "$CARGO_TARGET_DIR/debug/kvs"
if [[ ! -x $kvs_tools/pytest/bin/pytest ]]; then
    skip "page" "pytest is not installed"
elif [[ -d $kvs_tools/pytest/node_modules/axe-core ]] && have_chromium; then
    phase "page" "the page does not work; run: tests/e2e/pytest.sh BIN page" \
        tests/e2e/pytest.sh "$CARGO_TARGET_DIR/debug/kvs" page
else
    skip "page" "Chromium or axe-core is not installed"
fi
if [[ $clients ]]; then
    phase "clients" "a client in src/clients does not work; run: tests/e2e/pytest.sh BIN programs" \
        await "$clients" clients
else
    skip "clients" "pytest is not installed"
fi
skip "the programs in deploy/docs/CONSUL.md" "they take minutes and come from conda-forge; run: tests/long.sh consul"
if ! command -v python3 >/dev/null; then
    skip "links" "python3 is not installed"
elif tests/e2e/links.py --check; then
    phase "links" "a site behind NAT or a proxy does not work; run: tests/e2e/links.py BIN gate" \
        tests/e2e/links.py "$CARGO_TARGET_DIR/debug/kvs" gate
fi
skip "the Dockerfile, Compose file, pods and Debian package" \
    "they need a Docker engine and a release build; run: tests/long.sh containers"
test_phase
for suite in context quorum site; do
    phase "tests: $suite" "run the failing test alone with: cargo test --test $suite NAME" \
        cargo test --locked -p kvs-models --test "$suite"
done
summary
