#!/usr/bin/env bash
# Tests deploy/cluster.sh on five simulated hosts, each with its own network namespace, /etc,
# /usr/local, /var/lib and sshd. Four are members, and one is a site. Installs a cluster, upgrades
# it under load, replaces a host, locks out a stolen one, then backs it up, wipes it and restores it.
#
#   tests/e2e/hosts.sh --bin PATH [--short]
#   tests/e2e/hosts.sh --check
#
#   --bin PATH   the kvs binary to install
#   --short      test only install, status, upgrade, backup and the stolen host
#   --check      only check the prerequisites
#
# Requires root, sshd and iproute2. A fake systemctl runs the unit's command as its user and
# restarts it on failure, so the unit's sandboxing is not tested here.
# Exit status: 0 passed, 1 failed, 2 usage error, 3 missing prerequisite.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=tests/e2e/skip.sh
. tests/e2e/skip.sh

bin='' short='' check=''
while (($# > 0)); do
    case $1 in
        --bin) bin=${2:-} && shift ;;
        --short) short=1 ;;
        --check) check=1 ;;
        *) bin='' && break ;;
    esac
    shift
done
[[ -x $bin || $check ]] || {
    printf 'usage: tests/e2e/hosts.sh --bin PATH [--short] | --check\n' >&2
    exit 2
}

cannot() {
    skip hosts "$*"
    exit 3
}
if [[ -z ${HOSTS_INSIDE:-} ]]; then
    (($(id -u) == 0)) || cannot "root is required"
    for tool in /usr/sbin/sshd ssh ip nsenter setpriv unshare; do
        command -v "$tool" >/dev/null || cannot "$tool is missing"
    done
    # Once the test has begun, every problem is a failure, so try the kernel's features here.
    probe=$(mktemp -d)
    mkdir "$probe/upper" "$probe/work"
    problem=$(unshare --net --mount --pid --fork --mount-proc sh -ec "
        ip link add hosts type bridge
        ip link add edge type veth peer name eth0
        mount -t overlay -o 'lowerdir=/etc,upperdir=$probe/upper,workdir=$probe/work' none /etc
    " 2>&1) && problem=''
    rm -rf "$probe"
    [[ -z $problem ]] || cannot "namespaces, bridges or overlay mounts do not work here: ${problem%%$'\n'*}"
    [[ -z $check ]] || exit 0
    HOSTS_INSIDE=1 exec unshare --net --mount --pid --fork --mount-proc --kill-child \
        tests/e2e/hosts.sh --bin "$(realpath "$bin")" ${short:+--short}
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
fail() {
    printf 'hosts: FAILED: %s\n' "$*" >&2
    tail -n 15 "$work"/edge-*/{sshd,log} >&2 2>/dev/null || true
    exit 1
}
begin=$SECONDS
did() { printf 'hosts: %4d s  %s\n' "$((SECONDS - begin))" "$*"; }

# --- the hosts ------------------------------------------------------------------------------------

mkdir -p /run/sshd
ssh-keygen -q -t ed25519 -N '' -f "$work/key"
ssh-keygen -q -t ed25519 -N '' -f "$work/host_key"
mkdir "$work/bin"
cat >"$work/bin/systemctl" <<'STAND_IN'
#!/usr/bin/env bash
# A minimal systemctl for a single unit.
set -euo pipefail
state=/var/lib/stand-in unit=/etc/systemd/system/kvs.service
mkdir -p "$state"
of() { sed -n "s/^$1=-\{0,1\}//p" "$unit"; }
runs() { [[ -s $state/pid ]] && kill -0 "$(<"$state/pid")" 2>/dev/null; }
stop() {
    # Stop the supervisor first, or it might restart the node.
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
        # shellcheck disable=SC2046 # word splitting is intended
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
    for _ in {1..600}; do ! runs || return 0; sleep 0.1; done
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
    *) echo "systemctl: unsupported command: $*" >&2 && exit 1 ;;
esac
STAND_IN
cat >"$work/bin/journalctl" <<'STAND_IN'
#!/bin/sh
exec tail -n 30 "$HOST_LOG"
STAND_IN
chmod 755 "$work/bin"/*

cat >"$work/host.sh" <<'HOST'
set -euo pipefail
home=$1 address=$2 port=$3
mount --make-rprivate /
# These whiteouts hide a kvs that is installed on this machine.
for installed in etc/kvs etc/systemd/system/kvs.service usr/local/bin/kvs var/lib/kvs; do
    [[ -e /$installed ]] || continue
    mkdir -p "$(dirname "$home/upper/$installed")"
    mknod "$home/upper/$installed" c 0 0
done
for dir in etc usr/local var/lib; do
    mkdir -p "$home/upper/$dir" "$home/work/$dir"
    mount -t overlay -o "lowerdir=/$dir,upperdir=$home/upper/$dir,workdir=$home/work/$dir" none "/$dir"
done
cp "$home/../bin"/* /usr/local/bin/
# The host plugs itself in, because only it knows when its namespace exists. Process 1 is the test.
ip link add eth0 type veth peer name "$port" netns 1
nsenter --target 1 --net ip link set "$port" master hosts up
ip link set lo up
ip address add "$address/24" dev eth0
ip link set eth0 up
touch "$home/log" && chmod 666 "$home/log"
exec /usr/sbin/sshd -D -e -f /dev/null -h "$home/../host_key" -o "ListenAddress=$address" \
    -o "AuthorizedKeysFile=$home/../key.pub" -o StrictModes=no -o PidFile=none -o UsePAM=no \
    -o PermitRootLogin=yes -o "SetEnv=HOST_LOG=$home/log"
HOST

ip link set lo up
ip link add hosts type bridge
ip address add 10.79.0.254/24 dev hosts
ip link set hosts up
for number in 1 2 3 4 5; do
    home=$work/edge-$number
    mkdir "$home"
    unshare --net --mount bash "$work/host.sh" "$home" "10.79.0.$number" "edge$number" 2>"$home/sshd" &
done

export CLUSTER_SSH_OPTIONS="-F /dev/null -i $work/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR"
read -r -a ssh_options <<<"$CLUSTER_SSH_OPTIONS"
# shellcheck disable=SC2029 # the arguments are commands for the host
on() { ssh "${ssh_options[@]}" "root@10.79.0.$1" "${@:2}"; }
for number in 1 2 3 4 5; do
    until problem=$(on "$number" true 2>&1); do
        ((SECONDS - begin < 300)) || fail "edge-$number did not start: $problem"
        sleep 0.1
    done
done
did "five hosts are up"

# --- the cluster ----------------------------------------------------------------------------------

cp "$bin" "$work/kvs"
sed -e 's/10\.0\.0\./10.79.0./' -e 's/^program .*/program kvs/' -e '/^set /d' \
    deploy/cluster.conf >"$work/cluster.conf"
cat >>"$work/cluster.conf" <<CONF
node edge-4 10.79.0.4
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
# in_vain TEXT COMMAND...: checks that the command fails and prints TEXT.
in_vain() {
    ! deploy/cluster.sh --inventory "$work/cluster.conf" "${@:2}" >"$work/said" 2>&1 ||
        fail "deploy/cluster.sh ${*:2} succeeded: $(cat "$work/said")"
    said "$1"
}
said() { grep -q -- "$1" "$work/said" || fail "$1 not found in: $(cat "$work/said")"; }
# client NODE ARGUMENT...: runs `kvs` with an admin token.
client() {
    KVS_TOKEN=$("$bin" token new --key "$work/keys/ops.key" --scope admin --expires 1h) \
        "$bin" --url "https://10.79.0.$1:8080" --ca "$work/keys/ca.pem" "${@:2}"
}
# all_ready N: checks that N nodes are running and ready. They need not have converged.
all_ready() {
    cluster status
    if grep -q 'syncing\|not ready' "$work/said" || (($(grep -c ' active ' "$work/said") != $1)); then
        fail "expected $1 ready nodes: $(cat "$work/said")"
    fi
}

# refused INVENTORY TEXT COMMAND...: checks that the command fails and prints TEXT.
refused() {
    printf 'program kvs\n%b\n' "$1" >"$work/bad.conf"
    ! deploy/cluster.sh --inventory "$work/bad.conf" "${@:3}" >"$work/said" 2>&1 || fail "accepted: $1"
    said "$2"
}

refused 'node a 10.79.0.1\nsite b 10.79.0.2' 'kvs site add b' up
refused 'node a 10.79.0.1 host more' 'expected: node NAME' up
cluster --dry-run up
said 'edge-3 .*install or update'
! on 1 'test -e /etc/kvs' || fail "the dry run made changes"
cluster up
did "installed and converged"
all_ready 4
client 1 put a one >/dev/null
cluster up
! grep -q 'start' "$work/said" || fail "the second run restarted a node: $(cat "$work/said")"

# site_syncs WHEN: checks that a write travels in each direction.
site_syncs() {
    local end=$((SECONDS + 120))
    client 2 put shop/down "$1" >/dev/null
    until [[ $(on 5 'kvs get shop/down') == "$1" ]] && on 5 "kvs put shop/up '$1'" >/dev/null &&
        [[ $(client 2 get shop/up) == "$1" ]]; do
        ((SECONDS < end)) || break
        sleep 0.5
    done 2>/dev/null
    ((SECONDS < end)) || fail "the site does not sync $1"
}

# The site gets the binary, the unit and its join string, and nothing else.
join=$(client 2 site add shop --write shop --hub 10.79.0.2 2>"$work/said") || fail "$(<"$work/said")"
on 5 'cat >/usr/local/bin/kvs && chmod 755 /usr/local/bin/kvs' <"$bin"
on 5 'cat >/etc/systemd/system/kvs.service' <deploy/systemd/kvs.service
on 5 'mkdir /etc/kvs && cat >/etc/kvs/environment' <<<"KVS_JOIN=$join"
on 5 'id kvs >/dev/null 2>&1 || useradd --system kvs; systemctl start kvs'
site_syncs 'at first'
did "started a site from its join string"

# writes NODE CLIENT: writes continuously and records the acknowledged keys.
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
# One host claims to have another architecture, and must get the program for that.
printf '#!/bin/sh\necho riscv64\n' | on 4 'cat >/usr/local/bin/uname && chmod 755 /usr/local/bin/uname'
in_vain 'program FILE riscv64' upgrade
cp "$work/kvs" "$work/other" && printf 'other' >>"$work/other"
printf 'program other riscv64\n' >>"$work/cluster.conf"
cluster upgrade
[[ $(on 4 'tail -c 5 /usr/local/bin/kvs') == other ]] || fail "edge-4 got the wrong program"
said 'all nodes run'
client 1 put strong/upgraded yes >/dev/null || fail "the upgraded cluster has no quorum"
did "upgraded one by one; the longest client wait was $(sort -n "$work"/longest-* | tail -n 1) us"
if [[ -z $short ]]; then
    cp "$work/kvs" "$work/good"
    # shellcheck disable=SC2016 # a script
    printf '#!/bin/sh\n[ "$1" = --version ] && echo kvs 9\n' >"$work/kvs"
    # The working binary is still needed to generate keys.
    if CLUSTER_CONVERGE_S=10 deploy/cluster.sh --inventory "$work/cluster.conf" upgrade >"$work/said" 2>&1; then
        fail "the upgrade accepted a broken binary"
    fi
    mv "$work/good" "$work/kvs"
    all_ready 4
    did "rolled back a broken binary"
fi
touch "$work/enough"
wait "${writers[@]}"
# Every acknowledged write must reach the other nodes.
for ((tries = 0; ; tries++)); do
    client 2 export w | sed 's/^{"key":"\([^"]*\)".*/\1/' | sort >"$work/held"
    lost=$(sort "$work/acknowledged" | comm -23 - "$work/held" | wc -l)
    ((lost > 0)) || break
    ((tries < 60)) || fail "$lost of $(wc -l <"$work/acknowledged") acknowledged writes are lost"
    sleep 1
done
did "$(wc -l <"$work/acknowledged") acknowledged writes survived"

cluster backup "$work/backups"
backup=$(find "$work/backups" -name backup.json -printf '%h\n')
[[ $backup ]] || fail "there is no backup"
did "made a backup"
if [[ -z $short ]]; then
    before=$(on 1 'cat /etc/kvs/node.pem')
    cluster renew-certs
    [[ $(on 1 'cat /etc/kvs/node.pem') != "$before" ]] || fail "the certificate was not renewed"
    cmp -s "$work/trusted.pem" "$work/keys/ca.pem" || fail "renewing changed the CA"
    "$bin" token key --file "$work/keys/second.key" >/dev/null
    cluster up
    on 1 'test -e /etc/kvs/keys/second.pub.pem' || fail "a second token key was not installed"
    did "renewed the certificates and added a token key"
    on 2 'systemctl stop kvs; rm -rf /etc/kvs /var/lib/kvs /usr/local/bin/kvs'
    cluster up
    all_ready 4
    [[ $(client 2 get a) == one ]] || fail "the new edge-2 is missing a value"
    [[ $(client 1 members | grep -c '^edge-2  *alive') == 1 ]] || fail "the new edge-2 is not a member"
    did "replaced a lost host"
fi

client 1 site add van --write van >/dev/null 2>&1
in_vain 'have not learned the new CA: van[.]' rotate-certs

# edge-3 is stolen while it is connected, and keeps running. edge-4 is off in the meantime.
thief() { KVS_TOKEN=$stolen_token "$bin" --url https://10.79.0.3:8080 --ca "$work/trusted.pem" "$@"; }
stolen_token=$("$bin" token new --key "$work/keys/ops.key" --scope admin --expires 1h)
stolen_files=$(on 3 'cat /etc/kvs/*.pem /etc/kvs/gossip.key')
on 4 'systemctl stop kvs'
# With this route, ssh fails at once instead of timing out.
ip route add unreachable 10.79.0.4
in_vain 'nothing was changed' remove edge-4
cluster --force remove edge-3
in_vain 'first run: .* rotate-certs' rotate-gossip-key
in_vain 'would cut off edge-4' rotate-certs
cluster --force rotate-certs
said 'need a new join string.*: van$'
cluster rotate-gossip-key
said 'except for edge-4'
thief put stolen/forged x >/dev/null
client 1 put stolen/secret x >/dev/null
thief sync >/dev/null 2>&1 || true
! thief get stolen/secret >/dev/null 2>&1 || fail "the thief can still read"
! client 1 get stolen/forged >/dev/null 2>&1 || fail "the thief can still write"
[[ $(on 3 'cat /etc/kvs/*.pem /etc/kvs/gossip.key') == "$stolen_files" ]] || fail "the thief got new files"
thief status >"$work/said"
! grep -q '^gossip key' "$work/said" || fail "the thief was sent the new gossip key"
on 5 'systemctl restart kvs'
site_syncs 'with the new CA'
did "locked out a stolen host"
ip route del unreachable 10.79.0.4

if [[ -z $short ]]; then
    ip route add unreachable 10.79.0.4
    cluster up
    said 'except for edge-4'
    ip route del unreachable 10.79.0.4
    cluster up
    all_ready 3
    did "brought back a host that had missed the rotations"
    client 1 site remove van >/dev/null
    on 5 'systemctl stop kvs'
    cluster --force rotate-certs
    on 5 'systemctl start kvs; for _ in {1..60}; do kvs put shop/unsent kept && break; sleep 1; done' >/dev/null 2>&1
    on 5 'cat >/etc/kvs/environment; systemctl restart kvs' <<<"KVS_JOIN=$(client 2 site rekey shop 2>/dev/null)"
    site_syncs 'with a new join string'
    [[ $(client 2 get shop/unsent --wait 1m) == kept ]] || fail "the site lost a write with its old key"
    did "brought back a site that had missed a new CA"
    client 2 put strong/a one >/dev/null
    cluster remove edge-1
    [[ $(client 2 get strong/a) == one ]] || fail "the strong keys did not survive the removal of a voter"
    cluster up
    all_ready 2
    did "removed a node"
    cluster --yes uninstall
    ! on 2 'test -e /var/lib/kvs' || fail "uninstall left data behind"
    cluster restore "$backup"
    all_ready 2
    [[ $(client 2 get a) == one ]] || fail "the restored cluster is missing a value"
    client 2 put strong/b two >/dev/null || fail "the restored cluster has no quorum"
    # The backup has the site's first key.
    on 5 'cat >/etc/kvs/environment; systemctl restart kvs' <<<"KVS_JOIN=$(client 2 site rekey shop 2>/dev/null)"
    site_syncs 'with the restored cluster'
    did "deleted everything, and restored it"
fi
cluster --yes uninstall
did passed
