"""The processes and files of kvs nodes, wherever their network is."""

import http.client
import json
import os
import signal
import subprocess
import time
from collections import namedtuple
from contextlib import nullcontext

PATIENCE = 90  # seconds; long enough for a busy machine, and to show by how much a target is missed
# Any other KVS_ variable could override a setting, and a site would use a proxy.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if name == "KVS_LOG" or not (name.startswith("KVS_") or name.lower().endswith("_proxy"))
}


class Failure(AssertionError):
    """A test cannot continue."""


def expect(condition, problem):
    if not condition:
        raise Failure(problem)


def eventually(what, condition, limit=PATIENCE):
    """Returns the first true result of `condition`."""
    began = time.monotonic()
    while True:
        result = condition()
        if result:
            return result
        waited = time.monotonic() - began
        expect(waited < limit, f"not within {limit:.0f} s: {what}")
        # Polling less often as time passes spares the cores, and errs by about 2 %.
        time.sleep(min(0.02 + waited / 50, 0.5))


class Response(namedtuple("Response", "status body headers")):
    def json(self):
        return json.loads(self.body)


def request(port, method, path, body=None, headers=None, wrap=lambda socket: socket):
    """The status is None if nothing is listening."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE)
    try:
        connection.connect()
        connection.sock = wrap(connection.sock)
        connection.request(
            method, path, body.encode() if isinstance(body, str) else body, headers or {}
        )
        response = connection.getresponse()
        return Response(response.status, response.read(), response.headers)
    except ConnectionRefusedError:
        return Response(None, b"", {})
    finally:
        connection.close()


class BaseNode:
    """A `kvs serve` whose HTTP API is at `port` of its loopback interface."""

    def __init__(self, cluster, name, port, settings):
        self.cluster = cluster
        self.name = name
        self.port = port
        self.settings = dict(settings)
        self.arguments = []
        self.environment = {}
        self.log = cluster.home / f"{name}.log"
        self.process = None
        self.tls = None  # the client's context, if the node serves HTTPS

    def entered(self):
        """A context in which new sockets and processes are on the node's network."""
        return nullcontext()

    def start(self):
        command = [self.cluster.binary, "serve", *self.arguments]
        if self.settings:
            config = self.cluster.home / f"{self.name}.toml"
            config.write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in self.settings.items()))
            command += ["--config", config]
        opened = {} if "auth.keys_dir" in self.settings else {"KVS_ANONYMOUS_SCOPES": "admin"}
        environment = {**opened, **self.environment}
        with self.entered(), open(self.log, "a") as log:
            self.process = self.cluster.spawn(command, environment, stdout=log, stderr=log)
        return self

    def stop(self, kill=False):
        process, self.process = self.process, None
        process.kill() if kill else process.terminate()
        process.wait(PATIENCE)

    def freeze(self):
        """Returns once every thread has stopped. They run on for a moment after the signal."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def request(self, method, path, body=None, headers=None):
        with self.entered():
            return request(self.port, method, path, body, headers, self.secured)

    def secured(self, socket):
        return self.tls.wrap_socket(socket, server_hostname=self.name) if self.tls else socket

    def is_ready(self):
        return self.request("GET", "/health/ready").status == 200


class BaseCluster:
    """Nodes that keep their files in the directory `home`."""

    def __init__(self, binary, home):
        self.binary = binary
        self.home = home
        self.nodes = []
        self.processes = []
        self.kvs("cert", "ca", "--dir", ".")
        self.kvs("gossip-key", "new", "--file", "gossip.key")

    def certify(self, name):
        """Makes a member's certificate, and returns the settings that name its credentials."""
        self.kvs("cert", "node", "--dir", ".", name)
        return {
            "gossip.key_file": "gossip.key",
            "peer.ca": "ca.pem",
            "peer.cert": f"{name}.pem",
            "peer.key": f"{name}-key.pem",
        }

    def spawn(self, command, env=None, **options):
        """Starts a program that ends with the cluster."""
        usual = {"cwd": self.home, "stdin": subprocess.DEVNULL, "start_new_session": True}
        environment = {**ENVIRONMENT, **(env or {})}
        self.processes.append(subprocess.Popen(command, env=environment, **{**usual, **options}))
        return self.processes[-1]

    def kvs(self, *arguments, input=""):
        """Runs a command that must succeed, and returns its output."""
        ended = subprocess.run(
            [self.binary, *arguments],
            cwd=self.home,
            env=ENVIRONMENT,
            input=input,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        expect(ended.returncode == 0, f"{ended.stdout}{ended.stderr}`kvs {arguments[0]}` failed")
        return ended.stdout.strip()
