"""`map_topic` on Ray. Its workers connect to a cluster in this process."""

from __future__ import annotations

import asyncio
import ctypes
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pyarrow as pa
import pytest
import ray

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.pipelines.stages.acceptance.support import NUMBERS, TIMEOUT, numbers_topic, results, start, supervisors
from tests.support.cli_support import Cli, advised
from tests.support.env import Env, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]


def recording_class() -> type:
    """Returns a class that Ray pickles by value. Each instance leaves a file with the name of its process id."""

    class Model:
        def __init__(self, directory: str, delay_s: float = 0.0) -> None:
            Path(directory, str(os.getpid())).touch()
            self.delay_s = delay_s

        def __call__(self, batch: Any) -> Any:
            time.sleep(self.delay_s)
            return batch

    return Model


def deploy_from_script(env: Env, ray_address: str, arguments: str) -> str:
    """Calls `map_topic` in a process that then exits, and returns that process's output."""
    code = (
        f"import ray, rayqueue; ray.init({ray_address!r}); "
        f"rayqueue.map_topic({arguments}, num_cpus=0, bootstrap_servers={env.servers!r})"
    )
    script = subprocess.run([sys.executable, "-c", code], timeout=TIMEOUT, capture_output=True, text=True, check=False)
    assert script.returncode == 0, script.stderr
    return script.stdout + script.stderr


def test_invalid_arguments_are_rejected_before_any_actor_starts(env: Env) -> None:
    source, target = env.topic(), env.topic()
    invalid: list[dict[str, Any]] = [
        {"concurrency": (3, 2)},
        {"batch_format": "torch"},
        {"fn_constructor_args": [1]},
        {"enable_auto_commit": True},
        {"dead_letter_topic": source},
        {"ray_remote_args": {"unknown": 1}},
        {"acks": 1},
        {"max_restarts": 1},
        {"group_id": None},
        {"batch_timeout": 0},
        {"retry_exceptions": ["ConnectionError"]},
        {"max_consecutive_failures": 0},
        {"max_batches_in_flight": 2},
        {"fn_args": [threading.Lock()]},
        {"fn_args": {"ada": "Rome"}},
        {"on_tombstone": "drop"},
        {"batch_wait_timeout": -1},
        {"retry_timeout": "soon"},
    ]
    for options in invalid:
        with pytest.raises(errors.ConfigError):
            start(env, len, source, target, **options)
    for targets in ([], [target, target], {target}, [f"{number}{'x' * 200}" for number in range(6)]):
        with pytest.raises(errors.ConfigError):
            start(env, len, source, targets)
    with pytest.raises(errors.ConfigError):
        start(env, len, source, None, keep_key_and_headers=True)
    with pytest.raises(errors.ConfigError, match="Ray rejects"):
        start(env, len, source, target, accelerator_type=1)
    with pytest.raises(errors.UnknownTopicOrPartition):
        start(env, len, source, "missing")

    class Unloadable:
        def __reduce__(self) -> Any:
            return __import__, ("module_that_only_the_driver_has",)

    with pytest.raises(errors.ConfigError):
        start(env, len, source, target, fn_args=[Unloadable(), ray.put(1)])
    env.admin.create_queue(queue := unique_name("queue"))
    with pytest.raises(errors.ConfigError):
        start(env, len, source, queue)
    with pytest.raises(errors.StageNotFound):
        rayqueue.get_stage("missing")
    assert source not in [stage.source for stage in env.admin.list_stages()]


def test_idle_stage_has_no_worker_until_records_letters_or_a_rewind_arrive(env: Env, tmp_path: Path) -> None:
    source, target = numbers_topic(env, 1, 0), env.topic(schema=NUMBERS)

    def function(batch: pa.Table) -> pa.Table:
        if 1 in batch["n"].to_pylist() and not (tmp_path / "repaired").exists():
            raise ValueError
        return batch

    def results_when_idle() -> list[int]:
        group = stage.wait(TIMEOUT, until_caught_up=True).group_id
        wait_until(lambda: not (status := stage.status()).workers + status.pending_workers, TIMEOUT, "no workers")
        assert stage.wait(TIMEOUT, until_caught_up=True).state == env.admin.describe_stage(group).state == "running"
        return results(env, target)

    producer = env.producer(transactional_id=unique_name("writer"))
    producer.init_transactions()
    options = {"concurrency": (0, 1), "downscale_delay": 0, "max_retries": 0, "dead_letter_topic": env.topic()}
    with start(env, function, source, target, **options) as stage:
        assert results_when_idle() == []
        for end, expected in ((producer.abort_transaction, []), (producer.commit_transaction, [0, 2])):
            producer.begin_transaction()
            producer.produce_batch(source, pa.table({"n": range(3)})).result()
            end()
            assert results_when_idle() == expected
        (tmp_path / "repaired").touch()
        env.admin.resend_dead_letters(stage.status().group_id)
        assert results_when_idle() == [0, 2, 1]
        env.admin.reset_group_offsets(stage.status().group_id, to="earliest")
        assert results_when_idle() == [0, 2, 1, 0, 1, 2]


def test_stage_scales_with_its_lag_and_keeps_the_order(env: Env, tmp_path: Path) -> None:
    source, target = numbers_topic(env, 2, 100_000), env.topic(2, schema=NUMBERS)
    options = {"fn_constructor_args": [str(tmp_path), 0.02], "batch_size": 10, "group_id": unique_name("stage")}
    with start(env, recording_class(), source, target, concurrency=(1, 4), **options) as stage:
        wait_until(lambda: stage.status().workers == 2, TIMEOUT, "the second worker")
        status = stage.stop()
    assert (status.state, status.restarts, len(list(tmp_path.iterdir()))) == ("stopped", 0, 2)
    assert 0 < status.records_in == status.records_out == len(results(env, target))

    with start(env, lambda batch: batch, source, target, group_id=options["group_id"], batch_format="pandas") as stage:
        assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 100_000
    for partition in range(2):
        received = [message.value["n"] for message in env.read(target) if message.partition == partition]
        assert received == list(range(partition, 100_000, 2))


def test_detached_stage_outlives_its_driver(env: Env, ray_address: str) -> None:
    source, target, name = numbers_topic(env, 1, 10), env.topic(schema=NUMBERS), unique_name("stage")
    function = "lambda batch: {'n': batch['n'].repeat(2)}"
    arguments = f"{function}, {source!r}, {target!r}, group_id={name!r}, name={name!r}, batch_format='numpy'"
    deploy_from_script(env, ray_address, arguments)
    with rayqueue.get_stage(name) as stage:
        with pytest.raises(errors.ConfigError):
            start(env, len, source, target, name=name)
        assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 20
        cli = Cli(env.servers)
        assert [cli.json("stage", "describe", name)[key] for key in ("state", "records_out")] == ["running", 20]
        assert cli.json("stage", "stop", name)["state"] == env.admin.describe_stage(name).state == "stopped"
    assert Counter(results(env, target)) == dict.fromkeys(range(10), 2)


def test_first_deployment_that_fails_raises_and_leaves_only_its_reason(env: Env) -> None:
    source, target, name = numbers_topic(env, 1, 10), env.topic(schema=NUMBERS), unique_name("stage")
    env.admin.alter_topic_config(source, {"max.message.bytes": 60 << 20})
    options = {"name": name, "fn_constructor_args": ["/missing"], "dead_letter_topic": unique_name("dlq")}
    with pytest.raises(errors.StageFailed, match="FileNotFoundError"):
        start(env, recording_class(), source, target, **options)
    stored = env.admin.describe_stage(name)
    assert (stored.state, stored.records_in, supervisors(name)) == ("failed", 0, [])
    assert "FileNotFoundError" in stored.reason and "Traceback" in stored.error
    limit = env.admin.describe_topic_config(stored.dead_letter_topic)["max.message.bytes"]
    assert limit.value == env.admin.describe_cluster_config()["socket.request.max.bytes"].value


def test_broken_deployment_raises_and_leaves_the_working_one_alone(env: Env, tmp_path: Path) -> None:
    source, target, name = numbers_topic(env, 1, 10), env.topic(schema=NUMBERS), unique_name("stage")
    deploy = partial(start, env, recording_class(), source, target, name=name, group_id=None)
    with deploy(fn_constructor_args=[str(tmp_path)]) as stage:
        stage.wait(TIMEOUT, until_caught_up=True)
        entry = env.admin.describe_group(name).stored_stage.entry
        with pytest.raises(errors.StageFailed, match="FileNotFoundError"):
            deploy(fn_constructor_args=["/missing"])
        env.write_table(source, pa.table({"n": [10]}), partition=0)
        assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 11
        assert env.admin.describe_group(name).stored_stage.entry == entry
        assert (len(supervisors(name)), len(list(tmp_path.iterdir()))) == (1, 1)


def all_cpus() -> float:
    """Returns the CPUs with which one worker leaves no room for another."""
    return ray.cluster_resources()["CPU"]


def gated_class() -> type:
    """Returns a class whose constructor waits for a file, and then does what the file says. It negates its input."""

    class Gated:
        def __init__(self, gate: str) -> None:
            Path(f"{gate}.reached").touch()
            while not os.path.exists(gate):
                time.sleep(0.05)
            match Path(gate).read_text():
                case "outage":
                    raise ConnectionError("The model's server is down.")
                case "broken":
                    raise ValueError("The model is broken.")
                case "crash":
                    os.kill(os.getpid(), signal.SIGKILL)

        def __call__(self, batch: Any) -> Any:
            return {"n": [-number for number in batch["n"].to_pylist()]}

    return Gated


def set_gate(gate: Path, text: str) -> None:
    gate.with_suffix(".new").write_text(text)
    gate.with_suffix(".new").replace(gate)


class Redeployment:
    """A stage that copies its source, and the deployments of `gated_class` that try to replace it."""

    def __init__(self, env: Env, directory: Path, num_cpus: float) -> None:
        self.name = unique_name("stage")
        self.gate = directory / "gate"
        self._env = env
        self._source = env.topic(schema=NUMBERS)
        self._target = env.topic(schema=NUMBERS)
        self._options = {"name": self.name, "group_id": None, "num_cpus": num_cpus}
        self._records = 0
        self.old = start(env, lambda batch: batch, self._source, self._target, **self._options)

    def deploy(self, **options: Any) -> rayqueue.Stage:
        options = {**self._options, "fn_constructor_args": [str(self.gate)], **options}
        return start(self._env, gated_class(), self._source, self._target, **options)

    def launch_script(self, ray_address: str, is_named: bool) -> subprocess.Popen[bytes]:
        """Starts a process that calls `map_topic`, and returns when the new worker runs the constructor."""
        options = {**self._options, "group_id": self.name, "name": self.name if is_named else None}
        options |= {"fn_constructor_args": [str(self.gate)], "bootstrap_servers": self._env.servers}
        call = partial(rayqueue.map_topic, gated_class(), self._source, self._target, **options)
        code = f"import pickle, ray; ray.init({ray_address!r}); pickle.loads({ray.cloudpickle.dumps(call)!r})()"
        script = subprocess.Popen([sys.executable, "-c", code])
        wait_until(Path(f"{self.gate}.reached").exists, TIMEOUT, "the constructor")
        return script

    def working_version(self) -> str:
        """Writes a record, and returns which version has processed it."""
        self._records += 1
        self._env.write_table(self._source, pa.table({"n": [self._records]}), partition=0)
        wait_until(lambda: len(results(self._env, self._target)) >= self._records, TIMEOUT, "the result")
        numbers = results(self._env, self._target)
        assert list(map(abs, numbers)) == list(range(1, self._records + 1))
        return "old" if numbers[-1] > 0 else "new"

    def wait_for_outcome(self, version: str) -> None:
        """Waits until no other version can take over. The supervisor of the old one stays as the way back."""
        if version == "new":
            wait_until(lambda: len(self._env.admin.describe_stage(self.name).deployments) == 2, TIMEOUT, "the new one")
        count = 2 if version == "new" else 1
        wait_until(lambda: len(supervisors(self.name)) == count, TIMEOUT, "the end of the other supervisor")

    def close(self) -> None:
        self.old.stop(timeout=0)


def test_only_worker_makes_way_for_a_deployment_and_returns_after_its_failure(env: Env, tmp_path: Path) -> None:
    with closing(Redeployment(env, tmp_path, all_cpus())) as stage:
        set_gate(stage.gate, "broken")
        with pytest.raises(errors.StageFailed, match="ValueError"):
            stage.deploy()
        assert stage.working_version() == "old"
        set_gate(stage.gate, "works")
        new = stage.deploy()
        assert (stage.working_version(), len(supervisors(stage.name))) == ("new", 2)
        assert new.status().restarts == 0


@pytest.mark.soak
def test_deployment_whose_workers_die_while_they_start_raises(env: Env, tmp_path: Path) -> None:
    with closing(Redeployment(env, tmp_path, 0)) as stage:
        set_gate(stage.gate, "crash")
        with pytest.raises(errors.StageFailed):
            stage.deploy()
        assert (stage.working_version(), len(supervisors(stage.name))) == ("old", 1)


@pytest.mark.soak
@pytest.mark.parametrize("outcome", ["works", "broken"])
def test_deployment_that_waits_for_a_service_returns_and_continues(env: Env, tmp_path: Path, outcome: str) -> None:
    with closing(Redeployment(env, tmp_path, 0)) as stage:
        set_gate(stage.gate, "outage")
        new = stage.deploy()
        assert (new.status().state, stage.working_version()) == ("retrying", "old")
        wait_until(lambda: "ConnectionError" in env.admin.describe_stage(stage.name).reason, TIMEOUT, "the note")
        set_gate(stage.gate, outcome)
        stage.wait_for_outcome("new" if outcome == "works" else "old")
        if outcome == "works":
            assert stage.working_version() == "new"
        else:
            with pytest.raises(errors.StageFailed, match="ValueError"):
                new.wait(TIMEOUT)
            status = stage.old.status()
            assert (status.state, stage.working_version()) == ("running", "old")
            assert "ValueError" in status.reason and "Traceback" in status.error


@pytest.mark.soak
def test_deployment_that_waits_for_a_service_returns_the_only_worker(env: Env, tmp_path: Path) -> None:
    with closing(Redeployment(env, tmp_path, all_cpus())) as stage:
        set_gate(stage.gate, "outage")
        stage.deploy()
        assert stage.working_version() == "old"


@pytest.mark.soak
def test_deployment_that_waits_for_resources_ends_with_a_later_command(env: Env, tmp_path: Path) -> None:
    with closing(Redeployment(env, tmp_path, 0)) as stage:
        set_gate(stage.gate, "works")
        waiting = stage.deploy(resources={"missing": 1})
        assert (waiting.status().state, stage.working_version()) == ("waiting", "old")
        stage.deploy()
        stage.wait_for_outcome("new")
        assert stage.working_version() == "new"
        stage.deploy(resources={"missing": 1})
        env.admin.stop_stage(stage.name)
        wait_until(lambda: not supervisors(stage.name), TIMEOUT, "the end of all supervisors")
        assert env.admin.describe_stage(stage.name).state == "stopped"


@pytest.mark.soak
@pytest.mark.parametrize(
    ("end", "is_named", "outcome", "version"),
    [
        (signal.SIGINT, True, None, "old"),
        (signal.SIGKILL, False, None, "old"),
        (signal.SIGKILL, True, "broken", "old"),
        (signal.SIGKILL, True, "works", "new"),
    ],
)
def test_end_of_the_deploying_script_leaves_a_working_stage(
    env: Env, ray_address: str, tmp_path: Path, end: int, is_named: bool, outcome: str | None, version: str
) -> None:
    with closing(Redeployment(env, tmp_path, all_cpus())) as stage:
        with stage.launch_script(ray_address, is_named) as script:
            script.send_signal(end)
        if outcome is not None:
            set_gate(stage.gate, outcome)
        stage.wait_for_outcome(version)
        assert stage.working_version() == version


def meeting_function(directory: Path, dying: bool = False) -> Callable[[pa.Table], pa.Table]:
    """Returns a function that logs each call with its process. A call takes a while until two processes have called.

    With `dying`, the first call of the second process kills that process.
    """

    def function(batch: pa.Table) -> pa.Table:
        with (directory / "calls").open("a") as calls:
            calls.write(f"{os.getpid()} {batch['n'][0].as_py()}\n")
        callers = [line.split()[0] for line in (directory / "calls").read_text().splitlines()]
        if dying and callers[0] != str(os.getpid()) and not (directory / "has-died").exists():
            (directory / "has-died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.2 if len(set(callers)) < 2 else random.uniform(0, 0.01))
        return batch

    return function


def logged_calls(directory: Path) -> list[tuple[int, ...]]:
    """Returns the process and the first number of each call of `meeting_function`."""
    return [tuple(map(int, line.split())) for line in (directory / "calls").read_text().splitlines()]


def test_unordered_calls_scale_beyond_one_partition_and_keep_the_results_in_order(env: Env, tmp_path: Path) -> None:
    source, target = numbers_topic(env, 1, 2000), env.topic(schema=NUMBERS)
    options = {"ordered_calls": False, "concurrency": (1, 2), "batch_size": 4}
    with start(env, meeting_function(tmp_path), source, target, **options) as stage:
        status = stage.wait(TIMEOUT, until_caught_up=True)
    assert results(env, target) == list(range(2000))
    assert len({pid for pid, _ in logged_calls(tmp_path)}) == 2
    assert (status.reason, status.restarts) == ("", 0)
    assert 0 < status.busy_fraction <= 1 and 1 <= status.mean_batch_size <= 4


@pytest.mark.soak
def test_death_of_a_worker_that_runs_the_batch_of_another_repeats_only_that_call(env: Env, tmp_path: Path) -> None:
    source, target = env.topic(schema=NUMBERS), env.topic(schema=NUMBERS)
    options = {"ordered_calls": False, "batch_size": 1}
    with start(env, meeting_function(tmp_path, dying=True), source, target, **options) as stage:
        env.write_table(source, pa.table({"n": range(500)}), partition=0)
        wait_until(lambda: stage.status().records_in, TIMEOUT, "the first worker to own the partition")
        stage.scale(2)
        stage.wait(TIMEOUT, until_caught_up=True)
        wait_until(lambda: stage.status().restarts == 1, TIMEOUT, "the death")
    assert results(env, target) == list(range(500))
    calls = logged_calls(tmp_path)
    lost = next(number for pid, number in calls if pid != calls[0][0])
    assert Counter(number for _, number in calls) == Counter([*range(500), lost])


def test_stage_is_replaced_scaled_and_deleted(env: Env, tmp_path: Path) -> None:
    source, target, name = numbers_topic(env, 2, 10), env.topic(2, schema=NUMBERS), unique_name("stage")
    with start(env, lambda batch: batch, source, target, name=name) as first:
        group = first.wait(TIMEOUT, until_caught_up=True).group_id
        with pytest.raises(errors.ConfigError):
            start(env, len, env.topic(), target, name=name, group_id=None)

        def deploy(_: int) -> rayqueue.Stage:
            options = {"name": name, "group_id": group, "fn_constructor_args": [str(tmp_path)]}
            return start(env, recording_class(), source, target, **options)

        with ThreadPoolExecutor(2) as pool:
            stage, _ = pool.map(deploy, range(2))
        assert first.wait(TIMEOUT).group_id == group
    env.write_table(source, pa.table({"n": range(10, 20)}), partition=0)
    assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 20
    wait_until(lambda: env.admin.describe_stage(name).workers == 1, TIMEOUT, "one worker")

    def live_workers() -> set[str]:
        return {path.name for path in tmp_path.iterdir() if psutil.pid_exists(int(path.name))}

    loaded = wait_until(lambda: len(workers := live_workers()) == 1 and workers, TIMEOUT, "the end of other workers")
    with pytest.raises(errors.ConfigError):
        stage.scale(10**12)
    first.scale(2)
    wait_until(lambda: stage.status().workers == 2, TIMEOUT, "the second worker")
    assert loaded < live_workers()
    assert sorted(results(env, target)) == list(range(20))

    stage.delete()
    for call in (stage.status, partial(rayqueue.get_stage, name), partial(env.admin.describe_group, group)):
        with pytest.raises((errors.StageNotFound, errors.GroupNotFound)):
            call()


def test_call_that_holds_the_gil_beyond_the_session_finishes_once(env: Env, tmp_path: Path) -> None:
    source, target = numbers_topic(env, 1, 3), env.topic(schema=NUMBERS)

    def function(batch: pa.Table) -> pa.Table:
        number = batch["n"][0].as_py()
        with (tmp_path / "calls").open("a") as calls:
            calls.write(str(number))
        if number == 1:
            ctypes.PyDLL(None).sleep(12)
        return batch

    options = {"batch_size": 1, "session_timeout_ms": 8_000, "transaction_timeout_ms": 5_000, "commit_interval": 1}
    with start(env, function, source, target, **options) as stage:
        assert stage.wait(TIMEOUT, until_caught_up=True).restarts == 0
    assert ((tmp_path / "calls").read_text(), results(env, target)) == ("012", [0, 1, 2])


@pytest.mark.soak
@pytest.mark.parametrize("holds_gil", [False, True])
def test_call_that_exceeds_the_timeout_gets_its_worker_replaced(env: Env, tmp_path: Path, holds_gil: bool) -> None:
    source, target = numbers_topic(env, 1, 3), env.topic(schema=NUMBERS)

    def function(batch: pa.Table) -> pa.Table:
        if not (marker := tmp_path / "has-hung").exists():
            marker.touch()
            (ctypes.PyDLL(None) if holds_gil else time).sleep(600)
        return batch

    with start(env, function, source, target, batch_timeout="1s") as stage:
        status = stage.wait(TIMEOUT, until_caught_up=True)
    assert (status.restarts, results(env, target)) == (1, [0, 1, 2])
    assert "batch_timeout" in status.error


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_record_whose_call_always_hangs_becomes_a_dead_letter(env: Env) -> None:
    source, target, dead = numbers_topic(env, 1, 20), env.topic(schema=NUMBERS), unique_name("dlq")

    async def function(batch: pa.Table) -> pa.Table:
        await asyncio.sleep(600 if 7 in batch["n"].to_pylist() else 0)
        return batch

    options = {"dead_letter_topic": dead, "batch_size": 4, "max_batches_in_flight": 3, "batch_timeout": 1}
    with start(env, function, source, target, **options) as stage:
        assert stage.wait(500, until_caught_up=True).dead_letters == 1
    assert results(env, target) == [number for number in range(20) if number != 7]


@pytest.mark.soak
def test_faulty_function_in_two_workers_fails_the_stage_without_letters(env: Env) -> None:
    source, target, dead = env.topic(2, schema=NUMBERS), env.topic(schema=NUMBERS), unique_name("dlq")
    options = {"dead_letter_topic": dead, "concurrency": 2, "max_consecutive_failures": 10}
    with start(env, lambda _: 1 / 0, source, target, **options) as stage:
        group = stage.status().group_id

        def owners() -> set[str]:
            return {offset.member_id for offset in env.admin.describe_group(group).offsets} - {""}

        wait_until(lambda: len(owners()) == 2, TIMEOUT, "both workers")
        for partition in range(2):
            env.write_table(source, pa.table({"n": range(50)}), partition=partition)
        with pytest.raises(errors.StageFailed):
            stage.wait(TIMEOUT)
    assert env.read(dead) == []


def test_record_that_breaks_its_process_is_the_only_letter_although_a_replacement_fails_to_start(
    env: Env, tmp_path: Path
) -> None:
    class Model:
        def __init__(self) -> None:
            (tmp_path / str(os.getpid())).touch()
            if len(list(tmp_path.iterdir())) == 2:
                raise RuntimeError("The device is busy.")

        def __call__(self, batch: pa.Table) -> pa.Table:
            if "DEVICE_IS_BROKEN" in os.environ:
                raise RuntimeError("The device has failed.")
            if 13 in batch["n"].to_pylist():
                os.environ["DEVICE_IS_BROKEN"] = "1"
                raise IndexError("The token is unknown.")
            return batch

    source, target = numbers_topic(env, 1, 40), env.topic(schema=NUMBERS)
    with start(env, Model, source, target, dead_letter_topic=unique_name("dlq"), batch_size=8, max_retries=1) as stage:
        wait_until(lambda: stage.status().state == "retrying", TIMEOUT, "the report of the replacement")
        status = stage.wait(TIMEOUT, until_caught_up=True)
        (letter,) = env.admin.list_dead_letters(status.group_id)
    assert letter.error.startswith("IndexError")
    assert results(env, target) == [number for number in range(40) if number != 13]


@pytest.mark.soak
def test_supervisor_with_a_large_argument_is_restarted_after_its_driver_has_exited(env: Env, ray_address: str) -> None:
    source, target, name = numbers_topic(env, 1, 10), env.topic(schema=NUMBERS), unique_name("stage")
    arguments = f"lambda batch, _: batch, {source!r}, {target!r}, name={name!r}, fn_args=[bytes(10**6)]"
    assert "max_restarts" not in deploy_from_script(env, ray_address, arguments)
    with rayqueue.get_stage(name) as stage:
        stage.wait(TIMEOUT, until_caught_up=True)
        (worker,) = env.admin.describe_group(name).members
        supervisor = ray.get_actor(**supervisors(name)[0])
        os.kill(ray.get(supervisor.__ray_call__.remote(lambda _: os.getpid())), signal.SIGKILL)

        def has_left() -> bool:  # Its successor can join first, so the group may never be empty.
            return worker.member_id not in [member.member_id for member in env.admin.describe_group(name).members]

        wait_until(has_left, TIMEOUT, "the end of the worker")
        env.write_table(source, pa.table({"n": [10]}), partition=0)
        assert stage.wait(TIMEOUT, until_caught_up=True).records_out == 11


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_record_that_kills_its_worker_becomes_a_dead_letter(env: Env) -> None:
    source, target, dead = numbers_topic(env, 1, 100), env.topic(schema=NUMBERS), unique_name("dlq")

    def crash(batch: pa.Table) -> pa.Table:
        if 42 in batch["n"].to_pylist():
            os.kill(os.getpid(), signal.SIGKILL)
        return batch

    with start(env, crash, source, target, dead_letter_topic=dead, batch_size=16) as stage:
        status = stage.wait(500, until_caught_up=True)
    assert (status.dead_letters, [message.value for message in env.read(dead)]) == (1, [b'{"n":42}'])
    assert results(env, target) == [number for number in range(100) if number != 42]


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_every_input_appears_once_after_fifty_kills(start_cluster: Callable[..., Env], tmp_path: Path) -> None:
    env, choices = start_cluster(brokers=3), random.Random(1)
    source, target = env.topic(4, schema=NUMBERS), env.topic(4, schema=NUMBERS)
    options = {"fn_constructor_args": [str(tmp_path), 0.01], "batch_size": 20, "concurrency": 2}

    def kill_actor(class_name: str) -> None:
        """Kills a random actor of the Ray instance that this process has started."""
        candidates = []
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                candidates += [process] if class_name in " ".join(process.cmdline()) else []
        choices.choice(candidates).kill()

    def kill_broker() -> None:
        broker = choices.randrange(3)
        env.cluster.kill_broker(broker)
        env.cluster.start_broker(broker)
        env.wait_for_isr(target)

    count, kills = 0, [partial(kill_actor, "StageWorkerActor"), partial(kill_actor, "StageSupervisor"), kill_broker]
    with start(env, recording_class(), source, target, **options) as stage:
        for kill in choices.choices(kills, [6, 1, 3], k=50):
            wait_until(lambda: stage.status().workers == 2, TIMEOUT, "both workers")
            before = stage.status().records_in
            for partition in range(4):
                env.write_table(source, pa.table({"n": range(count, count + 2000)}), partition=partition)
                count += 2000
            wait_until(lambda before=before: stage.status().records_in > before, TIMEOUT, "progress")
            kill()
        status = stage.wait(600, until_caught_up=True)
    assert sorted(results(env, target)) == list(range(count))
    assert status.records_in == status.records_out == count
    assert len(list(tmp_path.iterdir())) > 25


HEALTHY_SCRIPT = """
import sys, ray, rayqueue
ray.init(sys.argv[1])
with rayqueue.start("quiet", data_dir=sys.argv[2], config={"console.enable": False}):
    with rayqueue.AdminClient(cluster="quiet") as admin:
        for topic in ("in", "out"):
            admin.create_topic(topic)
    with rayqueue.map_topic(lambda batch: batch, "in", "out", name="quiet", num_cpus=0, cluster="quiet") as stage:
        stage.wait(until_caught_up=True)
"""


@pytest.mark.soak
def test_actors_of_a_healthy_stage_print_nothing(ray_address: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", HEALTHY_SCRIPT, ray_address, str(tmp_path)]
    script = subprocess.run(command, check=True, timeout=2 * TIMEOUT, capture_output=True, text=True)
    assert [line for line in (script.stdout + script.stderr).splitlines() if "(Stage" in line] == []


def test_pipeline_is_paused_repaired_and_replayed(env: Env, tmp_path: Path) -> None:
    source, middle, target = numbers_topic(env, 1, 2), env.topic(schema=NUMBERS), env.topic(schema=NUMBERS)
    name = unique_name("stage")
    options = {"name": name, "group_id": name, "dead_letter_topic": env.topic(), "max_retries": 0}
    stage = start(env, lambda batch: 1 / 0 if 1 in batch["n"].to_pylist() else batch, source, middle, **options)
    try:
        assert stage.wait(TIMEOUT, until_caught_up=True).waiting_dead_letters == 1
        assert stage.pause().state == "paused"
        env.write_table(source, pa.table({"n": [2]}))
        stage = start(env, recording_class(), source, middle, fn_constructor_args=[str(tmp_path)], **options)
        assert (stage.status().state, stage.status().workers, results(env, middle)) == ("paused", 0, [0])
        assert [(one["function"], one["offsets"]) for one in stage.status().deployments] == [
            ("<lambda>", [0]),
            ("Model", [2]),
        ]
        # A plain commit stands for the seek of a Kafka client, after which the supervisor must count the letters.
        with rayqueue.Consumer(bootstrap_servers=env.servers, group_id=name) as consumer:
            consumer.commit(offsets=[rayqueue.TopicPartition(source, 0, 2)])
        stage.resume()
        assert stage.wait(TIMEOUT, until_caught_up=True).waiting_dead_letters == 1
        with start(env, lambda batch: time.sleep(1) or batch, middle, target):
            stage.replay(deployment=1)
            assert stage.wait(TIMEOUT, until_caught_up=True, downstream=True).waiting_dead_letters == 0
            assert results(env, target) == [0, 2, 0, 1, 2]
            stage.replay(deployment=1, until_deployment=2)
            env.write_table(source, pa.table({"n": [3]}))
            stage.wait(TIMEOUT, until_caught_up=True, downstream=True)
            assert results(env, target)[5:] == [0, 1, 3]
    finally:
        stage.delete()


def test_advice_lets_two_stages_take_turns_on_one_resource(env: Env, tmp_path: Path) -> None:
    cli = Cli(env.servers)
    repaired = tmp_path / "repaired"
    source = env.topic(schema=NUMBERS)
    buffer = env.topic(schema=NUMBERS, config={"retention.records": 3})
    target = env.topic(schema=NUMBERS)
    reader_name, writer_name = unique_name("reader"), unique_name("writer")
    shared = {"resources": {"node:__internal_head__": 0.6}, "downscale_delay": 1}
    reading = {"name": reader_name, "concurrency": (0, 1), "dead_letter_topic": env.topic(), "max_retries": 0}

    def model(batch: pa.Table) -> pa.Table:
        assert repaired.exists() or 1 not in batch["n"].to_pylist()
        return batch

    def advice(name: str) -> dict[str, list[str]]:
        return advised(cli("stage", "describe", name).stdout)

    with start(env, model, buffer, target, **reading, **shared) as reader:
        wait_until(lambda: not reader.status().workers, TIMEOUT, "the reader to free the resource")
        with start(env, lambda batch: batch, source, buffer, name=writer_name, **shared) as writer:
            env.write_table(source, pa.table({"n": range(5)}))
            wait_until(lambda: reader.status().state == "waiting", TIMEOUT, "the reader to wait")
            env.write_table(source, pa.table({"n": [5]}))
            command = wait_until(lambda: advice(writer_name).get("scale"), TIMEOUT, "the advice")
            assert advised(env.admin.describe_health())["scale"] == [*command, "-b", env.servers]
            cli(*command)
            wait_until(lambda: sorted(results(env, target)) == [0, 2, 3, 4, 5], TIMEOUT, "the results")
            wait_until(lambda: not advice(writer_name), TIMEOUT, "the end of the finding")

            env.admin.alter_topic_schema(source, add={"tip": int})
            wait_until(lambda: "tip" in env.admin.describe_stage(writer_name).reason, TIMEOUT, "the new column")
            assert not writer.status().workers

        reader.pause()
        repaired.touch()
        for verb in ("resend", "resume"):
            cli(*advice(reader_name)[verb], input="y\n")
        wait_until(lambda: 1 in results(env, target) and not advice(reader_name), TIMEOUT, "the resent record")
