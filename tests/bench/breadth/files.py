"""Between keys and files: imports, exports, rollouts and backups."""

import os
from collections.abc import Iterator
from pathlib import Path

from common import encode

from bulk import raw_puts, raw_scan, reading
from measure import Case, Row, Work
from scene import Data, Scene, scan, txns
from wire import Request


def save_lines(scene: Scene, data: Data) -> Data:
    kind = "text/plain; charset=utf-8"
    items = [{"key": k, "content_type": kind, "text": v} for k, v in data.values.items()]
    end = {"end": True, "items": len(items)}
    (scene.cluster.home / data.prefix).write_bytes(b"\n".join(map(encode, [*items, end])) + b"\n")
    return data


def save_tree(root: Path, data: Data, syncs: bool = False) -> Data:
    for folder in {os.path.dirname(key) for key in data.values}:
        (root / folder).mkdir(parents=True, exist_ok=True)
    for key, text in data.values.items():
        with open(f"{root}/{key}", "wb", buffering=0) as file:
            file.write(text.encode())
            if syncs:
                os.fsync(file.fileno())
    return data


def read_tree(folder: Path, prefix: str) -> Data:
    values = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with open(f"{parent}/{name}", "rb", buffering=0) as file:
                values[f"{prefix}{parent.removeprefix(str(folder))}/{name}"] = file.read().decode()
    return Data(prefix, values)


def imports(scene: Scene, count: int) -> Iterator[Row]:
    cli, data = scene.cli, save_lines(scene, scene.store(scene.data(count)))
    export = reading("export", cli, data, lambda: cli("export", data.prefix))
    yield Row(export, raw_scan(scene, data))
    versions = scene.read(data.prefix)
    for name, option, target in [
        ("--changed", "--changed", 3),
        ("--prune", f"--prune={data.prefix}", 5),
    ]:
        words = ["import", data.prefix, option, *["--yes"] * (name == "--prune")]
        unchanged = Work(
            f"import {name} of the same",
            cli,
            lambda _, words=words: cli(*words),
            lambda _, __: scene.read(data.prefix) == versions,
        )
        yield Row(unchanged, export, target)
    new = lambda: save_lines(scene, scene.data(count))
    lines = Work("import", cli, lambda it: cli("import", it.prefix), scene.has, new)
    yield Row(lines, raw_puts(scene, count), 2)


def trees(scene: Scene, count: int) -> Iterator[Row]:
    http, cli, home = scene.http, scene.cli, scene.cluster.home

    def saved() -> Data:
        return save_tree(home, scene.data(count, 1000))

    def apply(data: Data) -> Data:
        cli("apply", data.prefix, data.prefix)
        return data

    def has(data: Data, _result: object) -> bool:
        stored = {it["key"]: it.get("text") for it in scene.read(data.prefix)}
        return data.values.items() <= stored.items()

    def upload(data: Data) -> object:
        return http.each(txns(read_tree(home / data.prefix, data.prefix).puts()))

    def compare(data: Data) -> object:
        return read_tree(home / data.prefix, data.prefix), http(scan(data.prefix))

    def download(data: Data) -> object:
        return http(scan(data.prefix)), save_tree(home / "copies", data, syncs=True)

    def follow(data: Data) -> object:
        return cli("follow", data.prefix, f"{data.prefix}.copy", "--once")

    def has_followed(data: Data, _result: object) -> bool:
        files = read_tree(home / f"{data.prefix}.copy/current", data.prefix)
        return data.values.items() <= files.values.items()

    def edit(data: Data) -> Data:
        data.values[min(data.values)] = scene.text(1000)
        return save_tree(home, data)

    plain = Work("read the files, and a transaction", http, upload, has, saved)
    yield Row(Work("apply", cli, apply, has, saved), plain)
    importing = lambda it: cli("import", it.prefix, "--prefix", it.prefix)
    yield Row(Work("import of a directory", cli, importing, has, saved), plain)

    applied = apply(saved())
    plain = Work("read the files, and a scan", http, compare, has, lambda: applied)
    yield Row(Work("apply of one change", cli, apply, has, lambda: edit(applied)), plain)
    plain = Work("scan, and write and sync the files", http, download, has, lambda: apply(saved()))
    yield Row(Work("follow", cli, follow, has_followed, plain.before), plain)
    follow(applied)
    one_change = lambda: apply(edit(applied))
    yield Row(Work("follow one change", cli, follow, has_followed, one_change), plain)


def backups(scene: Scene, count: int) -> Iterator[Row]:
    http, cli, data = scene.http, scene.cli, scene.store(scene.data(count, 1000))
    raw = raw_scan(scene, data)

    def back_up(name: str) -> bytes:
        return http(Request("POST", "/admin/backup", {"path": name}))

    def export(folder: str) -> bytes:
        return cli("export", "--from", folder, data.prefix)

    def name() -> str:
        return scene.text(8)

    back_up("first")
    backup = "backups/first"
    is_whole = lambda name, _: data.is_in(export(f"backups/{name}"))
    yield Row(Work("backup", http, back_up, is_whole, name), raw)
    yield Row(Work("backup", cli, lambda name: cli("backup", name), is_whole, name), raw)
    yield Row(reading("export --from", cli, data, lambda: export(backup)), raw)
    restore = lambda into: cli("restore", backup, "--data-dir", into)
    yield Row(Work("restore", cli, restore, lambda into, _: data.is_in(export(into)), name), raw)


CASES = [
    Case("imports", imports, (5000, 50_000)),
    Case("trees", trees, (150, 1500), "files"),
    Case("backups", backups, (5000, 50_000)),
]
