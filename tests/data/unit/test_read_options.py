"""The options that a read passes to Ray, before and after Ray has dropped `ray_remote_args`."""

from __future__ import annotations

import pytest

from rayqueue.data import datasource
from rayqueue.errors import ConfigError


@pytest.fixture
def later_ray(monkeypatch) -> None:
    monkeypatch.setattr(datasource, "_RAY_OPTIONS", datasource._RAY_OPTIONS - {"ray_remote_args"})


@pytest.mark.parametrize(
    ("given", "passed"),
    [
        ({"ray_remote_args": None}, {}),
        ({"ray_remote_args": {"num_cpus": 2, "memory": 1}, "memory": 5}, {"num_cpus": 2, "memory": 5}),
        ({"ray_remote_args": {"num_cpus": 2}, "num_cpus": None}, {"num_cpus": 2}),
    ],
)
def test_remote_args_become_named_arguments(later_ray, given, passed):
    options = {**given, "cluster": "other"}
    assert datasource._take_ray_options(options) == passed
    assert options == {"cluster": "other"}


def test_option_without_a_parameter_is_passed_while_ray_accepts_it(monkeypatch):
    monkeypatch.setattr(datasource, "_RAY_OPTIONS", datasource._RAY_OPTIONS | {"ray_remote_args"})
    remote_args = {"num_cpus": 2, "max_retries": 1}
    for _ in range(2):  # A stream passes the same dict for each dataset.
        passed = datasource._take_ray_options({"ray_remote_args": remote_args})
        assert passed == {"num_cpus": 2, "ray_remote_args": {"max_retries": 1}}


def test_option_that_ray_would_ignore_is_rejected(later_ray):
    with pytest.raises(ConfigError):
        datasource._take_ray_options({"ray_remote_args": {"max_retries": 1}})
