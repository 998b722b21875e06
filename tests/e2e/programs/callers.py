"""Runs programs. The drivers and the command line get one interface, which driver.py describes."""

import itertools
import json
import os
import re
import subprocess
import threading
from concurrent.futures import Future

from projects import HERE, SUFFIXES, rust_example
from rig import ENVIRONMENT, PATIENCE, eventually

LIBRARIES = [*SUFFIXES, "asyncio", "rust"]
# The options of a client that does not take a stall of the machine for the failure of a node.
PATIENT = {"timeout": PATIENCE, "retry_for": PATIENCE}


class SlowClock:
    """A monotonic clock for a client whose timers cannot be set. It runs 20 times slower than real
    time, so a timer expires when the test calls `advance`, and not because the machine has stalled.
    The clock does not stand still, because a client must get through its pauses between retries.

    The variable SLOW_CLOCK names a file, whose size is the number of seconds skipped so far.
    Rust and Node.js programs get the clock from clock.c. The drivers in Python and Go install it
    themselves, because Python's waits would end at once under clock.c, and Go does not use libc.
    Their timeouts stay in real time.
    """

    compiling = threading.Lock()

    def __init__(self, cluster, name):
        self.library, self.file = cluster.home / "clock.so", cluster.home / f"{name}.clock"
        self.file.touch()

    def variables(self, language):
        """Returns the environment that gives a program this clock."""
        if language in ("python", "asyncio", "go"):
            return {"SLOW_CLOCK": str(self.file)}
        with self.compiling:
            if not self.library.exists():
                command = ["cc", "-shared", "-fPIC", "-o", self.library, HERE / "clock.c"]
                subprocess.run(command, check=True)
        return {"SLOW_CLOCK": str(self.file), "LD_PRELOAD": str(self.library)}

    def advance(self, seconds):
        """A program that is asleep only notices this when it wakes."""
        os.truncate(self.file, self.file.stat().st_size + seconds)


def start_caller(language, cluster, project_for, **variables):
    if language == "cli":
        return CommandLine(cluster, variables)
    if language == "asyncio":
        return Driver(cluster, [*project_for("python")["driver"], "asyncio"], variables)
    command = rust_example("driver") if language == "rust" else project_for(language)["driver"]
    return Driver(cluster, command, variables)


class Program:
    def __init__(self, nodes, command, *arguments, **variables):
        cluster = nodes[0].cluster
        usual = {
            "KVS_URL": ",".join(node.url for node in nodes),
            "KVS_TOKEN": cluster.token("read:", "write:"),
            "KVS_CA": "ca.pem",
        }
        self.log = cluster.home / f"program-{len(cluster.processes)}.log"
        with open(self.log, "w") as log:
            self.process = cluster.spawn([*command, *arguments], usual | variables, stdout=log)

    def lines(self):
        return self.log.read_text().split("\n")[:-1]

    def prints(self, pattern):
        def matches():
            is_running = self.process.poll() is None
            found = [line for line in self.lines() if re.fullmatch(pattern, line)]
            assert found or is_running, self.lines()
            return found

        return eventually(f"it prints {pattern}", matches)[0]

    def finish(self):
        assert self.process.wait(PATIENCE) == 0
        return self.lines()

    def stop(self):
        self.process.terminate()
        return self.finish()


class Driver:
    def __init__(self, cluster, command, variables):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = cluster.spawn(command, variables, **pipes)
        self.ids = itertools.count()
        self.answers = {}
        self.sending = threading.Lock()
        threading.Thread(target=self.receive, daemon=True).start()

    def receive(self):
        with self.process.stdout as lines:
            for answer in map(json.loads, lines):
                self.answers.pop(answer.pop("id")).set_result(answer)

    def __call__(self, patience=PATIENCE, **request):
        """Returns `{"result": RESULT}` or `{"error": CODE}`."""
        return self.start(**request).result(patience)

    def start(self, **request):
        """Returns a future for the answer."""
        with self.sending:
            request["id"] = next(self.ids)
            answer = self.answers[request["id"]] = Future()
            self.process.stdin.write(json.dumps(request).encode() + b"\n")
            self.process.stdin.flush()
        return answer

    def stop(self):
        self.process.kill()
        self.process.wait()
        self.process.stdin.close()


class CommandLine:
    """Has `patch` instead of `update`."""

    def __init__(self, cluster, variables):
        self.cluster, self.binary, self.variables = cluster, cluster.binary, variables
        self.watcher = None  # the only process that outlives its call

    def stop(self):
        if self.watcher:
            self.watcher.kill()
            self.watcher.communicate()

    def watch(self, url, prefix):
        """Reads one line for each call, so the command's pipe fills up in between."""
        if not self.watcher:
            command = [self.binary, "--url", url, "-o", "json", "watch", prefix]
            self.watcher = self.cluster.spawn(command, self.variables, stdout=subprocess.PIPE)
            return None
        deadline = threading.Timer(PATIENCE, self.watcher.kill)
        deadline.start()
        line = self.watcher.stdout.readline()
        deadline.cancel()
        assert line, "the watch has ended, or has been silent for too long"
        change = json.loads(line)
        event, data = change["event"], change["data"]
        put = [data["text"], version_of(data)] if event == "put" else []
        return [event, data.get("key", ""), *put]

    def __call__(self, url, call, key=None, value=None, expected=None, txn=None, **_):
        if call == "watch":
            return {"result": self.watch(url, key)}
        expectation = [f"--expect-{name}={it}" for name, it in (expected or {}).items()]
        words = {
            "read": ["get", key],
            "list": ["scan", "--values", key],
            "put": ["put", key, value],
            "delete": ["del", key],
            "cas": ["cas", key, value, *(expectation or ["--expect-absent"])],
            "patch": ["patch", key, value],
            "txn": ["txn", "-"],
        }[call]
        ended = subprocess.run(
            [self.binary, "--url", url, "-o", "json", *words],
            input=json.dumps(txn),
            env=ENVIRONMENT | self.variables,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        if ended.returncode == 3:
            return {"error": "outcome_unknown"}
        if ended.returncode:
            error = json.loads(ended.stderr.splitlines()[-1])
            if error["code"] == "key_not_found":
                return {"result": None}
            if error["code"] == "precondition_failed":
                return {"result": {"swapped": False, **entry(error["problem"]["current"] or {})}}
            return {"error": error["code"]}
        lines = [json.loads(line) for line in ended.stdout.splitlines()]
        results = {
            "read": lambda: entry(lines[0]),
            "list": lambda: {item["key"]: item["text"] for item in lines},
            "cas": lambda: {"swapped": True, **entry(lines[0])},
            "txn": lambda: lines[0]["succeeded"],
        }
        return {"result": results[call]() if call in results else None}


def version_of(fields):
    return {"uuid": fields["uuid"], "timestamp": fields["timestamp"]} if fields else None


def entry(fields):
    return {"value": fields.get("text"), "version": version_of(fields)}
