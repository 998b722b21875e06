"""Makes the calls of the tests with the Python client, or with its client for asyncio if the
argument is `asyncio`. Each language has such a driver.

A driver reads one JSON object per line:

    {"id": 7, "client": "c1", "url": "http://A,http://B", "call": "put", "key": "k", "value": "v"}

It runs the calls concurrently. Calls with the same `client` share a client, which the first of them
creates from `url`, KVS_TOKEN and the optional `timeout` and `retry_for`. When a call ends, the driver
prints one line, `{"id": 7, "result": RESULT}` or `{"id": 7, "error": CODE}`. An error also has
its `keys`, `earliest` and `fields`, if there are any.

A call with a `deadline` is cancelled after that many seconds, which gives the code `cancelled`.
Python's blocking client can only cancel `lock`.

If SLOW_CLOCK is set, the client gets the clock that `SlowClock` in callers.py describes.

    call       fields                result
    read       key                   {"value": TEXT, "version": VERSION}, or null
    get        key, at               TEXT, or null
    expiry     key                   seconds since 1970, or null
    list       key (the prefix)      {KEY: TEXT, ...}
    put        key, value, ttl       VERSION
    delete     key                   null
    delete_prefix  key               how many keys it has deleted
    cas        key, expected, value  {"swapped": BOOL, "version": VERSION, "value": TEXT}
    delete_if  key, expected         the same
    update     key, value, ttl       the new text: the old one, if any, followed by `value`
               nested                its function first updates this key, once (except in Rust)
    increment  key, by, ttl          the sum
    patch      key, patch, ttl       the new JSON value
    entries    key, limit, quorum    [[KEY, TEXT, VERSION], ...]
               local                 from the node's own copy
               at, after_key
    copies     key, by, ttl          how many nodes have it, after waiting up to `ttl` for `by`
    touch      key, ttl              whether the key exists
    history    key                   [[TEXT, VERSION, is it a delete?], ...]
    txn        txn (a /txn body)     whether it succeeded
    batch      operations            for each, [TEXT] if it has read one, "written", null or a CODE
    lock       key, ttl, wait, hold  [began, ended, token], after `hold` seconds or the lock's loss
    watch      key                   null at first, then [type, KEY] or ["put", KEY, TEXT, VERSION]
               changes_only          for the first call
    mirror     key                   {KEY: TEXT, ...}, from the mirror that the first call has made
    append     key, value            the entry's id
    consume    key, follow, gap_wait {"entries": [[ID, TEXT, late?, [GAP, ...]], ...], "gaps": [GAP]}
               on_gap                collects "gaps", instead of leaving them to the client
               skip                  the texts that it does not acknowledge
               limit, fails          leaves the loop after so many entries, by an exception if `fails`
    complete   key, until, wait      [BOOL, until, sites, [[NAME, state, until, unsent, lost?], ...]]
    reports    key, follow, limit    [[KEY, base, lost, winner, causal, site, member, lost by,
                                     won by, unverified?], ...]
    dismiss    key                   [[BOOL, BOOL], ...], from dismissing each report twice
    merge      sides (three SIDEs)   SIDE
    resolve    key, answer           [count, [[base, lost, current], ...]], with a list for each run of
                                     its function, which returns "lost", "UNKNOWN", or the "merge"
    resolver                         runs resolver.rs (only in Rust)
    connected, mirror_connected      BOOL
    read_beside_unpolled  key        whether the key exists (only in Rust)

Values are text. A VERSION is {"uuid": U, "timestamp": T}. `expected` has one or both of those
fields, or is null for absence. In the result of `cas`, `value` is null unless the swap lost, and
whatever else the client does not return is null too. A GAP is [FIRST, COUNT], and `until` and
`earliest` are in seconds since 1970, but `at` is in milliseconds. A SIDE, such as a report's base,
is "ABSENT", "UNKNOWN" or the text of a JSON value.
"""

import asyncio
import inspect
import json
import os
import sys
import threading
import time
from contextlib import suppress
from datetime import datetime
from itertools import islice

import kvs_client
from kvs_client import ABSENT, UNKNOWN, Error, Version

IS_ASYNC = sys.argv[1:] == ["asyncio"]


async def got(result):
    return await result if inspect.isawaitable(result) else result


def plain(version):
    return version and version._asdict()


async def hold_lock(db, key, ttl, wait=None, hold=0, deadline=None, **_):
    held = None
    try:
        if IS_ASYNC:
            async with db.lock(key, ttl, timeout=wait) as lock:
                began = time.time()
                try:
                    await asyncio.sleep(hold)
                finally:
                    held = [began, time.time(), lock.token]
        else:
            cancel = threading.Event()
            if deadline:
                threading.Timer(deadline, cancel.set).start()
            with db.lock(key, ttl, timeout=wait, cancel=cancel) as lock:
                began = time.time()
                while lock.held and time.time() < began + hold:
                    time.sleep(0.02)
                held = [began, time.time(), lock.token]
    except (Error, asyncio.CancelledError):
        if not held:
            raise
    return held


async def watch(db, key, changes_only=False, **_):
    if db not in watches:
        watches[db] = db.watch(key, changes_only=changes_only)
        if IS_ASYNC:
            await watches[db].__aenter__()
        return None
    change = await watches[db].__anext__() if IS_ASYNC else next(watches[db])
    put = [change.value, plain(change.version)] if change.version else []
    return [change.type, change.key, *put]


async def consume(db, key, follow=False, gap_wait=None, on_gap=False, skip=(), limit=0, **more):
    entries, gaps = [], []
    on_gap = (lambda gap: gaps.append([gap.first, gap.count])) if on_gap else None
    consumer = db.consume(key, gap_wait=gap_wait, on_gap=on_gap, follow=follow)

    def is_last(entry):
        missing = [[gap.first, gap.count] for gap in entry.missing]
        entries.append([entry.id, entry.value, entry.late, missing])
        if entry.value not in skip:
            entry.ack()
        if len(entries) == limit and more.get("fails"):
            raise ArithmeticError
        return len(entries) == limit

    with suppress(ArithmeticError):
        if IS_ASYNC:
            async with consumer:
                async for entry in consumer:
                    if is_last(entry):
                        break
        else:
            for entry in consumer:
                if is_last(entry):
                    break
    return {"entries": entries, "gaps": gaps}


async def complete(db, key, until=None, wait=None, **_):
    found = await got(db.complete(key, until and datetime.fromtimestamp(until), wait))
    assert bool(found) == found.complete
    unix = lambda time: time and time.timestamp()
    row = lambda it: [it.name, it.state, unix(it.complete_until), it.unsent, it.may_have_lost]
    return [found.complete, unix(found.until), found.sites, [*map(row, found.behind)]]


def side_text(side):
    return side.name if side in (ABSENT, UNKNOWN) else json.dumps(side)


def side_of(text):
    return getattr(kvs_client, text) if text in ("ABSENT", "UNKNOWN") else json.loads(text)


async def reports(db, key, follow=False, limit=None, **_):
    if not IS_ASYNC:
        return [*islice(db.reports(key, follow=follow), limit)]
    found = []
    async for report in db.reports(key, follow=follow):
        found.append(report)
        if len(found) == limit:
            break
    return found


def report_row(it):
    sides = map(side_text, [it.base, it.lost, it.winner])
    return [it.key, *sides, it.causal, it.site, it.member, it.lost_by, it.won_by, it.unverified]


async def dismiss(db, key):
    return [[await got(db.dismiss(it)) for _ in range(2)] for it in await reports(db, key)]


async def resolve(db, key, answer, **_):
    runs = []

    def decide(base, lost, current):
        runs.append([*map(side_text, [base, lost, current])])
        if answer == "merge":
            return db.merge(base, current, lost)
        return lost if answer == "lost" else UNKNOWN

    return [await got(db.resolve(key, decide)), runs]


def batch_row(result):
    if isinstance(result, Error):
        return result.code
    return "written" if isinstance(result, Version) else result and [result.value]


async def run(db, call, key=None, value=None, expected=None, ttl=None, txn=None, **more):
    if expected:
        expected = Version(**expected) if len(expected) == 2 else [*expected.values()][0]
    if call == "mirror" and db not in mirrors:
        mirrors[db] = await got(db.mirror(key))

    def append(old):
        nested = more.pop("nested", None)
        updated = nested and db.update(nested, lambda old: old + "nested", "")

        async def later():
            await got(updated)
            return old + value

        return later() if IS_ASYNC else old + value

    at = more.get("at") and datetime.fromtimestamp(more["at"] / 1000)
    options = {name: more.get(name) for name in ["limit", "local", "quorum", "after_key"]}
    calls = {
        "read": lambda: db.read(key),
        "expiry": lambda: db.read(key),
        "list": lambda: db.list(key),
        "entries": lambda: db.list(key, versions=True, at=at, **options),
        "get": lambda: db.get(key, at=at),
        "put": lambda: db.put(key, value, ttl),
        "delete": lambda: db.delete(key),
        "delete_prefix": lambda: db.delete_prefix(key),
        "cas": lambda: db.cas(key, expected, value),
        "delete_if": lambda: db.delete_if(key, expected),
        "update": lambda: db.update(key, append, "", ttl),
        "increment": lambda: db.increment(key, more["by"], ttl),
        "patch": lambda: db.patch(key, more["patch"], ttl),
        "touch": lambda: db.touch(key, ttl),
        "history": lambda: db.history(key),
        "txn": lambda: db.txn(**txn),
        "batch": lambda: db.batch(more["operations"]),
        "lock": lambda: hold_lock(db, key, ttl, **more),
        "watch": lambda: watch(db, key, **more),
        "mirror": lambda: mirrors[db].all(),
        "append": lambda: db.append(key, value),
        "consume": lambda: consume(db, key, **more),
        "complete": lambda: complete(db, key, **more),
        "reports": lambda: reports(db, key, **more),
        "dismiss": lambda: dismiss(db, key),
        "merge": lambda: db.merge(*map(side_of, more["sides"])),
        "resolve": lambda: resolve(db, key, **more),
        "copies": lambda: db.wait_for_copies(key, more["by"], ttl),
        "connected": lambda: db.is_connected(),
        "mirror_connected": lambda: asyncio.to_thread(mirrors[db].is_connected),
    }
    swap = lambda it: {**vars(it), "version": plain(it.version)}
    results = {
        "read": lambda it: it and {"value": it.value, "version": plain(it.version)},
        "expiry": lambda it: it.expires_at and it.expires_at.timestamp(),
        "entries": lambda all: [[key, it.value, plain(it.version)] for key, it in all.items()],
        "put": plain,
        "cas": swap,
        "delete_if": swap,
        "history": lambda all: [[it.value, plain(it.version), it.deleted] for it in all],
        "txn": lambda it: it["succeeded"],
        "batch": lambda all: [*map(batch_row, all)],
        "reports": lambda all: [*map(report_row, all)],
        "merge": side_text,
    }
    return results.get(call, lambda it: it)(await got(calls[call]()))


async def answer(db, request):
    if IS_ASYNC and request.get("deadline"):
        loop.call_later(request["deadline"], asyncio.current_task().cancel)
    try:
        outcome = {"result": await run(db, **request)}
    except Error as error:
        earliest = error.earliest and error.earliest.timestamp()
        parts = {"keys": error.keys, "earliest": earliest, "fields": error.fields}
        outcome = {"error": error.code, **{name: part for name, part in parts.items() if part}}
    except asyncio.CancelledError:
        outcome = {"error": "cancelled"}
    with printing:
        print(json.dumps({"id": request["id"], **outcome}), flush=True)


if clock := os.environ.get("SLOW_CLOCK"):
    real = time.monotonic
    time.monotonic = lambda: real() / 20 + os.path.getsize(clock)
    asyncio.BaseEventLoop.time = lambda _: real()
printing = threading.Lock()
clients, mirrors, watches, tasks = {}, {}, {}, []
loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()
for request in map(json.loads, sys.stdin):
    if request["client"] not in clients:
        limits = {name: request[name] for name in ["timeout", "retry_for"] if name in request}
        kind = kvs_client.AsyncClient if IS_ASYNC else kvs_client.Client
        clients[request["client"]] = kind(request["url"], **limits)
    work = answer(clients[request["client"]], request)
    if IS_ASYNC:
        tasks.append(asyncio.run_coroutine_threadsafe(work, loop))
    else:
        threading.Thread(target=asyncio.run, args=[work]).start()
