# shellcheck shell=bash
# Tests deploy/cluster.sh and the systemd unit with four members and a site. Start it with run.sh.

# shellcheck source=tests/e2e/deploy/common.sh
. tests/e2e/deploy/common.sh
# shellcheck source=tests/e2e/deploy/boot-hosts.sh
. tests/e2e/deploy/boot-hosts.sh

show_logs() { for n in 1 2 3 4 5; do on "$n" 'journalctl -u kvs -n 8 --no-pager'; done; }
hosts=('' 10.0.0.1 h2 10.0.0.3 203.0.113.4)
host_of() { echo "${hosts[$1]}"; }
cluster() { deploy/cluster.sh "$@"; }
briefly() { CLUSTER_CONVERGE_S=15 deploy/cluster.sh "$@"; }

# site_syncs WHEN: checks that a write travels in each direction.
site_syncs() {
    must client 2 put shop/down "$1"
    eventually prints "$1" on 5 'kvs get shop/down'
    must on 5 "kvs put shop/up '$1'"
    eventually prints "$1" client 2 get shop/up
}

# join_site ARGUMENT...: restarts the site with the join string that `kvs site` prints.
join_site() {
    local join
    join=$(client 2 site "$@" 2>/dev/null)
    on 5 'cat >/etc/kvs/environment; systemctl restart kvs' <<<"KVS_JOIN=$join"
}

for n in 1 2 3 4 5 6; do boot "$n"; done
did "six hosts are up"

# --- install --------------------------------------------------------------------------------------

cd "$work" || exit
ln -s "$root/deploy" deploy
cp bin/kvs kvs
{
    sed 's/^program .*/program kvs/; s/^login .*/login ops/; s/10.0.0.2/h2/' deploy/cluster.conf
    sed -n 's/^dir = /set backup.dir /p' deploy/docs/OPERATE.md
    printf 'node edge-4 203.0.113.4 10.0.0.4\nnat edge-4 10.0.0.4'
} >cluster.conf
# The others reach edge-4 through NAT.
ip route add 203.0.113.4 via 10.0.0.4
for n in 1 2 3 5; do ip -n "h$n" route add 203.0.113.4 via 10.0.0.4; done
nat() { ip netns exec h4 iptables -t nat "$@"; }
nat -A PREROUTING -d 203.0.113.4 -j DNAT --to-destination 10.0.0.4
nat -A POSTROUTING -o eth0 -p udp -j SNAT --to-source 203.0.113.4
on 2 'sed -i "s/10.0.0.2/127.0.1.1/" /etc/hosts'
must on 3 'systemd-run --unit squatter systemd-socket-activate --listen 8080 true'
in_vain 'resolves h2 to 127.0.1.1' cluster up
said 'edge-3 .*port 8080 is in use'
on 2 'sed -i "s/127.0.1.1/10.0.0.2/" /etc/hosts'
on 3 'systemctl stop squatter'
must cluster --dry-run up
on 1 'test ! -e /etc/kvs'
guide 'A cluster on hosts'
said 'edge-4 .*ready and in sync'
unset "${!KVS_@}"
must cluster up
! grep start said || fail "the second run restarted a node"
must prints '4 alive' on 1 'kvs status'

on 2 'echo "127.0.0.1 localhost" >/etc/hosts; systemctl restart kvs'
sleep 10
on 2 'cat >/etc/hosts' </etc/hosts
eventually client 2 get strong/hello
did "a node serves once its name resolves"
eventually prints 'live record' client 1 backup --list

on 1 'rm -r /var/lib/kvs/backups; ln -s /var/backups /var/lib/kvs/backups; systemctl restart kvs'
eventually prints 'backup: overdue.*Read-only' cluster status
on 1 'rm /var/lib/kvs/backups'
eventually is_quiet 1 2 3 4
did "the unit makes backups, and status shows when it cannot"

# The site gets the binary, the unit and its join string, and nothing else.
on 5 'install /dev/stdin /usr/local/bin/kvs; mkdir /etc/kvs; useradd --system kvs' <kvs
on 5 'cat >/etc/systemd/system/kvs.service' <deploy/systemd/kvs.service
join_site add shop --write shop --hub 10.0.0.2
site_syncs 'at first'
did "started a site from its join string"

# --- upgrade --------------------------------------------------------------------------------------

# One host claims to have another architecture, and must get the program for that.
printf '#!/bin/sh\necho riscv64\n' | on 4 'install /dev/stdin /usr/sbin/uname'
in_vain 'program FILE riscv64' cluster upgrade
printf next >>kvs
cp kvs other && printf other >>other
printf '\nprogram other riscv64\n' >>cluster.conf
start_load 1 2 3 4
guide Upgrades
# shellcheck disable=SC2016 # expands on the host
running='tail -c 5 /proc/$(systemctl show --value --property MainPID kvs)/exe'
for n in 1 2 3; do must prints next on "$n" "$running"; done
must prints other on 4 "$running"

# This release works here, but does not start on a host.
mv kvs good
# shellcheck disable=SC2016 # a script
printf '#!/bin/sh\n[ "$1" = --version ] || exec %s "$@"\n' "$work/good" | install /dev/stdin kvs
for command in upgrade up; do in_vain 'edge-1 .*was rolled back' cluster "$command"; done
mv good kvs
for n in 1 2 3; do must prints next on "$n" "$running && tail -c 5 /usr/local/bin/kvs"; done
did "rolled back a broken binary"
stop_load
# These clients stay with one node, so they fail while it restarts. The majority must never be lost.
! grep no_quorum failed || fail "the upgrade interrupted the strong keys"
for n in 1 2 3 4; do eventually has_all_writes "$n"; done

# --- replace a host -------------------------------------------------------------------------------

boot 1
ip netns exec h1 iptables -A INPUT -p udp -j DROP
in_vain 'cannot sync with edge-1.*UDP' briefly up
in_vain 'cannot sync with edge-1.*UDP' briefly backup refused
[[ ! -e refused ]] || fail "a failed backup left files behind"
in_vain 'cannot sync with edge-1' cluster status
said 'backup: overdue.*initial sync'
must cluster --force backup forced
said 'from edge-2'
did "up, backup and status name a host whose UDP is blocked"
ip netns exec h1 iptables -F
guide 'A machine is lost'
eventually is_quiet 1 2 3 4
must has_all_writes 1
must cluster backup
for n in 1 2; do on "$n" '! ls -d /var/lib/kvs/backups/download* 2>/dev/null'; done

# --- keys -----------------------------------------------------------------------------------------

cp keys/ca.pem first-ca.pem
before=$(on 1 'cat /etc/kvs/node.pem')
must kvs token key --file keys/second.key
must cluster renew-certs
[[ $(on 1 'cat /etc/kvs/node.pem') != "$before" ]] || fail "the certificate was not renewed"
cmp first-ca.pem keys/ca.pem
on 1 'test -e /etc/kvs/keys/second.pub.pem'
did "renewed the certificates and added a token key"

cp -r keys older-keys
leaked=$(admin_token)
on 5 'systemctl stop kvs'
must kvs cert ca --dir keys/new
cat keys/ca.pem keys/new/ca.pem >both.pem
load_ca=both.pem start_load 1 2 3 4
must cluster rotate-certs
stop_load
# The last step closes the members' connections, which can cut off one strong write on each.
if grep -qv outcome_unknown failed || (($(wc -l <failed) > 4)); then
    fail "the rotation interrupted clients: $(head failed)"
fi
must cluster rotate-token-key
must cluster rotate-gossip-key
for n in 1 2 3 4; do load_token=$leaked in_vain 401 request "$n" cluster; done
on 5 'systemctl start kvs'
site_syncs 'after a routine rotation'
sed 's/^keys .*/keys older-keys/' cluster.conf >older.conf
in_vain 'older-keys/ is older' cluster --inventory older.conf up
did "rotated all keys while a site was away"

sed -n '/^## A restore drill/,/^```sh/ { /^\(keys\|program\|node\) /p }' deploy/docs/RUNBOOKS-DATA.md >drill.conf
echo 'login ops' >>drill.conf
sed 's/drill-keys/keys/' drill.conf >careless.conf
in_vain 'For a drill' cluster --inventory careless.conf restore "$(printf '%s\n' backups/*Z | tail -n 1)"
guide 'A restore drill'
on 6 'test ! -e /var/lib/kvs'
must cluster status

# edge-3 is stolen, and keeps running.
cp keys/ca.pem first-ca.pem
thief() { KVS_TOKEN=$(admin_token) kvs --url https://10.0.0.3:8080 --ca first-ca.pem "$@"; }
before=$(on 3 'cat /etc/kvs/*.pem /etc/kvs/gossip.key')
guide 'Credentials are compromised'
must thief put stolen/forged x
must client 1 put stolen/secret x
thief sync >/dev/null 2>&1 || true
in_vain 'no such key' thief get stolen/secret
in_vain 'no such key' client 1 get stolen/forged
[[ $(on 3 'cat /etc/kvs/*.pem /etc/kvs/gossip.key') == "$before" ]] || fail "the thief got new files"
must thief status
! grep '^gossip key' said || fail "the thief was sent the new gossip key"
eventually is_quiet 1 2 4
on 3 'systemctl stop kvs'
on 5 'systemctl restart kvs'
site_syncs 'with the new CA'

for n in 4 5; do on "$n" 'systemctl stop kvs ssh'; done
in_vain 'nothing was changed' cluster remove edge-4
in_vain 'would cut off edge-4' cluster rotate-certs
in_vain 'may still work on edge-4' cluster rotate-certs --force
said 'need a new join string.*: shop$'
in_vain 'may still work on edge-4' cluster rotate-gossip-key
must cluster up
said 'except for edge-4'
on 4 'systemctl start ssh'
must cluster up
must on 5 'systemctl start kvs; kvs put shop/unsent kept'
join_site rekey shop
site_syncs 'with a new join string'
eventually client 2 get shop/unsent
did "brought back a host and a site that had missed the rotations"

must cluster remove edge-1
must cluster up
eventually is_quiet 2 4
must has_all_writes 2
did "removed a voter"

# --- lose everything ------------------------------------------------------------------------------

boot 2
boot 4
guide 'All data is lost'
for n in 2 4; do must has_all_writes "$n"; done
sed -i 's/ h2$/ fd00::2/; s/203.0.113.4 10.0.0.4/fd00:0::4/; /^nat/d' cluster.conf
hosts[2]='[fd00::2]' hosts[4]='[fd00::4]'
must cluster --force --yes restore "$(printf '%s\n' backups/*Z | tail -n 1)"
must on 2 'ls /var/lib/kvs/data/before-restore-*/db*'
for n in 2 4; do must has_all_writes "$n"; done
must client 4 put strong/restored yes
must client 2 site set shop --write shop --hub '[fd00::2]:7947'
join_site rekey shop
must client 2 site admit shop
site_syncs 'with the restored cluster'
eventually is_quiet 2 4
did "the restored cluster works over IPv6"

runc delete --force h4
eventually prints 'edge-4 *down' client 2 members
must cluster remove edge-4 --dead
eventually is_quiet 2
did "removed a dead host"

eventually prints 'live record' client 2 backup --list
must cluster --yes uninstall
must on 2 'test ! -e /var/lib/kvs/data && ls /var/lib/kvs/backups/*/backup.json'

# --- follow the advice ----------------------------------------------------------------------------

rm -r keys acknowledged
for n in 1 2 3; do
    boot "$n"
    on "$n" 'sed -i /secure_path/d /etc/sudoers.d/ops'
done
hosts=('' 10.0.0.1 10.0.0.2 10.0.0.3)
sed 's/^program .*/program kvs/; s/^login .*/login ops/' deploy/cluster.conf >cluster.conf
must cluster up
must client 1 put strong/kept yes
for n in 1 2 3; do on "$n" 'sed -i "1i echo Welcome" /ops/.bashrc'; done

# shellcheck disable=SC2086,SC2317 # the guide calls this, with several options
ssh() { command ssh $CLUSTER_SSH_OPTIONS "$@"; }
rm -r keys
in_vain 'The keys are lost' cluster up
guide 'The keys are lost'

# The new system gives the user kvs another id than that of the files on the data disk.
on 2 'systemctl stop kvs; tar -c -C /var/lib/kvs data' >disk.tar
boot 2
on 2 'useradd --system kvs; install -d -o kvs -g kvs /var/lib/kvs; tar -x -C /var/lib/kvs; chown -R 555 /var/lib/kvs/data' <disk.tar
in_vain 'add --overwrite edge-2' cluster up
must cluster up --overwrite edge-2
did "reinstalled a host, and kept its data"

runc delete --force h3
# With a member down, catching up takes three seconds, which systemd must wait for.
must client 1 put app/local served
must prints served on 1 'systemctl restart kvs; kvs get app/local'
boot 6
hosts[6]=10.0.0.6
echo 'node edge-6 10.0.0.6' >>cluster.conf
for n in 1 2; do eventually prints 'edge-3 *down' client "$n" members; done
guide 'A member is gone for good'
eventually is_quiet 1 2 6
must prints '3 of 3 voting' client 6 quorum
must prints yes client 6 get strong/kept

# This filter gives the same error as a kernel without IPv6.
must on 5 'systemd-run -p Type=notify -p RestrictAddressFamilies=~AF_INET6 kvs serve --dev \
    --set "http.listen=[::]:8081" --set http.insecure=true'
must prints 0.0.0.0:8081 on 5 'ss -ltn'
finish
