"""curl and Java's HTTP client: directly, behind a default nginx, and behind one that compresses."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from rig import ENVIRONMENT, PATIENCE, Cluster, free_port
from rig.skipping import skip

NGINX = {"nginx": "", "gzip": "gzip on; gzip_types *; gzip_min_length 1;"}


def start_nginx(node, settings):
    if not shutil.which("nginx"):
        skip("clients behind nginx", "nginx is not installed")
    port, home = free_port(), node.cluster.home
    kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    # When started as root, nginx would switch to a user that cannot read its directory.
    (home / "nginx.conf").write_text(f"""
        {"" if os.geteuid() else "user root;"}
        daemon off; pid nginx.pid; error_log stderr;
        events {{}}
        http {{
            access_log off; {settings}
            {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
            server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {node.url}; }} }}
        }}""")
    node.cluster.start_server(["nginx", "-p", home, "-c", "nginx.conf"], port)
    return f"http://127.0.0.1:{port}"


@pytest.fixture(params=["direct", *NGINX])
def frontend(request):
    return request.param


@pytest.fixture
def url(frontend):
    """The URL of a key that does not exist yet."""
    with Cluster("n1") as cluster:
        [node] = cluster.start()
        yield (start_nginx(node, NGINX[frontend]) if frontend in NGINX else node.url) + "/kv/a"


def run(*command):
    return subprocess.check_output(command, env=ENVIRONMENT, text=True, timeout=PATIENCE)


def test_curl(url, frontend):
    def send(status, method, *options, query=""):
        usual = ["--disable", "-sS", "--compressed", "-w", "%{http_code}"]
        output = run("curl", *usual, "-X", method, *options, url + query)
        assert int(output[-3:]) == status, output
        return output[:-3]

    created = send(201, "PUT", "-H", "Content-Type: application/json", "-d", '{"a":1}')
    # Without a body, curl sends neither Content-Length nor Content-Type.
    send(400, "PUT", query="?ttl=3s")
    send(400, "PUT", "-H", "Content-Length: 0", query="?ttl=3s")
    assert send(200, "GET") == '{"a":1}'

    # Compression weakens the ETag, and weak tags never satisfy If-Match (RFC 9110, 13.1.1).
    tag = f'"{json.loads(created)["uuid"]}"'
    received = f"W/{tag}" if frontend == "gzip" else tag
    assert f"etag: {received}".lower() in send(200, "GET", "--include").lower()
    assert "compress" in send(412, "PUT", "-H", f"If-Match: W/{tag}", "-d", "2")
    send(200, "PUT", "-H", f"If-Match: {tag}", "-d", "2")

    send(200, "PUT", "-H", "Content-Type: text/plain", "-H", "Content-Length: 0")
    assert send(200, "GET") == ""
    send(400, "GET", query="?nonsense=1")
    send(200, "DELETE")
    send(404, "GET")


def test_java(url):
    if "jdk.compiler" not in subprocess.getoutput("java --list-modules"):
        skip("Java's HTTP client", "no JDK of version 11 or newer is installed")
    run("java", Path(__file__).with_name("Java.java"), url)
