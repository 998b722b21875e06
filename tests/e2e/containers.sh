#!/usr/bin/env bash
# Tests the image and the Compose file from deploy/ in Docker.
#
#   tests/e2e/containers.sh --bin PATH
#
#   --bin PATH  the binary to put in the image, built for Debian 12
#
# Requires root, docker.io and docker-compose, and starts Docker if necessary.
# Exit status: 0 passed, 1 failed, 2 usage error, 3 missing prerequisite.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

bin=''
if [[ ${1:-} == --bin && -x ${2:-} ]]; then bin=$(realpath "$2"); else
    sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//' >&2
    exit 2
fi

say() { printf '\n== %s\n' "$*"; }
fail() {
    printf 'containers.sh: %s\n' "$*" >&2
    exit 1
}
# eventually SECONDS COMMAND...: retries a command until it succeeds or times out.
eventually() {
    local end=$((SECONDS + $1))
    shift
    until "$@" >"$work/said" 2>&1; do
        ((SECONDS < end)) || fail "$* timed out: $(tail -n 5 "$work/said")"
        sleep 0.5
    done
}

work=$(mktemp -d)
# shellcheck source=tests/e2e/engine.sh
. tests/e2e/engine.sh
export COMPOSE_PROJECT_NAME=kvs-test KVS_IMAGE=kvs-test
compose() { docker-compose -f deploy/docker/compose.yaml "$@"; }
at_exit() {
    local status=$?
    if ((status == 1)); then
        compose logs --tail 20 2>/dev/null || true
    fi
    compose down --volumes --timeout 5 >/dev/null 2>&1 || true
    $docker rm --force --volumes kvs-site >/dev/null 2>&1 || true
    stop_engine
    rm -rf "$work"
    exit "$status"
}
trap at_exit EXIT

command -v docker-compose >/dev/null || cannot "docker-compose is missing (apt-get install docker-compose)"
start_engine
need_debian

say "building the image"
mkdir "$work/context"
strip -o "$work/context/kvs" "$bin"
build() {
    $docker build --quiet -f deploy/docker/Dockerfile --build-arg PROGRAM=built "$@" "$work/context"
}
# The licences are optional.
build --tag kvs-test
cp LICENSE-* "$work/context"
build --tag kvs-test
$docker run --rm --entrypoint cat kvs-test /usr/share/doc/kvs/LICENSE-MIT | cmp - LICENSE-MIT
$docker run --rm kvs-test --version
[[ $($docker run --rm --entrypoint id kvs-test -u) == 65532 ]] || fail "the image runs as root"
$docker image ls kvs-test --format 'image size: {{.Size}}; binary size:'
stat --printf '%s bytes\n' "$work/context/kvs"

say "starting three nodes with Compose"
node() { compose run --rm -T -e "KVS_URL=https://kvs-$1:8080" kvs "${@:2}" 2>/dev/null; }
holds() { [[ $(node "$1" get "$2") == "$3" ]]; }
alive() { [[ $(node "$1" status) == *": $2 alive"* ]]; }
healthy() { [[ $($docker inspect --format '{{.State.Health.Status}}' "$(compose ps -q "kvs-$1")") == healthy ]]; }
compose up --detach 2>"$work/up" || fail "$(cat "$work/up")"
for i in 1 2 3; do eventually 60 alive "$i" 3; done
for i in 1 2 3; do eventually 60 healthy "$i"; done
eventually 60 node 1 put greeting hello
eventually 20 holds 3 greeting hello
eventually 60 node 2 put strong/greeting hello
curl --silent --fail --cacert <(compose run --rm -T --entrypoint cat kvs /cluster/ca.pem 2>/dev/null) \
    https://localhost:8082/health/ready || fail "the published port is not responding"

say "starting a site from its join string"
KVS_JOIN=$(node 1 site add shop --read greeting --hub kvs-1) $docker run --detach --name kvs-site \
    --env KVS_JOIN --read-only --network kvs-test_default kvs-test >/dev/null
eventually 60 "$docker" exec kvs-site kvs get greeting --url unix:/var/lib/kvs/data/kvs.sock
$docker rm --force --volumes kvs-site >/dev/null

say "killing and restarting a node"
$docker kill "$(compose ps -q kvs-2)" >/dev/null
node 1 put written while-2-was-gone >/dev/null
compose start kvs-2 2>/dev/null
eventually 60 holds 2 written while-2-was-gone

say "isolating a node, writing to it and merging"
token=$(compose run --rm -T --entrypoint kvs kvs token new --key /cluster/ops.key --scope admin \
    --expires 1h 2>/dev/null)
one=$(compose ps -q kvs-3)
network() { nsenter --net="/proc/$($docker inspect --format '{{.State.Pid}}' "$one")/ns/net" "$@"; }
network iptables -A INPUT ! -i lo -j DROP
network iptables -A OUTPUT ! -o lo -j DROP
# Write from inside the container, over loopback.
$docker exec -e "KVS_TOKEN=$token" "$one" kvs put written/there alone >/dev/null
node 1 put written/here alone >/dev/null
if holds 1 written/there alone; then fail "the node was not isolated"; fi
network iptables -F
eventually 90 holds 3 written/here alone
eventually 90 holds 1 written/there alone

say "upgrading one node at a time"
node 1 put before the-upgrade >/dev/null
build --tag kvs-test --label release=next >/dev/null
for i in 1 2 3; do
    compose up --detach --no-deps "kvs-$i" 2>/dev/null
    eventually 90 holds "$i" before the-upgrade
    node "$((i % 3 + 1))" put "during/$i" "$i" >/dev/null
done
for i in 1 2 3; do
    eventually 90 alive "$i" 3
    for key in 1 2 3; do eventually 60 holds "$i" "during/$key" "$key"; done
done

say "stopping all nodes gracefully and restarting them"
began=$SECONDS
compose stop 2>/dev/null
for i in 1 2 3; do
    code=$($docker inspect --format '{{.State.ExitCode}}' "$(compose ps -q "kvs-$i")")
    ((code == 0)) || fail "kvs-$i exited with status $code"
done
printf 'stopped in %d s\n' "$((SECONDS - began))"
compose start 2>/dev/null
for i in 1 2 3; do eventually 90 holds "$i" before the-upgrade; done
compose down --volumes 2>/dev/null

say "passed in $SECONDS s"
