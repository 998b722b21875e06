# shellcheck shell=bash disable=SC2154 # common.sh sets `work`
# Boots Debian hosts with systemd, sshd and sudo under runc. Host N is hN, 10.0.0.N and fd00::N.

ssh-keygen -q -t ed25519 -N '' -f "$work/key"
export CLUSTER_SSH_OPTIONS="-F /dev/null -i $work/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR"
ip link add hosts type bridge
ip link set hosts address 02:00:00:00:00:01 up
ip address add 10.0.0.254/24 dev hosts
ip address add fd00::fe/64 dev hosts nodad
for n in 1 2 3 4 5 6; do
    echo "10.0.0.$n h$n" >>/etc/hosts
    ip netns add "h$n"
    ip link add "v$n" type veth peer name eth0 netns "h$n"
    ip link set "v$n" master hosts up
    ip -n "h$n" address add "10.0.0.$n/24" dev eth0
    ip -n "h$n" address add "fd00::$n/64" dev eth0 nodad
    for link in lo eth0; do ip -n "h$n" link set "$link" up; done
done

# on N SCRIPT: runs a script as root on a host.
on() { runc exec --env PATH=/usr/local/bin:/usr/sbin:/usr/bin "h$1" bash -ec "$2"; }

# boot N: boots a freshly installed host, after cutting the power to the previous one.
boot() {
    local dir unit
    runc delete --force "h$1"
    dir=$(mktemp -d -p "$work")
    mkdir "$dir"/{rootfs,upper,work}
    mount -t overlay -o "lowerdir=$work/libraries:$DEBIAN,upperdir=$dir/upper,workdir=$dir/work" none "$dir/rootfs"
    chroot "$dir/rootfs" useradd -m -d /ops -p '*' -s /bin/bash ops
    install -D -m 644 "$work/key.pub" "$dir/rootfs/ops/.ssh/authorized_keys"
    # As on Red Hat, sudo's path lacks /usr/local/bin.
    printf 'Defaults secure_path=/sbin:/bin:/usr/sbin:/usr/bin\nops ALL=NOPASSWD: ALL\n' >"$dir/rootfs/etc/sudoers.d/ops"
    echo "h$1" >"$dir/rootfs/etc/hostname"
    echo 'nameserver 127.0.0.1' >"$dir/rootfs/etc/resolv.conf"
    cp /etc/hosts "$dir/rootfs/etc/hosts"
    for unit in {apt-daily,apt-daily-upgrade,fstrim,e2scrub_all}.timer systemd-{sysctl,binfmt}.service; do
        ln -sf /dev/null "$dir/rootfs/etc/systemd/system/$unit"
    done
    runc spec --bundle "$dir"
    python3 - "$dir/config.json" "h$1" <<'PYTHON'
import json, sys
spec = json.load(open(sys.argv[1]))
caps = ["CAP_" + name for name in """CHOWN DAC_OVERRIDE FOWNER FSETID KILL SETGID SETUID SETPCAP SETFCAP
    MKNOD NET_BIND_SERVICE SYS_CHROOT SYS_ADMIN SYS_PTRACE AUDIT_WRITE""".split()]
spec["process"].update(terminal=False, args=["/lib/systemd/systemd"], env=["container=other"], rlimits=[],
    noNewPrivileges=False, capabilities=dict(bounding=caps, effective=caps, permitted=caps))
spec["root"]["readonly"] = False
next(mount for mount in spec["mounts"] if mount["type"] == "cgroup")["options"].remove("ro")
spec["mounts"].append(dict(destination="/run", type="tmpfs", source="tmpfs", options=["mode=755"]))
spec["linux"]["namespaces"] = [dict(type=kind) for kind in "pid ipc uts mount cgroup".split()]
spec["linux"]["namespaces"].append(dict(type="network", path="/run/netns/" + sys.argv[2]))
json.dump(spec, open(sys.argv[1], "w"))
PYTHON
    runc run --detach --bundle "$dir" "h$1" >"$dir/log" 2>&1 || fail "h$1: $(<"$dir/log")"
    eventually on "$1" 'systemctl is-active multi-user.target'
}
