"""No text or number that a client has stored breaks the status, the console or the metrics.

`docs/development/invariants.md` lists the places where these views decode what a client has written.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

import rayqueue
from rayqueue import TopicPartition
from rayqueue.common.protocol import share
from rayqueue.common.protocol.ledger import FILE_PREFIX, RETRY_PREFIX
from rayqueue.common.protocol.stages import Deployment, StageActivity, StageReport
from tests.console.monitored import Monitored, monitored_cluster
from tests.console.support import Api
from tests.support.cli_support import FAILURE, Cli
from tests.support.stored_stage import StoredStage

pytestmark = pytest.mark.slow

LARGEST = 2**63 - 1
NESTED = "[" * 1500 + "]" * 1500
TEXT = "{x} %s \x1b[2J\n\"'`\\ \0 \u202e"
STAGE = '{"type":"rayqueue.stage",'
STREAM = '{"type":"rayqueue.stream",'
FIGURES = ["records_in", "records_out", "dead_letters", "resent", "lag", "missed", "failed_files", "changed_files"]


def progress(**fields: object) -> str:
    return STAGE + json.dumps({"target": "", **fields})[1:]


IMPLAUSIBLE = [
    f'{STAGE}"target":"","x":{NESTED}}}',
    f'{STAGE}"target":"\\ud800"}}',
    STAGE,
    *(progress(**{figure: number}) for figure in FIGURES[::3] for number in (10**400, -1, 1e308)),
]
METADATA = [
    *IMPLAUSIBLE,
    f'{STREAM}"x":{NESTED}}}',
    STREAM + json.dumps({"error": TEXT, "started": TEXT})[1:],
    "begun: dataset " + "9" * 4000,
    progress(**dict.fromkeys(FIGURES, LARGEST), name=TEXT, error=TEXT),
    progress(**dict.fromkeys(FIGURES, LARGEST), origin=TEXT, target=TEXT + ",," * 500),
    progress(**dict.fromkeys(FIGURES, LARGEST), origin="kafka://"),
]


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Monitored]:
    yield from monitored_cluster(tmp_path_factory.mktemp("cluster"))


def commit(env: Monitored, group: str, topic: str, offset: int, metadata: str) -> None:
    with rayqueue.Consumer(env.servers, group_id=group, enable_auto_commit=False) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        consumer.commit(offsets=[TopicPartition(topic, 0, offset, metadata=metadata)])
        assert consumer.committed([(topic, 0)])[0].metadata == metadata


def assert_views_work(env: Monitored, groups: list[str], exit_status: int = FAILURE) -> None:
    env.sample_when(lambda sample: sample.groups.keys() >= set(groups))
    assert env.scrape().value("rayqueue_healthy") == (not exit_status)
    api = Api(env.cluster.console_url)
    stages = {stage.group_id for stage in env.admin.list_stages()}
    pages = [api.get(f"/api/{page}") for page in ("overview", "topics", "groups", "stages", "pipeline", "transactions")]
    pages += [api.get("/api/group", id=group) for group in groups]
    pages += [api.get("/api/stage", id=group) for group in groups if group in stages]
    assert [page.body for page in pages if page.status != 200] == []
    cli = Cli(env.cluster.bootstrap_servers)
    assert not cli.json("status", status=exit_status)["groups_error"]
    printed = [cli(*command, status=exit_status) for command in (["status", "--verbose"], ["doctor"])]
    printed += [cli(noun, "list") for noun in ("stage", "group", "transaction")]
    printed += [
        cli(noun, "describe", groups[-1]) for noun in (["group", "stage"] if groups[-1] in stages else ["group"])
    ]
    assert [line for result in printed for line in result.stdout.split("\n") if not line.isprintable()] == []


def test_metadata_of_offsets_and_timestamps_of_records(env: Monitored) -> None:
    env.admin.create_topic("clicks")
    with rayqueue.Producer(env.servers) as producer:
        producer.produce("clicks", b"x", timestamp=0)
    groups = [f"metadata-{number}" for number in range(len(METADATA))]
    for number, (group, metadata) in enumerate(zip(groups, METADATA, strict=True)):
        StoredStage(env.servers, group, "clicks", "")
        commit(env, group, "clicks", LARGEST * (number % 2), metadata)
    commit(env, TEXT, "clicks", 0, progress(error=TEXT, name=TEXT))
    assert_views_work(env, [*groups, TEXT])
    ignored = [stage for stage in env.admin.list_stages() if stage.group_id in groups[: len(IMPLAUSIBLE)]]
    assert {(stage.records_in, stage.resent, stage.failed_files) for stage in ignored} == {(0, 0, 0)}


def test_entries_of_stages_and_names_of_members(env: Monitored) -> None:
    env.admin.create_topic("source")
    env.produce("source", [1, 2])
    groups = []
    with ExitStack() as stack:
        for number, figure in enumerate([math.nan, math.inf, -math.inf, 5e-324, 1e308]):
            groups.append(f"entry-{number}")
            stage = StoredStage(env.servers, groups[-1], "source", "")
            stage.update(deployment=Deployment(stage.deployment_id, "", "source", "", "", LARGEST, LARGEST))
            state = ["running", "running", "overtaken", "failed", TEXT][number]
            report = StageReport(state, TEXT, TEXT, 2**64 - 1, -LARGEST)
            stage.update(report=report, activity=StageActivity(figure, figure, figure))
            if number in (0, 1, 4):
                member = rayqueue.Consumer("source", group_id=groups[-1], client_id=TEXT, **env.servers)
                stack.enter_context(member).poll(0)
        env.sample_when(lambda sample: all(stage.workers for stage in sample.stages if stage.group_id == groups[-1]))
        assert_views_work(env, groups)


def test_dead_letters_and_ledgers(env: Monitored) -> None:
    for topic in ("input", "letters", "files.ledger"):
        env.admin.create_topic(topic)
    names = [value for name, value in vars(share).items() if name.startswith("DEAD_LETTER_") and isinstance(value, str)]
    contents = [TEXT.encode(), NESTED.encode(), b"\xff", b"9" * 5000, b"9" * 19, None]
    with rayqueue.Producer(env.servers) as producer:
        for number, content in enumerate(contents):
            headers = {**dict.fromkeys(names, content), share.DEAD_LETTER_GROUP: b"failing"}
            producer.produce("letters", content, key=content, headers=list(headers.items()))
            producer.produce(
                "files.ledger", b'{"state":"failed","x":%s}' % (content or b""), FILE_PREFIX + b"%d" % number
            )
        producer.produce("files.ledger", b"without a key")
        producer.produce("files.ledger", b'{"state":"failed"}', FILE_PREFIX + b"intact")
        producer.produce("files.ledger", NESTED.encode(), RETRY_PREFIX + b"intact")
    StoredStage(env.servers, "failing", "input", "", dead_letter_topic="letters").commit(0, dead_letters=len(contents))
    StoredStage(env.servers, "files", "files.ledger", "")
    commit(env, "files", "files.ledger", 0, progress(origin="/data"))
    env.sample_when(lambda sample: sample.groups.keys() >= {"failing", "files"})
    api, cli = Api(env.cluster.console_url), Cli(env.cluster.bootstrap_servers)
    pages = [api.get("/api/stage/dead-letters", id="failing"), api.get("/api/topics/letters/messages")]
    pages += [api.get(f"/api/topics/letters/messages/0/{offset}") for offset in range(len(contents))]
    pages.append(api.get("/api/stage/files", id="files"))
    assert [page.body for page in pages if page.status != 200] == []
    assert b"intact" in pages[-1].body
    assert all(line.isprintable() for line in cli("stage", "dead-letters", "failing").stdout.split("\n"))


def test_timeline_tells_the_members_of_one_process_apart(env: Monitored) -> None:
    env.admin.create_topic("shared", partitions=2)
    env.sample()
    with ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(rayqueue.Consumer("shared", group_id="twins", **env.servers)).poll(0)
        sample = env.sample_when(
            lambda one: "twins" in one.groups and len(one.groups["twins"].description.members) == 2
        )
        events = Api(env.cluster.console_url).get("/api/overview").body.decode()
    for member in sample.groups["twins"].description.members:
        assert f"on {member.host} (process {os.getpid()}, member {member.member_id[:8]})" in events
