"""The connectors for Ray, as a user who has only the permissions that docs/security.md lists for them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import Acl, errors
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.datasets.writer import RowWriter, WriteTarget, task_producer_id
from rayqueue.pipelines.stages import deployment
from rayqueue.pipelines.stages.control.supervisor_handle import find_supervisors
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.testing import wait_until
from tests.common.security.support import TOKEN, SecureEnv
from tests.support.env import unique_name
from tests.support.stored_stage import StoredStage

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]

RECORDS = 5


def create_user(env: SecureEnv, transactional_prefix: str, *permissions: str) -> dict[str, object]:
    user = env.user(*permissions)
    env.admin.create_acls([Acl(user, "write", "transactional_id", transactional_prefix, pattern_type="prefixed")])
    return env.login(user)


def test_read_topic_and_an_atomic_write(env: SecureEnv) -> None:
    source, target = env.topic(RECORDS), env.topic()
    login = create_user(env, f"write-{target}-", f"read topic {source}", f"write topic {target}")
    dataset = rayqueue.read_topic(source, **login)
    assert rayqueue.write_topic(dataset, target, atomic=True, **login).records == RECORDS
    with pytest.raises(errors.AuthorizationError):
        rayqueue.read_topic(target, **login)
    with pytest.raises(errors.RayQueueError):
        rayqueue.write_topic(dataset, source, **login)
    assert env.admin.describe_topic(source).records == RECORDS


def test_retried_write_task_needs_to_read_the_topic(env: SecureEnv) -> None:
    topic = env.topic()

    def run_task(*permissions: str) -> int:
        with connect(env.login(env.user(*permissions))) as (client, connection):
            target = WriteTarget.of(client.topic(topic), connection)
        with RowWriter(target) as writer:
            return writer.write(task_producer_id(1, 0), lambda: [pa.table({"value": ["a"]})])

    assert run_task(f"write topic {topic}") == 1
    with pytest.raises(errors.WriteFailed):
        run_task(f"write topic {topic}")
    assert run_task(f"write topic {topic}", f"read topic {topic}") == 1


def test_stream_that_writes_its_datasets(env: SecureEnv) -> None:
    source, target, group = env.topic(RECORDS), env.topic(), unique_name("group")
    permissions = f"read topic {source}", f"read group {group}", f"write topic {target}"
    stream = rayqueue.stream_topic(source, group_id=group, **create_user(env, f"stream-{group}-", *permissions))
    for dataset in stream:
        assert stream.write(dataset, target).records == RECORDS
        stream.stop()


def test_stage(env: SecureEnv) -> None:
    source, target, group = env.topic(RECORDS), env.topic(), unique_name("group")
    login = create_user(env, f"stage.{group}.", f"read topic {source}", f"read group {group}", f"write topic {target}")
    options = {"group_id": group, "batch_format": "pyarrow", "num_cpus": 0}
    stage = rayqueue.map_topic(lambda batch: batch, source, target, **options, **login)
    try:
        wait_until(lambda: env.admin.describe_topic(target).records == RECORDS, 120)
    finally:
        stage.stop()


def test_stage_gets_the_token_of_the_environment(env: SecureEnv, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray's workers do not inherit the variable, because Ray is already running."""
    source, group = env.topic(RECORDS), unique_name("group")
    monkeypatch.setenv("RAYQUEUE_TOKEN", TOKEN)
    servers = env.cluster.bootstrap_servers
    with rayqueue.map_topic(
        lambda _: None, source, None, group_id=group, num_cpus=0, bootstrap_servers=servers
    ) as stage:
        stage.wait(120, until_caught_up=True)
    assert env.admin.describe_stage(group).records_in == RECORDS


def test_deployment_that_cannot_log_in_fails_and_leaves_no_actor(env: SecureEnv, monkeypatch) -> None:
    source, name = env.topic(), unique_name("sink")
    login = create_user(env, f"stage.{name}.", f"read topic {source}", f"read group {name}")
    create_supervisor = deployment._create_supervisor

    def create_with_an_old_password(spec: StageSpec, *arguments: object) -> object:
        return create_supervisor(replace(spec, connection={**spec.connection, "sasl_password": "old"}), *arguments)

    monkeypatch.setattr(deployment, "_create_supervisor", create_with_an_old_password)
    with pytest.raises(errors.StageFailed, match="AuthenticationError"):
        rayqueue.map_topic(lambda _: None, source, None, name=name, num_cpus=0, **login)
    wait_until(lambda: not find_supervisors(lambda supervisor: supervisor.name == name))


def test_name_of_a_stopped_stage_is_denied_to_another_user(env: SecureEnv, tmp_path: Path) -> None:
    source, target, name, group = env.topic(), env.topic(), unique_name("embed"), unique_name("group")
    StoredStage(env.superuser, name, env.topic(), "", name).report("stopped")
    login = create_user(env, f"stage.{group}.", f"read topic {source}", f"read group {group}", f"write topic {target}")
    env.admin.create_acls([Acl(login["sasl_username"], "all", "topic", group, pattern_type="prefixed")])
    with pytest.raises(errors.GroupAuthorizationFailed):
        rayqueue.map_topic(lambda batch: batch, source, target, name=name, group_id=group, **login)
    with pytest.raises(errors.GroupAuthorizationFailed):
        rayqueue.ingest_files(tmp_path, f"{group}.rows", name=name, group_id=group, **login)
    assert env.admin.describe_stage(name).group_id == name
