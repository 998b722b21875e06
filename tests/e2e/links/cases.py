"""The cases. Each builds a network, starts nodes on it and yields its rows of the table.

A case sleeps only where time is part of the scenario, such as an outage or a measuring window.
"""

import json
import os
import shutil
import socket
import ssl
import statistics
import struct
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from . import nats
from .network import Unavailable
from .nodes import (
    CONNECTED,
    DOWN,
    GOSSIP,
    HTTP,
    PEER,
    Cluster,
    Failure,
    Site,
    endpoint,
    expect,
    values,
)
from .proxy import start_proxy

Row = namedtuple("Row", "what measured target verdict")
Case = namedtuple("Case", "run seconds alone")
CASES = {}

CONTACT, GAP = 20, 15  # seconds with and without a link
SETTLE, WINDOW = 60, 180  # seconds before and while idle traffic is measured
METERED = {"sync.metered": True}
# With this, only pushes and the sessions that an event triggers can deliver a write.
NO_TIMER = {"sync.interval": "1h"}
SHOP = ("--read", "config", "--write", "shop")
FAR = 0.6  # seconds for a round trip by satellite
WAN = {"round_trip": 0.07, "queue": 0.25}
# A round trip between two members crosses both of their links.
WAN_MEMBER = {**WAN, "round_trip": 0.035}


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
    """A hub, and sites behind NAT."""
    hub = cluster.start_hub()
    sites = cluster.start_sites(size, hub, nat=True, **options)
    cluster.formed()
    return hub, sites


def slow_site(cluster, size=2, member=False, **link):
    """A cluster of `size` nodes, one of which has a slow link. Returns a fast node and that one."""
    hub = mesh(cluster, size - 1)[0]
    cluster.formed()
    if member:
        site = cluster.start("far", [hub.host.address], **link)
    else:
        site = cluster.add_site("site", hub, **link).start()
    cluster.formed()
    cluster.exchange()
    return hub, site


def join(cluster, hub, **options):
    """Adds a site behind NAT. Returns it, and the seconds until data has flowed both ways."""
    data, began = hub.write(values("before", 1, 100)), time.monotonic()
    site = cluster.add_site("site", hub, nat=True, **options).start()
    cluster.wait("the site serves", site.is_ready)
    expect(site.has(data), "the site became ready without the hub's data")
    cluster.exchange()
    return site, time.monotonic() - began


def recover(cluster):
    """Returns the seconds until writes flow everywhere and every node has joined."""
    return cluster.exchange() + cluster.formed()


# --- NAT and addresses ----------------------------------------------------------------------------


@case("nat", 60)
def nat(cluster):
    site, seconds = join(cluster, cluster.start_hub())
    yield at_most("one command on each side: a site behind NAT has its data", seconds, 5, "s")
    site.host.renumber(site.host.another_address())
    yield at_most("it is back after its router gets a new address", recover(cluster), 30, "s")
    site.host.renumber(site.host.public)
    yield at_most("it is back after its router forgets all ports", recover(cluster), 30, "s")


@case("nat-late", 30)
def nat_late(cluster):
    site = cluster.add_site("site", cluster.start_hub(), nat=True)
    site.host.unload_nat_rule()
    site.start()
    cluster.wait("a packet leaves untranslated", site.host.up.bytes)
    site.host.load_nat_rule()
    yield at_most("a router forwards a packet before its NAT is set up", recover(cluster), 30, "s")


@case("secondary-address", 15)
def secondary_address(cluster):
    # The site can reach only the second address, and its NAT drops answers from any other.
    hub = cluster.start_hub(listen="0.0.0.0")
    secondary = hub.host.another_address()
    hub.host.add_address(secondary)
    hub.host.down.drop(f"ip daddr {hub.host.address}")
    _, seconds = join(cluster, hub, hubs=[secondary])
    yield at_most("a site joins a hub on 0.0.0.0 at its second address", seconds, 15, "s")


@case("same-private-address", 20)
def same_private_address(cluster):
    cluster.start_sites(3, cluster.start_hub(), nat=True, private="192.168.1.2")
    yield at_most("3 sites that are all 192.168.1.2 join and sync", recover(cluster), 15, "s")


@case("dual-stack", 20)
def dual_stack(cluster):
    cluster.internet.enable_ipv6()
    hub = cluster.start_hub(listen="::")
    address = cluster.internet.address(ipv6=True)
    cluster.internet.ip(f"route add {address} dev {hub.host.port}")
    hub.host.add_address(address)
    cluster.add_site("site4", hub, [hub.host.address], nat=True).start()
    cluster.add_site("site6", hub, [endpoint(address, PEER)], ipv6=True).start()
    yield at_most("an IPv4 and an IPv6 site sync through a hub on [::]", recover(cluster), 15, "s")


@case("lease", 40)
def lease(cluster):
    (site,) = cluster.start_sites(1, cluster.start_hub())
    recover(cluster)
    site.host.renumber(site.host.another_address())
    yield at_most("a site gets a new lease", recover(cluster), 30, "s")


def boot(cluster, node, data, lacks, network_comes):
    node.start()
    yield at_most(f"it boots without {lacks} and serves", cluster.spread(data, [node]), 3, "s")
    data.update(node.write(values("offline", 1, 100)))
    time.sleep(GAP)
    network_comes()
    seconds = cluster.spread(data) + recover(cluster)
    yield at_most("it joins when the network comes", seconds, 30, "s")


@case("boot-site", 50)
def boot_site(cluster):
    hosts, hub = cluster.own_resolver(), cluster.start_hub()
    names = f"{hub.host.address} hub.test\n"
    hosts.write_text(names)
    site = cluster.add_site("site", hub, ["hub.test"]).start()
    cluster.formed()
    data, address = site.write(values("before", 1, 100)), site.host.address
    site.stop()
    hosts.write_text("")
    yield from boot(cluster, site, data, "DNS", partial(hosts.write_text, names))
    site.stop()
    site.host.remove_address(address)
    yield from boot(cluster, site, data, "its address", partial(site.host.add_address, address))


@case("boot-member-name", 40, lacks="DNS")
@case("boot-member-address", 40, lacks="its address")
def boot_member(cluster, lacks):
    hosts, hub = cluster.own_resolver(), cluster.start_hub()
    # An earlier run gives the node data to serve, but no knowledge of the other one.
    node = cluster.start_hub("n1")
    data, address = node.write(values("before", 1, 100)), node.host.address
    node.stop()
    if lacks == "DNS":
        node.settings["gossip.seeds"] = [endpoint("hub.test", GOSSIP)]
        node.set_addresses("advertise", "n1.test")
        names = f"{hub.host.address} hub.test\n{address} n1.test\n"
        network_comes = partial(hosts.write_text, names)
    else:
        node.settings["gossip.seeds"] = [endpoint(hub.host.address, GOSSIP)]
        node.host.remove_address(address)
        network_comes = partial(node.host.add_address, address)
    yield from boot(cluster, node, data, lacks, network_comes)


@case("ci-proxy", 25)
@case("proxy", 25)
def proxy(cluster):
    hub, middle = cluster.start_hub(), cluster.internet.host()
    url, udp = f"https://{endpoint(hub.host.address, HTTP)}", endpoint(hub.host.address, PEER)
    site = cluster.add_site("site", hub, [url, udp])
    site.host.up.drop(f"ip daddr != {middle.address}")
    site.environment["HTTPS_PROXY"] = start_proxy(middle)
    hub.stop()
    site.start()
    cluster.wait("the site names the URL that fails", lambda: site.complains(url))
    expect(not site.is_ready(), "the site is ready without a hub")
    hub.settings.update({"http.listen": endpoint("0.0.0.0", HTTP), "http.insecure": True})
    hub.settings.update({"http.tls.cert": "hub.pem", "http.tls.key": "hub-key.pem"})
    hub.tls = ssl.create_default_context(cafile=cluster.home / "ca.pem")
    hub.start()
    recover(cluster)
    for node in cluster.nodes:
        cluster.spread(node.write(values(node.name, 1, 1_000_000)))
    yield works("UDP is blocked, and HTTPS goes through a proxy: it syncs")
    site.host.reconnect()
    cluster.wait("the site uses UDP", lambda: site.uplink().get("address") == udp)
    cluster.exchange()
    yield works("it changes to UDP once that works")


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


@case("own-first", 40)
def own_first(cluster):
    hub, site = slow_site(cluster, kbit=256)
    site.host.cut()
    hub.write(values("prices", 1200, 4000))
    sale = site.write({"z/sale": b"1"})
    time.sleep(GAP)
    site.host.reconnect()
    what = "4.8 MB wait for it at 256 kbit/s: its own write is at the hub"
    yield at_most(what, cluster.spread(sale, [hub], 240), 3, "s")


@case("contacts-brief", 110)
def brief_contacts(cluster):
    hub, site = slow_site(cluster, kbit=256, round_trip=FAR)
    site.host.cut()
    hub.write(values("waiting", 400, 4000))
    late, downloaded = 0, 0
    for contact in range(4):
        sales = site.write(values(f"z/sales{contact}", 5, 100))
        # The gaps differ, so that contacts do not keep step with the site's timers.
        time.sleep(GAP + 1.3 * contact)
        keys = site.status()["keys"]
        site.host.reconnect()
        time.sleep(5)
        site.host.cut()
        time.sleep(1)
        late += not hub.has(sales)
        downloaded += site.status()["keys"] - keys
    yield at_most("4 contacts of 5 s at 600 ms: those that leave its writes unsent", late, 0)
    # One contact may bring no download, as deploy/docs/KNOWN-ISSUES.md says.
    expect(downloaded, "the site downloaded nothing in any contact")
    yield works(f"together, they bring it {downloaded} of 400 values")


@case("hot-keys", 90)
def hot_keys(cluster):
    hub = cluster.start_hub()
    data = hub.write(values("cold", 100, 1000))
    site = cluster.add_site("site", hub, kbit=32).start()

    def is_ready_under_load():
        hub.write(values("hot", 10, 1000))  # several times what the link can carry
        time.sleep(0.2)
        return site.is_ready()

    seconds = cluster.wait("the site serves", is_ready_under_load, 240)
    expect(site.has(data), "the site became ready without the hub's data")
    yield at_most("hot keys fill 32 kbit/s: a new site has 100 kB (ideal: 25 s)", seconds, 75, "s")


@case("lossy-down", 120, upload=False)
@case("lossy-up", 120, upload=True)
def lossy(cluster, upload):
    hub, site = slow_site(cluster, kbit=2000, round_trip=FAR)
    site.host.lose(20)
    for count in [1, 100]:
        data = (site if upload else hub).write(values(f"in{count}", count, 400_000 // count))
        what = f"600 ms and 20 % loss each way: {count} x {400 // count} kB"
        yield at_most(what, cluster.spread(data, limit=240), 45, "s")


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
    yield at_most("bytes on the link to send 400 kB", cost_of_write(site), 1.25, "times")


@case("heal", 50)
def heal(cluster):
    _, site = slow_site(cluster, 3, member=True, kbit=128)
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
    expect(not any(node.has_keys(data) for node in pair), "the writes have made the detour")
    for node in pair:
        node.host.reconnect()
    seconds = cluster.wait_each("the writes arrive", pair, lambda node: node.has_keys(data))
    expect(all(node.has(data) for node in pair), "a value has arrived changed")
    yield at_most("two members heal a cut while they fetch from a slow third", seconds, 3, "s")


# --- small writes beside large values -------------------------------------------------------------


def lag(cluster, writer, data, **options):
    """Returns the seconds from the start of a write until every node has it."""
    began = time.monotonic()
    cluster.spread(writer.write(data), **options)
    return time.monotonic() - began


def lags_meanwhile(cluster, writer, size, is_over):
    """Writes one value after another until `is_over()`. Returns how long each took to spread."""
    lags = []
    while not lags or not is_over():
        lags.append(lag(cluster, writer, values(f"meanwhile/{size}/{len(lags)}", 1, size)))
        time.sleep(2)
    return lags


def behind_small_writes(data, kbit):
    """Returns the target for a site's write that queues behind `data`: its transfer time plus 3 s."""
    headers = 1.1  # of records and packets
    return round(sum(map(len, data.values())) * headers * 8 / (kbit * 1000)) + 3


@case("large-backlog-down", 70, upload=False, count=25, size=200_000)
@case("large-backlog-up", 70, upload=True, count=25, size=200_000)
@case("large-value-down", 70, upload=False, count=1, size=5_000_000)
@case("large-value-up", 70, upload=True, count=1, size=5_000_000)
def site_backlog(cluster, upload, count, size, start=slow_site):
    hub, site = start(cluster, kbit=1000, **WAN)
    writer, reader = (site, hub) if upload else (hub, site)
    backlog = writer.write(values("backlog", count, size))
    lags = lags_meanwhile(cluster, writer, 20_000, lambda: reader.has(backlog))
    what = f"a site at 1 Mbit/s: 20 kB behind {count} x {size // 1000:,} kB, at worst"
    yield at_most(what, max(lags), 5, "s")


@case("large-both-lanes-down", 70, upload=False)
@case("large-both-lanes-up", 70, upload=True)
def site_with_full_lanes(cluster, upload):
    hub, site = slow_site(cluster, kbit=1000, **WAN)
    writer, reader = (site, hub) if upload else (hub, site)
    backlog = {**values("large", 10, 200_000), **values("medium", 30, 50_000)}
    small = values("small", 200, 8000)
    backlog = writer.write({**backlog, **small})
    time.sleep(3)  # the pushes have fallen behind, and have left the rest to a session
    lags = lags_meanwhile(cluster, writer, 2, lambda: reader.has(backlog))
    what = "a site at 1 Mbit/s: 2 bytes behind values of 8, 50 and 200 kB, at worst"
    yield at_most(what, max(lags), behind_small_writes(small, 1000) if upload else 1, "s")


@case("fast-down", 15, alone=True, upload=False)
@case("fast-up", 15, alone=True, upload=True)
def fast_site(cluster, upload, start=slow_site):
    hub, site = start(cluster, kbit=50_000, **WAN)
    seconds = lag(cluster, site if upload else hub, values("large", 40, 500_000))
    yield at_most("a site at 50 Mbit/s: 40 x 500 kB", seconds, 8, "s")


@case("large-apply", 20)
def flag_after_apply(cluster):
    hub, _ = slow_site(cluster, kbit=1000, scope=("--read", "config", "--write", "exchange1"), **WAN)
    (cluster.home / "files").mkdir()
    for name, content in values("files", 400, 8000).items():
        (cluster.home / name).write_bytes(content)
    hub.kvs("apply", "files", "config/app")
    seconds = cluster.spread(hub.write({"config/flag": b"on"}))
    yield at_most("a site at 1 Mbit/s: a flag after an apply of 400 x 8 kB", seconds, 3, "s")


@case("large-burst-up", 40)
def flag_after_burst(cluster):
    _, site = slow_site(cluster, kbit=1000, **WAN)
    files = site.write(values("files", 400, 8000))
    seconds = cluster.spread(site.write({"flag": b"on"}))
    what = "a site at 1 Mbit/s writes 400 x 8 kB, and then a flag"
    yield at_most(what, seconds, behind_small_writes(files, 1000), "s")


def distant_members(cluster, kbit):
    writer, *_ = mesh(cluster, 3, kbit=kbit, **WAN_MEMBER)
    recover(cluster)
    return writer


@case("large-slowed", 40)
def slowed_link(cluster):
    writer = distant_members(cluster, 20_000)
    for turn in range(3):
        cluster.spread(writer.write(values(f"before{turn}", 1, 1_000_000)))
    writer.host.shape(256)
    writer.write(values("large", 1, 1_000_000))
    end = time.monotonic() + 20
    lags = lags_meanwhile(cluster, writer, 2, lambda: time.monotonic() > end)
    yield at_most("a member's link falls to 256 kbit/s: 2 bytes after 1 MB", lags[0], 3, "s")
    # The link drops most packets until the congestion window has shrunk to fit it.
    yield at_most("2 bytes during that transfer, at worst", max(lags), 10, "s")


@case("large-offline", 70)
def member_backlog(cluster):
    writer = distant_members(cluster, 10_000)
    writer.host.cut()
    backlog, small = writer.write(values("large", 60, 500_000)), writer.write(values("small", 1, 2))
    time.sleep(GAP)
    writer.host.reconnect()
    began = time.monotonic()
    what = "3 members at 10 Mbit/s: 2 bytes that one wrote offline, after 60 x 500 kB"
    yield at_most(what, cluster.spread(small), 3, "s")
    cluster.spread(backlog)
    yield at_most("that backlog (ideal: 24 s)", time.monotonic() - began, 40, "s")


def stream(cluster, percent, seconds, start):
    """Returns the lags of a stream of 200 kB values, and those of 20 kB values meanwhile."""
    writer = start(cluster, kbit=1000)
    began = time.monotonic()
    interval = 200_000 * 8 / 1e6 * 100 / percent
    with ThreadPoolExecutor(100) as pool:
        end, large = began + seconds, []
        small = pool.submit(lags_meanwhile, cluster, writer, 20_000, lambda: time.monotonic() > end)
        while time.monotonic() < end:
            data = values(f"stream/{len(large)}", 1, 200_000)
            large.append(pool.submit(lag, cluster, writer, data, limit=240))
            sleep_until(began + len(large) * interval)
    return [future.result() for future in large], small.result()


@case("large-stream-45", 110)
def light_stream(cluster, start=distant_members):
    large, small = stream(cluster, 45, 90, start)
    what = "3 members at 1 Mbit/s: values of 200 kB at 45 % of that, median"
    yield at_most(what, statistics.median(large), 6, "s")
    yield at_most("20 kB meanwhile, at worst", max(small), 5, "s")


@case("large-stream-70", 210)
def heavy_stream(cluster):
    large, _ = stream(cluster, 70, 180, distant_members)
    third = len(large) // 3
    middle, last = statistics.median(large[third:-third]), statistics.median(large[-third:])
    # The lag wanders, but if the writer sent every value twice, it would pass a minute by now.
    what = f"the same at 70 %: the median in the third minute, after {middle:.1f} s in the second"
    yield at_most(what, last, 30, "s")


@case("large-slow-neighbour", 40)
def slow_neighbour(cluster):
    writer, fast = mesh(cluster, 2, kbit=20_000, **WAN_MEMBER)
    cluster.start("slow", [writer.host.address], kbit=256, round_trip=0.01, queue=0.25)
    recover(cluster)
    seconds = cluster.spread(writer.write(values("large", 1, 1_000_000)), [fast])
    yield at_most("1 MB reaches a member at 20 Mbit/s, beside one at 256 kbit/s", seconds, 10, "s")


@case("old-large-lan", 40, alone=True)
def fast_members(cluster):
    """Compares with the binary in KVS_TEST_OLD_BIN. The two clusters take turns."""
    old = os.environ.get("KVS_TEST_OLD_BIN")
    if not old:
        raise Unavailable("KVS_TEST_OLD_BIN does not name the previous release")
    (cluster.home / "old").mkdir()
    clusters = [cluster, Cluster(old, cluster.home / "old", cluster.internet)]
    writers, ratios = [mesh(it, 3)[0] for it in clusters], []
    for turn in range(6):
        data, seconds = values(f"large{turn}", 1000, 100_000), {}
        for writer in writers[:: 1 if turn % 2 else -1]:
            recover(writer.cluster)
            keys, began = writer.status()["keys"] + len(data), time.monotonic()
            with ThreadPoolExecutor(8) as pool:
                list(pool.map(lambda item: writer.write(dict([item])), data.items()))
            nodes = writer.cluster.nodes
            cluster.wait_each("all have it", nodes, lambda node: node.status()["keys"] == keys)
            seconds[writer] = time.monotonic() - began
        ratios.append(seconds[writers[0]] / seconds[writers[1]])
    what = "LAN of 3: 1,000 x 100 kB, relative to the previous release, median of 5"
    # The first turn warms both clusters up.
    yield at_most(what, statistics.median(ratios[1:]), 1.3, "times")


# --- the same with NATS ---------------------------------------------------------------------------


@case("nats-backlog-down", 70, like=site_backlog, upload=False, count=25, size=200_000)
@case("nats-backlog-up", 70, like=site_backlog, upload=True, count=25, size=200_000)
@case("nats-fast-down", 15, alone=True, like=fast_site, upload=False)
@case("nats-fast-up", 15, alone=True, like=fast_site, upload=True)
def nats_leaf(cluster, like, upload, **options):
    start = partial(nats.slow_leaf, upload=upload)
    return map(without_target, like(cluster, upload, start=start, **options))


@case("nats-stream-45", 110)
def nats_cluster(cluster):
    return map(without_target, light_stream(cluster, partial(nats.distant_servers, **WAN_MEMBER)))


def without_target(row):
    return row._replace(target="", verdict="")


# --- hubs -----------------------------------------------------------------------------------------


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


def two_hubs(cluster, **options):
    """Returns a site, its hub and the other member."""
    hubs = mesh(cluster, 2)
    cluster.formed()
    (site,) = cluster.start_sites(1, hubs[0], nat=True, **options)
    recover(cluster)
    current = site.uplink()["hub"]
    return (site, *sorted(hubs, key=lambda hub: hub.name != current))


def power_off(node):
    node.host.cut()
    node.stop(kill=True)


@case("hub-dies-metered", 40, settings=METERED)
@case("hub-dies", 40)
def hub_dies(cluster, **options):
    site, *hubs = two_hubs(cluster, **options)
    for turn in ["its hub", "its next hub"]:
        current = site.uplink()["hub"]
        hub = next(hub for hub in hubs if hub.name == current)
        power_off(hub)
        yield at_most(f"{turn} dies: writes flow through the other", cluster.exchange(), 10, "s")
        hub.host.reconnect()
        hub.start()
        recover(cluster)
    expect(site.logged(CONNECTED) > 2, f"no lines like '{CONNECTED}', which other cases count")


@case("hub-full", 30)
def hub_full(cluster):
    for name in ["hub", "n1"]:
        (cluster.home / name).mkdir()
        cluster.internet.run(f"mount -t tmpfs -o size=1g,mode=700 tmpfs {cluster.home / name}")
    site, hub, other = two_hubs(cluster)
    disk, began = cluster.home / hub.name, time.monotonic()
    size = shutil.disk_usage(disk).used + 10_000_000
    cluster.internet.run(f"mount --options-mode ignore -o remount,size={size} {disk}")
    cluster.wait("the site changes its hub", lambda: site.uplink().get("hub") == other.name)
    cluster.spread(site.write(values("sale", 1, 100)), [other])
    yield at_most("its hub's disk is full: it uses the other", time.monotonic() - began, 10, "s")


@case("hub-behind", 40)
def hub_behind(cluster):
    site, hub, stale = two_hubs(cluster)
    cluster.spread(hub.write({**values("config", 5, 100), "gone": b"1"}))
    stale.stop()
    hub.kvs("del", "gone")
    newer = {**hub.write(values("config", 10, 100)), **site.write(values("sales", 10, 100))}
    cluster.spread(newer)
    power_off(hub)
    stale.start()
    yield at_most("only a hub that is behind is left: writes flow", cluster.exchange(), 10, "s")
    time.sleep(GAP)
    expect(site.has(newer), "the site lost newer values")
    expect(site.request("GET", "/kv/gone")[0] == 404, "a deleted value is back")
    yield works("nothing goes back in time")


@case("hub-restart", 60)
def hub_restart(cluster):
    hub, _ = star(cluster, 3)
    outages = [("restarts", False, 0), ("crashes", True, 0), (f"was off for {GAP} s", True, GAP)]
    for what, kill, pause in outages:
        hub.stop(kill)
        time.sleep(pause)
        hub.start()
        yield at_most(f"3 sites behind NAT sync after their hub {what}", recover(cluster), 30, "s")


@case("strong", 40)
def strong(cluster):
    *others, hub = members = mesh(cluster, 3)
    cluster.formed()
    hub.kvs("quorum", "init", ",".join(member.name for member in members))
    scope = ("--write", "strong/locks")
    site = cluster.add_site("site", hub, scope=scope, kbit=2000, round_trip=FAR)
    site.host.up.drop(f"ip daddr != {hub.host.address}")
    site.start()
    cluster.formed()

    def lock(node, number):
        return node.request("PUT", f"/kv/strong/locks/{number}", b"1", {"If-None-Match": "*"})[0]

    trips = []
    for number in range(5):
        began = time.monotonic()
        expect(lock(site, number) == 201, "the site did not get the lock")
        trips.append((time.monotonic() - began) / FAR)
        expect(lock(others[0], number) == 412, "a member got the same lock")
    what = "it reaches one hub of three and takes a strong lock, median of 5"
    yield at_most(what, statistics.median(trips), 1.25, "round trips")


# --- thefts and mistakes --------------------------------------------------------------------------


@case("stolen", 20)
def stolen(cluster):
    hub, other = mesh(cluster, 2)
    cluster.formed()
    own, foreign = hub.write(values("config", 1, 32)), hub.write(values("secret", 1, 32))
    (site,) = cluster.start_sites(1, other, hubs=[hub.host.address], scope=SHOP, nat=True)
    cluster.spread(own)
    files = [path for path in (cluster.home / site.name).rglob("*") if path.is_file()]
    disk = b"".join(path.read_bytes() for path in files)
    expect(own["config/0"] in disk and foreign["secret/0"] not in disk, "its disk has other data")
    expect(site.request("PUT", "/kv/config/0", b"1")[0] == 403, "it may write what it only reads")
    yield works("a site's disk has only its scope")
    began = time.monotonic()
    other.kvs("site", "remove", site.name)
    cluster.wait("the site is locked out", lambda: not site.is_joined())
    yield at_most("one command on another member locks it out", time.monotonic() - began, 1, "s")
    loot = site.write(values("shop", 1, 100))
    time.sleep(GAP)
    expect(not hub.has(loot), "the site got back in")


@case("clones", 120)
def clones(cluster):
    hub, (van,) = star(cluster, 1)
    cluster.exchange()
    van.stop()
    shutil.copytree(cluster.home / van.name, cluster.home / "copy")
    vans = [van.start(), Site(cluster, "copy", cluster.internet.host(nat=True), van.join).start()]
    cluster.wait("the hub reports it", lambda: hub.get(f"/sites/{van.name}")["error"])
    for node in vans:
        cluster.spread(node.write(values(node.name, 1, 100)), limit=240)
    yield works("two vans run from one card: both sync, and the operator is told")
    yield at_most("the traffic of each", megabytes_a_day(vans, 0, 90), 120, "MB/day")


def names_cause(cluster, what, site, hub, cause):
    cluster.wait(f"the site names {what}", lambda: site.complains(cause))
    cluster.wait(f"the hub names {what}", lambda: hub.logged(f"WARN.*site.*{cause}"))
    expect(not site.is_ready(), "the site is ready nonetheless")
    return works(f"both ends name {what}")


@case("wrong-clock", 20)
def wrong_clock(cluster):
    hub, (healthy,) = star(cluster, 1)
    clock = cluster.wrong_clock(3600)
    sites = [cluster.add_site(f"fast{number}", hub, nat=True) for number in range(3)]
    for site in sites:
        site.environment = clock
        site.start()
    nodes = [hub, healthy, *sites]
    cluster.wait_each("all are ready", nodes, lambda node: node.is_ready())
    for node in nodes:
        cluster.spread(node.write(values(node.name, 1, 100)), nodes)
    yield works("three sites share a wrong clock, and work by their hub's time")


@case("wrong-settings", 30)
def wrong_settings(cluster):
    hub = cluster.start_hub()
    site = cluster.add_site("a", hub, [endpoint(hub.host.address, GOSSIP)]).start()
    yield names_cause(cluster, "the gossip port", site, hub, "gossip port")
    site = cluster.add_site("b", hub, [endpoint(hub.host.address, HTTP)]).start()
    cluster.wait("the site names the port", lambda: site.complains("nothing listens"))
    yield works("the site names a port on which nothing listens")
    site = cluster.add_site("c", hub)
    hub.kvs("site", "rekey", site.name)
    yield names_cause(cluster, "a replaced key", site.start(), hub, "join string")
    site = cluster.add_site("d", hub)
    hub.stop()
    cluster.kvs("cert", "ca", "--dir", ".", "--force")
    cluster.kvs("cert", "node", "--dir", ".", "--force", hub.name)
    yield names_cause(cluster, "another CA", site.start(), hub.start(), "CA")


@case("lost-writes", 30)
def lost_writes(cluster):
    hub, (site,) = star(cluster, 1, scope=SHOP)

    def reports(node):
        return node.get("/superseded/")["items"]

    site.host.cut()
    for node in [site, hub]:
        node.write(values("shop", 32, 100))
    site.host.reconnect()
    cluster.wait("the hub lists 32 lost writes", lambda: len(reports(hub)) == 32)
    site.host.cut()
    for report in reports(hub):
        query = f"uuid={report['lost']['uuid']}&site={report['site']}"
        hub.request("DELETE", f"/superseded/{report['key']}?{query}")
    site.host.reconnect()
    cluster.wait("the reports are gone", lambda: not reports(hub) and not reports(site))
    yield works("32 lost writes are seen and resolved at the hub")


# --- traffic --------------------------------------------------------------------------------------


def megabytes_a_day(nodes, settle=SETTLE, window=WINDOW, spend=time.sleep):
    """The mean traffic of `nodes` in both directions, once it has settled."""

    def read():
        return [(node.host.traffic(), time.monotonic()) for node in nodes]

    spend(settle)
    first = read()
    spend(window)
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


@case("idle-mesh", 260)
def idle_mesh(cluster):
    # Members pay for SWIM's probes and for heartbeats with each peer. Metered links are for sites.
    yield from idle(cluster, "a member in a mesh of 10", mesh(cluster, 10), 200)


@case("idle-star-metered", 260, settings=METERED, target=10)
@case("idle-star", 260, settings={}, target=120)
def idle_star(cluster, target, **options):
    yield from idle(cluster, "one of 12 sites", star(cluster, 12, **options)[1], target)


@case("idle-alone", 260)
def idle_alone(cluster):
    *others, node = mesh(cluster, 10)
    recover(cluster)
    for other in others:
        power_off(other)
    yield at_most("a member whose 9 peers are off", megabytes_a_day([node]), 20, "MB/day")


@case("idle-away", 260)
def idle_away(cluster):
    hubs = mesh(cluster, 3)
    cluster.formed()
    plain = cluster.add_site("plain", hubs[0]).start()
    metered = cluster.add_site("metered", hubs[0], settings=METERED).start()
    recover(cluster)
    for hub in hubs:
        power_off(hub)
    yield at_most("a site whose 3 hubs are off", megabytes_a_day([plain], window=90), 20, "MB/day")
    yield at_most("a metered one", megabytes_a_day([metered], 0, 90), 3, "MB/day")


@case("vans-1000", 260, size=1000)
@case("vans-200", 260, size=200)
def fleet_traffic(cluster, size):
    hub, scope = cluster.start_hub(), ("--read", "config", "--write", "vans/0")
    van = cluster.add_site("van", hub, scope=scope, settings=METERED, nat=True).start()
    # So many processes would not fit on a small machine, so three make the others' writes.
    others = cluster.start_sites(3, hub, scope=("--write", "vans"), nat=True)
    cluster.formed()

    def report(seconds):
        began = time.monotonic()
        for turn in range(seconds * size // 60):
            number = turn % size
            data = (others[number % 3] if number else van).write(values(f"vans/{number}", 1, 100))
            if not number:
                cluster.spread(data, [hub])
            sleep_until(began + (turn + 1) * 60 / size)

    what = f"a metered site writes 100 B a minute, beside {size - 1} other such writes"
    yield at_most(what, megabytes_a_day([van], spend=report), 3, "MB/day")


@case("reports-30", 70, alone=True, size=30, target=600)
@case("reports-10", 50, size=10, target=650)
@case("reports-3", 45, size=3, target=650)
def reports(cluster, size, target):
    nodes, writes = mesh(cluster, size), 600
    recover(cluster)
    time.sleep(10)  # gossip about the joins dies down
    before, began = sum(node.host.up.bytes() for node in nodes), time.monotonic()
    for number in range(writes):
        sleep_until(began + number / 20)
        last = nodes[number % size].write(values(f"load{number}", 1, 100))
    cluster.spread(last)
    each = (sum(node.host.up.bytes() for node in nodes) - before) / size / writes
    yield at_most("a node sends, for each of 20 writes of 100 B a second", each, target, "B")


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
    cluster.start("new", [hub.host.address])
    recover(cluster)
    time.sleep(3)
    # The first datagrams include the new member's request to join, which has the largest answer.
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


# --- CI: behaviour only, because its machine may be busy ------------------------------------------


@case("ci-nat", 30)
def gate_nat(cluster):
    site, _ = join(cluster, cluster.start_hub())
    yield works("a site behind NAT joins and syncs both ways")
    site.host.renumber(site.host.another_address())
    recover(cluster)
    yield works("it is back after its address changes")


@case("ci-star", 20)
def gate_star(cluster):
    hub = cluster.start_hub(settings=NO_TIMER)
    cluster.start_sites(3, hub, nat=True, settings=NO_TIMER)
    cluster.formed()
    cluster.exchange()
    yield works("a write at one site reaches the others")
    for node in cluster.nodes:
        node.kvs("sync")
    cluster.wait_each("converged", cluster.nodes, lambda node: node.status()["converged"])
    yield works("`kvs sync` succeeds, and every node has converged")
