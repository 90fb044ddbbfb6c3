"""The previous release knows the names that the checkout sends to it: those of functions, and those of settings."""

from __future__ import annotations

import ast
import copy
import importlib
import json
import pickle
import pkgutil
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType, ModuleType
from unittest.mock import Mock

import pytest
import ray.cloudpickle

from rayqueue import aio
from rayqueue.actors import deployment
from rayqueue.actors.deployment import nodes
from rayqueue.actors.runtime.cpus import usable_cpus
from rayqueue.config.topic import TopicConfig
from rayqueue.protocol.controller import METADATA, MetadataRequest
from tests.controller.unit.harness import Harness
from tests.deployment.builds import NEXT_SETTING, PREVIOUS_RELEASE, PREVIOUS_RPC_VERSION, Build, previous_release
from tests.formats import rules
from tests.formats.describe import present_path
from tests.formats.layouts import current_layouts

# The position of the function among the arguments of `run_on_node` and `call_on_node`.
FUNCTION_ARGUMENT = 2
IMPORT = "import sys\nfor path in sys.argv[1:]: exec('from ' + path.replace(':', ' import '))"
RUN_TASK = """import pathlib, pickle, sys
path = pathlib.Path(sys.argv[1])
function, arguments = pickle.loads(path.read_bytes())
path.write_bytes(pickle.dumps(function(*arguments)))"""
LIST_ACTORS = """import pkgutil, rayqueue.actors as actors
print(*(module.name for module in pkgutil.walk_packages(actors.__path__, "rayqueue.actors.")))"""
PARSE = "import json, sys\nfrom rayqueue.config.topic import TopicConfig\nTopicConfig.parse(json.loads(sys.argv[1]))"


@pytest.fixture(scope="module")
def old(tmp_path_factory) -> Build:
    return previous_release(tmp_path_factory.mktemp("releases") / "old")


def sent_functions(tree: ast.AST) -> Iterator[ast.expr]:
    """Yields each function that some code sends to a node."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            callee, *arguments = node.args if ast.unparse(node.func) == "partial" else [node.func, *node.args]
            if ast.unparse(callee).endswith(("run_on_node", "call_on_node")):
                yield arguments[FUNCTION_ARGUMENT]


def imported_paths(tree: ast.AST) -> dict[str, str]:
    """Returns the path of each name that a `from` statement imports, such as {"Voter": "rayqueue.metadata:Voter"}."""
    statements = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    return {one.asname or one.name: f"{node.module}:{one.name}" for node in statements for one in node.names}


def global_paths(tree: ast.AST, module: ModuleType) -> Iterator[str]:
    """Yields the functions and classes that some code takes from its module. A pickle refers to them by their paths."""
    for node in ast.walk(tree):
        value = None
        if isinstance(node, ast.Name):
            value = vars(module).get(node.id)
        elif isinstance(node, ast.Attribute):
            value = getattr(vars(module).get(ast.unparse(node.value)), node.attr, None)
        if isinstance(value, type | FunctionType):
            yield f"{value.__module__}:{value.__qualname__}"


def paths_on_other_nodes(module: ModuleType) -> Iterator[str]:
    """Yields what another node imports to run the functions that a module sends to it."""
    for caller in ast.parse(Path(str(module.__file__)).read_text()).body:
        nested = {node.name: node for node in ast.walk(caller) if isinstance(node, ast.FunctionDef)}
        imported = imported_paths(caller)
        for function in sent_functions(caller):
            name = ast.unparse(function)
            owner, _, attribute = name.partition(".")
            if name in nested:  # Ray sends the code of a nested function.
                for statement in nested[name].body:
                    yield from imported_paths(statement).values()
                    yield from global_paths(statement, module)
            elif owner in imported:
                yield f"{imported[owner].replace(':', '.')}:{attribute}" if attribute else imported[name]
            else:
                yield from global_paths(function, module)


@pytest.mark.slow
def test_functions_for_other_nodes_import_only_what_the_previous_release_has(old: Build):
    files = Path(deployment.__file__).parent.glob("[!_]*.py")
    modules = [importlib.import_module(f"{deployment.__name__}.{file.stem}") for file in files]
    paths = {path for module in modules for path in paths_on_other_nodes(module) if path.startswith("rayqueue")}
    # The search finds an import inside a sent function, a global name inside one, and a function that is sent by name.
    assert paths >= {
        "rayqueue.actors.runtime.process:wait_for_ray_workers",
        "rayqueue.actors.deployment.portable:Portable",
        "rayqueue.actors.runtime.coordinator_directory:inspect_replica",
        "rayqueue.actors.runtime.coordinator_directory:recover_quorum",
        "rayqueue.actors.runtime.coordinator_directory:settings_for_start",
    }
    old.python("-c", IMPORT, *sorted(paths))


def test_previous_release_has_the_present_name_of_each_published_class(old: Build):
    """A pickle of the checkout has these names. A name that was published later belongs to a new feature."""
    names = [name for name in current_layouts() if name.startswith(("portable ", "pickle ", "class ", "function "))]
    published = rules.published_paths([one for one in rules.read_releases() if one.version == PREVIOUS_RELEASE])
    paths = {present_path(pkgutil.resolve_name(path)) for path in published if any(path in name for name in names)}
    assert {"rayqueue.metadata.voter:Voter", "rayqueue.aio.producer:Producer"} <= paths
    old.python("-c", IMPORT, *sorted(paths))


def test_node_of_the_previous_release_runs_a_function_whose_module_has_moved(old: Build, monkeypatch, tmp_path):
    """Ray is replaced by a process of the previous release, which gets the same pickles as a task."""

    def run_on_old_node(node_id: str, python_path: str, function: FunctionType, *arguments: object) -> object:
        (tmp_path / "task").write_bytes(ray.cloudpickle.dumps((function, arguments)))
        old.python("-c", RUN_TASK, str(tmp_path / "task"))
        return pickle.loads((tmp_path / "task").read_bytes())

    monkeypatch.setattr(nodes, "run_on_node", run_on_old_node)
    monkeypatch.setattr(nodes.named_actors, "result", lambda task, *_: task)
    assert nodes.call_on_node(Mock(), "", usable_cpus, 1.0) == usable_cpus(1.0)
    assert nodes.call_on_node(Mock(), "", lambda number: number + 1, 1) == 2  # A nested function has no name there.


@pytest.mark.slow
def test_previous_release_unpickles_the_asyncio_clients(old: Build):
    clients = [kind(bootstrap_servers="192.0.2.1:9092") for kind in (aio.AdminClient, aio.Producer)]
    load = "import pickle, sys; print(*(type(one).__name__ for one in pickle.loads(bytes.fromhex(sys.argv[1]))))"
    assert old.python("-c", load, pickle.dumps(clients).hex()).split() == ["AdminClient", "Producer"]
    assert [type(copy.copy(client)) for client in clients] == [aio.AdminClient, aio.Producer]


@pytest.mark.slow
def test_previous_release_unpickles_the_classes_of_the_asyncio_clients(old: Build):
    """The pickle of an actor refers to each class that its methods use."""
    classes = [aio.AdminClient, aio.Consumer, aio.Producer, aio.ShareConsumer, aio.Queue]
    load = "import pickle, sys; print(*(one.__name__ for one in pickle.loads(bytes.fromhex(sys.argv[1]))))"
    assert old.python("-c", load, pickle.dumps(classes).hex()).split() == [one.__name__ for one in classes]


def test_checkout_imports_every_module_of_the_actors_of_the_previous_release(old: Build):
    """A driver of the previous release sends these names to the nodes that already have the checkout."""
    names = old.python("-c", LIST_ACTORS).split()
    assert "rayqueue.actors.runtime.coordinator_directory" in names
    for name in names:
        assert importlib.import_module(name).__name__.rpartition(".")[2] == name.rpartition(".")[2]
    assert importlib.import_module("rayqueue.actors.cpus").usable_cpus is usable_cpus


def test_stages_of_the_previous_release_accept_the_settings_of_a_topic(old: Build):
    """The cluster has the highest feature level, as it does after `rayqueue upgrade --finalize`."""
    cluster = Harness()
    cluster.broker(0)
    cluster.create("inherits")
    cluster.create("overrides", **{"segment.compression": "none"})
    response = cluster.call(MetadataRequest(["inherits", "overrides"]))
    assert [topic.configs["segment.compression"] for topic in response.topics] == ["zstd", "none"]
    _, second = METADATA.decode_response(METADATA.encode(response, PREVIOUS_RPC_VERSION)).topics
    old.python("-c", PARSE, json.dumps(second.configs))


def test_checkout_accepts_the_settings_of_a_later_release():
    assert TopicConfig.parse_known({"cleanup.policy": "compact", NEXT_SETTING: "1"}).compacted
