#!/usr/bin/env bash
# Loads the sample configurations in deploy/ that no other test in CI runs.
#
#   tests/e2e/samples.sh BIN     BIN is the kvs binary
#
# Exit status: 0 passed, 1 failed, 2 usage error.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=tests/e2e/skip.sh
. tests/e2e/skip.sh
[[ $# == 1 && -x $1 ]] || { printf 'usage: tests/e2e/samples.sh BIN\n' >&2; exit 2; }

bin=$1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# check FILE: checks a node's configuration, with its directories mapped to temporary ones.
check() {
    sed "s|/etc/kvs|$work/etc|; s|/var/lib/kvs|$work/lib|" "$1" >"$work/kvs.toml"
    "$bin" config check "$work/kvs.toml"
}

check deploy/release/debian/kvs.toml

# kvs.yaml mounts these files and sets these variables.
"$bin" cluster init --dir "$work/etc/keys" --node kvs-0=kvs-0.kvs-nodes >/dev/null
mkdir "$work/etc/token-keys"
cp "$work/etc/keys/ops.pub.pem" "$work/etc/token-keys"
KVS_NODE__NAME=kvs-0 KVS_PEER__CERT=$work/etc/keys/kvs-0.pem KVS_PEER__KEY=$work/etc/keys/kvs-0-key.pem \
    check deploy/kubernetes/kvs.toml

# A network namespace keeps the rules away from this machine's traffic.
isolated=(unshare --net)
if [[ $(id -u) != 0 ]]; then isolated+=(--user --map-root-user); fi
if "${isolated[@]}" nft add table inet probe 2>/dev/null; then
    "${isolated[@]}" nft -f deploy/examples/firewall/kvs.nft
    printf 'deploy/examples/firewall/kvs.nft: loaded\n'
else
    skip deploy/examples/firewall/kvs.nft "nft does not work in a new network namespace"
fi
