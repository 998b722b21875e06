"""Installs each client into an empty project, with the command in deploy/docs/CLIENTS.md."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from rig import ENVIRONMENT, binary
from rig.skipping import skip

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
TOOLS = Path.home() / ".cache/kvs/tools"
GUIDE = (ROOT / "deploy/docs/CLIENTS.md").read_text()
CONFLICTS = (ROOT / "deploy/docs/CONFLICTS.md").read_text()
SUFFIXES = {"python": "py", "javascript": "mjs", "go": "go"}
# Each command succeeds if the tools are there and new enough.
PROBES = {
    "python": f"test -e '{TOOLS}/wheels/complete'",
    "javascript": "node -e 'assert(parseInt(process.versions.node) >= 26)' && npm --version",
    "go": "go doc sync/atomic.Int64",
}
OFFLINE = {
    "PIP_NO_INDEX": "1",
    "PIP_FIND_LINKS": str(TOOLS / "wheels"),
    "npm_config_offline": "true",
    "GOPROXY": "off",
}


def rust_example(name):
    """Returns the command that runs a program which `cargo test` has built."""
    program = Path(binary()).parent / "examples" / name
    if not os.access(program, os.X_OK):
        skip("src/clients/rust", f"examples/{name} is not next to the kvs binary")
    return [program]


class Project:
    """A folder next to `kvs`, which has the clients as a release archive has them."""

    def __init__(self, language, parent):
        if subprocess.run(PROBES[language], shell=True, capture_output=True).returncode:
            skip(f"src/clients/{language}", "its tools are missing or too old")
        self.language = language
        self.suffix = SUFFIXES[language]
        self.home = parent / "project"
        self.home.mkdir()
        source = f"src/clients/{language}"
        shutil.copytree(ROOT / source, parent / "kvs" / source)
        if language == "python":
            self.run(sys.executable, "-m", "venv", "venv")
        elif language == "javascript":
            (self.home / "package.json").write_text("{}")
        else:
            self.run("go", "mod", "init", "example")
        [install] = re.findall(rf"`([^`]*\.\./kvs/{source}[^`]*)`", GUIDE)
        self.run("sh", "-c", install)
        if language == "javascript":
            self.run("npm", "ci")
        block = rf"```\w+ (\w+\.{self.suffix})\n(.*?)```"
        for name, program in re.findall(block, GUIDE + CONFLICTS, re.S):
            (self.home / name).write_text(program)
        examples = ROOT / "deploy/examples/swap"
        for program in [HERE / "driver", HERE / "parts", HERE / "worker", examples / "swap"]:
            shutil.copy(f"{program}.{self.suffix}", self.home)

    def run(self, *command):
        path = f"{self.home}/venv/bin:{ENVIRONMENT['PATH']}"
        variables = {**ENVIRONMENT, **OFFLINE, "PATH": path}
        subprocess.run(command, cwd=self.home, env=variables, stdin=subprocess.DEVNULL, check=True)

    def site_packages(self):
        [folder] = self.home.glob("venv/lib/*/site-packages")
        return folder

    def __getitem__(self, name):
        """Returns the command that runs a program."""
        source = self.home / f"{name}.{self.suffix}"
        if self.language != "go":
            return ["node" if self.suffix == "mjs" else self.home / "venv/bin/python", source]
        if not (self.home / name).exists():
            self.run("go", "build", source)
        return [self.home / name]
