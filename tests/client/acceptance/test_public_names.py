"""The public names of the package, and the libraries that importing them loads."""

from __future__ import annotations

import inspect
import subprocess
import sys
from pathlib import Path

import pytest

import rayqueue

ROOT = Path(__file__).parents[3]


def run_python(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=60, capture_output=True, text=True)


@pytest.mark.parametrize("module", [rayqueue, rayqueue.testing], ids=lambda module: module.__name__)
def test_every_public_name_exists_and_has_a_docstring(module):
    assert dir(module) == sorted(module.__all__)
    undocumented = []
    for name in module.__all__:
        exported = getattr(module, name)
        members = vars(exported).items() if inspect.isclass(exported) else ()
        for member, value in [("", exported), *members]:
            is_code = callable(value) or isinstance(value, property)
            if is_code and not member.startswith("_") and not inspect.getdoc(value):
                undocumented.append((name, member))
    assert undocumented == []


def test_unknown_name_raises_attribute_error():
    assert not hasattr(rayqueue, "no_such_name")


def test_special_offsets_have_kafkas_values():
    assert (rayqueue.OFFSET_BEGINNING, rayqueue.OFFSET_END) == (-2, -1)


def test_all_errors_share_a_base_class():
    assert all(issubclass(getattr(rayqueue.errors, name), rayqueue.RayQueueError) for name in dir(rayqueue.errors))


@pytest.mark.slow
def test_clients_with_an_address_import_neither_the_server_nor_the_actors(shared_cluster):
    program = f"""if True:
        import sys, rayqueue
        address = {{"bootstrap_servers": {shared_cluster.bootstrap_servers!r}}}
        queue = rayqueue.Queue(name="imports", **address)  # This also imports Ray.
        queue.put(1)
        assert queue.get(timeout=30) == 1
        with rayqueue.AdminClient(**address) as admin:
            admin.create_topic("imports-topic")
        with rayqueue.Producer(**address) as producer:
            producer.produce("imports-topic", b"value").result()
        with rayqueue.Consumer("imports-topic", group_id="g", auto_offset_reset="earliest", **address) as consumer:
            assert consumer.poll(30).value == b"value"
        print(*sys.modules)
    """
    result = run_python(program)
    assert result.returncode == 0, result.stderr
    assert [name for name in result.stdout.split() if name.startswith(("rayqueue.server", "rayqueue.actors"))] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "unwanted"),
    [
        ("import rayqueue", {"ray", "pyarrow", "pandas", "numpy"}),
        ("import rayqueue; [getattr(rayqueue, name) for name in dir(rayqueue)]", {"pandas", "ray.data"}),
        ("import rayqueue.cli.main", {"ray", "pyarrow", "pandas", "rich"}),
        ("from rayqueue import AdminClient, Consumer, Producer, testing", {"ray"}),
        ("from rayqueue import Queue", {"ray.serve"}),
    ],
)
def test_import_does_not_load_unneeded_libraries(statement, unwanted):
    result = run_python(f"{statement}; import sys; print(*sys.modules)")
    assert result.returncode == 0, result.stderr
    assert unwanted & set(result.stdout.split()) == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("modules", "unwanted"),
    [
        ("cluster", "rayqueue.admin pyarrow.compute"),
        ("actors.coordinator actors.group_coordinator", "rayqueue.server.replication.partition pyarrow.compute"),
        ("actors.broker", "rayqueue.server.replication.partition rayqueue.server.schema_registry.rest pyarrow.compute"),
        ("actors.partition_replica", "rayqueue.server.groups.coordinator rayqueue.server.tiering.manager"),
    ],
)
def test_start_imports_only_what_each_process_needs(modules, unwanted):
    imports = ", ".join(f"rayqueue.{module}" for module in modules.split())
    result = run_python(f"import sys, {imports}; print(*sys.modules)")
    assert result.returncode == 0, result.stderr
    never = {"aiohttp", "kio", "pandas", "pyarrow.dataset", "pyarrow.parquet", "pyiceberg", "rayqueue.console"}
    assert {*never, *unwanted.split()} & set(result.stdout.split()) == set()


@pytest.mark.slow
def test_actors_cannot_be_imported_as_a_top_level_package():
    """Two names for one module would break pickling."""
    result = run_python("import actors")
    assert result.returncode != 0
    assert "rayqueue.actors" in result.stderr
