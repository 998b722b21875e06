#!/usr/bin/env bash
# Tests the Debian package in a container that runs systemd as PID 1.
#
#   tests/e2e/package.sh --bin PATH [--old PATH]
#
# Builds the package twice to check that it is reproducible. Then installs it, writes data, kills
# the node, upgrades the package, purges it and makes it a site, whose follower an unprivileged user
# attacks. With --old, the binary of the previous release, it also takes the site back to that package and
# upgrades it again. Requires root and docker.io.
# Exit status: 0 passed, 1 failed, 2 usage error, 3 missing prerequisite.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[[ ${1:-} == --bin && -x ${2:-} && ($# == 2 || ${3:-} == --old && -x ${4:-}) ]] || {
    printf 'usage: tests/e2e/package.sh --bin PATH [--old PATH]\n' >&2
    exit 2
}
bin=$(realpath "$2") old=${4:+$(realpath "$4")} work=$(mktemp -d) machine=kvs-machine
# shellcheck source=tests/e2e/engine.sh
. tests/e2e/engine.sh
fail() {
    printf 'package.sh: %s\n' "$*" >&2
    on 'journalctl -u kvs -u "kvs-follow@*" --no-pager | tail -n 30' >&2 || true
    exit 1
}
on() { $docker exec "$machine" sh -c "$1"; }
as_nobody() { $docker exec --user nobody "$machine" sh -c "$1"; }
# eventually WHAT COMMAND...
eventually() {
    for _ in {1..120}; do
        if "${@:2}" >"$work/said" 2>&1; then return; fi
        sleep 0.5
    done
    fail "not so: $1: $(<"$work/said")"
}
at_exit() {
    $docker rm --force "$machine" >/dev/null 2>&1 || true
    stop_engine
    rm -rf "$work" "${keys:-}"
}
trap at_exit EXIT

start_engine
need_debian
$docker build --quiet --tag kvs-systemd - >/dev/null <<'IMAGE' || cannot "cannot build the image"
FROM debian:bookworm-slim
RUN apt-get update && apt-get install --yes --no-install-recommends systemd dbus curl
CMD ["/lib/systemd/systemd"]
IMAGE
# With all of cgroup v1, systemd would add folders to the machine's, and make that read-only.
cgroups=/sys/fs/cgroup
[[ ! -d $cgroups/systemd ]] || cgroups+=/systemd
$docker run --detach --name "$machine" --cap-add SYS_ADMIN --cap-add SYS_PTRACE \
    --security-opt seccomp=unconfined \
    --security-opt apparmor=unconfined --cgroupns host --volume "$cgroups:$cgroups" \
    --tmpfs /run:exec --tmpfs /tmp kvs-systemd >/dev/null || cannot "cannot start the container"
for _ in {1..60}; do ! on 'systemctl is-system-running' >/dev/null 2>&1 || break; sleep 0.5; done
on 'systemctl is-system-running' >/dev/null || cannot "systemd does not start in a container"

deploy/release/package.sh --out "$work/one" --bin "$bin" >/dev/null
# An operator's keys must not get into the archive.
keys=$(mktemp -d -p deploy/kubernetes)
"$bin" cluster init --node a=127.0.0.1 --dir "$keys" >/dev/null
deploy/release/package.sh --out "$work/two" --bin "$bin" >/dev/null
cmp "$work/one/SHA256SUMS" "$work/two/SHA256SUMS" || fail "the build is not reproducible"
# Fake the next release by repackaging the same binary with a higher version.
dpkg-deb --raw-extract "$work"/one/*.deb "$work/later"
sed -i 's/^Version: .*/Version: 9.0.0-1/' "$work/later/DEBIAN/control"
dpkg-deb --build --root-owner-group "$work/later" "$work/later.deb" >/dev/null
$docker cp "$(echo "$work"/one/*.deb)" "$machine:/srv/kvs.deb"
$docker cp "$work/later.deb" "$machine:/srv/later.deb"

on 'dpkg --install /srv/kvs.deb' >/dev/null 2>&1 || fail "installation failed"
# With Type=notify, `systemctl start` waits for the node.
on 'systemctl start kvs && kvs put greeting hello && kvs status' >/dev/null || fail "the node is not serving"
# shellcheck disable=SC2016 # expands in the container
on 'systemctl show --property StatusText kvs; stat -c "as %U" "/proc/$(systemctl show --value --property MainPID kvs)"'
on 'systemctl reload kvs && systemctl kill --signal KILL kvs' || fail "reload failed"
eventually 'the node is ready' on 'kvs status --health ready'
[[ $(on 'kvs get greeting') == hello ]] || fail "the node did not restart after being killed"
on 'kvs put stage green && kvs cas stage blue --expect-value green && ! kvs cas stage red --expect-value green' \
    >/dev/null 2>&1 || fail "a swap does not work"
printf 'installed as a service, restarted after a kill, and served a swap\n'

for command in 'get greeting' 'put greeting mine'; do
    said=$(as_nobody "! kvs $command" 2>&1) || fail "nobody could run: kvs $command"
    [[ $said == *KVS_ANONYMOUS_SCOPES* ]] || fail "the refusal does not say what to do: $said"
done
printf 'gave another user nothing as a standalone node\n'

on 'mkdir -m 755 /srv/web && echo hi >/srv/web/motd && kvs apply /srv/web web --private' >/dev/null
on 'printf "PREFIX=web\nRELOAD=kvs put loaded @motd\n" >/etc/kvs/follow-web; systemctl start kvs-follow@web'
[[ $(on 'kvs get loaded --wait 1m') == hi ]] || fail "the follower's unit does not work"
on 'systemctl stop kvs-follow@web && rm /etc/kvs/follow-web'

on 'echo "# mine" >>/etc/kvs/kvs.toml; dpkg --install /srv/later.deb' >/dev/null 2>&1 ||
    fail "upgrade failed"
on 'systemctl is-active kvs' >/dev/null || fail "the node is not running after the upgrade"
[[ $(on 'kvs get greeting; tail -n 1 /etc/kvs/kvs.toml') == 'hello# mine' ]] ||
    fail "the upgrade lost data or configuration"
printf 'upgraded with data and configuration in place\n'

on 'dpkg --purge kvs' 2>/dev/null
on 'test -d /var/lib/kvs/data && ! test -e /etc/kvs/kvs.toml && ! test -e /usr/bin/kvs' ||
    fail "purge kept or removed the wrong files"
on 'dpkg --install /srv/kvs.deb' >/dev/null 2>&1
[[ $(on 'systemctl start kvs; kvs get greeting') == hello ]] || fail "purge deleted the data"
printf 'purged and reinstalled with the data intact\n'

on 'systemctl stop kvs && rm -r /var/lib/kvs/data && systemctl start kvs'
$docker cp deploy/local.sh "$machine:/srv/local.sh"
# shellcheck disable=SC2016 # expands in the container
on 'export KVS_URL=http://127.0.0.1:8081; /srv/local.sh up --nodes 1 && kvs put config/a shared &&
    echo "KVS_JOIN=$(kvs site add shop --read config)" >/etc/kvs/environment &&
    systemctl restart kvs' >/dev/null || fail "the site did not start"
eventually 'the node is ready' on 'kvs status --health ready'
[[ $(on 'kvs get config/a') == shared ]] || fail "the site did not get its data"
printf 'became a site with only a join string\n'

hub='KVS_URL=http://127.0.0.1:8081 kvs'
live=/var/lib/kvs-follow/shop/current
# apply VERSION: applies a script and a private file in the office.
apply() {
    on "mkdir -p /srv/shop && cd /srv/shop && echo 'echo $1 >/run/ran' >run && chmod 644 run &&
        echo 'password of $1' >secret && chmod 600 secret && $hub apply . shops/7/config --private"
}
runs() { eventually "the follower runs $1" on "grep -x $1 /run/ran"; }
# Makes a prefix that gives its author root, and sends it to the node at $1.
attack() {
    as_nobody "mkdir -p /tmp/evil && cd /tmp/evil && echo 'touch /run/owned' >run &&
        kvs apply . shops/7/config --yes --url $1" >/dev/null 2>&1
}
is_safe() { on '! test -e /run/owned' || fail "$1"; }

on "$hub site set shop --read config --write shops/7" >/dev/null
on 'printf "PREFIX=shops/7/config\nCHECK=sh run\n" >/etc/kvs/follow-shop && systemctl start kvs-follow@shop'
apply one >/dev/null
runs one
shown=$(apply two)
runs two
[[ $shown == *'echo two'* && $shown != *password* ]] || fail "apply showed a private file: $shown"
as_nobody "cat $live/run && ! cat $live/secret" >/dev/null 2>&1 || fail "a private file is readable"

for command in 'get config/a' 'mode read_only' 'get shops/7/config/secret'; do
    said=$(as_nobody "! kvs $command" 2>&1) || fail "nobody could run: kvs $command"
    [[ $said == *KVS_ANONYMOUS_SCOPES* ]] || fail "the refusal does not say what to do: $said"
done
as_nobody '! kvs get config/a --url unix:/run/kvs/kvs.sock' 2>/dev/null || fail "nobody could use the socket"
printf 'gave another user nothing, not even a private file\n'

on 'echo "KVS_ANONYMOUS_SCOPES=\"read:config read:shops/7 write:shops/7\"" >>/etc/kvs/environment && systemctl restart kvs'
as_nobody '! kvs mode read_only' 2>/dev/null || fail "a till could make the site read-only"
attack http://127.0.0.1:8080 || fail "a till cannot write its prefix"
eventually 'the office is told' on "$hub rollout shops/7/config 2>&1 | grep 'a site wrote this manifest'"
is_safe "a till made the follower run its script"
apply three >/dev/null
runs three

on "chown -R nobody ${live%/*}"
as_nobody "cd ${live%/*} && mkdir .versions/99-x && echo 'touch /run/owned' >.versions/99-x/run &&
    ln -s .versions/99-x .fallback"
on 'echo "RELOAD=sh run" >>/etc/kvs/follow-shop && systemctl restart kvs-follow@shop'
eventually 'the office is told' on "$hub rollout shops/7/config 2>&1 | grep 'user 65534 owns'"
is_safe "the owner of the follower's directory made it run a script"
on "rm /run/ran && mv ${live%/*} /srv/refused"
runs three
printf 'refused a directory of another user, and said so\n'

on 'systemctl stop kvs'
$docker exec --detach --user nobody "$machine" kvs serve --dev
eventually 'another user has the port' attack http://127.0.0.1:8080
on 'systemctl restart kvs-follow@shop'
invocation=$(on 'systemctl show --value --property InvocationID kvs-follow@shop')
eventually 'the follower waits' on \
    "journalctl _SYSTEMD_INVOCATION_ID=$invocation -n 1 | grep 'waiting: cannot reach unix:'"
on '! kvs get shops/7/config/run' 2>/dev/null || fail "root's kvs talked to another user's node"
is_safe "the follower asked another user's node"
as_nobody 'kill -- -1' || true
eventually 'the site is back' on 'systemctl start kvs && kvs get config/a'
printf 'followed neither a till nor whoever had the port\n'

if [[ -z $old ]]; then
    printf 'SKIPPED: package.sh: the upgrade from the previous release needs --old\n'
    exit
fi
[[ $("$old" --version) == 'kvs 0.6.0'* ]] || fail "--old must be the binary of the previous release"
version=0.6.0 commit=244fcbdb
git clone --quiet . "$work/source" && git -C "$work/source" checkout --quiet "$commit"
"$work/source/deploy/release/package.sh" --out "$work/old" --bin "$old" >/dev/null
$docker cp "$(echo "$work"/old/*.deb)" "$machine:/srv/old.deb"
# The office keeps the new release.
on 'cp /usr/bin/kvs /srv/kvs'
hub='KVS_URL=http://127.0.0.1:8081 /srv/kvs'
install() { on "dpkg --install /srv/$1.deb" 2>&1 || fail "cannot install $1.deb"; }

on "kvs leave shop && systemctl stop kvs && rm -r /var/lib/kvs/data &&
    sed -i \"s|^KVS_JOIN=.*|KVS_JOIN=\$($hub site rekey shop)|\" /etc/kvs/environment" >/dev/null 2>&1 ||
    fail "cannot retire and rekey the site"
install old >/dev/null
on 'systemctl start kvs'
apply four >/dev/null
runs four
printf 'went back to %s with the new settings in place\n' "$version"

install later >/dev/null
apply five >/dev/null
runs five
as_nobody 'kvs put shops/7/open yes' >/dev/null || fail "the upgrade lost the grant"
printf 'upgraded from %s, and kept the grant\n' "$version"
