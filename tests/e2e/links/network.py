"""Hosts in network namespaces, whose links can be slowed, delayed, translated, cut and metered.

    host ------------------ internet
    host ----- router ----- internet

The internet is this process's own namespace. A host gets a router if it needs NAT or a slow link.
The queue must be there: on the host's own interface it would block the sender's socket, which a
modem's queue does not.
"""

import ctypes
import itertools
import os
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)
# Links have the same hardware address at both ends and no ARP, whose packets would otherwise time
# out in a deep queue. Without segmentation offload, every datagram is queued and counted singly.
WIRE = "address 02:00:00:00:00:01 arp off gso_max_segs 1"


class Unavailable(Exception):
    """This machine lacks something that one case needs."""


def checked(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def current_namespace():
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


@contextmanager
def returning():
    """Puts this thread back into its present namespace afterwards."""
    previous = current_namespace()
    try:
        yield
    finally:
        checked(LIBC.setns(previous, CLONE_NEWNET))
        os.close(previous)


class Namespace:
    def __init__(self, new=True):
        with returning():
            if new:
                checked(LIBC.unshare(CLONE_NEWNET))
            self.descriptor = current_namespace()
        self.ip("link set lo up")

    @contextmanager
    def entered(self):
        """Sockets and processes that this thread creates meanwhile belong to this namespace."""
        with returning():
            checked(LIBC.setns(self.descriptor, CLONE_NEWNET))
            yield

    def run(self, command, script=""):
        with self.entered():
            ended = subprocess.run(command.split(), input=script, capture_output=True, text=True)
        if ended.returncode:
            raise OSError(f"{command}: {' '.join(ended.stderr.split())}")
        return ended.stdout

    def ip(self, *lines):
        self.run("ip -batch -", "\n".join(lines) + "\n")

    def nft(self, *lines):
        self.run("nft -f -", "\n".join(lines) + "\n")

    def sysctl(self, path, value="1"):
        with self.entered():
            Path("/proc/sys/net", path).write_text(value)

    def wire(self, port, other):
        """Connects the interface `port` to eth0 in `other`."""
        there = f"/proc/{os.getpid()}/fd/{other.descriptor}"
        self.ip(f"link add {port} type veth peer name eth0 netns {there}")
        self.ip(f"link set {port} {WIRE} up")
        other.ip(f"link set eth0 {WIRE} up")

    def add_address(self, address):
        gateway = "fe80::1" if ":" in address else "169.254.0.1"
        self.ip(
            f"address add {address} dev eth0",
            f"route replace default via {gateway} dev eth0 onlink",
        )

    def remove_address(self, address):
        self.ip(f"address del {address}/{128 if ':' in address else 32} dev eth0")


class End:
    """Drops or counts what arrives at one end of a link. Loopback traffic never passes here."""

    def __init__(self, namespace, interface):
        self.namespace, self.table = namespace, f"inet {interface}"
        namespace.nft(
            f"table {self.table} {{",
            "chain drops { }",
            "chain arriving { type filter hook prerouting priority -300",
            f"iifname {interface} jump drops",
            f"iifname {interface} meta l4proto udp counter",
            "}; }",
        )

    def drop(self, match=""):
        self.namespace.nft(f"add rule {self.table} drops {match} drop")

    def drop_nothing(self):
        self.namespace.nft(f"flush chain {self.table} drops")

    def bytes(self):
        """The size of all UDP packets so far, including their IP headers."""
        rules = self.namespace.run(f"nft list chain {self.table} arriving")
        return int(re.search(r"bytes (\d+)", rules)[1])


class Host(Namespace):
    """A machine with its link. `address` is its own, and `public` is what the internet sees."""

    def __init__(self, internet, port, public, private, kbit, queue):
        super().__init__()
        self.internet, self.port, self.kbit, self.queue = internet, port, kbit, queue
        self.public, self.address = public, private or public
        self.router = Namespace() if private or kbit else None
        internet.wire(port, self.router or self)
        internet.ip(f"route add {public} dev {port}")
        if self.router:
            self.router.wire("lan", self)
            self.router.sysctl("ipv4/ip_forward")
            self.router.ip(f"route add {self.address} dev lan")
        if private:
            self.translate()
        if kbit:
            self.router.ip("route replace default dev eth0")
            self.shape(kbit)
        self.add_address(self.address)
        self.down, self.up = End(self, "eth0"), End(internet, port)

    def translate(self):
        """The strictest NAT: a random port for each destination, and no way in from outside."""
        self.router.add_address(self.public)
        self.router.nft(
            "table ip nat {",
            "chain leaving { type nat hook postrouting priority 100; }",
            "chain arriving { type filter hook prerouting priority 0",
            "iifname eth0 ct state new drop; }",
            "}",
        )
        self.load_nat_rule()

    def load_nat_rule(self):
        rule = "oifname eth0 meta l4proto udp masquerade to :30000-40000 fully-random"
        self.router.nft(f"add rule ip nat leaving {rule}")

    def unload_nat_rule(self):
        """Flows that begin now are tracked, and stay untranslated for as long as they last."""
        self.router.nft("flush chain ip nat leaving")

    def shape(self, kbit):
        """Sets the rate of a slow link. Its queue keeps its length in seconds."""
        self.kbit = kbit
        # The bucket must last from one timer interrupt to the next.
        burst, limit = max(3000, kbit // 2), int(kbit * 125 * self.queue)
        bucket = f"tbf rate {kbit}kbit burst {burst} limit {limit}"
        for interface in ["eth0", "lan"]:
            self.router.run(f"tc qdisc replace dev {interface} root {bucket}")

    def delay(self, round_trip, program):
        """Delays UDP and TCP on a slow link without NAT. `program` is a build of tests/support/delay.c."""
        self.router.sysctl("ipv4/ip_forward", "0")
        for way in [["eth0", "lan"], ["lan", "eth0"]]:
            command = [program, *way, str(int(round_trip / 2 * 1e6))]
            with self.router.entered():
                subprocess.Popen(command, stdout=subprocess.PIPE).stdout.readline()

    def lose(self, percent):
        for end in [self.down, self.up]:
            end.drop(f"numgen random mod 100 < {percent}")

    def cut(self):
        """Drops everything silently in both directions, including what is still queued."""
        self.down.drop()
        self.up.drop()

    def reconnect(self):
        self.down.drop_nothing()
        self.up.drop_nothing()

    def traffic(self):
        return self.up.bytes() + self.down.bytes()

    def another_address(self):
        """Returns an unused address that the internet routes to this host's link."""
        address = self.internet.address()
        self.internet.ip(f"route add {address} dev {self.port}")
        return address

    def renumber(self, public):
        """Replaces the public address. A NAT forgets its ports, even if the address is the same."""
        behind_nat = self.address != self.public
        owner = self.router if behind_nat else self
        owner.remove_address(self.public)
        if public != self.public:
            self.internet.ip(f"route del {self.public}")
        owner.add_address(public)
        self.public = public
        if not behind_nat:
            self.address = public


class Internet(Namespace):
    def __init__(self):
        super().__init__(new=False)
        self.numbers = itertools.count(1)
        self.sysctl("ipv4/ip_forward")
        # Packets for private or former addresses vanish without an ICMP error.
        self.ip("route add blackhole default")

    def enable_ipv6(self):
        try:
            self.ip("address replace 2001:db8:1::1 dev lo")
        except OSError:
            raise Unavailable("the kernel has no IPv6") from None
        self.sysctl("ipv6/conf/all/forwarding")

    def address(self, ipv6=False):
        return f"{'2001:db8::' if ipv6 else '198.51.100.'}{next(self.numbers)}"

    def host(self, nat=False, private=None, ipv6=False, kbit=None, queue=2):
        """Adds a host. `kbit` is its link's rate each way, and `queue` its buffer in seconds."""
        number = next(self.numbers)
        private = (private or f"192.168.{number}.2") if nat else None
        return Host(self, f"port{number}", self.address(ipv6), private, kbit, queue)
