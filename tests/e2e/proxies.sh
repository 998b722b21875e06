#!/usr/bin/env bash
# Tests the sample Caddy configuration in deploy/examples/proxy against a cluster.
#
#   tests/e2e/proxies.sh BIN     BIN is the kvs binary
#
# The nodes use HTTPS and tokens, as `kvs cluster init` configures them. Covers writes, conditional
# writes, a contended counter, watches, a site, failover, a lost majority and a node from another CA.
# Without Caddy, it is reported as skipped. Exit status: 0 passed, 1 failed, 2 usage error.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=tests/e2e/skip.sh
. tests/e2e/skip.sh
[[ $# == 1 && -x $1 ]] || { printf 'usage: tests/e2e/proxies.sh BIN\n' >&2; exit 2; }

if [[ $(caddy help 2>/dev/null) != *adapt* ]]; then
    skip deploy/examples/proxy/Caddyfile "Caddy 2 is not installed"
    exit
fi

bin=$(realpath "$1")
# Variables such as KVS_HTTP__LISTEN would otherwise apply to every node.
unset "${!KVS_@}"
work=$(mktemp -d) base=18281 port=18290 proxy='' site='' nodes=()
fail() {
    printf 'proxies.sh: %s\n' "$*" >&2
    exit 1
}
at_exit() {
    local status=$? i
    [[ -z $proxy ]] || { kill "$proxy" && wait "$proxy"; } 2>/dev/null || true
    [[ -z $site ]] || { kill "$site" && wait "$site"; } 2>/dev/null || true
    for i in "${!nodes[@]}"; do kill_node "$i" || true; done
    rm -rf "$work"
    exit "$status"
}
trap at_exit EXIT

# start_node CLUSTER I: starts a node with its generated configuration, on other paths and ports.
start_node() {
    local home=$work/$1/hosts/n$2 udp=$((base + 1000))
    sed "s|/etc/kvs|$home|; s|/var/lib/kvs|$home|" "$home/kvs.toml" >"$home/moved.toml"
    "$bin" serve --config "$home/moved.toml" --set "http.listen=127.0.0.1:$((base + $2 - 1))" \
        --set "gossip.listen=127.0.0.1:$((udp + $2))" --set "peer.listen=127.0.0.1:$((udp + 10 + $2))" \
        --set "gossip.seeds=[\"127.0.0.1:$((udp + 1))\", \"127.0.0.1:$((udp + 2))\", \"127.0.0.1:$((udp + 3))\"]" \
        >>"$work/n$2.log" 2>&1 &
    nodes[$2]=$!
}

kill_node() {
    { kill -KILL "${nodes[$1]}" && wait "${nodes[$1]}"; } 2>/dev/null || true
    unset "nodes[$1]"
}

# Starts the nodes that are not running, and waits until all have synced.
start_cluster() {
    local i
    for i in 1 2 3; do [[ -n ${nodes[i]:-} ]] || start_node cluster "$i"; done
    for i in 1 2 3; do
        "$bin" --url "https://127.0.0.1:$((base + i - 1))" cluster wait n1 n2 n3 &>"$work/said" ||
            fail "$(<"$work/said") $(tail -n 3 "$work/n$i.log")"
    done
}

# sample FILE: prints a sample configuration with this cluster's addresses and files.
sample() {
    sed -e "s/10\.0\.0\.1:8080/127.0.0.1:$base/" -e "s/10\.0\.0\.2:8080/127.0.0.1:$((base + 1))/" \
        -e "s/10\.0\.0\.3:8080/127.0.0.1:$((base + 2))/" -e "s|/etc/[a-z]*/kvs-ca\.pem|$work/cluster/ca.pem|" "$1"
}

start_proxy() {
    HOME=$work caddy run --adapter caddyfile --config "$work/Caddyfile" 2>"$work/Caddy.log" &
    proxy=$!
}

stop_proxy() {
    kill "$proxy"
    wait "$proxy" || true
    proxy=''
}

at=https://localhost:$port
curl=(curl --disable --noproxy localhost --silent --cacert "$work/trusted.pem")
ask() { "${curl[@]}" --oauth2-bearer "$KVS_TOKEN" --fail --max-time 60 "$@"; }

# until_answers WHO CURL-ARGUMENT...
until_answers() {
    local end=$((SECONDS + 60))
    until "${curl[@]}" --max-time 10 -o /dev/null "${@:2}"; do
        ((SECONDS < end)) || fail "$1 is not responding: $(tail -n 3 "$work/$1.log")"
        sleep 0.2
    done
}

# refuses_stranger PROXY: checks that nothing is forwarded when the only node is from another CA.
refuses_stranger() {
    local status
    until_answers "$1" "$at/health/live"
    status=$("${curl[@]}" --max-time 60 -o /dev/null -w '%{http_code}' "$at/health/live")
    [[ $status == 50[23] ]] || fail "$1 answers $status for a node from another CA"
}

# increment KEY ADDRESS: adds 1 to a counter 8 times, each with a read and a swap.
increment() {
    local count=0 found from=(--ipv4 --interface "$2")
    while ((count < 8)); do
        found=$(ask "${from[@]}" "$at/cas/$1")
        [[ $found =~ \"uuid\":(\"[^\"]*\").*\"data\":([0-9]+) ]] || return 1
        if ask "${from[@]}" -o /dev/null "$at/cas/$1" \
            -d "{\"expected\":{\"uuid\":${BASH_REMATCH[1]}},\"data\":$((BASH_REMATCH[2] + 1))}"; then
            count=$((count + 1))
        fi
    done
}

# counts PROXY KEY: checks that no increment from eight addresses is lost.
counts() {
    local i clients=()
    ask -X PUT -H 'Content-Type: application/json' -d 0 "$at/kv/$2" >/dev/null
    "$bin" --url "https://127.0.0.1:$((base + 2))" sync >/dev/null 2>&1 || true
    for i in {11..18}; do
        increment "$2" "127.0.0.$i" &
        clients+=($!)
    done
    for i in "${clients[@]}"; do
        wait "$i" || fail "a client of $1 could not read the counter"
    done
    i=$(ask "$at/kv/$2")
    ((i == 64)) || fail "64 increments through $1 count as $i"
}

scenario() {
    local tag watch i served=0 end=$((SECONDS + 120))
    until_answers "$1" --fail "$at/health/ready"
    [[ $("${curl[@]}" --max-time 60 -o /dev/null -w '%{http_code}' "$at/kv/doc") == 401 ]] ||
        fail "a request through $1 needs no token"
    ask -X PUT -H 'Content-Type: text/plain' -d first "$at/kv/doc" >/dev/null
    tag=$(ask -D - -o /dev/null -H 'Accept-Encoding: gzip' "$at/kv/doc" | sed -n 's/^etag: *//Ip' | tr -d '\r')
    [[ $tag == '"'* ]] || fail "$1 changes the ETag: $tag"
    ask -X PUT -H "If-Match: $tag" -H 'Content-Type: text/plain' -d second "$at/kv/doc" >/dev/null
    counts "$1" counter

    "${curl[@]}" --oauth2-bearer "$KVS_TOKEN" --no-buffer --max-time 120 "$at/watch/live/" >"$work/events" &
    watch=$!
    for ((i = 0; i < 100; i++)); do
        ask -X PUT -H 'Content-Type: text/plain' -d "$i" "$at/kv/live/a" >/dev/null
        if grep -q live/a "$work/events"; then break; fi
        sleep 0.1
    done
    kill "$watch"
    ((i < 100)) || fail "$1 buffers watch events"

    "$bin" --url "$at" site add "$1" --read doc --hub "$at" >"$work/join" 2>"$work/said" || fail "$(<"$work/said")"
    NO_PROXY=localhost "$bin" serve --join "$work/join" --data-dir "$work/site-$1" \
        --set "http.listen=127.0.0.1:$((port + 1))" >"$work/site.log" 2>&1 &
    site=$!
    until [[ $("${curl[@]}" --max-time 60 "http://localhost:$((port + 1))/kv/doc") == second ]]; do
        ((SECONDS < end)) || fail "a site does not sync through $1: $(tail -n 3 "$work/site.log")"
        sleep 0.2
    done
    kill "$site"
    wait "$site"
    site=''

    "$bin" --url "$at" quorum init n1 n2 n3 >/dev/null
    until_answers "$1" --fail --oauth2-bearer "$KVS_TOKEN" -X PUT -d 1 "$at/kv/strong/a"
    # The surviving node must have the value before the others die.
    "$bin" --url "https://127.0.0.1:$((base + 2))" sync >/dev/null
    kill_node 2
    kill_node 1
    for ((i = 0; i < 50; i++)); do
        [[ $(ask "$at/kv/doc") == second ]] || fail "$1 did not fail over"
        if ask -X PUT -H 'Content-Type: text/plain' -d "$i" "$at/kv/after" >/dev/null; then
            served=$((served + 1))
        fi
    done
    for i in 1 2; do
        ! ask "$at/kv/strong/a" || fail "a strong read through $1 needs no majority"
        ask "$at/kv/doc" >/dev/null || fail "one client's error has made $1 fail another"
    done
    # A write may meet a kept connection to a node that has died.
    ((served >= 45)) || fail "only $served of 50 writes through $1 succeeded with two nodes down"
    printf '%s: passed, %d of 50 writes succeeded while two of three nodes were down\n' "$1" "$served"
}

for name in cluster stranger; do
    "$bin" cluster init --dir "$work/$name" --host kvs.example.org \
        --node n1=127.0.0.1 --node n2=127.0.0.1 --node n3=127.0.0.1 >/dev/null
done
# This stands in for the public CA that signs the proxy's own certificate.
"$bin" cluster init --dir "$work/public" --host localhost --node proxy=127.0.0.1 >/dev/null
cat "$work"/{cluster,public}/ca.pem >"$work/trusted.pem"
KVS_TOKEN=$("$bin" token new --key "$work/cluster/ops.key" --scope admin --expires 1h)
export KVS_TOKEN KVS_CA=$work/trusted.pem

{
    printf '{\n\tadmin off\n\tauto_https off\n}\n'
    # Caddy cannot get a public certificate here.
    sample deploy/examples/proxy/Caddyfile |
        sed "s|^kvs.example.org {|$at {\n\ttls $work/public/proxy.pem $work/public/proxy-key.pem|"
} >"$work/Caddyfile"

# Its certificate has the right name, so only the CA is wrong.
start_node stranger 1
until_answers n1 --fail --cacert "$work/stranger/ca.pem" --noproxy 127.0.0.1 "https://127.0.0.1:$base/health/live"
start_proxy
refuses_stranger Caddy
stop_proxy
kill_node 1

start_cluster
start_proxy
scenario Caddy
