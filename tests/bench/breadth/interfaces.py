"""The ways to reach a server. Each knows the CPU time of its client."""

import resource
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from callers import PATIENT, Driver, start_caller
from common import cpu_time
from projects import Project
from rig import ENVIRONMENT, PATIENCE, Cluster
from rig.nodes import expect

from wire import Connection, Request

T = TypeVar("T")
QUIET_SECONDS = 0.015  # longer than a node gathers writes for its peers
CALIBRATIONS = 100


class Interface:
    """`servers` are the nodes, of which the first gets the requests."""

    def __init__(self, name: str, servers: Sequence[Any]) -> None:
        self.name, self.servers = name, servers

    def start(self) -> None:
        """Does the work that no measurement should pay for."""

    def client_time(self) -> float:
        return time.thread_time()

    def pids(self) -> list[int]:
        """The processes that go on working after a response."""
        return [server.process.pid for server in self.servers]

    def settle(self) -> float:
        """Waits until those processes are quiet, and returns their CPU time."""
        pids, end = self.pids(), time.monotonic() + 5
        now = sum(map(cpu_time, pids))
        while True:
            time.sleep(QUIET_SECONDS)
            before, now = now, sum(map(cpu_time, pids))
            if now - before < QUIET_SECONDS / 20 or time.monotonic() > end:
                return now

    def timed(self, run: Callable[[], T]) -> tuple[float, T]:
        """Includes what the servers do afterwards, such as replication."""
        began = self.settle() + self.client_time()
        result = run()
        return self.client_time() + self.settle() - began, result


class Http(Interface):
    """This thread as a client."""

    def __init__(self, name: str, servers: Sequence[Any]) -> None:
        super().__init__(name, servers)
        self.connections: list[Connection] = []

    def connect(self, count: int, spread: bool = False) -> list[Connection]:
        ports = [server.port for server in self.servers[: None if spread else 1]]
        return [Connection(ports[number % len(ports)]) for number in range(count)]

    def start(self) -> None:
        # A node closes an idle connection, and a failure may have left a response unread.
        self.connections = self.connect(1)

    def __call__(self, request: Request) -> bytes:
        if not self.connections:
            self.start()
        return self.connections[0](request)

    def each(self, requests: Iterable[Request]) -> list[bytes]:
        return [*map(self, requests)]

    def together(self, requests: Sequence[Request], clients: int = 64) -> list[bytes]:
        self.connections += self.connect(clients - len(self.connections))
        bodies = []
        for first in range(0, len(requests), clients):
            wave = [*zip(self.connections, requests[first : first + clients], strict=False)]
            for connection, request in wave:
                connection.send(request)
            bodies += [connection.receive() for connection, _ in wave]
        return bodies


class Command(Interface):
    """Runs a program for each call. `idle` is a call that only starts it, and is subtracted."""

    def __init__(
        self, name: str, cluster: Cluster, servers: Sequence[Any], program: str, *idle: str
    ) -> None:
        super().__init__(name, servers)
        self.cluster, self.program, self.idle = cluster, program, idle
        self.variables = {"KVS_URL": servers[0].url}
        self.running: list[subprocess.Popen[bytes]] = []
        self.start_up = self.excused = 0.0

    def start(self) -> None:
        if self.idle and not self.start_up:
            self.start_up = min(self.timed(lambda: self(*self.idle))[0] for _ in range(5))

    def client_time(self) -> float:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        running = sum(cpu_time(it.pid) for it in self.running if it.returncode is None)
        return ended.ru_utime + ended.ru_stime + running - self.excused

    def __call__(self, *words: object, input: bytes = b"") -> bytes:
        self.excused += self.start_up
        ended = subprocess.run(
            [self.program, *map(str, words)],
            cwd=self.cluster.home,
            env=ENVIRONMENT | self.variables,
            input=input,
            capture_output=True,
            timeout=PATIENCE,
        )
        expect(ended.returncode == 0, f"`{words[0]}` has failed: {ended.stderr[-300:]!r}")
        return ended.stdout

    def spawn(self, *words: str) -> subprocess.Popen[bytes]:
        self.excused += self.start_up
        command = [self.program, *words]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        self.running.append(self.cluster.spawn(command, self.variables, **pipes))
        return self.running[-1]


class Library(Interface):
    """A client library behind its driver, whose own time for each call is subtracted."""

    def __init__(
        self,
        name: str,
        cluster: Cluster,
        servers: Sequence[Any],
        projects: Callable[[str], Project],
    ) -> None:
        super().__init__(name, servers)
        self.cluster, self.projects = cluster, projects
        self.driver: Driver = None
        self.per_call = self.excused = 0.0

    def start(self) -> None:
        if self.driver:
            return
        self.driver = start_caller(self.name.lower(), self.cluster, self.projects)
        for _ in range(CALIBRATIONS):
            self("get", key="absent")

        def idle() -> None:
            # After the first, these calls only print an empty copy.
            for _ in range(CALIBRATIONS):
                self("mirror", client="idle", key="absent")

        self.per_call = min(self.timed(idle)[0] for _ in range(3)) / CALIBRATIONS

    def pids(self) -> list[int]:
        return [*super().pids(), self.driver.process.pid]

    def client_time(self) -> float:
        return -self.excused

    def begin(self, call: str, client: str = "", **fields: object) -> Callable[[], Any]:
        """Returns a function that waits for the result."""
        self.excused += self.per_call
        url = self.servers[0].url
        future = self.driver.start(call=call, client=client, url=url, **PATIENT, **fields)

        def result() -> Any:
            answer = future.result(PATIENCE)
            expect("result" in answer, f"{call} has failed: {answer.get('error')}")
            return answer["result"]

        return result

    def __call__(self, call: str, client: str = "", **fields: Any) -> Any:
        return self.begin(call, client, **fields)()
