#!/usr/bin/env bash
# Tests the sample nginx and Caddy configurations in deploy/examples/proxy against a cluster.
#
#   tests/e2e/proxies.sh BIN     BIN is the kvs binary
#
# Covers writes, conditional writes, a contended counter, watches, a site and failover. Proxies that are not installed
# are reported as skipped. Exit status: 0 passed, 1 failed, 2 usage error.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=tests/e2e/skip.sh
. tests/e2e/skip.sh
[[ $# == 1 && -x $1 ]] || { printf 'usage: tests/e2e/proxies.sh BIN\n' >&2; exit 2; }

bin=$(realpath "$1")
work=$(mktemp -d) base=18281 port=18290 proxy='' site=''
cluster() { deploy/local.sh "$@" --dir "$work/cluster" >"$work/said" || fail "$(<"$work/said")"; }
fail() {
    printf 'proxies.sh: %s\n' "$*" >&2
    exit 1
}
at_exit() {
    local status=$?
    [[ -z $proxy ]] || { kill "$proxy" && wait "$proxy"; } 2>/dev/null || true
    [[ -z $site ]] || { kill "$site" && wait "$site"; } 2>/dev/null || true
    deploy/local.sh wipe --dir "$work/cluster" >/dev/null 2>&1 || true
    rm -rf "$work"
    exit "$status"
}
trap at_exit EXIT

# sample FILE: prints a sample configuration with this cluster's addresses.
sample() {
    sed -e "s/10\.0\.0\.1:8080/127.0.0.1:$base/" -e "s/10\.0\.0\.2:8080/127.0.0.1:$((base + 1))/" \
        -e "s/10\.0\.0\.3:8080/127.0.0.1:$((base + 2))/" "$1"
}

at=http://localhost:$port
ask() { curl --disable --noproxy localhost --silent --fail --max-time 60 "$@"; }
until_answers() {
    local end=$((SECONDS + 60))
    until ask "$at/health/ready" >/dev/null 2>&1; do
        ((SECONDS < end)) || fail "$1 is not responding"
        sleep 0.2
    done
}

# increment KEY ADDRESS: adds 1 to a counter 25 times, each with a read and a swap.
increment() {
    local count=0 found from=(--ipv4 --interface "$2")
    while ((count < 25)); do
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
    "$bin" --url "http://127.0.0.1:$((base + 2))" sync >/dev/null 2>&1 || true
    for i in {11..18}; do
        increment "$2" "127.0.0.$i" &
        clients+=($!)
    done
    for i in "${clients[@]}"; do
        wait "$i" || fail "a client of $1 could not read the counter"
    done
    i=$(ask "$at/kv/$2")
    ((i == 200)) || fail "200 increments through $1 count as $i"
}

scenario() {
    local tag watch i served=0 end=$((SECONDS + 120))
    until_answers "$1"
    ask -X PUT -H 'Content-Type: text/plain' -d first "$at/kv/doc" >/dev/null
    tag=$(ask -D - -o /dev/null -H 'Accept-Encoding: gzip' "$at/kv/doc" | sed -n 's/^etag: *//Ip' | tr -d '\r')
    [[ $tag == '"'* ]] || fail "$1 changes the ETag: $tag"
    ask -X PUT -H "If-Match: $tag" -H 'Content-Type: text/plain' -d second "$at/kv/doc" >/dev/null
    counts "$1" counter

    curl --disable --noproxy localhost --silent --no-buffer --max-time 120 "$at/watch/live/" >"$work/events" &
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
    until [[ $(ask "http://localhost:$((port + 1))/kv/doc") == second ]]; do
        ((SECONDS < end)) || fail "a site does not sync through $1: $(tail -n 3 "$work/site.log")"
        sleep 0.2
    done
    kill "$site"
    wait "$site"
    site=''

    # The surviving node must have the value before the others die.
    "$bin" --url "http://127.0.0.1:$((base + 2))" sync >/dev/null
    cluster kill 2
    cluster kill 1
    for ((i = 0; i < 50; i++)); do
        [[ $(ask "$at/kv/doc") == second ]] || fail "$1 did not fail over"
        if ask -X PUT -H 'Content-Type: text/plain' -d "$i" "$at/kv/after" >/dev/null; then
            served=$((served + 1))
        fi
    done
    # nginx only notices that a node is down when a write fails.
    ((served >= 45)) || fail "only $served of 50 writes through $1 succeeded with two nodes down"
    cluster start 1
    cluster start 2
    printf '%s: passed, %d of 50 writes succeeded while two of three nodes were down\n' "$1" "$served"
}

cluster up --http-base "$base" --bin "$bin"
if command -v nginx >/dev/null; then
    {
        # When started as root, nginx would switch to a user that cannot read this directory.
        [[ $(id -u) != 0 ]] || echo 'user root;'
        printf 'daemon off; pid %s/pid; error_log %s/log; events {}\nhttp { access_log off;\n' "$work" "$work"
        for kind in client_body proxy fastcgi uwsgi scgi; do
            printf '%s_temp_path %s/%s;\n' "$kind" "$work" "$kind"
        done
        sample deploy/examples/proxy/nginx.conf | sed "s/listen 80;/listen 127.0.0.1:$port;/"
        echo '}'
    } >"$work/nginx.conf"
    nginx -c "$work/nginx.conf" -p "$work" 2>"$work/nginx.log" &
    proxy=$!
    scenario nginx
    kill "$proxy"
    wait "$proxy" || true
    proxy=''
else
    skip deploy/examples/proxy/nginx.conf "nginx is not installed"
fi
if [[ $(caddy help 2>/dev/null) == *adapt* ]]; then
    {
        printf '{\n\tadmin off\n\tauto_https off\n}\n'
        sample deploy/examples/proxy/Caddyfile | sed "s|^kvs.example.org |http://localhost:$port |"
    } >"$work/Caddyfile"
    HOME=$work caddy run --adapter caddyfile --config "$work/Caddyfile" 2>"$work/caddy.log" &
    proxy=$!
    scenario Caddy
else
    skip deploy/examples/proxy/Caddyfile "Caddy 2 is not installed"
fi
