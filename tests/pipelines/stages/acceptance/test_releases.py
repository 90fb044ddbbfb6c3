"""A version that replaces a running one is on trial, and the previous one can return."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
import ray

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.pipelines.stages.acceptance.support import NUMBERS, TIMEOUT, supervisors
from tests.support.cli_support import Cli
from tests.support.env import unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]

RESULTS = pa.schema({"n": pa.int64(), "model": pa.int64()})


def model(number, fails_on=lambda n: False):
    def score(batch):
        numbers = batch["n"].to_pylist()
        if any(map(fails_on, numbers)):
            raise ValueError(f"model {number} is broken")
        return {"n": numbers, "model": [number] * len(numbers)}

    return score


class Pipeline:
    """A named stage with its topics."""

    def __init__(self, env):
        self.env = env
        self.name = unique_name("release")
        self.source = env.topic(2, schema=NUMBERS)
        self.target = env.topic(schema=RESULTS)
        self.count = 0

    def deploy(self, function, version=None, **options):
        options = {"dead_letter_topic": f"{self.name}.dlq", "retry_delay": 0.01, **options}
        where = {"name": self.name, "num_cpus": 0, "bootstrap_servers": self.env.servers}
        return rayqueue.map_topic(function, self.source, self.target, version=version, **where, **options)

    def write(self, count):
        for partition in range(min(count, 2)):
            numbers = range(self.count + partition, self.count + count, 2)
            self.env.write_table(self.source, pa.table({"n": numbers}), partition=partition)
        self.count += count

    def status(self):
        return self.env.admin.describe_stage(self.name)

    def catch_up(self):
        """Returns the model of each record that has a result."""
        status = rayqueue.get_stage(self.name).wait(TIMEOUT, until_caught_up=True)
        results = sorted((message.value["n"], message.value["model"]) for message in self.env.read(self.target))
        assert len(dict(results)) == len(results) == self.count - status.dead_letters
        return [number for _, number in results]

    def wait_for_version(self, version):
        wait_until(lambda: (self.status().version, self.status().state) == (version, "running"), TIMEOUT)


@pytest.fixture
def pipeline(env):
    pipeline = Pipeline(env)
    yield pipeline
    env.admin.delete_stage(pipeline.name)
    wait_until(lambda: not supervisors(pipeline.name), TIMEOUT, "the end of all supervisors")


def model_with_outage(number, path):
    """Returns a function that cannot reach its service while a file exists, so that records wait."""
    score = model(number)

    def call(batch):
        if os.path.exists(path):
            raise ConnectionError("The service is down.")
        return score(batch)

    return call


BROKEN = {
    "misspelt column": lambda batch: {"n": batch["n"].to_pylist(), "modle": [2] * len(batch)},
    "exception": model(2, fails_on=lambda n: True),
    "crash": lambda batch: os._exit(1),
}


@pytest.mark.parametrize(
    ("fault", "records"),
    [
        ("misspelt column", 4),
        pytest.param("exception", 30, marks=pytest.mark.soak),
        pytest.param("crash", 4, marks=pytest.mark.soak),
    ],
)
def test_version_that_fails_on_waiting_records_raises_and_the_previous_one_continues(
    pipeline, tmp_path, fault, records
):
    outage = tmp_path / "outage"
    outage.touch()
    pipeline.deploy(model_with_outage(1, outage), "v1")
    pipeline.write(records)
    with pytest.raises(errors.StageFailed, match="'v1'"):
        pipeline.deploy(BROKEN[fault], "v2")
    assert pipeline.status().version == "v1"
    outage.unlink()
    assert pipeline.catch_up() == [1] * records
    status = pipeline.status()
    history = [(one["version"], one["has_failed_trial"]) for one in status.deployments]
    assert history == [("v1", False), ("v2", True), ("v1", False)]
    assert (status.reason, status.is_on_trial, status.previous_version) == ("", False, None)


def test_idle_version_that_fails_later_falls_back_although_its_supervisors_are_restarted(pipeline):
    pipeline.deploy(model(1), "v1")
    pipeline.deploy(BROKEN["exception"], "v2")
    broken = pipeline.deploy(BROKEN["exception"], "v3")
    found = rayqueue.get_stage(pipeline.name)
    status = pipeline.status()
    assert (status.version, status.is_on_trial, status.previous_version) == ("v3", True, "v1")
    for actor in supervisors(pipeline.name):
        ray.kill(ray.get_actor(**actor), no_restart=False)
    pipeline.write(3)
    pipeline.wait_for_version("v1")
    assert pipeline.catch_up() == [1] * 3
    assert "'v3'" in pipeline.status().reason
    assert "model 2 is broken" in pipeline.status().error
    assert (broken.status().state, found.status().state) == ("failed", "running")


@pytest.mark.soak
def test_version_whose_supervisor_is_lost_with_its_node_during_the_release_still_returns(pipeline):
    pipeline.deploy(model(1), "v1", concurrency=(0, 1), downscale_delay=0)
    wait_until(lambda: pipeline.status().workers == 0, TIMEOUT)
    (actor,) = supervisors(pipeline.name)
    pid = ray.get(ray.get_actor(**actor).__ray_call__.remote(lambda _: os.getpid()))
    os.kill(pid, signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        try:
            wait_until(lambda: pipeline.status().state == "not running", TIMEOUT)
            pipeline.write(2)
            release = pool.submit(pipeline.deploy, BROKEN["misspelt column"], "v2")
            wait_until(lambda: pipeline.status().version == "v2", TIMEOUT)
            assert pipeline.status().is_on_trial
            time.sleep(35)  # Ray needs about this time to notice the loss of a node.
        finally:
            os.kill(pid, signal.SIGKILL)
        assert isinstance(release.exception(), errors.StageFailed)
    pipeline.wait_for_version("v1")
    assert pipeline.catch_up() == [1, 1]


@pytest.mark.soak
def test_outage_during_a_trial_is_no_failure(pipeline, tmp_path):
    outage = tmp_path / "outage"
    outage.touch()
    pipeline.deploy(model_with_outage(1, outage), "v1")
    pipeline.write(4)
    pipeline.deploy(model_with_outage(2, outage), "v2")
    assert (pipeline.status().state, pipeline.status().is_on_trial) == ("retrying", True)
    outage.unlink()
    assert pipeline.catch_up() == [2] * 4
    wait_until(lambda: not pipeline.status().is_on_trial, TIMEOUT)


@pytest.mark.soak
def test_record_that_also_fails_in_the_previous_version_does_not_block_a_release(pipeline):
    pipeline.deploy(model(1, fails_on=lambda n: n == 2), "v1", dead_letter_topic=None)
    pipeline.write(2)
    pipeline.catch_up()
    pipeline.write(1)
    wait_until(lambda: pipeline.status().state == "retrying", TIMEOUT)
    pipeline.deploy(model(2, fails_on=lambda n: n == 2), "v2")
    assert pipeline.catch_up() == [1, 1]
    assert (pipeline.status().version, pipeline.status().dead_letters) == ("v2", 1)


def test_rollback_returns_to_the_previous_version_and_back(pipeline, env):
    first = pipeline.deploy(model(1), "v1")
    with pytest.raises(errors.ConfigError):
        first.rollback()
    first.scale(2)
    second = pipeline.deploy(model(2), "v2")
    assert first.wait(TIMEOUT).version == "v2"
    pipeline.write(2)
    pipeline.catch_up()
    wait_until(lambda: not pipeline.status().is_on_trial, TIMEOUT)
    status = second.rollback()
    assert (status.version, status.previous_version, status.concurrency) == ("v1", "v2", (2, 2))
    pipeline.write(2)
    pipeline.catch_up()
    cli = Cli(env.servers)
    assert json.loads(cli("stage", "rollback", pipeline.name, "--json").stdout)["version"] == "v2"
    pipeline.write(2)
    assert pipeline.catch_up() == [2, 2, 1, 1, 2, 2]
    assert "v2" in cli("stage", "list").stdout
    assert cli("stage", "describe", pipeline.name).stdout.count("v1") == 3


def test_empty_result_passes_no_trial_and_a_failed_one_keeps_the_way_back(pipeline):
    def misspelt_filter(batch):
        numbers = pa.array([n for n in batch["n"].to_pylist() if n == 2], pa.int64())
        return pa.table({"n": numbers, "modle": numbers})

    with pipeline.deploy(model(1), "v1"):
        stage = pipeline.deploy(model(2), "v2")
    pipeline.write(1)
    wait_until(lambda: not pipeline.status().is_on_trial, TIMEOUT)
    pipeline.deploy(misspelt_filter, "v3")
    pipeline.write(1)
    assert stage.wait(TIMEOUT, until_caught_up=True).is_on_trial
    pipeline.write(1)
    pipeline.wait_for_version("v2")
    assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 2
    assert stage.rollback().version == "v1"


@pytest.mark.soak
def test_rollback_to_a_version_that_cannot_start_changes_nothing(pipeline, tmp_path):
    weights = tmp_path / "weights"
    weights.touch()
    score = model(1)

    class Loaded:
        def __init__(self):
            weights.read_bytes()

        def __call__(self, batch):
            return score(batch)

    pipeline.deploy(Loaded, "v1")
    stage = pipeline.deploy(model(2), "v2")
    weights.unlink()
    with pytest.raises(errors.StageFailed, match="weights"):
        stage.rollback()
    assert (pipeline.status().version, pipeline.status().state) == ("v2", "running")
    weights.touch()
    assert stage.rollback().version == "v1"
    stage.stop()
    with pytest.raises(errors.ConfigError):
        stage.rollback()


@pytest.mark.parametrize(
    "flags",
    [pytest.param(fcntl.LOCK_EX, marks=pytest.mark.soak), fcntl.LOCK_EX | fcntl.LOCK_NB],
    ids=["waits", "raises"],
)
def test_version_that_needs_the_file_of_the_running_one_takes_over(pipeline, tmp_path, flags):
    if flags == fcntl.LOCK_EX and not os.path.exists("/proc/locks"):
        pytest.skip("Only /proc/locks shows a process that waits for a lock.")
    scores = {number: model(number) for number in (1, 2)}

    class Locking:
        def __init__(self, number):
            self.file = open(tmp_path / "database", "w")  # noqa: SIM115
            fcntl.flock(self.file, flags)
            self.score = scores[number]
            time.sleep(0.5)  # The model loads.

        def __call__(self, batch):
            return self.score(batch)

    pipeline.deploy(Locking, fn_constructor_args=[1])
    stage = pipeline.deploy(Locking, fn_constructor_args=[2])
    pipeline.write(2)
    pipeline.catch_up()
    stage.rollback()
    pipeline.write(2)
    assert pipeline.catch_up() == [2, 2, 1, 1]
