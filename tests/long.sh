#!/usr/bin/env bash
# Runs the tests that are too slow for CI.
#
#   tests/long.sh SUITE [ARGUMENT ...]
#
#   release [--status | CHECK ...]
#               Runs each check of a release that has not yet passed on the present code, and prints
#               every check's result, commit and size. After an interruption, run it again. It
#               repeats the named checks even if they have passed. --status runs none, and says how
#               long the missing ones take.
#   weekly      Prints the suites of the weekly workflow, as JSON.
#
# The other suites are listed in tests/long.txt.
# To test another binary, such as one from deploy/release/dist.sh, set KVS_TEST_BIN to its absolute path.
# Nothing is retried. Exit status: 0 passed, 1 failed, 2 usage error, 3 cannot run on this machine.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# shellcheck source=tests/e2e/tools.sh
. tests/e2e/tools.sh
# shellcheck source=tests/e2e/skip.sh
. tests/e2e/skip.sh
build_environment
PATH=$kvs_tools/bin:$PATH:/usr/sbin:/sbin
if [[ ${1:-} == release ]]; then exec tests/release.py "${@:2}"; fi

suites=$(grep -E '^[a-z]+ +[a-z-]+ +(weekly|by-hand)' tests/long.txt)

stop() {
    printf 'long.sh: %s\n' "$*" >&2
    exit 2
}

# Runs a script that exits with 3 if it lacks a prerequisite. Other programs mean something else by that.
if_possible() { "$@" || { (($? != 3)) || exit 3; false; }; }

# test_binary NAME [OPTION ...]: builds a test binary and prints its path.
test_binary() {
    cargo test --locked --no-run --test "$@" --message-format=json-render-diagnostics |
        sed -nE "s|.*\"name\":\"$1\".*\"executable\":\"([^\"]+)\".*|\1|p" | tail -n 1
}

# No clock affects these tests, so they take only the CPU time that nothing else wants. Cargo itself
# must not run like that, because other suites wait for its lock.
idle=(chrt --idle 0)
idle_runner="--config=target.'cfg(unix)'.runner='${idle[*]}'"

# With another choice of packages, cargo would choose other features and build the crates again.
unit_packages=(--lib -p kvs -p kvs-store -p kvs-cli)

# unit_tests FILTER...: runs these unit tests. Fails if a filter selects none, as after a rename.
unit_tests() {
    local filter
    for filter in "$@"; do
        cargo test --locked "$idle_runner" "${unit_packages[@]}" -- --include-ignored --nocapture "$filter" |
            tee "$work/unit" && grep -q '^test result: ok. [1-9]' "$work/unit" || return 1
    done
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Version 0.6.0, and 0.5.0, which is refused.
previous_release=244fcbdb
oldest_release=694afc22
# The last commit on which the tests have caught all mutants.
mutants_caught=00a4b976
releases=$(realpath -m "$CARGO_TARGET_DIR/releases")

debug=${KVS_TEST_BIN:-$CARGO_TARGET_DIR/debug/kvs}
# With a test among its targets, cargo can reuse the dependencies of the tests.
build_debug() { [[ ${KVS_TEST_BIN:-} ]] || cargo build --locked --bin kvs --test tidy; }

release=${KVS_TEST_BIN:-$CARGO_TARGET_DIR/release/kvs}
build_release() { [[ ${KVS_TEST_BIN:-} ]] || cargo build --locked --release --bin kvs; }

# CI uses fixed seeds, so that a failure points to the change under test. Fresh ones are tried here.
fresh_seed() { echo $((RANDOM << 30 | RANDOM << 15 | RANDOM)); }
export KVS_SIM_FIRST=${KVS_SIM_FIRST:-$(fresh_seed)} KVS_CHAOS_SEED=${KVS_CHAOS_SEED:-$(fresh_seed)}

run_tests() {
    prepare_packages && prepare_ci_tools && test_binary sim --config tests/sim/optimised.toml &&
        cargo test --locked --no-run --test it &&
        cargo test --locked --no-run "${unit_packages[@]}" && cargo test --locked --no-run -p kvs-models &&
        cargo build --locked --bin kvs --examples --test tidy
}

run_candidate() {
    local dir=$CARGO_TARGET_DIR/release-checks
    # Cargo would link its own copy again after every commit.
    build_release && install -D "$release" "$dir/kvs" &&
        # The tests of the Rust client look for its programs next to the binary.
        ln -sfn ../debug/examples "$dir/examples"
}

# simulate FILTER: runs the simulator's tests whose names start with FILTER.
simulate() {
    local binary names
    binary=$(test_binary sim --config tests/sim/optimised.toml)
    [[ -x $binary ]] || stop "the simulation could not be built; see above"
    mapfile -t names < <("$binary" --list | sed -n "s/^\($1.*\): test$/\1/p")
    ((${#names[@]} > 0)) || stop "no test in tests/sim starts with $1"
    "${idle[@]}" "$binary" --exact "${names[@]}" --include-ignored --nocapture
}

# Builds tests/it and counts the tests whose path starts with $1. Exits if there are none, or if
# the filter also matches in the middle of another test's path.
count_tests() {
    local binary names
    binary=$(test_binary it)
    [[ -x $binary ]] || stop "the tests could not be built; see above"
    names=$("$binary" "$1" --list 2>/dev/null | sed -n 's/: test$//p')
    [[ -n $names ]] || stop "no test in tests/it starts with $1"
    if grep -qv "^$1" <<<"$names"; then stop "$1 also selects: $(grep -v "^$1" <<<"$names")"; fi
    printf '%d tests\n' "$(wc -l <<<"$names")"
}

# slow_tests FILTER...: runs these tests of tests/it, one filter after another. Cargo also builds the
# kvs binary that they start.
slow_tests() {
    local filter status=0
    for filter in "$@"; do
        count_tests "$filter"
        cargo test --locked --test it -- "$filter" --include-ignored --nocapture || status=1
    done
    return "$status"
}

run_crash() { slow_tests "crash::${1:-}"; }

run_sentinel() {
    local -x PATH=$PATH:$kvs_tools/redis/bin
    command -v redis-server >/dev/null || conda_create "$kvs_tools/redis" redis-server=8.8 ||
        cannot "cannot install Redis; install redis-server, or micromamba"
    slow_tests fleet::sentinel
}

run_api() {
    build_debug && prepare_schemathesis && tests/e2e/api.sh "$debug" "$KVS_API_SECONDS"
}

run_clients() {
    (($# > 0)) || build_debug || return 1
    prepare_pytest
    tests/e2e/generated/run.sh "${1:-$debug}"
}

run_install() {
    local clone=$PWD
    prepare_pytest
    prepare_clients
    # Cargo would take a crate that it has built from another commit for up to date.
    rm -rf "$releases"/install/release/build/kvs{,-*}
    # The checkout's .cargo/config.toml must not apply.
    (
        if [[ $* != --full ]]; then
            # This tests the installation, so it need not repeat the work of the release build.
            export CARGO_PROFILE_RELEASE_{OPT_LEVEL=0,LTO=off,CODEGEN_UNITS=16} RUSTFLAGS=-Cdebuginfo=0
            KVS_ROCKSDB='' use_prebuilt_rocksdb
        fi
        cd "$work" && CARGO_TARGET_DIR=$releases/install "${idle[@]}" cargo install --locked \
            --root "$work/installed" --git "file://$clone" kvs
    ) || return 1
    [[ $(ls "$work/installed/bin") == kvs ]] || stop "cargo has installed more than kvs"
    tests/e2e/install.sh "$work/installed/bin/kvs"
}

run_services() {
    (($# > 0)) || cargo build --locked --bin kvs --examples --test tidy || return 1
    prepare_pytest
    prepare_clients
    tests/e2e/pytest.sh "${1:-$debug}" programs/test_together.py -k generated -n 0 -s |
        tee "$work/services" && grep -q '1 passed' "$work/services"
}

run_page() {
    (($# > 0)) || build_release || return 1
    prepare_pytest
    local look=("$kvs_tools/pytest/bin/python3" tests/e2e/page/look.py)
    [[ -x ${look[0]} ]] || cannot "cannot install Playwright; it needs python3 with venv, and PyPI"
    export KVS_TEST_BIN=${1:-$release}
    # Chromium drops its requests when an interface comes or goes, as Docker's do in another check.
    local apart=(unshare -Urn sh -c 'ip link set lo up && exec "$@"' -)
    "${apart[@]}" true 2>/dev/null || apart=()
    "${apart[@]}" tests/e2e/pytest.sh "$KVS_TEST_BIN" page -m long || return 1
    "${apart[@]}" "${look[@]}" screens "$CARGO_TARGET_DIR/page" && "${apart[@]}" "${look[@]}" measure
}

run_consul() {
    local programs=$kvs_tools/consul
    (($# > 0)) || build_debug || return 1
    prepare_pytest
    if [[ ! -x $programs/bin/consul ]]; then
        conda_create "$programs" consul=1.7.3 traefik=3.7.1 opentofu=1.11.5 vault=2.0.1 prometheus=2.34.0 ||
            cannot "cannot install the programs; they need micromamba and conda-forge"
    fi
    # Only the source archive has py-consul's own tests.
    "$kvs_tools/pytest/bin/pip" download --quiet --no-deps --no-binary py-consul -d "$work" \
        py-consul==1.9.0 && tar -C "$work" -xf "$work"/py_consul-*.tar.gz || return 1
    KVS_PY_CONSUL_SOURCE=$work/py_consul-1.9.0 PATH=$programs/bin:$PATH \
        tests/e2e/pytest.sh "${1:-$debug}" consul -rP "${@:2}"
}

run_chaos() {
    local round
    for ((round = 1; round <= KVS_CHAOS_ROUNDS; round++)); do
        printf 'round %d of %d\n' "$round" "$KVS_CHAOS_ROUNDS"
        KVS_CHAOS_SEED=$((KVS_CHAOS_SEED + round - 1)) \
            slow_tests chaos::chaos_ chaos::every_key chaos::strong::a_register || return 1
    done
}

run_locks() {
    KVS_TEST_SCALE=$((5 * KVS_TEST_SCALE)) slow_tests chaos::strong::the_lock &&
        slow_tests cluster::strong::no_increment
}

run_links() {
    command -v python3 >/dev/null || cannot "python3 is missing"
    if_possible tests/e2e/links.py --check || return 1
    build_release || return 1
    local -x PATH=$PATH
    if [[ $* == *nats* ]]; then prepare_peers; fi
    tests/e2e/links.py "$release" "$@"
}

# build_other NAME [EXAMPLE ...]: builds $work/NAME and each $work/EXAMPLE from the source in
# $work/source. Cargo reads .cargo/config.toml in the current directory, so it reuses this tree's
# dependencies, including RocksDB.
build_other() {
    local name examples=("${@:2}")
    # Under their usual names, they would replace the real programs in the target directory.
    sed -Ei '/^default-run/d; /^\[\[(bin|example)\]\]/{n;s/"/"other-/}' "$work/source/Cargo.toml"
    # Another profile keeps its crates apart from the real ones, and builds faster. kvs-schema and the
    # server's build script depend on none of the first three, so they need a difference of their own.
    KVS_COMMIT=$1 cargo build --locked --manifest-path "$work/source/Cargo.toml" --bin other-kvs \
        "${examples[@]/#/--example=other-}" --test tidy \
        --config=profile.dev.package.kvs-{{core,runtime,store}.opt-level=0,{schema,server}.codegen-units=64} &&
        mv "$CARGO_TARGET_DIR/debug/other-kvs" "$work/$1" || return 1
    for name in "${examples[@]}"; do
        mv "$CARGO_TARGET_DIR/debug/examples/other-$name" "$work/$name" || return 1
    done
}

# Replaces $work/source with the source of commit $1.
extract_source() {
    git cat-file -e "$1" || stop "this clone lacks the release $1; run: git fetch --unshallow"
    # With their old dates, cargo would take the files for unchanged.
    rm -rf "$work/source" && mkdir "$work/source" && git archive "$1" | tar -C "$work/source" --touch -x
}

# build_old COMMIT [EXAMPLE ...]: builds kvs and the examples into releases/COMMIT in the target
# directory, unless they are there already.
build_old() {
    local dir=$releases/$1
    [[ ! -x $dir/kvs ]] || return 0
    # A newer compiler has lints that an old release cannot pass.
    extract_source "$1" && sed -i 's/= "deny"$/= "warn"/' "$work/source/Cargo.toml" || return 1
    build_other "$@" && mkdir -p "$dir" &&
        mv "${@/#/$work/}" "$dir" && mv "$dir/$1" "$dir/kvs"
}

build_previous() {
    export KVS_TEST_OLD_BIN=${KVS_TEST_OLD_BIN:-$releases/$previous_release/kvs}
    build_old "$previous_release" driver swap
}

build_oldest() { [[ ${KVS_TEST_OLDEST_BIN:-} ]] || build_old "$oldest_release"; }

run_releases() { prepare_packages && build_previous && build_oldest; }

run_upgrade() {
    build_previous && build_oldest || return 1
    local -x KVS_TEST_OLDEST_BIN=${KVS_TEST_OLDEST_BIN:-$releases/$oldest_release/kvs}
    slow_tests cluster::upgrade:: cluster::wait_for_copies::nodes_of fleet::overlay::works_beside || return 1

    prepare_pytest
    prepare_clients
    # The old tests look for the Rust client's programs in examples/ next to the server.
    extract_source "$previous_release" && cp "$debug" "$work/source/kvs" &&
        ln -s "$releases/$previous_release" "$work/source/examples" || return 1
    # The command line would be this build's, and the type checks use no server. Of the table's faults,
    # lost answers depend most on the server.
    "$work/source/tests/e2e/pytest.sh" "$work/source/kvs" programs -ra --basetemp "$work/pytest" \
        -k 'not (cli- or the_types or test_python) and (not fails_once or answer_lost)' |
        tee "$work/old-clients" && ! grep -q '^SKIPPED' "$work/old-clients"
}

run_record() {
    local into
    into=$PWD/tests/fixtures/$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
    [[ ! -e $into ]] || stop "$into exists; delete it first, unless that version is published"
    KVS_TEST_RECORD=$into slow_tests cluster::releases::this_build || return 1
    KVS_TEST_RECORD=$into cargo test --locked --lib the_schema_
}

# fuzz_line NAME LOG FINDINGS: prints a target's row of the summary table.
fuzz_line() {
    awk -v target="$1" -v findings="$3" '
        /^stat::number_of_executed_units:/ { runs = $2 }
        /^stat::average_exec_per_sec:/ { rate = $2 }
        / ft: / { for (i = 1; i < NF; i++) if ($i == "ft:") features = $(i + 1) }
        END { printf "%-10s %12d %8d %9d %9d\n", target, runs, rate, features, findings }' "$2"
}

# fuzz_target NAME BINARY: runs one target and appends its line to $work/table.
fuzz_target() {
    local name=$1 binary=$2 seconds=$KVS_FUZZ_SECONDS dir=$fuzz_dir/$1 found=0 input
    mkdir -p "$dir/corpus" "$dir/seeds" "$dir/found" "tests/fuzz/regressions/$name"
    KVS_FUZZ_SEEDS="$dir/seeds" "$binary" >/dev/null 2>&1 || return 1
    printf '%s: %d seconds, log %s\n' "$name" "$seconds" "$dir/log"
    # This marker separates new findings from those of earlier runs.
    touch "$work/$name.begun"
    "$binary" -max_total_time="$seconds" -timeout=20 -rss_limit_mb=2048 -max_len=4096 \
        -print_final_stats=1 -artifact_prefix="$dir/found/" \
        "$dir/corpus" "$dir/seeds" "tests/fuzz/regressions/$name" >"$dir/log" 2>&1 || found=1
    rmdir --ignore-fail-on-non-empty "tests/fuzz/regressions/$name"
    while IFS= read -r input; do
        printf '%s: FOUND %s\n  KVS_FUZZ_TARGET=%s KVS_FUZZ_INPUT=%s \\\n' \
            "$name" "$input" "$name" "$input"
        printf '    cargo test --locked --test fuzz one_input -- --nocapture\n'
    done < <(find "$dir/found" -type f -newer "$work/$name.begun")
    fuzz_line "$name" "$dir/log" "$found" >>"$work/table"
    if ((found)); then tail -n 20 "$dir/log" >&2; fi
    return "$found"
}

run_fuzz() {
    local name status=0 names=("$@") triple
    cargo fuzz --version >/dev/null 2>&1 || install_tool cargo-fuzz 0.13.2 || cannot "cannot install cargo-fuzz"
    fuzz_dir=$CARGO_TARGET_DIR/fuzz
    # Disable AddressSanitizer: its clang-only flag would be passed to RocksDB's compiler.
    cargo fuzz build -s none --fuzz-dir tests/fuzz --target-dir "$fuzz_dir" >&2 || return 1
    triple=$(rustc -vV | sed -n 's/^host: //p')
    ((${#names[@]} > 0)) || mapfile -t names < <(cargo fuzz list --fuzz-dir tests/fuzz)
    for name in "${names[@]}"; do
        [[ -x $fuzz_dir/$triple/release/$name ]] || stop "unknown fuzz target $name"
        fuzz_target "$name" "$fuzz_dir/$triple/release/$name" || status=1
    done
    printf '%-10s %12s %8s %9s %9s\n' target executions exec/s features findings
    cat "$work/table"
    return "$status"
}

run_outside() {
    build_release || return 1
    prepare_pytest
    tests/e2e/pytest.sh "$release" outside
}

run_containers() {
    build_release && build_previous && if_possible tests/e2e/containers.sh --bin "$release" &&
        if_possible tests/e2e/package.sh --bin "$release" --old "$KVS_TEST_OLD_BIN"
}

run_packages() {
    if (($# == 0)); then
        deploy/release/package.sh --out "$work" && deploy/release/package.sh --out "$work" --arch aarch64 || return 1
    fi
    tests/e2e/architectures.sh "${1:-$work}"
}

run_deploy() {
    (($# > 0)) || build_debug || return 1
    prepare_pytest
    tests/e2e/pytest.sh "${1:-$debug}" deploy/standins -m long
}

run_planner() { unit_tests cluster::deploy::tests::{random_commands,a_command_that_fails}; }

run_hosts() {
    build_release || return 1
    if_possible tests/e2e/deploy/run.sh "$release" hosts
}

run_kubernetes() {
    build_release || return 1
    if_possible tests/e2e/deploy/run.sh "$release" kubernetes 4 &&
        if_possible tests/e2e/deploy/run.sh "$release" kubernetes 6
}

run_model() {
    unit_tests tests::rules || return 1
    # CI has shown on fixed seeds that every rule is needed.
    cargo test --locked "$idle_runner" -p kvs-models -- --include-ignored --nocapture --skip _is_needed
}

run_appends() {
    build_release && prepare_peers && prepare_venv appends urllib3==2.8.1 nats-py==2.17.0 &&
        "$kvs_tools/appends/bin/python" tests/bench/log.py "$release" "$@"
}

run_breadth() {
    local binary=$release
    if [[ -f ${1:-} ]]; then
        binary=$1 && shift
    elif [[ ! ${KVS_TEST_BIN:-} ]]; then
        cargo build --locked --release --bin kvs --example driver || return 1
    fi
    local -x PATH=$PATH
    prepare_peers
    prepare_pytest
    prepare_clients
    "$kvs_tools/pytest/bin/python3" -B tests/bench/breadth "$binary" "$@"
}

run_bench() {
    local names=("$@") name started failed=()
    (($# > 0)) || names=(peers growth reconcile rollout)
    local -x PATH=$PATH
    if [[ " ${names[*]} " == *" peers "* ]]; then prepare_peers; fi
    # A benchmark that does not build fails again below, without stopping the others.
    cargo bench --locked --no-run "${names[@]/#/--bench=}" || true
    for name in "${names[@]}"; do
        started=$SECONDS
        (
            # Each site has a receive buffer of megabytes that it hardly uses. Unless glibc maps
            # those, it zeroes them, and the benchmark needs 25 GB.
            if [[ $name == fleet ]]; then export MALLOC_MMAP_THRESHOLD_=1048576; fi
            cargo bench --locked --quiet --bench "$name"
        ) | tee -a "$work/bench" || failed+=("$name")
        printf '%s took %d s\n\n' "$name" $((SECONDS - started))
    done
    bench_table "$work/bench" $(($# == 0)) || failed+=("a regression")
    ((${#failed[@]} == 0)) && return
    printf 'FAILED: %s\n' "${failed[@]}" >&2
    return 1
}

# Compares the results in file $1 with their targets, listing missing ones too if $2 is 1. Fails if
# any is worse than its guard.
bench_table() {
    awk -v all="$2" -F '\t' '
        function holds(value, bound) {
            if (bound == "-") return 1
            return bound ~ /^>=/ ? value >= substr(bound, 3) + 0 : value <= substr(bound, 3) + 0
        }
        function shown(value) { return sprintf(value < 1000 ? "%.3g" : "%.0f", value) }
        /^#/ { next }
        NR == FNR { names[++count] = $1; aims[$1] = $2; guards[$1] = $3; next }
        $1 == "figure" { median[$2] = $3; runs[$2] = shown($4) " to " shown($5) ", " $6 }
        END {
            print "\n| measurement | target | median | range, runs | |\n|---|---|---|---|---|"
            for (at = 1; at <= count; at++) {
                name = names[at]
                if (!(name in median)) {
                    if (all) printf "| %s | %s | | | NOT MEASURED |\n", name, aims[name]
                    continue
                }
                word = aims[name] == "-" ? "" : holds(median[name], aims[name]) ? "met" : "missed"
                if (!holds(median[name], guards[name])) { word = "WORSE THAN BEFORE"; worse = 1 }
                printf "| %s | %s | %s | %s | %s |\n", name, aims[name], shown(median[name]), runs[name], word
            }
            exit worse
        }' tests/bench/aims.tsv "$1"
}

run_mutants() {
    local since=${KVS_MUTANTS_SINCE-$mutants_caught}
    if (($# == 0)) && [[ $since ]]; then set -- --since "$since"; fi
    # A copy of the dependencies saves their build, and keeps faulty binaries away from ordinary ones.
    mkdir -p "$work/target/debug" "$CARGO_TARGET_DIR/debug"
    [[ $* == *--check* ]] ||
        tar -C "$CARGO_TARGET_DIR/debug" --format=posix --exclude={./incremental,'./build/kvs*'} -c . |
        tar -C "$work/target/debug" -x
    CARGO_TARGET_DIR=$work/target tests/mutants/run.py "$@"
}

case ${1:-} in
    -h | --help)
        sed -n '2,/^set /p' tests/long.sh | sed '$d; s/^# \{0,1\}//'
        echo && cat tests/long.txt && exit
        ;;
    weekly) awk '$3 == "weekly" { printf "%s\"%s\"", n++ ? "," : "[", $1 } END { print "]" }' <<<"$suites" && exit ;;
esac
suite=${1:-}
row=$(awk -v name="$suite" '$1 == name' <<<"$suites")
[[ $row ]] || stop "choose a suite: release $(cut -d ' ' -f 1 <<<"$suites" | xargs)"
command=("run_$suite" "${@:2}")
[[ $row != *'|'* ]] || read -ra command <<<"${row#*|}"
read -r _ _ _ _ sizes <<<"${row%%|*}"
for size in $sizes; do
    name=${size%=*}
    [[ ${!name:-1} =~ ^[1-9][0-9]*$ ]] || stop "$name must be a whole number, not \"${!name}\""
    export "$name=${!name:-${size#*=}}"
done
begin=$SECONDS
if "${command[@]}"; then
    printf 'long.sh %s: passed in %d s\n' "$suite" $((SECONDS - begin))
else
    printf 'long.sh %s: FAILED after %d s; see above\n' "$suite" $((SECONDS - begin)) >&2
    printf 'Its seeds were KVS_SIM_FIRST=%s KVS_CHAOS_SEED=%s\n' "$KVS_SIM_FIRST" "$KVS_CHAOS_SEED" >&2
    exit 1
fi
