#!/usr/bin/env bash
# Runs every command in a README in a clean environment and checks the output.
#
#   tests/e2e/readme.sh --bin PATH [--http-base 18081] README
#
# A code block's info string determines how it is handled:
#   ```sh         One command per line, run in order in a single shell. Each must succeed. If the
#                 block is followed by the line → `TEXT`, its last command must print TEXT.
#                 The text may also come later, from a command in the background.
#                 `kvs serve` runs in the background and must shut down cleanly.
#   ```sh ci      Part of CI. Not run here, but the script must exist.
#   ```sh long    A long run. Not run here, but the script must exist.
#   ```sh programs  Needs programs written for Consul. `tests/long.sh consul` runs it.
#   ```sh hosts, ```sh kubernetes  The long run of that name runs it.
#   ```toml FILE  Written to FILE before any command runs, and so is ```nginx FILE.
#
# Commands run in a copy of deploy/ and src/ with an empty home directory. /etc/kvs and /var/lib/kvs
# are mapped to temporary directories, TCP ports to http-base + 0..3, and UDP ports to http-base +
# 1000..1007.
# Exit status: 0 passed, 1 failed, 2 usage error.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

bin='' http_base=18081 readme=''
while (($# > 0)); do
    case $1 in
        -h | --help)
            sed -n '2,/^set /p' tests/e2e/readme.sh | sed '$d; s/^# \{0,1\}//'
            exit 0
            ;;
        --bin) bin=${2:-} && shift ;;
        --http-base) http_base=${2:-} && shift ;;
        -*) bin='' && break ;;
        *) readme=$1 ;;
    esac
    shift || true
done
if [[ ! -x $bin || ! -f $readme || ! $http_base =~ ^[1-9][0-9]{3,4}$ ]]; then
    printf 'usage: tests/e2e/readme.sh --bin PATH [--http-base PORT] README\n' >&2
    exit 2
fi
bin=$(realpath "$bin")

work=$(mktemp -d)
serving=''
at_exit() {
    local status=$?
    local cluster=$work/user/.local/state/kvs-local
    if [[ -n $serving ]]; then { kill -KILL "$serving" && wait "$serving"; } 2>/dev/null || true; fi
    # Stop whatever the commands have left running.
    { jobs -pr | xargs -r kill -KILL && wait; } 2>/dev/null || true
    cat "$work"/clone/*/nginx.pid 2>/dev/null | xargs -r kill 2>/dev/null || true
    if ((status != 0)); then tail -n 20 "$work"/serve.log "$cluster"/n*/log >&2 2>/dev/null || true; fi
    if [[ -f $cluster/cluster ]]; then deploy/local.sh wipe --dir "$cluster" >/dev/null || true; fi
    rm -rf "$work"
    exit "$status"
}
trap at_exit EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

fail() {
    printf '%s: %s\n' "$readme" "$*" >&2
    exit 1
}

# Prints the blocks with info string $1, substituting this run's ports and directories. For `sh`,
# also prints their lines of expected output.
blocks() {
    awk -v wanted="\`\`\`$1" '
        /^```/ { if (inside = !inside) mine = $0 == wanted; next }
        mine && (inside || wanted == "```sh" && /^→ /)' "$readme" |
        sed -e "s/127\.0\.0\.1:8080/127.0.0.1:$((http_base + 3))/g" \
            -e "s/127\.0\.0\.1:8081/127.0.0.1:$http_base/g" \
            -e "s/127\.0\.0\.1:8082/127.0.0.1:$((http_base + 1))/g" \
            -e "s/127\.0\.0\.1:8083/127.0.0.1:$((http_base + 2))/g" \
            -e "s/127\.0\.0\.1:808[$]n/127.0.0.1:\$(($http_base + n - 1))/g" \
            -e "s/10\.0\.0\.1:7946/127.0.0.1:$((http_base + 1006))/g" \
            -e "s/10\.0\.0\.1:7947/127.0.0.1:$((http_base + 1007))/g" \
            -e 's/, "10\.0\.0\.[23]:7946"//g' \
            -e "s|/etc/kvs|$work/etc/kvs|g; s|/var/lib/kvs|$work/var/lib/kvs|g"
}

# Adds the options that select this run's ports and binary.
with_options() {
    case $1 in
        deploy/demo.sh*) printf '%s --no-install --bin %q --http-base %d' "$1" "$bin" "$http_base" ;;
        'deploy/local.sh up'*) printf '%s --http-base %d' "$1" "$http_base" ;;
        'kvs serve --dev'* | 'kvs serve --join'*)
            printf '%s --set http.listen=127.0.0.1:%d' "$1" "$((http_base + 3))"
            ;;
        *) printf '%s' "$1" ;;
    esac
}

# Starts a node in the background and waits until it listens.
serve() {
    local end=$((SECONDS + 60)) command
    [[ -z $serving ]] || stop_serving
    : >"$work/printed"
    command=$(with_options "${1%%&*}")
    # Clear the previous node's ready line first; the background job may start late.
    : >"$work/ready"
    eval "exec $command" </dev/null >"$work/ready" 2>"$work/serve.log" &
    serving=$!
    until grep -q '^ready ' "$work/ready"; do
        kill -0 "$serving" 2>/dev/null || fail "the node exited: $1"
        ((SECONDS < end)) || fail "the node did not become ready: $1"
        sleep 0.1
    done
}

stop_serving() {
    kill -TERM "$serving"
    wait "$serving" || fail "the node exited with status $?"
    serving=''
}

# Runs a command in this shell and saves its output, and what background commands print from now on.
run() {
    printf '$ %s\n' "$1"
    : >"$work/printed"
    eval "$(with_options "$1")" >>"$work/printed" </dev/null || {
        printf '%s: this command failed with status %d: %s\n' "$readme" "$?" "$1" >&2
        cat "$work/printed" >&2
        exit 1
    }
    printf '%s\n' "$(head -c 4000 "$work/printed")"
}

await_output() {
    local end=$((SECONDS + 60))
    until grep -Fq -- "$1" "$work/printed"; do
        ((SECONDS < end)) || fail "the last command should print \"$1\""
        sleep 0.1
    done
}

# Checks that the scripts in `sh ci` and `sh long` blocks exist.
check_called() {
    local line word
    while IFS= read -r line; do
        word=''
        for word in $line; do
            case $word in *=*) continue ;; esac
            break
        done
        case $word in
            '' | cargo) ;;
            */*) [[ -x $word ]] || fail "$word is not executable: $line" ;;
            *) fail "ci and long blocks may only call cargo or scripts in this repository: $line" ;;
        esac
        if [[ $word == tests/long.sh ]]; then
            word=${line#*tests/long.sh } && word=${word%% *}
            [[ $word == release ]] || grep -q "^$word  " tests/long.txt || fail "tests/long.sh has no suite $word: $line"
        fi
    done < <(blocks 'sh ci' && blocks 'sh long')
}

main() {
    local line expected name file names=() lines=() checked=0
    check_called
    mapfile -t names < <(sed -n -E 's/^```((toml|nginx) .+)$/\1/p' "$readme")
    mapfile -t lines < <(blocks sh)
    readme=$(realpath "$readme")
    # copy the binary, so that a concurrent build cannot change it
    mkdir -p "$work/clone/target/debug" "$work/user"
    cp "$bin" "$work/clone/target/debug/kvs"
    [[ ! -e ${bin%/*}/kvs-relay ]] || cp "${bin%/*}/kvs-relay" "$work/clone/target/debug"
    bin=$work/clone/target/debug/kvs
    cp -r deploy src "$work/clone"
    mkdir "$work/clone/certs"
    for name in "${names[@]}"; do
        file=${name#* }
        if [[ $file == /* ]]; then file=$work$file; else file=$work/clone/$file; fi
        mkdir -p "$(dirname "$file")"
        blocks "$name" >"$file"
    done
    # Without a display, `kvs ui` starts no browser.
    unset "${!KVS_@}" CARGO_TARGET_DIR XDG_STATE_HOME BROWSER DISPLAY WAYLAND_DISPLAY
    # keep using the real toolchain
    export CARGO_HOME=${CARGO_HOME:-$HOME/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}
    export HOME=$work/user PATH="$work/clone/target/debug:$PATH"
    # `kvs serve --dev` listens here instead of on the default port
    export KVS_URL="http://127.0.0.1:$((http_base + 3))"
    local top=$PWD
    cd "$work/clone"
    for line in "${lines[@]}"; do
        case $line in
            '') ;;
            'kvs serve '*) serve "$line" ;;
            '→ '*)
                expected=${line#*\`} && expected=${expected%\`}
                await_output "$expected"
                checked=$((checked + 1))
                ;;
            *) run "$line" ;;
        esac
    done
    [[ -z $serving ]] || stop_serving
    cd "$top"
    printf '%d lines of commands, %d of them checked\n' $((${#lines[@]} - checked)) "$checked"
}

main
