#!/usr/bin/env bash
# Tests the Debian package in a container that runs systemd as PID 1.
#
#   tests/e2e/package.sh --bin PATH
#
# Builds the package twice to check that it is reproducible. Then installs it, writes data, kills
# the node, upgrades the package, purges it and makes it a site. Requires root and docker.io.
# Exit status: 0 passed, 1 failed, 2 usage error, 3 missing prerequisite.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[[ ${1:-} == --bin && -x ${2:-} ]] || {
    printf 'usage: tests/e2e/package.sh --bin PATH\n' >&2
    exit 2
}
bin=$(realpath "$2") work=$(mktemp -d) machine=kvs-machine
# shellcheck source=tests/e2e/engine.sh
. tests/e2e/engine.sh
fail() {
    printf 'package.sh: %s\n' "$*" >&2
    on 'journalctl -u kvs --no-pager | tail -n 20' >&2 || true
    exit 1
}
cannot() {
    printf 'SKIPPED: package.sh: %s\n' "$*"
    exit 3
}
on() { $docker exec "$machine" sh -c "$1"; }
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
$docker run --detach --name "$machine" --cap-add SYS_ADMIN --cap-add SYS_PTRACE \
    --security-opt seccomp=unconfined \
    --security-opt apparmor=unconfined --cgroupns host --volume /sys/fs/cgroup:/sys/fs/cgroup \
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
for _ in {1..60}; do ! on 'kvs status --health ready' >/dev/null 2>&1 || break; sleep 0.5; done
[[ $(on 'kvs get greeting') == hello ]] || fail "the node did not restart after being killed"
printf 'installed as a service and restarted after a kill\n'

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
for _ in {1..60}; do ! on 'kvs status --health ready' >/dev/null 2>&1 || break; sleep 0.5; done
[[ $(on 'kvs get config/a') == shared ]] || fail "the site did not get its data"
printf 'became a site with only a join string\n'
