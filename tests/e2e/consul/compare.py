#!/usr/bin/env python3
"""Sends the requests in recorded.txt to a real Consul.

compare.py PORT    records the responses of an empty Consul named n1 in that file
"""

import json
import re
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[1]))

from rig import request

RECORDED = Path(__file__).with_name("recorded.txt")
# Consul adds these to a transaction that only reads.
IGNORED = {"ModifyIndex", "CreateIndex", "Index", "LastContact", "KnownLeader", "ConsistencyLevel"}


def comparable(value):
    if isinstance(value, list):
        return [comparable(item) for item in value]
    if not isinstance(value, dict):
        return value
    if "Config" in value:
        return [value["Config"]["NodeName"], value["Config"]["Datacenter"], value["Member"]["Addr"]]
    kept = {name: comparable(item) for name, item in value.items() if name not in IGNORED}
    if value.get("Key", "").startswith("strong/"):
        kept["CreateIndex"] = "earlier" if value["CreateIndex"] < value["ModifyIndex"] else "now"
    return kept


class Conversation:
    def __init__(self, port):
        self.port = port
        self.sessions = []
        self.index = None

    def send(self, line):
        """Sends a request, and returns its response in the form of the file."""
        modified = lambda key: request(self.port, "GET", f"/v1/kv/{key[1]}").json()[0][
            "ModifyIndex"
        ]
        line = re.sub(
            r"\{([\w/]+)\}", lambda key: str(modified(key)), line.replace("{#}", str(self.index))
        )
        line = re.sub(r"<(\d)>", lambda number: self.sessions[int(number[1]) - 1], line)
        method, path, body = (line.split(" ", 2) + [""])[:3]
        response = request(self.port, method, path, body)
        if path.endswith("/create") and response.status == 200:
            self.sessions.append(response.json()["ID"])

        words = [str(response.status)]
        self.index = response.headers["X-Consul-Index"]
        if response.status in (200, 404) and self.index:
            others = (
                response.headers["X-Consul-KnownLeader"],
                response.headers["X-Consul-LastContact"],
            )
            words.append("+index" if int(self.index) > 0 and others == ("true", "0") else "+wrong")
        if response.headers["Content-Type"] == "application/json":
            words.append(
                json.dumps(comparable(response.json()), sort_keys=True, ensure_ascii=False)
            )
        elif response.status == 200:
            words.append(response.body.decode())
        elif response.status in (404, 500):
            words.append(re.split(r"""[:;,'"]""", response.body.decode())[0])
        text = re.sub(r"(127.0.0.1:|modify index )\d+", r"\1N", " ".join(words).strip())
        for number, session in enumerate(self.sessions, 1):
            text = text.replace(session, f"<{number}>")
        return text


def is_request(line):
    return line[:1].isalpha()


def differences(port):
    """Returns a text for each response that is not as recorded."""
    expected = []
    for line in RECORDED.read_text().splitlines():
        name, _, response = line.strip().partition(": ")
        if is_request(line):
            expected.append([line, None])
        elif name == "consul":
            expected[-1][1] = response
    conversation = Conversation(port)
    found = [(line, wanted, conversation.send(line)) for line, wanted in expected]
    return [f"{line}\n  expected {a}\n  received {b}" for line, a, b in found if a != b]


def record(port):
    conversation = Conversation(port)
    lines = []
    for line in RECORDED.read_text().splitlines():
        if not line.startswith("  consul: "):
            lines.append(line)
        if is_request(line):
            lines.append(f"  consul: {conversation.send(line)}")
    RECORDED.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    record(int(sys.argv[1])) if len(sys.argv) == 2 else sys.exit(__doc__)
