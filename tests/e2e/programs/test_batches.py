"""Batches from every client, and from `kvs import`, on a real node behind a faulty proxy."""

import json
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from callers import LIBRARIES, PATIENT, start_caller  # type: ignore[import-not-found]
from faults import Proxy  # type: ignore[import-not-found]
from rig import ENVIRONMENT, PATIENCE, Cluster  # type: ignore[import-not-found]

Batch = Callable[..., Any]
every_client = pytest.mark.parametrize("language", LIBRARIES)


@pytest.fixture
def proxy() -> Iterator[Any]:
    with Cluster("n1") as cluster, Proxy(cluster.start()[0]) as proxy:
        yield proxy


@pytest.fixture
def batch(language: str, project_for: Any, proxy: Any) -> Iterator[Batch]:
    caller = start_caller(language, proxy.node.cluster, project_for)
    yield lambda *it: caller(client="c", url=proxy.url, call="batch", operations=it, **PATIENT)
    caller.stop()


def get(key: str) -> dict[str, Any]:
    return {"get": {"key": key}}


def put(key: str) -> dict[str, Any]:
    return {"put": {"key": key, "text": "new"}}


def create(key: str) -> dict[str, Any]:
    return {**put(key), "expected": {"absent": True}}


def delete(key: str) -> dict[str, Any]:
    return {"delete": {"key": key}}


def revisions(node: Any, key: str) -> int:
    return len(node.get(f"/history/{key}").json()["revisions"])


@every_client
def test_each_operation_has_its_own_result(proxy: Any, batch: Batch) -> None:
    for key in ["taken", "gone"]:
        proxy.node.put(f"/kv/{key}", "old")
    writes = [put("a//b"), put("a"), create("taken"), put("strong/a"), delete("gone"), delete("no")]
    results = ["bad_key", "written", "precondition_failed", "strong_prefix", "written", None]
    assert batch(*writes) == {"result": results}
    assert batch(get("a"), get("a//b"), get("gone")) == {"result": [["new"], "bad_key", None]}
    written, read = [it for it in proxy.requests if it.path.startswith("/batch")]
    assert read.headers["kvs-seen"] == written.response.headers["Kvs-Seen"]
    assert "idempotency-key" not in read.headers
    assert batch(get("a"), put("b")) == {"error": "bad_request"}
    assert batch() == {"result": []}


@every_client
def test_a_retry_writes_nothing_twice_and_does_not_guess(proxy: Any, batch: Batch) -> None:
    node = proxy.node
    node.put("/kv/taken", "old")

    def lose_the_answer_and_overwrite(request: Any) -> None:
        request.forward()
        node.put("/kv/a", "rival")

    proxy.inject(lose_the_answer_and_overwrite)
    results = ["written", "written", "outcome_unknown"]
    assert batch(put("a"), create("b"), create("taken")) == {"result": results}
    assert node.get("/kv/a").body == b"rival"
    assert revisions(node, "b") == 1


def test_an_import_does_not_write_again_what_a_lost_answer_was_about(proxy: Any) -> None:
    lines = [json.dumps({"key": f"k{n}", "data": n, "ttl": n % 2 * 600 or None}) for n in range(9)]
    proxy.inject(lambda request: request.forward() and None)
    command = [proxy.node.cluster.binary, "--url", proxy.url, "import", "-"]
    said = subprocess.check_output(
        command, input="\n".join(lines), env=ENVIRONMENT, text=True, timeout=PATIENCE
    )
    assert said == "imported 9 records, 0 skipped\n"
    assert [revisions(proxy.node, f"k{n}") for n in range(9)] == [1] * 9
