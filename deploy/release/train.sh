#!/usr/bin/env bash
# Runs the load that deploy/release/dist.sh optimises for: three members and a site on loopback, with tokens.
#
#   deploy/release/train.sh BIN [KEYS]
#
# KEYS (default: 8000) scales the load. The compiler optimises for size wherever this load does not
# reach, so it must cover everything that has to be fast.
# Exit status: 0 every request succeeded, 2 usage error, and anything else a failure.
set -euo pipefail
unset "${!KVS_@}"
export no_proxy='*'

keys=${2:-8000}
if [[ ! -x ${1:-} || ! $keys =~ ^[1-9][0-9][0-9]+$ ]]; then
    printf 'usage: deploy/release/train.sh BIN [KEYS], with at least 100 keys\n' >&2
    exit 2
fi
bin=$(realpath "$1")
all="[1-$keys]" some="[1-$((keys / 8))]" few="[1-$((keys / 100))]"
declare -A pids urls

work=$(mktemp -d)
at_exit() {
    (($? == 0)) || tail -n 10 "$work"/*.log >&2 || true
    jobs -p | xargs -r kill 2>/dev/null || true
    wait
    rm -rf "$work"
}
trap at_exit EXIT
cd "$work"

# start NAME OPTION...: starts a node and waits until it has its data.
start() {
    local end=$((SECONDS + 300))
    : >"$1.ready"
    "$bin" serve --data-dir "$1" --set http.listen=127.0.0.1:0 "${@:2}" >"$1.ready" 2>>"$1.log" &
    pids[$1]=$!
    until grep -q '^ready ' "$1.ready"; do
        kill -0 "${pids[$1]}"
        ((SECONDS < end))
        sleep 0.1
    done
    urls[$1]=http://$(address "$1" http)
}

address() { sed -n "s/^ready.* $2=\([^ ]*\).*/\1/p" "$1.ready"; }

start_member() {
    cat >"$1.toml" <<TOML
node.name = "$1"
auth.keys_dir = "tokens"
gossip = { listen = "127.0.0.1:0", key_file = "gossip.key", seeds = [$seeds] }
peer = { listen = "127.0.0.1:0", ca = "ca.pem", cert = "$1.pem", key = "$1-key.pem" }
TOML
    start "$1" --config "$1.toml" "${@:2}"
}

# A process only writes its counts when it stops gracefully.
stop() { kill "${pids[$1]}" && wait "${pids[$1]}"; }

# send NODE METHOD PATH [BODY [TYPE]]: sends a request for each number in the path's range.
send() {
    # A slow machine may shed load.
    curl --no-progress-meter --fail --fail-early --retry 5 --parallel --parallel-max 32 --cacert ca.pem \
        --oauth2-bearer "$KVS_TOKEN" --request "$2" "${urls[$1]}$3" \
        ${4:+--data-binary "$4" --header "content-type: ${5:-application/json}"} >/dev/null
}

# mix NODE KEYS: every kind of request for a single key.
mix() {
    send "$1" PUT "/kv/$2" "$value"
    send "$1" GET "/kv/$2"
    send "$1" POST "/cas/$2" "{\"expected\":{\"exists\":true},\"data\":$value}"
    send "$1" PATCH "/kv/$2" '[{"op":"increment","path":"/count"}]' application/json-patch+json
    send "$1" GET "/kv/$2?format=envelope"
    send "$1" POST "/touch/$2?ttl=1h"
    send "$1" PUT "/v1/kv/$2" "$value"
    send "$1" GET "/v1/kv/$2"
    send "$1" DELETE "/kv/$2"
}

"$bin" cluster init --node n1=127.0.0.1 --node n2=127.0.0.1 --node n3=127.0.0.1 --dir . >/dev/null
"$bin" token key --file tokens/training.key &>/dev/null
KVS_TOKEN=$("$bin" token new --key tokens/training.key --sub training --scope admin --expires 1d 2>/dev/null)
export KVS_TOKEN
value="{\"count\":1,\"text\":\"$(head -c 60 /dev/urandom | base64 -w 0)\"}"
document="[$value$(for _ in {1..9}; do printf ,%s "$value"; done)]"
seq 20000 >large

printf 'training: one node\n'
seeds=''
start_member n1
export KVS_URL=${urls[n1]}
# Enough rounds to fill the histories.
for _ in {1..10}; do
    send n1 PUT "/kv/app/$all" "$value" application/octet-stream
    send n1 GET "/kv/app/$all"
done
send n1 PUT "/kv/documents/$all" "$document"
send n1 GET "/kv/documents/$all"
send n1 PUT "/kv/files/$few" @large text/plain
send n1 GET "/kv/files/$few"
send n1 PUT "/kv/leases/$some?ttl=1s" "$value"

printf 'training: nodes that join and catch up\n'
seeds=\"$(address n1 gossip)\"
start_member n2
start_member n3
stop n3
send n2 PUT "/kv/app/[1-$keys:5]" "$value"
start_member n3 --set http.tls.cert=n3.pem --set http.tls.key=n3-key.pem
urls[n3]=${urls[n3]/http/https}
send n3 POST /cluster/sync
"$bin" site add shop --read app --write shop >shop.join 2>>n1.log
start shop --join shop.join --anonymous-scopes admin
mix shop "shop/$some"
send n2 PUT "/kv/app/$some" "$value"
stop shop

printf 'training: three members\n'
"$bin" quorum init n1 n2 n3 >/dev/null
"$bin" watch mixed >/dev/null 2>watch.log &
for node in n1 n2 n3; do
    send "$node" PUT "/kv/app/$all" "$value"
    send "$node" GET "/kv/app/$all"
    # n3 has restarted, so it reads these from its files.
    send "$node" GET "/kv/documents/$all"
    mix "$node" "mixed/$node/$some"
    mix "$node" "strong/$node/$some"
    send "$node" GET "/scan/app?values=true&limit=${few}0"
    send "$node" PUT "/kv/strong/listed/$few" "$value"
    # curl does not send the part after the #.
    send "$node" GET "/scan/strong/listed?values=true&consistency=quorum#$some"
    send "$node" GET "/scan/documents?values=true&limit=50#$some"
    send "$node" GET "/v1/kv/strong/listed/?recurse#$some"
    send "$node" GET "/ls/app?limit=${few}0"
    send "$node" GET "/history/app/$some"
    send "$node" POST "/txn#$some" "{\"success\":[{\"put\":{\"key\":\"$node\",\"data\":$value}}]}"
done
for node in n1 n2 n3; do stop "$node"; done
