"""The import rules of docs/architecture.md ("Layers"), checked over the syntax tree of every module.

Imports inside functions and under `TYPE_CHECKING` count too; the few that are allowed are named here.
"""

from __future__ import annotations

import ast
import functools
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent

BASE = ("rayqueue.types", "rayqueue.errors", "rayqueue.backoff")
CONFIG = (*BASE, "rayqueue.config")
PROTOCOL = (*CONFIG, "rayqueue.protocol")
PURE = (*CONFIG, "rayqueue.protocol.messages", "rayqueue.protocol.batch_header")
# What reads segments, in any process; the rest of storage writes and belongs to the replica actor.
STORAGE_READ = ("rayqueue.storage.mapped", "rayqueue.storage.reader")
PUBLIC_CLIENTS = ("rayqueue.producer", "rayqueue.consumer", "rayqueue.admin", "rayqueue.message")
CHANNELS = (*PROTOCOL, "rayqueue.channels")
CLIENT = (*CHANNELS, "rayqueue.validation", "rayqueue.client", *STORAGE_READ, *PUBLIC_CLIENTS)
CLIENT_OUTSIDE = {"click", "google_crc32c", "msgspec", "numpy", "pandas", "pyarrow"}
CLIENT_OUTSIDE |= {"typing_extensions"}  # under TYPE_CHECKING: it is no dependency

# Layer -> rayqueue modules it may import (each with what is below it), packages from outside the standard library.
ALLOWED: dict[str, tuple[tuple[str, ...], set[str]]] = {
    "rayqueue.types": (("rayqueue.errors",), set()),
    "rayqueue.errors": ((), set()),
    "rayqueue.backoff": ((), set()),
    "rayqueue.validation": ((), set()),
    "rayqueue.config": (CONFIG, set()),
    "rayqueue.protocol": (PROTOCOL, {"google_crc32c", "msgspec", "numpy", "pyarrow"}),
    "rayqueue.channels": (CHANNELS, {"pyarrow"}),
    "rayqueue.replication": ((*PURE, "rayqueue.replication"), {"msgspec", "numpy"}),
    "rayqueue.coordination": ((*PURE, "rayqueue.coordination"), {"msgspec", "numpy"}),
    "rayqueue.groups": ((*PURE, "rayqueue.groups"), {"msgspec"}),
    "rayqueue.client.producer.core": ((*PURE, "rayqueue.protocol.murmur2", "rayqueue.client.producer.core"), {"numpy"}),
    "rayqueue.client.consumer.core": ((*PURE, "rayqueue.client.consumer.core"), set()),
    "rayqueue.client.groups.core": ((*PURE, "rayqueue.client.groups.core"), set()),
    "rayqueue.client": (CLIENT, CLIENT_OUTSIDE),
    "rayqueue.storage": ((*PROTOCOL, "rayqueue.storage"), {"google_crc32c", "msgspec", "numpy", "pyarrow"}),
    **dict.fromkeys(PUBLIC_CLIENTS, (CLIENT, CLIENT_OUTSIDE)),
    "rayqueue.perf": ((*CONFIG, *PUBLIC_CLIENTS, "rayqueue.perf"), {"numpy", "pyarrow"}),
}
# May import everything but what the rules for ray and the actors forbid.
TOP = {"rayqueue.actors", "rayqueue.cli", "rayqueue.cluster", "rayqueue.data", "rayqueue.demo", "rayqueue.testing"}
CLIENT_CORES = tuple(f"rayqueue.client.{part}.core" for part in ("producer", "consumer", "groups"))
PURE_LAYERS = ("rayqueue.replication", "rayqueue.coordination", "rayqueue.groups", *CLIENT_CORES)
# What a machine without side effects has no use for. `random.Random`, handed in, is fine.
IMPURE = {"asyncio", "concurrent", "multiprocessing", "os", "pathlib", "selectors", "signal", "socket", "subprocess"}
IMPURE |= {"tempfile", "threading", "time", "uuid", "secrets", "queue", "shutil", "mmap"}

# Of the datasets only what is handed to Ray Data knows Ray.
RAY_DATA = ("rayqueue.data.datasource", "rayqueue.data.datasink")
RAY_USERS = ("rayqueue.actors.deployment", "rayqueue.cluster", *RAY_DATA)
ACTOR_USERS = ("rayqueue.actors", "rayqueue.cluster", "rayqueue.testing")
# bootstrap_servers="auto" asks Ray where the cluster is: one lazy import.
LAZY_CLUSTER = {"rayqueue.client.cluster_client"}


def modules() -> Iterator[tuple[str, Path]]:
    for directory, package in ((ROOT / "rayqueue", "rayqueue"), (ROOT / "actors", "rayqueue.actors")):
        for path in sorted(directory.rglob("*.py")):
            parts = path.relative_to(directory).with_suffix("").parts
            if parts[-1] == "__init__":
                parts = parts[:-1]
            yield ".".join((package, *parts)), path


MODULES = dict(modules())


def within(module: str, layer: str) -> bool:
    """`cluster_probe` is a part of `cluster` that has a file of its own: one that is imported without Ray."""
    return module == layer or module.startswith((layer + ".", layer + "_"))


@functools.cache
def imports(module: str, path: Path) -> list[tuple[int, str]]:
    """(line, dotted name) of everything the module imports; `from rayqueue import x` gives `rayqueue.x`."""
    return list(_imports(module, path))


def _imports(module: str, path: Path) -> Iterator[tuple[int, str]]:
    package = module if path.name == "__init__.py" else module.rpartition(".")[0]
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parent = package.split(".")[: len(package.split(".")) - node.level + 1]
                base = ".".join([*parent, base]) if base else ".".join(parent)
            for alias in node.names:
                full = f"{base}.{alias.name}"
                yield node.lineno, full if base == "rayqueue" or full in MODULES else base


# The packages and modules of the actors, from the bottom up: each imports only what stands before it, or its own.
SHELLS = ("coordination", "groups", "replication")  # of the machines of these names; of each other they know nothing
ACTOR_LAYERS = (
    ("names", "options", "driver"),
    ("processes", "servers"),
    ("metadata",),
    SHELLS,
    ("broker", "coordinator", "group_coordinator", "partition_replica", "producer_ids"),
    ("deployment",),
)


def test_the_actors_packages_stand_upon_each_other() -> None:
    height = {part: at for at, layer in enumerate(ACTOR_LAYERS) for part in layer}
    found = {
        (module.split(".")[2], name.split(".")[2])
        for module, path in MODULES.items()
        for _, name in imports(module, path)
        if module.startswith("rayqueue.actors.") and name.startswith("rayqueue.actors.")
    }
    assert found and {part for pair in found for part in pair} <= set(height)
    assert [pair for pair in sorted(found) if height[pair[1]] > height[pair[0]]] == []
    assert [pair for pair in sorted(found) if pair[0] != pair[1] and set(pair) <= set(SHELLS)] == []


def test_groups_stand_upon_the_consumers_parts() -> None:
    parts = {module: path for module, path in MODULES.items() if within(module, "rayqueue.client.consumer")}
    found = {name for module, path in parts.items() for _, name in imports(module, path)}
    assert found and not {name for name in found if name.startswith(("rayqueue.client.groups", "rayqueue.consumer"))}


def layer_of(module: str) -> str | None:
    return next((layer for layer in ALLOWED if within(module, layer)), None)


def breaches(module: str, path: Path) -> Iterator[str]:
    layer = layer_of(module)
    pure = layer in PURE_LAYERS
    for line, name in imports(module, path):
        where = f"{path.relative_to(ROOT)}:{line} imports {name}"
        top = name.partition(".")[0]
        if top == "ray" and not any(within(module, user) for user in RAY_USERS):
            yield f"{where}: only {', '.join(RAY_USERS)} may import ray"
        if within(name, "rayqueue.actors") and not any(within(module, user) for user in ACTOR_USERS):
            yield f"{where}: only {', '.join(ACTOR_USERS)} may import the actors"
        if top == "actors":
            yield f"{where}: the package is rayqueue.actors; two names for one module break pickling"
        if layer is None or (name == "rayqueue.cluster" and module in LAZY_CLUSTER):
            continue
        inside, outside = ALLOWED[layer]
        if top == "rayqueue":
            if name != "rayqueue" and not any(within(name, allowed) for allowed in inside):
                yield f"{where}: {layer} may import {', '.join(inside) or 'nothing of rayqueue'}"
        elif top in sys.stdlib_module_names:
            if pure and top in IMPURE:
                yield f"{where}: {layer} is pure; hand in what it needs"
        elif top not in outside:
            yield f"{where}: {layer} may import {', '.join(sorted(outside)) or 'the standard library only'}"


def test_imports_follow_the_layers() -> None:
    assert [breach for module, path in MODULES.items() for breach in breaches(module, path)] == []


def test_every_module_has_a_layer() -> None:
    tops = {".".join(module.split(".")[:2]) for module in MODULES}
    unlisted = {top for top in tops if layer_of(top) is None and not any(within(top, name) for name in TOP)}
    assert unlisted == {"rayqueue", "rayqueue.__main__"}


def random_calls(tree: ast.AST) -> list[str]:
    return [
        f"line {node.lineno}: random.{node.attr}"
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and node.value.id == "random"
        and node.attr != "Random"
    ]


def test_pure_packages_draw_no_random_numbers_of_their_own() -> None:
    for module, path in MODULES.items():
        if layer_of(module) in PURE_LAYERS:
            assert random_calls(ast.parse(path.read_text())) == [], path


def test_breaches_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker itself: a module that does all that is forbidden."""
    monkeypatch.setattr(sys.modules[__name__], "ROOT", tmp_path)
    path = tmp_path / "bad.py"
    path.write_text(
        "import ray\nimport time\nimport pyarrow\nfrom rayqueue import storage\nfrom ..actors import broker\n"
        "def f():\n    from rayqueue.coordination.state import ClusterState\n"
    )
    found = "\n".join(breaches("rayqueue.replication.bad", path))
    for name in ("ray:", "time:", "pyarrow:", "rayqueue.storage:", "rayqueue.actors", "rayqueue.coordination.state:"):
        assert f"imports {name}" in found, found
    assert random_calls(ast.parse("import random\nrandom.random()\nrandom.Random(1)")) == ["line 2: random.random"]


@pytest.mark.parametrize("name", ["rayqueue", "rayqueue.producer", "rayqueue.consumer", "rayqueue.admin"])
def test_clients_import_no_ray(name: str) -> None:
    code = f"import sys, {name}; sys.exit('ray' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=60).returncode == 0


def test_import_of_the_package_is_light() -> None:
    code = "import sys, rayqueue; print(sorted({'ray', 'pyarrow', 'pandas', 'numpy'} & set(sys.modules)))"
    done = subprocess.run(
        [sys.executable, "-c", code], check=True, cwd=ROOT, timeout=60, capture_output=True, text=True
    )
    assert done.stdout.strip() == "[]"


def test_actors_under_their_bare_name_are_refused() -> None:
    done = subprocess.run([sys.executable, "-c", "import actors"], cwd=ROOT, timeout=60, capture_output=True, text=True)
    assert done.returncode != 0
    assert "rayqueue.actors" in done.stderr
