"""A client for kvs. Copy this file into your program; it needs only Python 3.8.

It reads KVS_URL (nodes, separated by commas), KVS_CA (a PEM file), and KVS_TOKEN or KVS_TOKEN_FILE,
which is read again for each request. A `str` is stored as text, `bytes` as they are, and anything
else as JSON. Threads can share a client.
"""

import base64
import copy
import http.client
import json
import logging
import os
import ssl
import threading
import time
import uuid
from contextlib import closing, contextmanager, suppress
from urllib.parse import quote, urlsplit

# All times are in seconds.
SILENCE = 7  # a node answers within 5 s, and a watch has a heartbeat every 3 s
PATIENCE = 20  # how long a request keeps trying
PAUSE = 0.1
NETWORK_ERRORS = (OSError, http.client.HTTPException)
TEMPORARY = (408, 429, 502, 503, 504)
LOG = logging.getLogger(__name__)


class Error(Exception):
    """`code` is the node's error code, `unavailable`, `outcome_unknown` or `lock_lost`."""

    def __init__(self, code, detail, current=None, fresh_uuid=None):
        super().__init__(f"{code}: {detail}")
        self.code = code
        self.current = current  # the key's envelope, if a condition failed
        self.fresh_uuid = fresh_uuid  # replaces a uuid that was dated by a wrong clock
        self.in_doubt = False  # whether some try of the request may have taken effect


class Client:
    """Uses one node until it fails, and then the next."""

    def __init__(self, url=None, token=None, ca=None, token_file=None):
        urls = url or os.environ.get("KVS_URL") or "http://127.0.0.1:8080"
        self._nodes = [urlsplit(one.strip().rstrip("/")) for one in urls.split(",")]
        if any(node.scheme not in ("http", "https") for node in self._nodes):
            raise ValueError(f"each URL must start with http:// or https://: {urls}")
        self._node = 0
        self._token = token or (not token_file and os.environ.get("KVS_TOKEN"))
        self._token_file = not self._token and (token_file or os.environ.get("KVS_TOKEN_FILE"))
        self._authorization()  # fails early if the file is missing
        self._tls = ssl.create_default_context(cafile=ca or os.environ.get("KVS_CA") or None)

    def get(self, key, default=None):
        """Returns the value of `key`, or `default` if it has none."""
        found = self._read(key)
        return _decode(found) if found else default

    def put(self, key, value, ttl=None):
        """Stores a value, which expires after `ttl` seconds if that is given."""
        query = "" if ttl is None else f"?ttl={_duration(ttl)}"
        self._write(key, query, *_encode(value), {})

    def delete(self, key):
        """Deletes `key` if it exists."""
        self._write(key, "", None, "text/plain", {}, "DELETE")

    def list(self, prefix):
        """Returns a dict of the keys under `prefix` and their values. It is not a snapshot."""
        values, page = {}, {"next": ""}
        while "next" in page:
            path = f"/scan/{quote(prefix)}?values=true&limit=1000&after={quote(page['next'])}"
            page = json.loads(self._request("GET", path))
            values.update((item["key"], _decode(item)) for item in page["items"])
        return values

    def txn(self, compare=(), success=(), failure=()):
        """Runs a transaction as `kvs txn --help` describes it, and returns a dict with `succeeded`
        and `results`. It never runs twice. After the error `outcome_unknown`, it may have run.
        """
        lists = {"compare": compare, "success": success, "failure": failure}
        body = json.dumps(lists, allow_nan=False).encode()
        return json.loads(self._request("POST", "/txn", body, {"Content-Type": "application/json"}))

    def update(self, key, change, default=None):
        """Replaces the value with `change(value)`, keeps its expiry, and returns the new value.

        `change` runs again if another client writes first, but only one result is stored. After
        the error `outcome_unknown`, one may have been. Only a key under strong/ is safe from
        updates on other nodes.
        """
        while True:
            old = self._read(key)
            value = change(_decode(old) if old else copy.deepcopy(default))
            condition = {"If-Match": f'"{old["uuid"]}"'} if old else {"If-None-Match": "*"}
            try:
                self._write(key, "?queue=true&ttl=keep", *_encode(value, old), condition)
                return value
            except Error as error:
                if error.code != "precondition_failed":
                    raise

    def mirror(self, prefix, on_change=None):
        """Returns a complete copy of `prefix` and the keys under it, which a thread keeps current.

        That thread calls `on_change(mirror)` once the copy is complete, and after each change.
        The copy never shows a part of a transaction that its node has committed.
        """
        return Mirror(self, prefix, on_change)

    @contextmanager
    def lock(self, key, ttl=15):
        """Waits for the lock `key`, and holds it during a `with` block. If this process dies, the
        lock is free after `ttl` seconds. The block ends with `lock_lost` if the lock was lost.
        """
        lock = Lock(self, key, ttl)
        try:
            yield lock
        finally:
            was_held = lock._release()
        if not was_held:
            raise Error("lock_lost", f"{key} was taken away or could not be renewed in time")

    def _read(self, key):
        try:
            return json.loads(self._request("GET", f"/kv/{quote(key)}?format=envelope"))
        except Error as error:
            if error.code != "key_not_found":
                raise

    def _write(self, key, query, body, content_type, condition, method="PUT"):
        version = _uuid7()
        headers = {"Content-Type": content_type, "Idempotency-Key": version, **condition}
        try:
            self._request(method, f"/kv/{quote(key)}{query}", body, headers)
        except Error as error:
            if error.code == "key_not_found":  # there is nothing to delete
                return
            if not error.in_doubt:
                raise
            if error.code == "precondition_failed":
                # The voters give every try the same answer.
                if key.startswith("strong/"):
                    raise
                # The write that came first may have been our own, through another node.
                with suppress(Error):
                    self._request("GET", f"/history/{quote(key)}?uuid={version}")
                    return
            raise Error("outcome_unknown", f"{key} may have been written ({error})") from error

    def _request(self, method, path, body=None, headers=None, silence=SILENCE, patience=PATIENCE):
        """Repeats a request on one node after another, and returns the body of the response."""
        deadline = time.monotonic() + patience
        in_doubt = False
        while True:
            node = self._node
            is_sent = False
            try:
                with self._connect(node, silence) as send:
                    is_sent = True
                    response = send(method, path, body, headers)
                    if response.status < 300:
                        return response.read()
                    error = _rejection(response)
                    if error.fresh_uuid and not in_doubt and time.monotonic() < deadline:
                        headers["Idempotency-Key"] = error.fresh_uuid
                        continue
                    in_doubt |= response.status in (500, 502, 504)
                    if response.status not in TEMPORARY:
                        break
            except NETWORK_ERRORS as cause:
                error = self._unavailable(node, cause)
                in_doubt |= is_sent
            # Local keys are best written on one node, so wait for one that is only busy.
            if error.code not in ("rate_limited", "overloaded"):
                self._leave(node)
            if in_doubt and path == "/txn":  # the next node could not tell that it is a retry
                error = Error("outcome_unknown", f"the transaction may have run ({error})")
                break
            if time.monotonic() > deadline:
                break
            time.sleep(PAUSE)
        error.in_doubt = in_doubt
        raise error

    @contextmanager
    def _connect(self, node, silence):
        url = self._nodes[node]
        authorization = self._authorization()
        if url.scheme == "https":
            connection = http.client.HTTPSConnection(url.netloc, timeout=silence, context=self._tls)
        else:
            connection = http.client.HTTPConnection(url.netloc, timeout=silence)

        def send(method, path, body, headers):
            headers = {**authorization, **(headers or {})}
            # A node that refuses a large body hangs up, but has said why.
            with suppress(ConnectionError, ssl.SSLEOFError):
                connection.request(method, url.path + path, body, headers)
            return connection.getresponse()

        with closing(connection):
            connection.connect()
            yield send

    def _authorization(self):
        if self._token_file:
            with open(self._token_file) as file:
                # The file is empty for a moment while it is rewritten.
                self._token = file.read().strip() or self._token
        return {"Authorization": f"Bearer {self._token.strip()}"} if self._token else {}

    def _leave(self, node):
        if self._node == node:  # another thread may have moved on already
            self._node = (node + 1) % len(self._nodes)

    def _unavailable(self, node, cause):
        advice = "; check KVS_CA" if "certificate" in str(cause) else ""
        return Error("unavailable", f"{self._nodes[node].geturl()}: {cause}{advice}")


class Mirror:
    """Keeps its last values while no node answers. After a permanent error, such as an expired
    token, reading it raises that error. With a token file, it waits for a new token instead.
    """

    def __init__(self, client, prefix, on_change):
        self._values = None
        self._switching = threading.Lock()
        self._error = None
        self._begun = threading.Event()
        events = self._events(client, f"/watch/{quote(prefix)}?mirror=true")
        threading.Thread(target=self._follow, args=(events, on_change), daemon=True).start()
        self._begun.wait()
        self._checked()

    def get(self, key, default=None):
        """Returns the value of `key`, which includes the prefix."""
        with self._switching:
            return self._checked().get(key, default)

    def all(self):
        """Returns a dict of all keys and values."""
        with self._switching:
            return dict(self._checked())

    def close(self):
        self._error = ValueError("the mirror is closed")

    def _checked(self):
        if self._error:
            raise self._error.with_traceback(None)
        return self._values

    def _follow(self, events, on_change):
        values, changes = {}, {}
        try:
            for name, data in events:
                if name == "reset":
                    values, changes = {}, {}
                elif name in ("put", "delete", "expire"):
                    changes[data["key"]] = data if name == "put" else None
                elif name == "ready" and (changes or values is not self._values):
                    self._switch(values, changes)
                    changes = {}
                    try:
                        if on_change:
                            on_change(self)
                    except Exception:  # the next change may be the correction
                        LOG.exception("the callback of a kvs mirror has failed")
                    self._begun.set()
        except Exception as error:
            if self._begun.is_set() and not self._error:
                LOG.exception("a kvs mirror has stopped")
            self._error = error
        events.close()
        self._begun.set()

    def _switch(self, values, changes):
        with self._switching:
            for key, envelope in changes.items():
                if envelope:
                    values[key] = _decode(envelope)
                else:
                    values.pop(key, None)
            self._values = values

    def _events(self, client, path):
        deadline = time.monotonic() + PATIENCE
        position = ""
        # It follows the client to another node, but a broken stream must not move the writes.
        node = followed = client._node
        while not self._error:
            try:
                with client._connect(node, SILENCE) as send:
                    response = send("GET", path, None, {"Last-Event-ID": position})
                    if response.status != 200:
                        error = _rejection(response)
                        if response.status == 401 and client._token_file and self._begun.is_set():
                            LOG.warning("a kvs mirror is waiting for a new token: %s", error)
                            time.sleep(20 * PAUSE)
                        elif response.status not in TEMPORARY:
                            raise error
                    else:
                        for block in _blocks(response):
                            if self._error:
                                return
                            position = block.get("id", position)
                            if "event" in block:
                                yield block["event"], json.loads(block["data"])
                            if client._node == node:
                                followed = node
                            if client._node != followed:
                                break
                        error = client._unavailable(node, "the stream ended")
            except NETWORK_ERRORS as cause:
                error = client._unavailable(node, cause)
            if self._values is None and time.monotonic() > deadline:
                raise error
            node = (node + 1) % len(client._nodes)
            if client._node != followed:
                node = followed = client._node
            time.sleep(5 * PAUSE)


class Lock:
    """`token` is the fencing token, which is greater than that of any earlier holder."""

    def __init__(self, client, key, ttl):
        if not key.startswith("strong/"):
            raise ValueError(f"only a lock under strong/ holds on all nodes; use strong/{key}")
        if ttl < 1:
            raise ValueError("ttl must be at least 1 second, so that the lock can be renewed")
        self._client = client
        self._path = f"/cas/{quote(key)}"
        self._ttl = ttl
        self._mine = {"text": _uuid7()}
        self._lease = {**self._mine, "ttl": _duration(ttl)}
        self._is_over = threading.Event()
        while not self._acquire():
            pass
        threading.Thread(target=self._keep, daemon=True).start()

    @property
    def held(self):
        """Turns false while a third of the lease is left, so that there is time to stop."""
        if time.monotonic() > self._renewed + self._ttl * 2 / 3:
            self._is_over.set()
        return not self._is_over.is_set()

    def _acquire(self):
        try:
            self._swap({"absent": True}, self._lease, "?wait=2s")
        except Error as error:
            if error.code != "precondition_failed":
                raise
            # An earlier try may have taken the lock.
            if (error.current or {}).get("text") != self._mine["text"]:
                return False
        # It is unknown when the lease began, so begin it again.
        self._renewed = time.monotonic()
        try:
            self.token = self._swap(self._mine, self._lease)["timestamp"]
        except Error as error:
            if error.code != "precondition_failed":
                raise
            return False
        return time.monotonic() < self._renewed + self._ttl / 3

    def _keep(self):
        with suppress(Error):
            while not self._is_over.wait(self._renewed + self._ttl / 3 - time.monotonic()):
                sent = time.monotonic()
                self._swap_promptly(self._lease)
                if self.held:
                    self._renewed = sent
        self._is_over.set()

    def _release(self):
        was_held = self.held
        self._is_over.set()
        try:
            self._swap_promptly({"delete": True})
        except Error as error:  # if no node answers, the lock expires
            if error.code == "precondition_failed" and not error.in_doubt:
                return False
        return was_held

    def _swap_promptly(self, change):
        # Each node gets its share of the time, in case one of them hangs.
        patience = self._ttl / 3
        silence = patience / len(self._client._nodes)
        self._swap(self._mine, change, silence=silence, patience=patience)

    def _swap(self, expected, change, query="", **limits):
        body = json.dumps({"expected": expected, **change}).encode()
        headers = {"Content-Type": "application/json"}
        return json.loads(self._client._request("POST", self._path + query, body, headers, **limits))


def _blocks(lines):
    """Parses Server-Sent Events, and drops one that is cut off."""
    block = {}
    for line in lines:
        if line == b"\n":
            yield block
            block = {}
        elif line.endswith(b"\n"):
            name, _, value = line[:-1].decode().partition(": ")
            block[name] = value


def _rejection(response):
    try:
        problem = json.loads(response.read())
        extras = problem.get("current"), problem.get("fresh_uuid")
        return Error(problem["code"], problem["detail"], *extras)
    except (ValueError, KeyError, AttributeError):
        return Error("unavailable", f"status {response.status} from a server that is not kvs")


def _encode(value, old=None):
    """Returns the bytes and the content type. A value keeps the type of `old` if it fits."""
    old = old or {}
    is_json = not isinstance(value, bytes) and ("data" in old or not isinstance(value, str))
    kept = old.get("content_type") if is_json == ("data" in old) else None
    if is_json:
        return json.dumps(value, allow_nan=False).encode(), kept or "application/json"
    if isinstance(value, str):
        return value.encode(), kept or "text/plain; charset=utf-8"
    return value, kept or "application/octet-stream"


def _decode(envelope):
    if "data" in envelope:
        return envelope["data"]
    if "text" not in envelope:
        return base64.b64decode(envelope["data_base64"])
    is_bytes = envelope["content_type"] == "application/octet-stream"
    return envelope["text"].encode() if is_bytes else envelope["text"]


def _duration(seconds):
    return f"{round(seconds * 1000)}ms"


def _uuid7():
    """The date in this kind of uuid lets the voters refuse a retry that they have forgotten."""
    random = str(uuid.uuid4())
    date = f"{time.time_ns() // 1_000_000:012x}"
    return f"{date[:8]}-{date[8:]}-7{random[15:]}"
