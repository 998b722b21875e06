"""The inputs, the clock and the tables that the benchmarks in Python share."""

import json
import os
import random
import time
from datetime import datetime, timedelta
from typing import Any

Sale = dict[str, Any]


def make_sales(count: int, seed: int = 1) -> list[Sale]:
    """The fields of the sales vary, so that compression cannot flatter a result."""
    draw, at, sales = random.Random(seed), datetime(2026, 1, 5, 8), []
    for receipt in range(count):
        at += timedelta(seconds=draw.randrange(60))
        sales.append(
            {
                "receipt": receipt,
                "at": f"{at.isoformat()}Z",
                "till": draw.randrange(1, 5),
                "sku": f"{draw.randrange(10**6):06}",
                "quantity": draw.randrange(1, 4),
                "total": draw.randrange(50, 20_000),
                "paid": draw.choice(["card", "cash"]),
            }
        )
    return sales


def encode(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def table(*titles: str) -> None:
    print(f"\nLoad average: {os.getloadavg()[0]:.1f}\n")
    row(*titles)
    print("|---|" + "--:|" * (len(titles) - 1))


def cpu_time(pid: int) -> float:
    """The seconds of CPU time that a process has used. /proc would round them to hundredths."""
    return time.clock_gettime(~pid << 3 | 2)  # Linux's clock_getcpuclockid
