"""Two processes of each client share three real nodes, as the processes of a service do.

KVS_CHAOS_SEED (1) chooses the faults. KVS_TEST_MINUTES (0) repeats them for that long, and also
requires each recovery to take at most 30 s, which a busy machine cannot promise.
"""

import itertools
import os
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from callers import LIBRARIES, PATIENT, start_caller
from faults import Proxy
from rig import PATIENCE, Cluster, Uplink, eventually
from rig.nodes import Response

SEED = int(os.environ.get("KVS_CHAOS_SEED", "1"))
MINUTES = float(os.environ.get("KVS_TEST_MINUTES", "0"))
RECOVERY_MAX = 30 if MINUTES else PATIENCE
# Long enough for a client to have moved, if it were going to.
MOVE_MAX = 8
# How many updates of one key, and how many increments, a process starts at once.
BURST = 20
# How many probes in a row a node must pass before a client returns to it.
PROBES_TO_RETURN = 5
NUMBERS = itertools.count()


class Process:
    """One client in one process."""

    def __init__(self, language, caller, targets, **options):
        self.language, self.caller = language, caller
        self.name = f"{language}-{next(NUMBERS)}"
        self.options = {"client": self.name, "url": ",".join(it.url for it in targets), **options}

    def call(self, call, key="", **fields):
        return self.caller(call=call, key=key, **self.options, **fields)

    def result(self, call, key="", **fields):
        answer = self.call(call, key, **fields)
        assert "result" in answer, (self.name, call, answer)
        return answer["result"]

    def writes_to(self, node):
        key = f"where/{next(NUMBERS)}"
        # A node that fails leaves a put in doubt, and only later calls fail over.
        eventually(f"{self.name} writes", lambda: "result" in self.call("put", key, value=""))
        found = node.get(f"/kv/{key}?format=envelope")
        return found.status == 200 and found.json()["origin"] == found.headers["kvs-node"]

    def mirrors(self, value):
        return self.result("mirror", "flags") == {"flags/a": value}


class Cache:
    """Keeps a copy of a prefix with a process's `watch`, as deploy/docs/CLIENTS.md describes."""

    def __init__(self, process, prefix):
        self.name, self.values = f"the cache of {process.name}", None
        process.result("watch", prefix)
        threading.Thread(target=self.follow, args=[process], daemon=True).start()

    def follow(self, process):
        values = {}
        while True:
            kind, key, *put = process.result("watch", patience=None)
            if kind == "put":
                values[key] = put[0]
            elif kind == "ready":
                self.values = values
            elif kind == "reset":
                values = {}
            else:
                values.pop(key, None)


def each(items, action):
    with ThreadPoolExecutor(len(items)) as pool:
        return [*pool.map(action, items)]


def all_eventually(processes, what, condition, limit=PATIENCE):
    each(processes, lambda it: eventually(f"{it.name} {what}", lambda: condition(it), limit))


@pytest.fixture
def nodes():
    # These tests are about outages, so the nodes have the timers that users have.
    settings = {"gossip.probe_period": "1s", "sync.interval": "10s", "quorum.timeout": "5s"}
    with Cluster("n1", "n2", "n3", tokens=True, settings=settings) as cluster:
        cluster.admin = cluster.token("admin", expires="7d")
        nodes = cluster.start()
        nodes[0].put("/kv/flags/a", "first")
        yield nodes


@pytest.fixture
def start(nodes, project_for):
    """Returns a function that starts one process in each language."""
    cluster = nodes[0].cluster
    token = cluster.token("read:", "write:", expires="7d")

    def start(targets, languages=LIBRARIES, **options):
        callers = {it: start_caller(it, cluster, project_for, KVS_TOKEN=token) for it in languages}
        return [Process(*caller, targets, **options) for caller in callers.items()]

    return start


def test_a_member_that_is_cut_off_keeps_only_the_local_calls_that_it_has(nodes, start):
    n1, n2, n3 = nodes
    with ExitStack() as stack:
        staying = start(nodes, **PATIENT)
        # A proxy counts the probes of each client that has moved.
        proxies = [stack.enter_context(Proxy(n1)) for _ in LIBRARIES]
        moved = [
            Process(it.language, it.caller, [proxy, n2, n3], **PATIENT)
            for it, proxy in zip(staying, proxies)
        ]
        n1.stop()
        assert all(each(moved, lambda it: it.writes_to(n2)))
        n1.cut()
        eventually("n1 is ready", n1.start().is_ready)
        for proxy in proxies:
            proxy.requests.clear()
        each(staying, lambda it: it.result("update", f"strong/{it.name}", value="x"))
        assert all(each(staying, lambda it: it.writes_to(n1) and not it.result("connected")))
        # A client that had returned would not go on probing.
        is_still_probing = lambda proxy: len(proxy.requests) > PROBES_TO_RETURN + 1
        eventually("they keep probing n1", lambda: all(map(is_still_probing, proxies)))
        assert not any(each(moved, lambda it: it.writes_to(n1)))
        n1.heal()
        all_eventually(moved, "returns", lambda it: it.writes_to(n1) and it.result("connected"))


def test_a_stream_leaves_a_cut_off_member_only_for_a_better_one_and_never_a_site(nodes, start):
    n1, n2, n3 = nodes
    cluster, uplink = n1.cluster, Uplink(n2)
    terms = ["site", "add", "shop", "--read", "flags", "--hub", uplink.address]
    site = cluster.start_site(
        "shop", cluster.kvs("--url", n2.url, "--token", cluster.admin, *terms)
    )
    site.reads("flags/a", "first")
    on_site = start([site, n3], **PATIENT)
    all_eventually(on_site, "has the flag", lambda it: it.mirrors("first"))
    uplink.is_cut = True
    all_eventually(on_site, "knows that it is offline", lambda it: not it.result("connected"))
    # These start only now. Earlier, a stall that cut n1 off would have moved them to the site.
    also = lambda *targets: [Process(it.language, it.caller, targets, **PATIENT) for it in on_site]
    movers, stuck = also(n1, site, n3), also(n1, site)
    all_eventually(movers + stuck, "has the flag", lambda it: it.mirrors("first"))
    caches = [Cache(it, "flags") for it in movers]
    n1.cut()
    n1.put("/kv/flags/a", "only on n1")
    n3.put("/kv/flags/a", "second")
    all_eventually(movers, "moves", lambda it: it.mirrors("second"))
    all_eventually(caches, "moves", lambda it: it.values == {"flags/a": "second"})
    all_eventually(movers, "is connected", lambda it: it.result("mirror_connected"))
    all_eventually(stuck, "follows n1", lambda it: it.mirrors("only on n1"))
    all_eventually(stuck, "knows that n1 is cut off", lambda it: not it.result("mirror_connected"))
    time.sleep(MOVE_MAX)
    assert all(it.mirrors("second") for it in movers)
    assert all(it.mirrors("first") for it in on_site)
    assert all(it.mirrors("only on n1") for it in stuck)


def test_a_wait_for_a_lock_outlasts_a_lost_majority(nodes, start):
    processes = start(nodes, timeout=PATIENCE, retry_for=0)
    for node in nodes:
        node.cut()
    lock = lambda **how: each(processes, lambda it: it.call("lock", "strong/l", ttl=15, **how))
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(lock)
        assert {it["error"] for it in lock(wait=0)} <= {"no_quorum", "outcome_unknown"}
        assert {it["error"] for it in lock(wait=1)} == {"lock_timeout"}
        assert {it["error"] for it in lock(deadline=1)} == {"cancelled"}
        for node in nodes:
            node.heal()
        assert all("result" in it for it in waiting.result())


@contextmanager
def restarted(node, _proxy, chance):
    node.stop(kill=chance.random() < 0.5)
    yield
    node.start()


@contextmanager
def frozen(node, *_):
    node.freeze()
    yield
    node.thaw()


@contextmanager
def cut_off(node, *_):
    node.cut()
    yield
    node.heal()


@contextmanager
def behind_a_failing_proxy(_node, proxy, _chance):
    def fail(request):
        response = request.forward() if random.random() < 0.8 else None
        error = Response(random.choice([500, 502, 503, 504, 520, 524]), b"", {})
        return error if random.random() < 0.4 else response

    proxy.lasting_fault = fail
    yield
    proxy.lasting_fault = None


FAULTS = [restarted, frozen, cut_off, behind_a_failing_proxy]


def outcome(process, answer):
    code = answer.get("error")
    # A future that is dropped, or a task that is cancelled, cannot say how far it has come.
    is_cut_short = code == "cancelled" and process.language in ("rust", "asyncio")
    is_unknown = code == "outcome_unknown" or is_cut_short
    return "unknown" if is_unknown else "refused" if code else "counted"


class Round:
    """Every kind of fault under load, and then the recovery. An update appends a unique mark."""

    def __init__(self, nodes, proxies, start, processes, caches, tally):
        self.nodes, self.proxies, self.start = nodes, proxies, start
        self.processes, self.caches, self.tally = processes, caches, tally
        self.name = f"round-{next(NUMBERS)}"
        self.is_over = threading.Event()
        self.marks = {"counted": [], "unknown": [], "refused": []}
        self.increments = {"counted": [], "unknown": [], "refused": []}
        self.holds = []

    def play(self, chance):
        """Returns how many seconds the recovery took."""
        jobs = [*itertools.product(self.processes, [self.count, self.count_locally, self.lock])]
        jobs += [(None, job) for job in [self.burst, self.run_briefly, self.change_cached_key]]
        with ThreadPoolExecutor(len(jobs)) as pool:
            running = [pool.submit(self.repeat, *job) for job in jobs]
            try:
                for fault in chance.sample(FAULTS, len(FAULTS)):
                    self.inject(fault, chance)
                recovery = self.recover()
            finally:
                self.is_over.set()
            for job in running:
                job.result()
        self.check_caches()
        self.check_a_burst()
        self.check_strong_counter()
        self.check_increments()
        self.check_holds()
        self.check_that_giving_up_leaves_no_lock()
        return recovery

    def inject(self, fault, chance):
        """Hits the first node more often than the others, and sometimes two nodes at once."""
        places = dict.fromkeys(chance.choices([0, 0, 0, 1, 2], k=chance.randint(1, 2)))
        with ExitStack() as stack:
            for at, kind in zip(places, [fault, chance.choice(FAULTS)]):
                print(f"KVS_CHAOS_SEED={SEED}: n{at + 1} is {kind.__name__}")
                self.tally["faults"] += 1
                stack.enter_context(kind(self.nodes[at], self.proxies[at], chance))
            time.sleep(chance.uniform(2, 12))

    def repeat(self, process, job):
        while not self.is_over.wait(random.random()):
            job(process, **random.choice([{}, {}, {"deadline": 10 ** random.uniform(-2, 0.5)}]))

    def count(self, process, **limit):
        mark = str(next(NUMBERS))
        answer = process.call("update", f"strong/{self.name}", value=f"{mark} ", **limit)
        self.marks[outcome(process, answer)].append(mark)
        return answer

    def increment(self, process, **limit):
        answer = process.call("increment", f"strong/{self.name}/sum", by=1, ttl=3600, **limit)
        self.increments[outcome(process, answer)].append(answer.get("result"))
        return answer

    def burst(self, _, **limit):
        process = random.choice(self.processes)
        self.tally["bursts"] += 1
        return each([self.count, self.increment] * BURST, lambda job: job(process, **limit))

    def run_briefly(self, _, **limit):
        """A new process knows nothing of the faults, and exits as soon as its calls have ended."""
        [process] = self.start(self.nodes, [random.choice(LIBRARIES)])
        self.count(process, **limit)
        self.increment(process, **limit)
        process.caller.stop()
        self.tally["short-lived processes"] += 1

    def change_cached_key(self, _, **limit):
        """Now and then, a value is too large for a watch of changes."""
        value = str(next(NUMBERS)).ljust(random.choice([1, 1, 1, 70_000]))
        call, key = random.choice(["put", "put", "delete"]), f"cached/{random.randrange(10)}"
        random.choice(self.processes).call(call, key, value=value, **limit)

    def count_locally(self, process, **limit):
        process.call("update", self.name, value="x", **limit)

    def lock(self, process, ttl=15, **limit):
        how = {"wait": random.choice([0, 0.2, 5]), "hold": random.random() / 4, **limit}
        answer = process.call("lock", f"strong/{self.name}/lock-{ttl}", ttl=ttl, **how)
        if "result" in answer:
            self.holds.append(answer["result"])
        return answer

    def recover(self):
        began, (first, _, last) = time.monotonic(), self.nodes
        eventually("n3 is ready", last.is_ready)
        last.put("/kv/flags/a", self.name)
        # The state has to last: a process may still be about to notice the last fault.
        since = None
        while not since or time.monotonic() < since + 3:
            are_well = each(
                self.processes, lambda it: it.writes_to(first) and it.mirrors(self.name)
            )
            since = (since or time.monotonic()) if all(are_well) else None
            lagging = [it.name for it, is_well in zip(self.processes, are_well) if not is_well]
            assert (since or time.monotonic()) - began < RECOVERY_MAX, f"not recovered: {lagging}"
            time.sleep(0.5)
        key = f"{self.name}/exact"
        each(self.processes, lambda it: [it.result("update", key, value="x") for _ in range(5)])
        assert len(first.get(f"/kv/{key}").body) == 5 * len(self.processes)
        return since - began

    def check_caches(self):
        def stored(node):
            page = node.get("/scan/cached?values=true").json()
            return {it["key"]: it["text"] for it in page["items"]}

        is_right = lambda cache: all(cache.values == stored(node) for node in self.nodes)
        all_eventually(self.caches, "equals the store", is_right, RECOVERY_MAX)

    def check_a_burst(self):
        assert all("result" in answer for answer in self.burst(None))

    def check_increments(self):
        sums, unknown = self.increments["counted"], self.increments["unknown"]
        total = self.processes[0].result("increment", f"strong/{self.name}/sum", by=0)
        assert len({*sums}) == len(sums) and len(sums) <= total <= len(sums) + len(unknown)
        self.tally.update({f"increments {name}": len(it) for name, it in self.increments.items()})

    def check_strong_counter(self):
        found = self.processes[0].result("update", f"strong/{self.name}", value="").split()
        assert len(found) == len({*found}), "an update has counted twice"
        assert {*found} - {*self.marks["unknown"]} == {*self.marks["counted"]} != set()
        self.tally.update({f"updates {name}": len(marks) for name, marks in self.marks.items()})

    def check_holds(self):
        holds, self.holds = sorted(self.holds), []
        for (_, ended, token), (began, _, next_token) in zip(holds, holds[1:]):
            assert ended <= began and token < next_token, holds
        self.tally["holds"] += len(holds)

    def check_that_giving_up_leaves_no_lock(self):
        def give_up(process):
            deadlines = [10 ** random.uniform(-2.5, -0.3) for _ in range(4)]
            return sum("error" in self.lock(process, 600, deadline=it) for it in deadlines)

        self.tally["waits given up"] += sum(each(self.processes, give_up))
        assert all(each(self.processes, lambda it: "result" in self.lock(it, 600, wait=80)))
        self.check_holds()


@pytest.mark.long
def test_counters_locks_and_caches_under_generated_faults(nodes, start):
    chance, tally, recoveries = random.Random(SEED), Counter(), []
    with ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(node)) for node in nodes]
        processes = start(nodes) + start(proxies)
        all_eventually(processes, "has the flag", lambda it: it.mirrors("first"))
        caches = [Cache(it, "cached") for it in processes]
        end = time.monotonic() + MINUTES * 60
        while not recoveries or time.monotonic() < end:
            recoveries.append(Round(nodes, proxies, start, processes, caches, tally).play(chance))
    print(f"{len(recoveries)} rounds, the slowest recovery {max(recoveries):.0f} s: {dict(tally)}")
