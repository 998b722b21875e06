"""The cases. Each builds a network, starts nodes on it and yields its rows of the table.

A case sleeps only where time is part of the scenario, such as an outage or a measuring window.
"""

import json
import socket
import statistics
import struct
import time
from collections import namedtuple
from functools import partial

from .nodes import DOWN, GOSSIP, Failure, endpoint, expect, values

Row = namedtuple("Row", "what measured target verdict")
Case = namedtuple("Case", "run seconds alone")
CASES = {}

CONTACT, GAP = 20, 15  # seconds with and without a link
SETTLE, WINDOW = 60, 180  # seconds before and while idle traffic is measured
METERED = {"sync.metered": True}
# With this, only pushes and the sessions that an event triggers can deliver a write.
NO_TIMER = {"sync.interval": "1h"}


def case(name, seconds, alone=False, **arguments):
    """Registers a case that takes about `seconds`. It runs by itself if `alone` is set."""

    def register(function):
        CASES[name] = Case(partial(function, **arguments), seconds, alone)
        return function

    return register


def at_most(what, measured, target, unit=""):
    shown = f"{measured:.3g}" if measured < 100 else f"{measured:,.0f}"
    verdict = "ok" if measured <= target else "SHORT"
    return Row(what, f"{shown} {unit}".strip(), f"{target:.3g} {unit}".strip(), verdict)


def works(what):
    """A row for behaviour that a case has just waited for."""
    return Row(what, "yes", "yes", "ok")


def sleep_until(moment):
    time.sleep(max(0, moment - time.monotonic()))


def mesh(cluster, size, **options):
    hub = cluster.start_hub(**options)
    return [hub, *cluster.start_many("n", size - 1, hub, **options)]


def star(cluster, size, **options):
    """A hub, and sites that can only reach the hub."""
    hub = cluster.start_hub()
    hosts = [cluster.internet.host(nat=options.get("nat")) for _ in range(size)]
    for number, host in enumerate(hosts, 1):
        host.down.drop(f"ip saddr != {hub.host.address}")
        cluster.start(f"site{number}", [hub.host.address], host, **options)
    cluster.formed()
    return hub, cluster.nodes[1:]


def slow_site(cluster, size=2, **link):
    """A cluster of `size` nodes, one of which has a slow link. Returns a fast node and that one."""
    hub = mesh(cluster, size - 1)[0]
    site = cluster.start("site", [hub.host.address], **link)
    cluster.formed()
    cluster.exchange()
    return hub, site


def join(cluster, hub, seed=None, **options):
    """Starts a site behind NAT. Returns it, and the seconds until data has flowed both ways."""
    data = hub.write(values("before", 1, 100))
    site = cluster.start("site", [seed or hub.host.address], nat=True, **options)
    seconds = cluster.wait("the site serves", site.is_ready)
    expect(site.has(data), "the site became ready without the hub's data")
    return site, seconds + cluster.formed() + cluster.exchange()


def recover(cluster):
    """Returns the seconds until writes flow everywhere and all nodes are shown as alive."""
    return cluster.exchange() + cluster.formed()


# --- NAT and addresses ----------------------------------------------------------------------------


@case("nat", 60)
def nat(cluster):
    site, seconds = join(cluster, cluster.start_hub())
    yield at_most("a site behind NAT joins and syncs both ways", seconds, 15, "s")
    site.host.renumber(site.host.another_address())
    yield at_most("it is back after its router gets a new address", recover(cluster), 30, "s")
    site.host.renumber(site.host.public)
    yield at_most("it is back after its router forgets all ports", recover(cluster), 30, "s")


@case("seed-only", 15)
def seed_only(cluster):
    _, seconds = join(cluster, cluster.start_hub(), listen=False)
    yield at_most("a site with the default listen addresses joins", seconds, 15, "s")


@case("secondary-address", 15)
def secondary_address(cluster):
    # The site can reach only the second address, and its NAT drops answers from any other.
    hub = cluster.start_hub(listen="0.0.0.0")
    secondary = hub.host.another_address()
    hub.host.add_address(secondary)
    hub.host.down.drop(f"ip daddr {hub.host.address}")
    _, seconds = join(cluster, hub, secondary)
    yield at_most("a site joins a hub on 0.0.0.0 at its second address", seconds, 15, "s")


@case("same-private-address", 20)
def same_private_address(cluster):
    cluster.start_many("site", 3, cluster.start_hub(), nat=True, private="192.168.1.2")
    yield at_most("3 sites that are all 192.168.1.2 join and sync", recover(cluster), 15, "s")


@case("dual-stack", 20)
def dual_stack(cluster):
    cluster.internet.enable_ipv6()
    hub = cluster.start_hub(listen="::")
    address = cluster.internet.address(ipv6=True)
    cluster.internet.ip(f"route add {address} dev {hub.host.port}")
    hub.host.add_address(address)
    cluster.start("site4", [hub.host.address], nat=True)
    cluster.start("site6", [address], ipv6=True)
    yield at_most("an IPv4 and an IPv6 site sync through a hub on [::]", recover(cluster), 15, "s")


@case("lease-any", 40, listen="0.0.0.0")
@case("lease-specific", 40, listen=True)
def lease(cluster, listen):
    (site,) = cluster.start_many("site", 1, cluster.start_hub(), listen=listen)
    recover(cluster)
    site.host.renumber(site.host.another_address())
    where = "its old address" if listen is True else listen
    yield at_most(f"a site that listens on {where} gets a new lease", recover(cluster), 30, "s")


@case("boot-name", 40, lacks="DNS")
@case("boot-address", 40, lacks="its address")
def boot(cluster, lacks):
    hosts, hub = cluster.own_resolver(), cluster.start_hub()
    # An earlier run gives the site data to serve, but no knowledge of the hub.
    site = cluster.start_hub("site")
    data, address = site.write(values("before", 1, 100)), site.host.address
    site.stop()
    if lacks == "DNS":
        site.settings["gossip.seeds"] = [endpoint("hub.test", GOSSIP)]
        site.set_addresses("advertise", "site.test")
        names = f"{hub.host.address} hub.test\n{address} site.test\n"
        network_comes = partial(hosts.write_text, names)
    else:
        site.settings["gossip.seeds"] = [endpoint(hub.host.address, GOSSIP)]
        site.host.remove_address(address)
        network_comes = partial(site.host.add_address, address)
    site.start()
    yield at_most(f"a node that boots without {lacks} serves", cluster.spread(data, [site]), 3, "s")
    data.update(site.write(values("offline", 1, 100)))
    time.sleep(GAP)
    network_comes()
    seconds = cluster.spread(data) + recover(cluster)
    yield at_most("it joins when the network comes", seconds, 30, "s")


# --- slow and brief links -------------------------------------------------------------------------


@case("slow-down", 50, upload=False)
@case("slow-up", 50, upload=True)
def slow(cluster, upload):
    hub, site = slow_site(cluster, kbit=128, queue=8)
    writer, reader = (site, hub) if upload else (hub, site)
    large, began = writer.write(values("large", 1, 500_000)), time.monotonic()
    small = cluster.spread(writer.write(values("small", 1, 1)), [reader], 240)
    yield at_most("128 kbit/s, 8 s queue: 1 byte written right after 500 kB", small, 20, "s")
    sleep_until(began + 10)  # the large value has had time to fill the queue
    small = cluster.spread(writer.write(values("later", 1, 1)), [reader], 240)
    yield at_most("1 byte written during the transfer", small, 20, "s")
    cluster.spread(large, [reader], 240)
    ideal = 500_000 * 8 / 128_000
    yield at_most("the 500 kB (ideal: 31 s)", time.monotonic() - began, 1.5 * ideal, "s")
    yield at_most('false "down"', cluster.downs(), 0)


@case("long-upload", 120)
def long_upload(cluster):
    _, site = slow_site(cluster, kbit=128, queue=8)
    seconds = cluster.spread(site.write(values("large", 1, 1_500_000)), limit=240)
    yield at_most("1.5 MB at 128 kbit/s (ideal: 94 s)", seconds, 1.5 * 94, "s")
    yield at_most("warnings about silence", sum(n.logged("(?i)silen") for n in cluster.nodes), 0)
    yield at_most('false "down"', cluster.downs(), 0)


@case("contacts-large-down", 110, upload=False, count=1, size=1_000_000, target=3)
@case("contacts-large-up", 110, upload=True, count=1, size=1_000_000, target=3)
@case("contacts-many-down", 140, upload=False, count=400, size=4000, target=4)
@case("contacts-many-up", 140, upload=True, count=400, size=4000, target=4)
def contacts(cluster, upload, count, size, target):
    hub, site = slow_site(cluster, kbit=256)
    writer, reader = (site, hub) if upload else (hub, site)
    site.host.cut()
    keys, before = reader.status()["keys"], site.host.traffic()
    data = writer.write(values("waiting", count, size))
    for contact in range(1, 8):
        time.sleep(GAP)
        site.host.reconnect()
        end = time.monotonic() + CONTACT
        cluster.wait("the contact ends", lambda: time.monotonic() > end or reader.has(data), 240)
        site.host.cut()
        if reader.has(data):
            what = f"{count} x {size // 1000:,} kB in contacts of {CONTACT} s at 256 kbit/s"
            yield at_most(what, contact, target, "contacts")
            return
    arrived, megabytes = reader.status()["keys"] - keys, (site.host.traffic() - before) / 1e6
    raise Failure(f"{arrived} of {count} values after {contact} contacts and {megabytes:.1f} MB")


def cost(cluster, host, before, data):
    """The bytes on a slow link since `before`, until all have `data`, relative to its size."""
    cluster.spread(data, limit=300)

    # Duplicates can still be on their way when the first copy has arrived.
    def is_quiet():
        earlier = host.traffic()
        time.sleep(2)
        return (host.traffic() - earlier) / 2 < host.kbit * 125 / 4

    cluster.wait("the link becomes quiet", is_quiet, 240)
    return (host.traffic() - before) / sum(map(len, data.values()))


@case("catch-up-5-ahead", 80, size=5, ahead=True)
@case("catch-up-5-behind", 70, size=5, ahead=False)
@case("catch-up-2-ahead", 60, size=2, ahead=True)
@case("catch-up-2-behind", 60, size=2, ahead=False)
def catch_up(cluster, size, ahead):
    hub, site = slow_site(cluster, size, kbit=256)
    site.host.cut()
    data = (site if ahead else hub).write(values("missed", 250, 4000))
    time.sleep(GAP)
    before = site.host.traffic()
    site.host.reconnect()
    ratio = cost(cluster, site.host, before, data)
    yield at_most("bytes on the link to catch up on 250 x 4 kB", ratio, 1.25, "times")


@case("write-5", 100, size=5)
@case("write-2", 45, size=2)
def write(cluster, size):
    hub, site = slow_site(cluster, size, kbit=256)

    def cost_of_write(writer):
        before = site.host.traffic()
        return cost(cluster, site.host, before, writer.write(values(writer.name, 1, 400_000)))

    yield at_most("bytes on the link to receive 400 kB", cost_of_write(hub), 1.25, "times")
    peers = sum(not member.get("via") for member in site.members().values())
    what = f"bytes to send 400 kB, for each connected peer ({peers})"
    yield at_most(what, cost_of_write(site) / peers, 1.25, "times")


@case("heal", 50)
def heal(cluster):
    _, site = slow_site(cluster, 3, kbit=128)
    left, right = pair = cluster.nodes[:2]
    site.host.cut()
    bulk = site.write(values("bulk", 750, 4000))
    left.host.down.drop(f"ip saddr {right.host.address}")
    right.host.down.drop(f"ip saddr {left.host.address}")
    time.sleep(GAP)
    before = site.host.up.bytes()
    site.host.reconnect()
    cluster.wait("the slow node sends its data", lambda: site.host.up.bytes() > before + 100_000)
    # This is too much to make the detour over the slow link before the cut ends.
    data = {**left.write(values("left", 50, 4000)), **right.write(values("right", 50, 4000))}
    time.sleep(3)
    expect(not any(node.has(bulk) for node in pair), "the slow transfer ended too early")
    for node in pair:
        node.host.reconnect()
    seconds = cluster.spread(data, pair)
    yield at_most("two nodes heal a cut while they fetch from a slow third", seconds, 3, "s")


# --- stars ----------------------------------------------------------------------------------------


@case("star", 260)
def twelve_sites(cluster):
    _, sites = star(cluster, 12)
    began, downs = time.monotonic(), cluster.downs()
    slowest = max(cluster.spread(site.write(values(site.name, 1, 100))) for site in sites)
    yield at_most("12 sites: a write reaches all others, slowest of 12", slowest, 1, "s")

    # One site renews a registration every 6 s, and the others take turns to look it up.
    service, *clients = sites
    registration, missed = values("service", 1, 100), 0
    for lookup in range(100):
        if lookup % 3 == 0:
            service.write(registration, "?ttl=15s")
        time.sleep(2)
        missed += not clients[lookup % len(clients)].has(registration)
    yield at_most("lookups that miss a 15 s registration, of 100", missed, 0)
    sleep_until(began + 240)
    yield at_most('false "down" in 4 min', cluster.downs() - downs, 0)


@case("two-hubs", 50)
def two_hubs(cluster):
    hubs = mesh(cluster, 2)
    for number in range(3):
        cluster.start(f"site{number + 1}", [hub.host.address for hub in hubs], nat=True)
    recover(cluster)
    # Kill the hub that carries the traffic between the sites, and then the other one.
    relay = cluster.nodes[-1].members()["site1"].get("via")
    for turn, hub in zip(["one", "the other"], sorted(hubs, key=lambda hub: hub.name != relay)):
        hub.host.cut()
        hub.stop(kill=True)
        yield at_most(f"3 sites sync after {turn} of two hubs dies", recover(cluster), 30, "s")
        hub.host.reconnect()
        hub.start()
        recover(cluster)


@case("hub-restart", 60)
def hub_restart(cluster):
    hub, _ = star(cluster, 3, nat=True)
    outages = [("restarts", False, 0), ("crashes", True, 0), (f"was off for {GAP} s", True, GAP)]
    for what, kill, pause in outages:
        hub.stop(kill)
        time.sleep(pause)
        hub.start()
        yield at_most(f"3 sites behind NAT sync after their hub {what}", recover(cluster), 30, "s")


# --- traffic --------------------------------------------------------------------------------------


def megabytes_a_day(nodes):
    """The mean traffic of `nodes` in both directions, once it has settled."""

    def read():
        return [(node.host.traffic(), time.monotonic()) for node in nodes]

    time.sleep(SETTLE)
    first = read()
    time.sleep(WINDOW)
    pairs = zip(first, read())
    rates = [(after - before) / (end - began) for (before, began), (after, end) in pairs]
    return statistics.mean(rates) * 86_400 / 1e6


def idle(cluster, what, nodes, target):
    recover(cluster)
    downs = cluster.downs()
    yield at_most(what, megabytes_a_day(nodes), target, "MB/day")
    yield at_most('false "down"', cluster.downs() - downs, 0)
    # Silence is worthless if it lets connections or the NAT's ports expire.
    yield at_most("afterwards, writes reach every node", cluster.exchange(), 15, "s")


@case("idle-mesh-metered", 260, settings=METERED, target=10)
@case("idle-mesh", 260, settings={}, target=80)
def idle_mesh(cluster, settings, target):
    yield from idle(cluster, "a node in a mesh of 10", mesh(cluster, 10, settings=settings), target)


@case("idle-star-metered", 260, settings=METERED, target=10, nat=True)
@case("idle-star", 260, settings={}, target=120)
def idle_star(cluster, target, **options):
    yield from idle(cluster, "a site in a star of 12", star(cluster, 12, **options)[1], target)


@case("idle-alone", 260)
def idle_alone(cluster):
    *others, node = mesh(cluster, 10)
    recover(cluster)
    for other in others:
        other.host.cut()
        other.stop(kill=True)
    yield at_most("a node whose 9 peers are off", megabytes_a_day([node]), 20, "MB/day")


@case("reports-30", 70, alone=True, size=30)
@case("reports-10", 50, size=10)
@case("reports-3", 45, size=3)
def reports(cluster, size):
    nodes, writes = mesh(cluster, size), 600
    recover(cluster)
    time.sleep(10)  # gossip about the joins dies down
    before, began = sum(node.host.up.bytes() for node in nodes), time.monotonic()
    for number in range(writes):
        sleep_until(began + number / 20)
        last = nodes[number % size].write(values(f"load{number}", 1, 100))
    cluster.spread(last)
    each = (sum(node.host.up.bytes() for node in nodes) - before) / size / writes
    yield at_most("a node sends, for each of 20 writes of 100 B a second", each, 600, "B")


# --- what must not get worse ----------------------------------------------------------------------


@case("killed", 45)
def killed(cluster):
    nodes, times = mesh(cluster, 5), []
    for victim in nodes[1:4]:
        recover(cluster)
        victim.stop(kill=True)
        others, what = cluster.running(), f"all show {victim.name} as down"
        times.append(cluster.wait_each(what, others, lambda node: node.sees([victim], "down")))
        victim.start()
    expect(cluster.downs(), f"no log has a line like '{DOWN}', which other cases count")
    what = "LAN of 5: all show a killed node as down, median of 3"
    yield at_most(what, statistics.median(times), 8.5, "s")


def udp_socket(host, kind=socket.SOCK_DGRAM):
    with host.entered():
        opened = socket.socket(socket.AF_INET, kind, socket.IPPROTO_UDP)
    opened.setblocking(False)
    return opened


def received(opened):
    try:
        while True:
            yield opened.recv(65536)
    except BlockingIOError:
        return


def gossip_in(packets):
    for packet in packets:
        udp = packet[(packet[0] & 15) * 4 :]
        if struct.unpack_from("!H", udp, 2)[0] == GOSSIP:
            yield udp[8:]


@case("replay", 45)
def replay(cluster):
    hub, other = mesh(cluster, 2)
    stranger, tap = cluster.internet.host(), udp_socket(hub.host, socket.SOCK_RAW)
    join(cluster, hub)
    time.sleep(3)
    # The first datagrams include the site's request to join, which has the largest answer.
    captured = list(gossip_in(received(tap)))[:40]
    expect(captured, "no gossip was captured")

    # Each datagram gets its own port, so that answers can be attributed.
    sent, downs = [], cluster.downs()
    for node in [hub, other]:
        for datagram in captured:
            sent.append((udp_socket(stranger), len(datagram)))
            sent[-1][0].sendto(datagram, (node.host.address, GOSSIP))
    moved = set()
    for _ in range(GAP):
        time.sleep(1)
        shown = {node.name: json.dumps(node.status()) for node in cluster.nodes}
        moved.update(name for name in shown if f"{stranger.address}:" in shown[name])
    worst = max(sum(map(len, received(opened))) / size for opened, size in sent)
    # The link's counters also see traffic to ports from which nothing was sent.
    overall = stranger.down.bytes() / stranger.up.bytes()
    yield at_most("bytes that replayed gossip gets back, at worst", max(worst, overall), 1, "times")
    yield at_most("nodes that show the stranger's address", len(moved), 0)
    yield at_most('false "down"', cluster.downs() - downs, 0)
    yield at_most("afterwards, writes reach every node", cluster.exchange(), 3, "s")


# --- the gate: behaviour only, because its machine may be busy ------------------------------------


@case("gate-nat", 30)
def gate_nat(cluster):
    site, _ = join(cluster, cluster.start_hub())
    yield works("a site behind NAT joins and syncs both ways")
    site.host.renumber(site.host.another_address())
    recover(cluster)
    yield works("it is back after its address changes")


@case("gate-star", 20)
def gate_star(cluster):
    hub = cluster.start_hub(settings=NO_TIMER)
    sites = cluster.start_many("site", 3, hub, nat=True, settings=NO_TIMER)
    cluster.formed()

    def knows_the_way(site):
        ways = {name: member.get("via") for name, member in site.members().items()}
        return ways == {hub.name: None, **{s.name: hub.name for s in sites if s is not site}}

    cluster.wait_each("the sites reach each other via the hub", sites, knows_the_way)
    yield works("3 sites see each other alive via their hub")
    cluster.exchange()
    yield works("a write at one site reaches the others")
    for node in cluster.nodes:
        node.kvs("sync")
    cluster.wait_each("converged", cluster.nodes, lambda node: node.status()["converged"])
    yield works("`kvs sync` succeeds, and every node has converged")
