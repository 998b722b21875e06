#!/usr/bin/env bash
# Installs each client from a Git URL into an empty project, with the commands in
# deploy/docs/CLIENTS.md, and swaps with it. The URL leads to the last commit of this checkout.
#
#   tests/e2e/install.sh BIN [LANGUAGE ...]     BIN is the kvs binary
set -euo pipefail
[[ $# -ge 1 && -x $1 ]] || { printf 'usage: tests/e2e/install.sh BIN [LANGUAGE ...]\n' >&2; exit 2; }
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
examples=$root/deploy/examples/swap
bin=$(realpath "$1")
languages=("${@:2}")
((${#languages[@]} > 0)) || languages=(Python JavaScript Go Rust)
work=$(mktemp -d)
node=
trap '[[ -z $node ]] || { kill "$node"; wait "$node"; } || true; rm -rf "$work"' EXIT

# Go only takes a URL with a host, so Git itself redirects the guide's address to the checkout.
export GIT_CONFIG_COUNT=4
export GIT_CONFIG_KEY_0=url.file://$root.insteadOf GIT_CONFIG_VALUE_0=https://example.com/kvs.git
export GIT_CONFIG_KEY_1=url.file://$root.insteadOf GIT_CONFIG_VALUE_1=https://example.com/kvs
export GIT_CONFIG_KEY_2=protocol.allow GIT_CONFIG_VALUE_2=never
export GIT_CONFIG_KEY_3=protocol.file.allow GIT_CONFIG_VALUE_3=always
export CARGO_NET_GIT_FETCH_WITH_CLI=true
export GOPRIVATE=example.com GOPROXY=off GOMODCACHE=$work/modules GOFLAGS=-modcacherw
unset KVS_TOKEN KVS_TOKEN_FILE KVS_CA

# Runs the guide's command for the current language.
install_client() {
    local command
    command=$(grep "^| $language .*example\.com" "$root/deploy/docs/CLIENTS.md" | cut -d '`' -f 2)
    sh -exc "$command"
}

# Each of these sets up the current directory, and runs the example.
swap_in_Python() {
    python3 -m venv venv
    PATH=$PWD/venv/bin:$PATH install_client
    venv/bin/python "$examples/swap.py"
}

swap_in_JavaScript() {
    echo '{}' >package.json
    install_client
    npm ci
    cp "$examples/swap.mjs" .
    node swap.mjs
}

swap_in_Go() {
    go mod init swap
    install_client
    cp "$examples/swap.go" .
    go run .
}

swap_in_Rust() {
    cargo init --quiet --vcs none --name swap
    install_client
    cargo add --quiet tokio --features macros,rt-multi-thread
    cp "$root/src/clients/rust/swap.rs" src/main.rs
    # The guide says that the client needs no C++ compiler.
    CXX=false cargo run --quiet --target-dir target
}

mkfifo "$work/ready"
"$bin" serve --dev --set http.listen=127.0.0.1:0 >"$work/ready" &
node=$!
exec 3<"$work/ready"
read -r -t 90 -u 3 _ address _
export KVS_URL=http://${address#http=}

for language in "${languages[@]}"; do
    "$bin" put strong/stage green >/dev/null
    mkdir "$work/$language"
    cd "$work/$language"
    "swap_in_$language"
    [[ $("$bin" get strong/stage) == blue ]] || { printf '%s has not swapped\n' "$language" >&2; exit 1; }
    printf 'ok: %s\n' "$language"
done
