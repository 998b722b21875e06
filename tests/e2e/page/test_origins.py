"""What a page from another origin can do with a node, in a real browser."""

import re
import select
import socket
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from browser import chromium
from rig import PATIENCE, Cluster, eventually

FETCH = """async ([url, options]) => {
  const response = await fetch(url, options).catch(() => null);
  if (!response) return null;
  return { status: response.status, etag: response.headers.get("etag"), text: await response.text() };
}"""

# Four writes that a browser sends without asking the node first.
BLIND_WRITES = """async (url) => {
  const add = (parent, tag, fields) =>
    parent.appendChild(Object.assign(document.createElement(tag), fields));
  const post = { method: "POST", mode: "no-cors", body: '{"success":[{"delete":{"key":"kept"}}]}' };
  await fetch(url, post).catch(() => null);
  navigator.sendBeacon(url, post.body);
  add(document.body, "iframe", { name: "target" });
  const form = add(document.body, "form",
    { method: "POST", enctype: "text/plain", action: url, target: "target" });
  add(form, "input", { name: '{"success":[{"put":{"key":"form', value: '","data":1}}]}' });
  form.submit();
  add(document.body, "iframe",
    { sandbox: "allow-scripts", srcdoc: `<script>fetch("${url}", ${JSON.stringify(post)})</script>` });
}"""

WATCH = """(url) => {
  window.seen = [];
  new EventSource(url).addEventListener("put", (event) => seen.push(JSON.parse(event.data).key));
}"""


class EmptyPage(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("content-type", "text/html")
        self.end_headers()
        self.wfile.write(b"<!doctype html><body>")


@pytest.fixture(scope="module")
def port():
    """The port of a web server that every name under .example leads to."""
    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server.server_port
        server.shutdown()


@pytest.fixture(scope="module")
def page():
    with chromium("--no-proxy-server", "--host-resolver-rules=MAP *.example 127.0.0.1") as browser:
        page = browser.new_page()
        page.set_default_timeout(1000 * PATIENCE)
        yield page


@pytest.fixture
def friend(port):
    return f"http://app.example:{port}"


@pytest.fixture
def node(friend):
    with Cluster("n1", settings={"http.origins": [friend]}) as cluster:
        [node] = cluster.start()
        node.put("/kv/kept", "secret")
        yield node


def fetch(page, url, **options):
    """Returns None if the browser keeps the response from the page."""
    return page.evaluate(FETCH, [url, options])


def forbidden(node):
    metrics = node.get("/metrics").body.decode()
    return sum(map(int, re.findall(r'kvs_http_requests_total.*status="403".* (\d+)', metrics)))


@pytest.mark.parametrize("stranger", ["evil.example", "127.0.0.1"])
def test_a_stranger_reads_and_writes_nothing(page, port, node, stranger):
    page.goto(f"http://{stranger}:{port}/")
    assert fetch(page, f"{node.url}/scan/?values=true") is None
    assert fetch(page, f"{node.url}/kv/new", method="PUT", body="x") is None
    page.evaluate(BLIND_WRITES, f"{node.url}/txn")
    # Playwright lets a new frame run only while it is being called.
    eventually("all six are refused", lambda: page.evaluate("true") and forbidden(node) >= 6)
    assert [item["key"] for item in node.get("/scan/").json()["items"]] == ["kept"]


def test_a_name_that_was_turned_towards_the_node_reads_nothing(page, node):
    page.goto(f"http://rebound.evil.example:{node.port}/scan/?values=true")
    assert "misdirected" in page.content() and "secret" not in page.content()


def test_a_named_origin_reads_and_writes(page, friend, node):
    page.goto(friend)
    assert fetch(page, f"{node.url}/kv/kept")["text"] == "secret"
    put = fetch(page, f"{node.url}/kv/new", method="PUT", body="x", headers={"if-none-match": "*"})
    assert (put["status"], put["etag"]) == (201, node.get("/kv/new").headers["etag"])


def test_a_token_needs_a_named_origin_and_the_right_scope(page, port, friend):
    with Cluster("n1", settings={"http.origins": [friend]}, tokens=True) as cluster:
        url = f"{cluster.start()[0].url}/kv/app/a"
        for origin, scopes, statuses in [
            (f"http://evil.example:{port}", ["read:app", "write:app/a"], [None, None, None]),
            (friend, ["read:app", "write:app/a"], [201, 200, 200]),
            (friend, ["read:apple"], [403, 403, 403]),
        ]:
            page.goto(origin)
            headers = {"authorization": f"Bearer {cluster.token(*scopes)}"}
            responses = [
                fetch(page, url, method=method, body=body, headers=headers)
                for method, body in [("PUT", "x"), ("GET", None), ("DELETE", None)]
            ]
            assert [response and response["status"] for response in responses] == statuses


@contextmanager
def passage(listener, node):
    """Passes the browser's next request to the node. Yields a function that passes the response
    back as far as a given text."""
    while True:
        near, _ = listener.accept()
        # Browsers open speculative connections that they never use.
        if select.select([near], [], [], 2)[0] and (head := near.recv(65536)):
            break
        near.close()
    with near, socket.create_connection(("127.0.0.1", node.port), PATIENCE) as far:
        far.sendall(head)
        passed = bytearray()

        def pass_until(text):
            while text.encode() not in passed:
                data = far.recv(65536)
                assert data, passed
                near.sendall(data)
                passed.extend(data)

        yield pass_until


def test_an_event_source_whose_connection_is_cut_continues_where_it_was(page, friend, node):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(PATIENCE)
        page.goto(friend)
        page.evaluate(WATCH, f"http://127.0.0.1:{listener.getsockname()[1]}/watch/app")
        for seen, missed in [("app/1", "app/2"), ("app/3", "app/4"), ("app/5", "app/6")]:
            with passage(listener, node) as pass_until:
                pass_until("retry:")
                node.put(f"/kv/{seen}", "x")
                pass_until(seen)
                page.wait_for_function("key => seen.includes(key)", arg=seen)
                node.put(f"/kv/{missed}", "x")
        assert page.evaluate("seen") == ["app/1", "app/2", "app/3", "app/4", "app/5"]
