"""Makes the calls of test_table.py with the Python client. Each language has such a driver.

A driver reads one JSON object per line until its input ends:

    {"id": 7, "client": "c1", "url": "http://A,http://B", "call": "put", "key": "k", "value": "v"}

It runs the calls concurrently. Calls with the same `client` share a client, which the first of them
creates from `url`, with default settings and no token. When a call ends, the driver prints one line,
`{"id": 7, "result": RESULT}` or `{"id": 7, "error": CODE}`.

    call    fields                  result
    read    key                     {"value": TEXT, "version": VERSION}, or null
    list    key (the prefix)        {KEY: TEXT, ...}
    put     key, value              null
    delete  key                     null
    cas     key, expected, value    {"swapped": BOOL, "version": VERSION, "value": TEXT}
    update  key, value              the new text: the old one, if any, followed by `value`
    txn     txn (a body for /txn)   whether it succeeded

Values are text. A VERSION is {"uuid": U, "timestamp": T}. `expected` has one or both of those
fields, or is null for absence. In the result of `cas`, `value` is null unless the swap lost, and
whatever else the client does not return is null too.
"""

import json
import sys
import threading

from kvs_client import Client, Error, Version


def run(db, call, key=None, value=None, expected=None, txn=None, **_):
    if call == "read":
        entry = db.read(key)
        return entry and {"value": entry.value, "version": entry.version._asdict()}
    if call == "list":
        return db.list(key)
    if call == "put":
        return db.put(key, value)
    if call == "delete":
        return db.delete(key)
    if call == "cas":
        if expected:
            expected = Version(**expected) if len(expected) == 2 else [*expected.values()][0]
        swap = db.cas(key, expected, value)
        return {**vars(swap), "version": swap.version and swap.version._asdict()}
    if call == "update":
        return db.update(key, lambda old: old + value, "")
    return db.txn(**txn)["succeeded"]


def answer(db, request):
    try:
        outcome = {"result": run(db, **request)}
    except Error as error:
        outcome = {"error": error.code}
    with printing:
        print(json.dumps({"id": request["id"], **outcome}), flush=True)


printing = threading.Lock()
clients = {}
for request in map(json.loads, sys.stdin):
    if request["client"] not in clients:
        clients[request["client"]] = Client(request["url"])
    threading.Thread(target=answer, args=(clients[request["client"]], request)).start()
