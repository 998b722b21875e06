"""Batches from every client, and from `kvs import`, on a real node behind a faulty proxy."""

import json
import subprocess
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from callers import LIBRARIES, PATIENT, start_caller  # type: ignore[import-not-found]
from faults import Proxy  # type: ignore[import-not-found]
from rig import ENVIRONMENT, PATIENCE, Cluster  # type: ignore[import-not-found]

Batch = Callable[..., Any]
TOMORROW = datetime.now(UTC) + timedelta(days=1)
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


@pytest.mark.parametrize("size", [1, 100_000], ids=["in a batch", "alone"])
@pytest.mark.parametrize("life", [{}, {"expires_at": TOMORROW.isoformat()}])
@pytest.mark.parametrize("has_arrived", [True, False])
def test_an_import_writes_once_although_an_answer_is_lost(
    proxy: Any, size: int, life: dict[str, str], has_arrived: bool
) -> None:
    node = proxy.node

    def lose_the_answer_and_overwrite(request: Any) -> None:
        if has_arrived:
            request.forward()
        node.put("/kv/a", "rival")

    proxy.inject(lose_the_answer_and_overwrite)
    line = json.dumps({"key": "a", "text": "x" * size, **life})
    command = [node.cluster.binary, "--url", proxy.url, "import", "-"]
    said = subprocess.check_output(
        command, input=line, env=ENVIRONMENT, text=True, timeout=PATIENCE
    )
    assert said == "imported 1 record, 0 skipped\n"
    assert node.get("/kv/a").body == (b"rival" if has_arrived else b"x" * size)
    assert revisions(node, "a") == 2


@pytest.mark.parametrize("has_arrived", [True, False])
def test_an_import_leaves_a_node_that_has_stopped_answering(has_arrived: bool) -> None:
    with Cluster("n1", "n2") as cluster:
        first, second = cluster.start()

        def fall_silent(request: Any) -> None:
            if has_arrived:
                request.forward()
                second.reads("a", "x")
            proxy.lasting_fault = lambda later: later.wait_for_hangup(PATIENCE)

        with Proxy(first) as proxy:
            proxy.inject(fall_silent)
            command = [cluster.binary, "--url", f"{proxy.url},{second.url}", "import", "-"]
            said = subprocess.check_output(
                [*command, "--if-absent"],
                input='{"key": "a", "text": "x"}',
                env=ENVIRONMENT,
                text=True,
                timeout=PATIENCE,
            )
        assert said == "imported 1 record, 0 skipped, 0 already existed\n"
        assert revisions(second, "a") == 1
