#!/usr/bin/env bash
# Plays deploy/cluster.sh on three hosts, each with its own network, its own /etc, /usr/local and
# /var/lib, and a real sshd: installs a cluster, upgrades it while clients write, loses a host, replaces
# keys, makes a backup, deletes everything and restores it.
#
#   tests/hosts.sh --bin PATH [--short]
#
#   --bin PATH   the kvs program to install
#   --short      install, status, upgrade and backup alone
#
# Needs root, sshd and iproute2. There is no systemd as process 1: a stand-in runs the command of the
# unit as its user, and starts it again when it fails; the unit's sandbox is not tried.
# Exit status: 0 passed, 1 something failed, 2 usage, 3 this machine cannot do it; says why.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

bin='' short=''
while (($# > 0)); do
    case $1 in
        --bin) bin=${2:-} && shift ;;
        --short) short=1 ;;
        *) bin='' && break ;;
    esac
    shift
done
[[ -x $bin ]] || {
    printf 'usage: tests/hosts.sh --bin PATH [--short]\n' >&2
    exit 2
}
bin=$(realpath "$bin")

cannot() {
    printf 'hosts: SKIPPED: %s\n' "$*" >&2
    exit 3
}
if [[ -z ${HOSTS_INSIDE:-} ]]; then
    (($(id -u) == 0)) || cannot "it needs root"
    for tool in /usr/sbin/sshd ip setpriv unshare; do
        command -v "$tool" >/dev/null || cannot "$tool is missing"
    done
    unshare --net --mount true 2>/dev/null || cannot "namespaces are not allowed here"
    HOSTS_INSIDE=1 exec unshare --net --mount --pid --fork --mount-proc --kill-child \
        "$0" --bin "$bin" ${short:+--short}
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
fail() {
    printf 'hosts: FAILED: %s\n' "$*" >&2
    tail -n 15 "$work"/edge-*/log >&2 2>/dev/null || true
    exit 1
}
begin=$SECONDS
did() { printf 'hosts: %4d s  %s\n' "$((SECONDS - begin))" "$*"; }

# --- the hosts ----------------------------------------------------------------------------------

mkdir -p /run/sshd
ssh-keygen -q -t ed25519 -N '' -f "$work/key"
ssh-keygen -q -t ed25519 -N '' -f "$work/host_key"
mkdir "$work/bin"
cat >"$work/bin/systemctl" <<'STAND_IN'
#!/usr/bin/env bash
# Does for one unit what tests need of systemctl.
set -euo pipefail
state=/var/lib/stand-in unit=/etc/systemd/system/kvs.service
mkdir -p "$state"
of() { sed -n "s/^$1=-\{0,1\}//p" "$unit"; }
runs() { [[ -s $state/pid ]] && kill -0 "$(<"$state/pid")" 2>/dev/null; }
stop() {
    # first, as it may be about to start the node again
    [[ ! -s $state/supervisor ]] || kill "$(<"$state/supervisor")" 2>/dev/null || true
    rm -f "$state/supervisor"
    runs || return 0
    kill -TERM "$(<"$state/pid")" 2>/dev/null || true
    while runs; do sleep 0.1; done
    rm -f "$state/pid"
}
supervise() {
    local status=1
    while ((status != 0)); do
        env=()
        if [[ -r $(of EnvironmentFile) ]]; then mapfile -t env <"$(of EnvironmentFile)"; fi
        # shellcheck disable=SC2046 # the words of a command
        setpriv --reuid "$(of User)" --regid "$(of Group)" --init-groups \
            env -i PATH=/usr/local/bin:/usr/bin:/bin "${env[@]}" $(of ExecStart) &
        echo $! >"$state/pid"
        status=0
        wait $! || status=$?
        rm -f "$state/pid"
        sleep 1
    done
}
start() {
    ! runs || return 0
    install -d -m 700 -o "$(of User)" -g "$(of Group)" "/var/lib/$(of StateDirectory)"
    supervise </dev/null >>"$HOST_LOG" 2>&1 &
    echo $! >"$state/supervisor"
    disown
    for _ in {1..50}; do ! runs || return 0; sleep 0.1; done
    return 1
}
case "$*" in
    daemon-reload | enable*) ;;
    'start kvs') start ;;
    'stop kvs' | disable*now*) stop ;;
    'restart kvs') stop && start ;;
    'reload kvs') kill -HUP "$(<"$state/pid")" ;;
    'is-active --quiet kvs') runs ;;
    'is-active kvs') if runs; then echo active; else echo inactive && exit 3; fi ;;
    *) echo "systemctl: no stand-in for $*" >&2 && exit 1 ;;
esac
STAND_IN
cat >"$work/bin/journalctl" <<'STAND_IN'
#!/bin/sh
exec tail -n 30 "$HOST_LOG"
STAND_IN
chmod 755 "$work/bin"/*

cat >"$work/host.sh" <<'HOST'
set -euo pipefail
home=$1 address=$2
mount --make-rprivate /
for dir in etc usr/local var/lib; do
    mkdir -p "$home/upper/$dir" "$home/work/$dir"
    mount -t overlay -o "lowerdir=/$dir,upperdir=$home/upper/$dir,workdir=$home/work/$dir" none "/$dir"
done
cp "$home/../bin"/* /usr/local/bin/
until ip link show eth0 >/dev/null 2>&1; do sleep 0.05; done
ip link set lo up
ip address add "$address/24" dev eth0
ip link set eth0 up
touch "$home/log" && chmod 666 "$home/log"
exec /usr/sbin/sshd -D -e -f /dev/null -h "$home/../host_key" -o "ListenAddress=$address" \
    -o "AuthorizedKeysFile=$home/../key.pub" -o StrictModes=no -o PidFile=none -o UsePAM=no \
    -o PermitRootLogin=yes -o "SetEnv=HOST_LOG=$home/log" 2>"$home/sshd"
HOST

ip link set lo up
ip link add hosts type bridge || cannot "there are no bridges"
ip address add 10.79.0.254/24 dev hosts
ip link set hosts up
for number in 1 2 3; do
    home=$work/edge-$number
    mkdir "$home"
    unshare --net --mount bash "$work/host.sh" "$home" "10.79.0.$number" &
    pid=$!
    # until it has its own network
    until [[ $(readlink "/proc/$pid/ns/net") != $(readlink /proc/self/ns/net) ]]; do sleep 0.05; done
    ip link add "edge$number" type veth peer name eth0 netns "$pid"
    ip link set "edge$number" master hosts up
done

export CLUSTER_SSH_OPTIONS="-i $work/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR"
read -r -a ssh_options <<<"$CLUSTER_SSH_OPTIONS"
# shellcheck disable=SC2029 # the arguments are commands for the host
on() { ssh "${ssh_options[@]}" "root@10.79.0.$1" "${@:2}"; }
for number in 1 2 3; do
    for ((tries = 0; ; tries++)); do
        on "$number" true 2>/dev/null && break
        ((tries < 100)) || cannot "no host comes up: $(cat "$work/edge-$number/sshd" 2>/dev/null)"
        sleep 0.1
    done
done
did "three hosts are up"

# --- the cluster --------------------------------------------------------------------------------

cp "$bin" "$work/kvs"
cat >"$work/cluster.conf" <<CONF
keys keys
program kvs
node edge-1 10.79.0.1
node edge-2 10.79.0.2
node edge-3 10.79.0.3
set sync.interval 1s
set gossip.probe_period 200ms
set sync.bootstrap_wait 2s
set storage.free_bytes_min 0
CONF
cluster() {
    deploy/cluster.sh --inventory "$work/cluster.conf" "$@" >"$work/said" 2>&1 || {
        cat "$work/said" >&2
        fail "deploy/cluster.sh $*"
    }
}
said() { grep -q -- "$1" "$work/said" || fail "$1 is missing in: $(cat "$work/said")"; }
# client NODE ARGUMENT...: a client with a token for everything.
client() {
    KVS_TOKEN=$("$bin" token new --key "$work/keys/ops.key" --scope admin --expires 1h) \
        "$bin" --url "https://10.79.0.$1:8080" --ca "$work/keys/ca.pem" "${@:2}"
}
# all_ready N: N nodes run, and have no trouble; while clients write they need not have converged.
all_ready() {
    cluster status
    if grep -q 'syncing\|not ready' "$work/said" || (($(grep -c ' active ' "$work/said") != $1)); then
        fail "not $1 nodes: $(cat "$work/said")"
    fi
}

cluster --dry-run up
said 'edge-3 .*install program'
! on 1 'test -e /etc/kvs' || fail "a dry run changes something"
cluster up
did "installed and converged"
all_ready 3
client 1 put a one >/dev/null
cluster up
! grep -q 'start' "$work/said" || fail "a second run starts something: $(cat "$work/said")"

# while clients write to each node, and write down what was acknowledged: writes NODE CLIENT
writes() {
    local number=$1 client=$2 at token now last=${EPOCHREALTIME/./} longest=0
    token=$("$bin" token new --key "$work/keys/ops.key" --scope write: --expires 1h)
    for ((at = 0; ; at++)); do
        [[ ! -e $work/enough ]] || return 0
        if KVS_TOKEN=$token "$bin" --url "https://10.79.0.$number:8080" --ca "$work/trusted.pem" \
            put "w/$client/$at" "$at" >/dev/null 2>&1; then
            echo "w/$client/$at" >>"$work/acknowledged"
            now=${EPOCHREALTIME/./}
            if ((now - last > longest)); then echo $((longest = now - last)) >"$work/longest-$client"; fi
            last=$now
        fi
    done
}
cp "$work/keys/ca.pem" "$work/trusted.pem"
writers=()
clients=16
if [[ $short ]]; then clients=3; fi
for ((client = 0; client < clients; client++)); do
    writes "$((client % 3 + 1))" "$client" &
    writers+=($!)
done
printf '\n' >>"$work/kvs"
cluster upgrade
said 'all nodes run'
did "upgraded one by one; a client of one node waited at most $(sort -n "$work"/longest-* | tail -n 1) us"
if [[ -z $short ]]; then
    cp "$work/kvs" "$work/good"
    # shellcheck disable=SC2016 # a script
    printf '#!/bin/sh\n[ "$1" = --version ] && echo kvs 9\n' >"$work/kvs"
    # the keys are made by the good one
    if CLUSTER_CONVERGE_S=10 deploy/cluster.sh --inventory "$work/cluster.conf" upgrade >"$work/said" 2>&1; then
        fail "a program that does not serve was installed"
    fi
    mv "$work/good" "$work/kvs"
    all_ready 3
    did "a bad program was taken back"
fi
touch "$work/enough"
wait "${writers[@]}"
# what is acknowledged on one node reaches the others
for ((tries = 0; ; tries++)); do
    client 2 export w | sed 's/^{"key":"\([^"]*\)".*/\1/' | sort >"$work/held"
    lost=$(sort "$work/acknowledged" | comm -23 - "$work/held" | wc -l)
    ((lost > 0)) || break
    ((tries < 60)) || fail "$lost of $(wc -l <"$work/acknowledged") acknowledged writes are lost"
    sleep 1
done
did "$(wc -l <"$work/acknowledged") acknowledged writes are there"

cluster backup "$work/backups"
backup=$(find "$work/backups" -name backup.json -printf '%h\n')
[[ $backup ]] || fail "there is no backup"
did "made a backup"
if [[ -z $short ]]; then
    cluster rotate-gossip-key
    cluster rotate-certs
    all_ready 3
    did "replaced the gossip key, the authority and all certificates"
    on 2 'systemctl stop kvs; rm -rf /etc/kvs /var/lib/kvs /usr/local/bin/kvs'
    cluster up
    all_ready 3
    [[ $(client 2 get a) == one ]] || fail "the new edge-2 lacks a value"
    [[ $(client 1 members | grep -c '^edge-2  *alive') == 1 ]] || fail "the new edge-2 is not a member"
    did "replaced a lost host"
    cluster remove edge-3
    sed -i '/edge-3/d' "$work/cluster.conf"
    cluster up
    all_ready 2
    did "a node has left"
    cluster --yes uninstall
    ! on 1 'test -e /var/lib/kvs' || fail "something is left of an uninstalled node"
    cluster restore "$backup"
    all_ready 2
    [[ $(client 2 get a) == one ]] || fail "the restored cluster lacks a value"
    did "deleted everything, and restored it"
fi
cluster --yes uninstall
did passed
