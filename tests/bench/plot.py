#!/usr/bin/env python3
"""Draws growth.svg and ycsb.svg from points.tsv, all beside this script. Needs matplotlib.

points.tsv has the lines that begin with `point` in the output of the benchmarks.
"""

from collections import defaultdict
from pathlib import Path

import matplotlib.pyplot as plt
from matplotlib.ticker import EngFormatter, NullFormatter

HERE = Path(__file__).parent
COLOURS = {"kvs": "#0b62c4", "etcd": "#c4600b"}
plt.rcParams.update(
    {
        "svg.fonttype": "none",
        "svg.hashsalt": "kvs",
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.titlesize": 10,
    }
)


def grid(plots, names, rows, **sharing):
    figure, axes = plt.subplots(rows, 4, figsize=(10, 2.5 * rows), layout="constrained", **sharing)
    for axis, name in zip(axes.flat, names):
        axis.set_title(name.removeprefix("YCSB "))
        axis.grid(alpha=0.25)
        for line, points in plots[name].items():
            style = "o-" if line == "kvs" else "s--"
            axis.plot(*zip(*points), style, markersize=4, label=line, color=COLOURS[line])
    return figure, list(axes.flat)


def save(figure, name):
    for axis in figure.axes:
        axis.xaxis.set_major_formatter(EngFormatter(sep=""))
        axis.yaxis.set_major_formatter("{x:g}")
        axis.yaxis.set_minor_formatter(NullFormatter())
    figure.savefig(HERE / name, metadata={"Date": None, "Creator": None})


def main():
    plots = defaultdict(lambda: defaultdict(list))
    for row in (HERE / "points.tsv").read_text().splitlines():
        _, plot, line, x, y = row.split("\t")
        if line in COLOURS:
            plots[plot][line].append((float(x), float(y)))

    figure, axes = grid(plots, [name for name in plots if "YCSB" in name], 2, sharey=True)
    for axis in axes:
        axis.set(yscale="log", xlim=(0, None))
    axes[0].legend(frameon=False)
    figure.supxlabel("Operations per second, with 3, 12, 48 and 192 clients", size=10)
    figure.supylabel("Latency, 99th percentile, ms", size=10)
    save(figure, "ycsb.svg")

    figure, axes = grid(plots, [name for name in plots if "YCSB" not in name], 1)
    for axis in axes:
        axis.set(xscale="log", ylim=(0, 1.1 * axis.get_ylim()[1]))
    figure.supxlabel("Documents of 1 kB", size=10)
    save(figure, "growth.svg")


if __name__ == "__main__":
    main()
