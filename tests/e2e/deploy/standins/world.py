"""An operator's directory and hosts with real nodes, for running deploy/cluster.sh.

A world has its own user, process and network namespaces, so it needs no root and leaves no process
behind. Host number N has the address 10.0.0.N and runs the node edge-N. Only the programs in bin/
are stand-ins. Set KVS_TEST_DEPLOY to test another copy of the directory deploy/.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from collections import Counter, namedtuple
from pathlib import Path

from rig import ENVIRONMENT, PATIENCE, eventually

HERE = Path(__file__).resolve().parent
DEPLOY = Path(os.environ.get("KVS_TEST_DEPLOY") or HERE.parents[3] / "deploy").resolve()
UNSHARE = ["unshare", "-Urnpf", "--mount-proc", "--kill-child"]
NETWORK = (
    "ip link set lo up; ip link add switch address 02:00:00:00:00:01 type bridge; "
    "ip address add 10.0.0.254/24 dev switch; ip link set switch up"
)
PEM = re.compile(r"-----BEGIN.*?-----END[A-Z ]+-----", re.DOTALL)

Answer = namedtuple("Answer", "status body")


class Ended(namedtuple("Ended", "status output calls")):
    """`calls` counts the ssh calls to each address."""

    def succeeded(self):
        assert self.status == 0, self.output
        return self.output

    def failed(self, *texts):
        assert self.status == 1 and all(text in self.output for text in texts), self.output

    def was_refused(self, why):
        self.failed(why, "nothing was changed")


def files_in(directory):
    return {
        str(file.relative_to(directory)): file.read_bytes()
        for file in directory.rglob("*")
        if file.is_file()
    }


class Host:
    def __init__(self, world, number):
        self.world = world
        self.name = f"edge-{number}"
        self.address = f"10.0.0.{number}"
        self.home = world.home / "hosts" / self.address
        self.etc = self.home / "etc/kvs"
        self.data = self.home / "var/lib/kvs/data"
        self.program = self.home / "usr/local/bin/kvs"
        world.run(HERE / "bin/boot", self.address).succeeded()

    def __repr__(self):
        return self.name

    def run(self, command):
        return self.world.run("ssh", f"root@{self.address}", command)

    def systemctl(self, verb):
        self.run(f"systemctl {verb} kvs").succeeded()

    def is_active(self):
        return self.run("systemctl is-active --quiet kvs").status == 0

    def switch_off(self):
        self.systemctl("stop")
        (self.home / "off").touch()

    def switch_on(self):
        """Lets ssh in again. The node stays stopped."""
        (self.home / "off").unlink()

    def request(self, path, *options, token=None):
        """The status is 0 if the node does not answer. Any certificate is accepted."""
        ended = self.world.run(
            *["curl", "--silent", "--insecure", "--max-time", "30", "-w", "\n%{http_code}"],
            *["--oauth2-bearer", token or self.world.token(), *options],
            f"https://{self.address}:8080/{path}",
        )
        body, _, status = ended.output.rpartition("\n")
        return Answer(int(status), body)

    def answers(self, token):
        return self.request("quorum", token=token).status

    def put(self, key, value):
        self.kvs("put", key, value).succeeded()

    def get(self, key, keys="keys"):
        ended = self.kvs("get", key, keys=keys)
        return ended.output.strip() if ended.status == 0 else None

    def await_value(self, key, value, keys="keys"):
        eventually(f"{self} has {key} = {value}", lambda: self.get(key, keys) == value)

    def kvs(self, *arguments, keys="keys"):
        options = ["--url", f"https://{self.address}:8080", "--ca", self.etc / "ca.pem"]
        token = self.world.token(f"{keys}/ops.key")
        return self.world.run("./kvs", *options, *arguments, KVS_TOKEN=token)

    def voters(self):
        return sorted(voter["name"] for voter in json.loads(self.request("quorum").body)["voters"])

    def credentials(self):
        """The files in /etc/kvs that decide whom the node trusts."""
        return {
            name: content
            for name, content in files_in(self.etc).items()
            if name.endswith((".pem", ".key"))
        }


class World:
    def __init__(self, program, home):
        self.program = program
        self.home = home
        self.work = home / "work"
        self.keys = self.work / "keys"
        self.hosts = []
        for name in ["work", "hosts", "snapshots", "calls", "tmp", "path"]:
            (home / name).mkdir()
        (home / "path/ssh").symlink_to(HERE / "bin/ssh")
        (self.work / "kvs").symlink_to(program)
        # The first process reaps orphans, and takes all others with it when its input closes.
        self.init = subprocess.Popen(
            [*UNSHARE, "bash", "-ec", f"{NETWORK}; echo ready; cat; exit"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self.init.stdout.readline() == b"ready\n"

    def close(self):
        self.init.communicate(timeout=PATIENCE)
        for host in self.hosts:
            if (host.home / "log").exists():
                print(f"--- {host}", *(host.home / "log").read_text().splitlines()[-8:], sep="\n")
            # pytest keeps the directory for a while, so drop what is large.
            shutil.rmtree(host.home / "usr")
            shutil.rmtree(host.home / "var")
        (self.work / "kvs").unlink()

    def run(self, *command, input="", **variables):
        """Runs a command in the operator's directory."""
        calls = tempfile.mkdtemp(dir=self.home / "calls")
        ended = subprocess.run(
            ["nsenter", f"--target={self.init.pid}", "--user", "--preserve-credentials", "--net"]
            + ["--mount", f"--pid=/proc/{self.init.pid}/ns/pid_for_children"]
            + ["env", "-C", self.work, *command],
            env={
                **ENVIRONMENT,
                "PATH": f"{self.home / 'path'}:{os.environ['PATH']}",
                "TMPDIR": str(self.home / "tmp"),
                "RIG": str(self.home),
                "RIG_CALLS": calls,
                **variables,
            },
            input=input,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=4 * PATIENCE,
            start_new_session=True,
        )
        counts = Counter(name.partition("-")[0] for name in os.listdir(calls))
        return Ended(ended.returncode, ended.stdout, counts)

    def cluster(self, command, faults=(), converge=PATIENCE, input=""):
        """Runs the script. A fault is an address, the number of a call, and when it fails."""
        faults = " ".join(f"{address}-{call}={when}" for address, call, when in faults)
        variables = {"RIG_FAULTS": faults, "CLUSTER_CONVERGE_S": str(converge)}
        ended = self.run(DEPLOY / "cluster.sh", *command.split(), input=input, **variables)
        print(f"$ cluster.sh {command} {faults}\n{ended.output}exit status {ended.status}")
        return ended

    def must(self, *commands):
        return "".join(self.cluster(command).succeeded() for command in commands)

    def token(self, key="keys/ops.key", expires="1h"):
        options = ["--key", key, "--scope", "admin", "--expires", expires]
        made = [self.program, "token", "new", *options]
        return subprocess.run(
            made, cwd=self.work, env=ENVIRONMENT, capture_output=True, text=True, check=True
        ).stdout.strip()

    def boot(self):
        self.hosts.append(Host(self, len(self.hosts) + 1))
        return self.hosts[-1]

    def write_inventory(self, hosts, *lines, file="cluster.conf", keys="keys"):
        usual = [f"keys {keys}", "program kvs"]
        usual += ["set gossip.probe_period 3s", "set sync.bootstrap_wait 1s"]
        nodes = [f"node {host.name} {host.address}" for host in hosts]
        (self.work / file).write_text("\n".join([*usual, *lines, *nodes, ""]))

    def members(self):
        """The hosts that cluster.conf lists."""
        names = re.findall(r"^node (\S+)", (self.work / "cluster.conf").read_text(), re.MULTILINE)
        return [host for host in self.hosts if host.name in names]

    def install(self, count, *lines):
        hosts = [self.boot() for _ in range(count)]
        self.write_inventory(hosts, *lines)
        self.must("up")
        return hosts

    def replace_program(self, content):
        (self.work / "kvs").unlink()
        (self.work / "kvs").write_bytes(content)
        (self.work / "kvs").chmod(0o755)

    def backups(self):
        return sorted(file.parent for file in self.work.glob("backups/*/backup.json"))

    def forget_history(self):
        """Starts the records of credentials and stops again, from the present state."""
        for file in (self.home / "snapshots").iterdir():
            file.unlink()
        (self.home / "stops").write_text("")
        for host in self.members():
            host.run("true")

    def snapshots(self):
        """Yields an address and the set of its CAs, token keys and gossip key after each call."""
        for file in sorted((self.home / "snapshots").iterdir()):
            held = set()
            parts = re.split(r"^==> .*/etc/kvs/(.*) <==$", file.read_text(), flags=re.MULTILINE)
            for name, text in zip(parts[1::2], parts[2::2]):
                if name == "gossip.key":
                    held.update(re.findall(r"^gossip_key = .*", text, re.MULTILINE))
                else:
                    held.update(PEM.findall(text))
            yield file.name.partition("-")[2], held

    def check_nothing_was_revived(self):
        current, dropped, retired = {}, {}, set()
        snapshots = list(self.snapshots())
        assert any(held for _, held in snapshots), "no credentials were recorded"
        for address, held in snapshots:
            revived = held & (dropped.setdefault(address, set()) | retired)
            assert not revived, f"a credential came back on {address}"
            gone = current.get(address, set()) - held
            current[address] = held
            dropped[address] |= gone
            retired |= gone.difference(*current.values())

    def check_majority_was_kept(self, *voter_lists):
        """Each stop must have left a majority of one of these lists of names running."""
        names = {host.address: host.name for host in self.hosts}
        for line in (self.home / "stops").read_text().splitlines():
            stopped, *serving = (names[address] for address in line.split())
            assert any(
                2 * len(set(serving) & set(voters)) > len(voters) for voters in voter_lists
            ), f"stopping {stopped} left only {serving} running"
