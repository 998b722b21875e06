#!/usr/bin/env bash
# Tests a deployment on real systemd hosts or on a real Kubernetes, with the guides' own commands.
#
#   tests/e2e/deploy/run.sh BIN hosts
#   tests/e2e/deploy/run.sh BIN kubernetes 4|6     with that IP version
#
# The test is process 1 of its own namespaces, so everything ends with it. It has no route out, sees
# only a cgroup below the caller's, and cannot change the kernel's global settings.
#
# Requires Debian 12, root and cgroup v1. Installs its tools with apt and micromamba. With
# KVS_TEST_HOLD=SECONDS, it waits that long after a failure, so that you can look around with nsenter.
# Exit status: 0 passed, 1 failed, 2 usage error, 3 missing prerequisite.
set -euo pipefail
[[ -x ${1:-} && ${*:2} =~ ^(hosts|kubernetes\ [46])$ ]] || {
    sed -n '2,/^set /p' "$0" | sed '$d; s/^# \{0,1\}//' >&2
    exit 2
}
bin=$(realpath "$1") suite=$2
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
# shellcheck source=tests/e2e/tools.sh
. tests/e2e/tools.sh
# shellcheck source=tests/e2e/skip.sh
. tests/e2e/skip.sh

# need PACKAGE PROGRAM
need() {
    install_optional "$@"
    command -v "$2" >/dev/null || cannot "$1 is not installed"
}

(($(id -u) == 0)) || cannot "root is required"
[[ -d /sys/fs/cgroup/memory ]] || cannot "cgroup v1 is required"
isolated=(unshare --net --mount --pid --ipc --uts --cgroup --fork --kill-child)
"${isolated[@]}" ip link add probe type bridge || cannot "namespaces or bridges do not work here"
# The hosts and Kubernetes may be tested side by side, and share their tools.
mkdir -p "$kvs_tools" && exec 8>"$kvs_tools/debian.lock" && flock 8
for tool in runc debootstrap curl python3 iptables; do need "$tool" "$tool"; done
if [[ $suite == hosts ]]; then
    need openssh-client ssh
else
    for tool in containerd conntrack openssl; do need "$tool" "$tool"; done
    need containernetworking-plugins /usr/lib/cni/bridge
    [[ -x $kvs_tools/kubernetes/bin/kubelet ]] || conda_create "$kvs_tools/kubernetes" \
        kubernetes-{server,node,client}=1.34 etcd coredns || cannot "cannot install Kubernetes"
fi
if [[ ! -d $kvs_tools/debian ]]; then
    rm -rf "$kvs_tools/debian.new"
    unshare --mount debootstrap --variant=minbase --include systemd,dbus,openssh-server,sudo,iproute2 \
        bookworm "$kvs_tools/debian.new" >/dev/null || cannot "debootstrap failed"
    mv "$kvs_tools/debian.new" "$kvs_tools/debian"
fi
exec 8>&-

work=$(mktemp -d) groups=()
at_exit() {
    # A cgroup stays busy until its last process is gone.
    for group in "${groups[@]}"; do
        for _ in {1..30}; do
            if find "$group" -depth -type d -delete 2>/dev/null; then break; fi
            sleep 1
        done
    done
    rm -rf "$work"
}
trap at_exit EXIT
mkdir -p "$work"/{bin,libraries/usr/lib}
strip -o "$work/bin/kvs" "$bin"
# A debug build may use a RocksDB from outside the system's directories.
ldd "$bin" | awk '$3 ~ /^\// && $3 !~ /^(\/usr)?\/lib/ { print $3 }' |
    xargs -r install -D -t "$work/libraries/usr/lib/$(uname -m)-linux-gnu"

while IFS=: read -r _ controller path; do
    controller=${controller#name=}
    hierarchy=/sys/fs/cgroup/${controller:-unified}
    # The list also has those that only some container has mounted.
    mountpoint -q "$hierarchy" || continue
    group=$hierarchy${path%/}/kvs-test-$$
    mkdir "$group"
    groups+=("$group")
    [[ $controller != cpuset ]] || cp "$group"/../cpuset.{cpus,mems} "$group"
    # Otherwise the whole test gets as much CPU as one thread outside it.
    [[ ! -e $group/cpu.shares ]] || echo 4096 >"$group/cpu.shares"
done </proc/self/cgroup
(
    for group in "${groups[@]}"; do echo "$BASHPID" >"$group/cgroup.procs"; done
    exec timeout --foreground -s KILL 40m "${isolated[@]}" env -i HOME="$work" HOLD="${KVS_TEST_HOLD:-0}" \
        PATH="$work/bin:$kvs_tools/kubernetes/bin:/usr/sbin:/usr/bin" DEBIAN="$kvs_tools/debian" \
        bash "tests/e2e/deploy/$suite.sh" "${@:3}" </dev/null
)
