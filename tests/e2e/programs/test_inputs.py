"""Every client takes files as people save them, and URLs as people type them."""

import re
import subprocess

import pytest
from faults import Proxy
from projects import SUFFIXES, rust_example
from rig import PATIENCE, Cluster
from rig.nodes import Response

pytestmark = pytest.mark.parametrize("language", [*SUFFIXES, "rust", "cli"])
MARK = "\ufeff"


@pytest.fixture
def node():
    with Cluster("n1", tokens=True) as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def run(language, node, project_for):
    """Runs a program that reads `strong/stage`, and returns its output if it fails."""
    if language == "cli":
        program = [node.cluster.binary, "get", "strong/stage"]
    else:
        program = rust_example("swap") if language == "rust" else project_for(language)["swap"]

    def run(**variables):
        usual = {"KVS_URL": node.url, "KVS_TOKEN": node.cluster.admin}
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        process = node.cluster.spawn(program, usual | variables, **output)
        printed, _ = process.communicate(timeout=PATIENCE)
        return printed if process.returncode else "ok"

    return run


def start(node):
    node.cluster.start()
    node.put("/kv/strong/stage", "green")


def test_a_token_and_a_ca_work_as_windows_saves_them(node, run, language):
    node.use_tls()
    start(node)
    home = node.cluster.home
    node.cluster.kvs("cert", "ca", "--dir", "other")
    other, ca = (home / "other/ca.pem").read_text(), (home / "ca.pem").read_text()
    files = {"KVS_TOKEN": "", "KVS_TOKEN_FILE": "saved.token", "KVS_CA": "saved.pem"}
    texts = {"saved.token": f"{node.cluster.admin}\n", "saved.pem": f"{other}# Köln\n{MARK}{ca}"}
    for encoding in ["utf-8", "utf-16-le", "utf-16-be"]:
        for name, text in texts.items():
            (home / name).write_bytes((MARK + text).replace("\n", "\r\n").encode(encoding))
        assert run(**files) == "ok", encoding

    for name, text in texts.items():
        good = (home / name).read_bytes()
        for bad in [text.encode("utf-16-le"), b"\xf6" + text.encode(), good[:-1]]:
            (home / name).write_bytes(bad)
            printed = run(**files)
            # The command line reads an unusable CA again, to say what it contains instead.
            assert name in printed and (language == "cli" or "UTF-8" in printed), printed
        (home / name).write_bytes(good)
    # An empty file must not stand for the system's CAs.
    for bad in ["", ca[:200] if language in ("cli", "rust") else ca.replace("\n", " ")]:
        (home / "saved.pem").write_text(bad)
        printed = run(**files)
        assert "saved.pem" in printed and "45, 45" not in printed, printed


def test_the_scheme_of_a_url_may_be_in_upper_case(node, run):
    node.use_tls()
    start(node)
    assert run(KVS_URL=f" {node.url.upper()}// ", KVS_CA="ca.pem") == "ok"


def test_a_path_must_lead_to_the_root_of_the_api(node, run):
    start(node)
    for path in ["/v1", "/v1/kv/", "/kv", "/cas", "/scan", "/watch", "/ui/"]:
        with Proxy(node) as proxy:
            printed = run(KVS_URL=proxy.url + path)
            assert f"{path.rstrip('/')} is not the root" in printed, printed
            assert [it.path for it in proxy.requests] == [f"{path.rstrip('/')}/health/live"]


@pytest.mark.parametrize("hides_health", [False, True])
def test_a_proxy_may_serve_the_api_under_any_path(node, run, hides_health):
    def serve(request):
        request.path = request.path.removeprefix("/v1")
        is_hidden = hides_health and request.path.startswith("/health")
        return Response(404, b"", {}) if is_hidden else request.forward()

    start(node)
    with Proxy(node) as proxy:
        proxy.lasting_fault = serve
        assert run(KVS_URL=f"{proxy.url}/v1") == "ok"
        assert [it.path for it in proxy.requests].count("/health/live") == 1


def test_a_reply_from_another_api_is_neither_a_value_nor_a_missing_key(node, run):
    def from_consul(request):
        request.path = f"/v1{request.path}"
        return request.forward()

    start(node)
    missing = b'{"code": "key_not_found", "detail": ""}'
    strangers = [lambda _: Response(404, missing, {}), lambda _: Response(200, b"{}", {})]
    for fault in [from_consul, *strangers]:
        with Proxy(node) as proxy:
            # A library retries some of these, and then gets a refusal that is final.
            proxy.inject(fault, lambda _: True)
            proxy.lasting_fault = lambda _: Response(403, b"", {})
            printed = run(KVS_URL=proxy.url)
            assert re.search("not a kvs node|not kvs|NotANode|Consul's API", printed), printed
            assert not any(it.is_write for it in proxy.requests)
