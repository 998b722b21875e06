"""What a case consists of, and how it is measured."""

import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from projects import Project
from pytest import skip
from rig.nodes import expect

from interfaces import Interface
from scene import Scene, open_scene

ROUNDS, ROUNDS_SECONDS = 3, 1.5  # the rounds of a work end at whichever comes first
PROBLEMS = (Exception, skip.Exception)


@dataclass(eq=False)
class Work:
    """Each round passes the result of `before` to `run`, and both results to `check`. Only `run` is
    timed. `overhead` repeats what `run` makes a driver do besides the work, which is subtracted."""

    name: str
    via: Interface
    run: Callable[[Any], Any]
    check: Callable[[Any, Any], bool]
    before: Callable[[], Any] = lambda: None
    overhead: Callable[[Any], Any] | None = None
    seconds: float | None = field(default=None, init=False)

    def measure(self) -> float:
        """The CPU time of the cheapest round. A yardstick of many rows is measured once."""
        if self.seconds is None:
            self.via.start()
            rounds: list[float] = []
            end = time.monotonic() + ROUNDS_SECONDS
            while len(rounds) < ROUNDS and (not rounds or time.monotonic() < end):
                rounds.append(self.round())
            self.seconds = max(min(rounds), 1e-6)
        return self.seconds

    def round(self) -> float:
        given = self.before()
        seconds, result = self.via.timed(lambda: self.run(given))
        expect(self.check(given, result), f"a wrong result: {result!r:.300}")
        if overhead := self.overhead:
            seconds -= min(self.via.timed(lambda: overhead(given))[0] for _ in range(2))
        return seconds


@dataclass
class Row:
    work: Work
    yardstick: Work
    target: float = 5


@dataclass
class Case:
    """`rows` gets a new cluster and a size. Each row is measured before the next is asked for."""

    name: str
    rows: Callable[[Scene, int], Iterator[Row]]
    sizes: tuple[int, int]
    unit: str = "keys"
    nodes: int = 1


@dataclass
class Result:
    case: str
    input: str
    row: Row
    seconds: float
    yardstick_seconds: float

    @property
    def ratio(self) -> float:
        return self.seconds / self.yardstick_seconds


def run_case(
    case: Case, size: int, seed: int, projects: Callable[[str], Project], through: list[str] | None
) -> Iterator[Result | str]:
    """Yields each row's result, or why it has none."""

    def failure(problem: BaseException, *where: str) -> str:
        traceback.print_exception(problem, limit=-3)
        return f"{', '.join([case.name, input, *where])}: {problem!r:.400}"

    input = f"{size:,} {case.unit}"
    try:
        with open_scene(case.nodes, f"{seed} {case.name} {size}", projects) as scene:
            for row in case.rows(scene, size):
                if through and row.work.via.name not in through:
                    continue
                try:
                    yield Result(case.name, input, row, row.work.measure(), row.yardstick.measure())
                except PROBLEMS as problem:
                    yield failure(problem, row.work.name, row.work.via.name)
    except PROBLEMS as problem:
        yield failure(problem)
