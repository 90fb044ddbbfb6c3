"""The options that a read or a write passes to Ray, before and after Ray has dropped `ray_remote_args`."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from ray.data import Dataset

from rayqueue.errors import ConfigError
from rayqueue.pipelines.datasets import datasink
from rayqueue.pipelines.datasets.ray_options import take_task_options

LATER_PARAMETERS = {"num_cpus", "memory"}


@pytest.mark.parametrize(
    ("given", "passed"),
    [
        ({"ray_remote_args": None}, {}),
        ({"ray_remote_args": {"num_cpus": 2, "memory": 1}, "memory": 5}, {"num_cpus": 2, "memory": 5}),
        ({"ray_remote_args": {"num_cpus": 2}, "num_cpus": None}, {"num_cpus": 2}),
    ],
)
def test_remote_args_become_named_arguments(given, passed):
    options = {**given, "cluster": "other"}
    assert take_task_options(options, LATER_PARAMETERS) == passed
    assert options == {"cluster": "other"}


def test_option_without_a_parameter_is_passed_while_ray_accepts_it():
    remote_args = {"num_cpus": 2, "max_retries": 1}
    for _ in range(2):  # A stream passes the same dict for each dataset.
        passed = take_task_options({"ray_remote_args": remote_args}, {*LATER_PARAMETERS, "ray_remote_args"})
        assert passed == {"num_cpus": 2, "ray_remote_args": {"max_retries": 1}}


def test_option_that_ray_would_ignore_is_rejected():
    with pytest.raises(ConfigError):
        take_task_options({"ray_remote_args": {"max_retries": 1}}, LATER_PARAMETERS)


def test_write_passes_only_the_arguments_that_a_later_ray_has(monkeypatch):
    def write_datasink(self, datasink, *, concurrency=None, resources=None): ...

    monkeypatch.setattr(Dataset, "write_datasink", write_datasink)
    assert datasink._write_arguments(None, 3) == {"concurrency": 3}
    assert datasink._write_arguments({"resources": {"disk": 1}}, None) == {
        "resources": {"disk": 1},
        "concurrency": None,
    }
    with pytest.raises(ConfigError):
        datasink._write_arguments({"max_retries": 1}, None)


def test_write_keeps_its_order_if_ray_cannot_copy_the_context(monkeypatch):
    monkeypatch.setattr(Dataset, "copy", staticmethod(lambda dataset: dataset))
    dataset = SimpleNamespace(context=SimpleNamespace(execution_options=SimpleNamespace(preserve_order=False)))
    ordered, options = datasink._in_order(dataset, {"concurrency": None}, "")
    assert ordered.context.execution_options.preserve_order and options == {"concurrency": 1}
