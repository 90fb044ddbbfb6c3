"""Opens the samples that the releases wrote. A failure means that an existing cluster could not be upgraded.

`write_sample.py` shows the content. The tests of a sample share one cluster, so each of them changes only its own part.
"""

from __future__ import annotations

import asyncio
import copy
import json
import os
import pickle
import shutil
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import obstore.store
import pyarrow as pa
import pytest

import rayqueue
import rayqueue.aio
from rayqueue.actors import partition_replica
from rayqueue.client.queue.pickling import unpickle
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.common.util.files import OsFiles
from rayqueue.errors import TopicAuthorizationFailed
from rayqueue.pipelines.datasets.stream import RangeConsumer, Trigger
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.serve.messages import ArgumentFormat, TaskId, decode_message
from rayqueue.serve.result_store import ResultStore, TaskStatus
from rayqueue.server.controller.recovery import replay_log
from rayqueue.server.raft.log import RaftLog
from rayqueue.server.raft.storage import RaftStorage, read_state
from rayqueue.server.share.active_partition import ShareServices
from rayqueue.testing import InProcessCluster, wait_until
from tests.formats.samples import Sample, damaged_replicas
from tests.pipelines.sources.integration.support import file_source
from tests.pipelines.stages.integration.support import running
from tests.server.backlog.support import expect_start
from tests.support.env import TIMEOUT, Env

SAMPLE_0_2 = Sample("0.2")
SAMPLE_0_3 = Sample("0.3")
SAMPLE_0_4 = Sample("0.4")
SAMPLE_0_5 = Sample("0.5")
SAMPLE_0_6 = Sample("0.6")
SAMPLE_0_7 = Sample("0.7")
SAMPLE_0_8 = Sample("0.8")
SAMPLE_0_9 = Sample("0.9")
SAMPLES = [SAMPLE_0_2, SAMPLE_0_3, SAMPLE_0_4, SAMPLE_0_5, SAMPLE_0_6, SAMPLE_0_7, SAMPLE_0_8, SAMPLE_0_9]
BUCKETS = {"s3://sample": "store", "s3://backup": "backup"}
METADATA_LOG = Path("cluster", "coordinator-0", "metadata")
TIMESTAMP = 4_102_444_800_000
HEADERS = [("h", b"1")]
SINGLE_EVENTS = [{"n": number} for number in range(60)]
RECORDS = {
    "plain": [(0, b"k", b"first", HEADERS), (1, None, None, [])],
    "rides": [
        (0, None, {"distance": 1, "start": {"town": "Oslo"}, "extra": None}, []),
        (1, b"k", {"distance": 1000, "start": None, "extra": '{"a":1}'}, HEADERS),
        (2, b"k", None, []),
        (3, None, {"distance": 3, "start": None, "extra": None}, []),
    ],
    "users": [(1, 2, {"id": 2, "age": 40}, []), (2, 1, {"id": 1, "age": 31}, [])],
    "history": [
        (0, b"k", {"sensor": 0, "name": None}, HEADERS),
        (1, None, {"sensor": 1, "name": "one"}, []),
        (2, None, {"sensor": 2, "name": "two"}, []),
        (3, None, {"sensor": 3, "name": "three"}, []),
    ],
}


def since(first: Sample) -> list[Sample]:
    return SAMPLES[SAMPLES.index(first) :]


@pytest.fixture(params=SAMPLES, ids=str)
def sample(request: pytest.FixtureRequest) -> Sample:
    return request.param


class LocalBucket(obstore.store.LocalStore):
    """Drops the metadata of an object. `write_sample` has the same class, but importing it would shift the clock."""

    def put(self, *args: Any, attributes: Any = None, **options: Any) -> Any:
        return super().put(*args, **options)


@contextmanager
def open_sample(sample: Sample, directory: Path, *omitted: str, **options: Any) -> Iterator[Env]:
    """Starts a cluster on a copy of the sample. The buckets in its metadata are redirected to that copy."""
    shutil.copytree(sample.directory, directory, ignore=shutil.ignore_patterns(*omitted))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(obstore.store, "from_url", lambda uri, **_: LocalBucket(directory / BUCKETS[uri]))
        # The holder of the stored lock of a queue's item would have ten seconds to reach the new leader.
        patch.setattr(partition_replica, "ShareServices", partial(ShareServices, recovery_grace_ms=100))
        with InProcessCluster(directory / "cluster", **options) as cluster, closing(Env(cluster)) as env:
            yield env


def contents(messages: list[rayqueue.Message]) -> list[tuple[Any, ...]]:
    return [(message.offset, message.key, message.value, message.headers) for message in messages]


def values(env: Env, topic: str, **settings: Any) -> list[Any]:
    return [message.value for message in env.read(topic, **settings)]


def committed_offsets(env: Env, group: str) -> list[tuple[str, int]]:
    return [(offset.topic, offset.committed) for offset in env.admin.describe_group(group).offsets]


def load(sample: Sample, name: str) -> Any:
    return unpickle((sample.directory / "pickles" / f"{name}.pickle").read_bytes())


class ContentOfEverySample:
    """The tests for the parts that all samples have. A subclass selects the sample."""

    sample: Sample

    @pytest.fixture(scope="class")
    @classmethod
    def env(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
        with open_sample(cls.sample, tmp_path_factory.mktemp("formats") / "sample") as env:
            yield env

    @pytest.mark.slow
    @pytest.mark.parametrize("topic", RECORDS)
    def test_topic_has_its_records_and_accepts_more(self, env, topic):
        for mapped in (True, False):
            messages = env.read(topic, mapped_reads=mapped)
            assert contents(messages) == RECORDS[topic]
            assert {message.timestamp for message in messages} == {TIMESTAMP}
        assert not env.partition(topic).suspect
        value = {"plain": b"new", "rides": {"km": 5}, "users": {"id": 3}, "history": {"id": 4}}[topic]
        assert env.default_producer.produce(topic, value).result(TIMEOUT).offset == messages[-1].offset + 1

    def test_start_has_raised_the_feature_level(self, env):
        assert env.admin.describe_health().feature_level == THIS_RELEASE.min_level

    def test_typed_topic_has_its_first_schema_and_its_rescued_value(self, env):
        assert env.admin.describe_schema_history("rides")[0].schema.names == ["km", "note", "start"]
        assert env.read("rides")[3].rescued_value == b'{"distance": 3, "tip": 1}'

    def test_tiered_topic_continues_its_uploads(self, env):
        assert [int(path.stem) for path in env.cluster.segment_files(0, "history")][:1] == [2]
        env.admin.alter_topic_config("history", {"remote.upload.interval.ms": 100})
        store = env.cluster.data_dir.with_name("store")
        (manifests,) = store.glob("history-*/manifests/0")
        last_in_sample = max(self.sample.directory.glob("store/history-*/manifests/0/*.json")).name
        env.default_producer.produce("history", {"id": 5}).result(TIMEOUT)
        wait_until(lambda: max(manifests.glob("*.json")).name > last_in_sample, TIMEOUT, "the next manifest")
        assert contents(env.read("history"))[:4] == RECORDS["history"]

    @pytest.mark.parametrize("group", ["readers", "classic"])
    def test_group_continues_at_its_offset(self, env, group):
        assert env.read("plain", group_id=group)[0].offset == 1

    def test_open_transaction_blocks_readers_until_it_is_aborted(self, env):
        everything = [b"committed", b"aborted", b"open", b"later"]
        assert values(env, "payments", isolation_level="read_uncommitted") == everything
        assert values(env, "payments", isolation_level="read_committed") == [b"committed"]
        transaction = env.admin.describe_transaction("payer")
        assert (transaction.partitions, transaction.groups) == ([rayqueue.TopicPartition("payments", 0)], ["payers"])
        env.admin.abort_transaction("payer")
        wait_until(lambda: len(values(env, "payments", isolation_level="read_committed")) > 1, TIMEOUT, "the marker")
        assert values(env, "payments", isolation_level="read_committed") == [b"committed", b"later"]
        assert env.read("plain", group_id="payers")[0].offset == 0

    @pytest.mark.slow
    def test_queue_delivers_only_its_unfinished_items(self, env):
        queue = rayqueue.Queue(name="jobs", bootstrap_servers=env.servers)
        received = {}
        for _ in range(3):
            with queue.receive(timeout=TIMEOUT) as task:
                received[task.offset] = task.value, task.delivery_count
        assert (received[0], received[3]) == (("locked", 2), ("released", 2))
        assert (queue.maxsize, queue.qsize(), queue.in_flight()) == (10, 0, 0)

        handles, _ = received[4]
        assert (type(handles["queue"]), type(handles["aio"])) == (rayqueue.Queue, rayqueue.aio.Queue)
        for handle in handles.values():  # The handles have the address of the cluster that wrote the sample.
            handle._handle.settings["bootstrap_servers"] = env.servers
        handles["queue"].put("through the old handle")
        assert queue.get(timeout=TIMEOUT) == "through the old handle"
        asyncio.run(handles["aio"].put("reply"))  # It had not been opened, so it creates its queue now.
        replies = env.admin.describe_queue("replies")
        assert (replies.max_size, replies.waiting) == (7, 1)

    def test_dead_letter_has_its_source_and_its_error(self, env):
        (letter,) = env.admin.list_dead_letters("jobs")
        assert (letter.source_topic, letter.source_offset, letter.delivery_count) == ("jobs", 2, 1)
        assert (pickle.loads(letter.value), letter.error) == ("rejected", "It is invalid.")

    def test_stage_that_is_deployed_again_continues_without_repeating_a_record(self, env):
        assert committed_offsets(env, "copier") == [("numbers", 4)]
        connection = {"bootstrap_servers": env.servers}
        spec = StageSpec(copy.copy, "numbers", ("copies",), "copier", columns=("n",), connection=connection)
        with running(spec) as run:
            wait_until(lambda: run.done() or committed_offsets(env, "copier") == [("numbers", 6)], TIMEOUT)
        run.result()
        wait_until(lambda: len(values(env, "copies")) >= 6, TIMEOUT, "the marker")
        assert values(env, "copies") == [{"n": number} for number in range(6)]
        (offset,) = env.admin.describe_group("copier").offsets
        assert StageProgress.decode(offset.metadata).records_in == 6

    def test_stream_repeats_the_dataset_that_it_had_started(self, env):
        started = rayqueue.TopicRange.load(self.sample.directory / "started-range.json")
        assert started.intervals == {0: ((2, 4),)}
        # This is the part of `stream_topic` that needs no Ray. A new dataset would have all four remaining records.
        settings = {"group_id": "streamer", "bootstrap_servers": env.servers}
        with RangeConsumer("numbers", Trigger(available_now=True), 100, "error", settings) as stream:
            assert stream.next_range() == started

    def test_serve_tasks_have_their_arguments_and_results(self, env):
        store = ResultStore("tasks", None, env.admin, {"bootstrap_servers": env.servers})
        state, result = store.state_with_result(TaskId.parse((self.sample.directory / "finished-task.txt").read_text()))
        assert (state.status, result) == (TaskStatus.SUCCESS, b"42")
        queue = rayqueue.Queue(name="tasks", format="bytes", bootstrap_servers=env.servers)
        task = decode_message(queue.get(timeout=TIMEOUT))
        assert (task.name, ArgumentFormat("pickle").decode(task)) == ("add", ([1], {"b": 2}))
        assert store.state(task.task_id).status is TaskStatus.PENDING

    def test_user_logs_in_and_has_the_same_permissions_and_quota(self, env):
        login = {"sasl_username": "ana", "sasl_password": "the password of ana"}
        assert values(env, "plain", **login)[0] == b"first"
        with pytest.raises(TopicAuthorizationFailed):
            env.read("rides", **login)
        assert [(quota.user, quota.consumer_byte_rate) for quota in env.admin.list_quotas()] == [("ana", 50_000_000)]

    def test_registry_has_its_schemas(self, env):
        assert_has_subject(env)


class TestRelease02(ContentOfEverySample):
    sample = SAMPLE_0_2


class TestRelease03(ContentOfEverySample):
    sample = SAMPLE_0_3

    def test_queue_has_its_format_its_time_limit_and_its_delays(self, env):
        queue = rayqueue.Queue(name="reminders", bootstrap_servers=env.servers)
        with queue.receive(timeout=TIMEOUT) as task:
            assert task.value == {"ready": True}
            assert 0 < task.time_left <= 600
        assert env.admin.describe_queue("reminders").delayed == 2

    def test_stored_stage_has_its_state_and_its_dead_letter(self, env):
        stage = env.admin.describe_stage("checker")
        assert (stage.state, stage.error, stage.dead_letters) == ("failed", "ValueError: The model is missing.", 1)
        assert [letter.source_offset for letter in env.admin.list_dead_letters("checker")] == [0]

    def test_subject_has_its_compatibility_policy(self, env):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{env.cluster.schema_registry_url}/config/history-value") as response:
            assert json.load(response)["compatibilityPolicy"] == "LENIENT"


@pytest.mark.slow
class TestRelease04(TestRelease03):
    sample = SAMPLE_0_4

    def test_source_reads_only_the_new_file(self, env, monkeypatch):
        monkeypatch.chdir(env.cluster.data_dir.parent)
        os.utime("landing/first.jsonl", (0, 0))  # Git does not keep the time, which is a part of the file's version.
        Path("landing/second.jsonl").write_text('{"n": 4}\n')
        assert len(env.admin.list_dead_letters("lander")) == 1
        source = file_source(env, Path("landing"), "landed", name="lander")
        source.run_once()
        assert source.column() == [1, 3, 4]
        assert source.states() == {"first.jsonl": "failed"}  # One of its rows is a dead letter.


class TestRelease05(TestRelease04):
    sample = SAMPLE_0_5

    def test_stage_is_still_paused_and_holds_its_backlog(self, env):
        stage = env.admin.describe_stage("sleeper")
        assert (stage.state, stage.holds_source) == ("paused", True)
        assert [message.offset for message in env.read("backlog")] == [1, 2, 3]
        env.admin.reset_group_offsets("sleeper", {("backlog", 0): 2})
        expect_start(env, "backlog", 2)

    def test_source_writes_only_the_edited_document(self, env, monkeypatch):
        monkeypatch.chdir(env.cluster.data_dir.parent)
        Path("documents/edited").write_text("a new text")
        for path in Path("documents").iterdir():
            os.utime(path, (0, 0))
        source = file_source(env, Path("documents"), "documents", name="mirror", format="binary", track_changes=True)
        source.run_once()
        assert sorted(source.column("bytes")) == [b"a new text", b"edited", b"unchanged"]


class TestRelease06(TestRelease05):
    sample = SAMPLE_0_6

    def test_replaced_file_is_read_once_overwrites_are_allowed(self, env, monkeypatch):
        monkeypatch.chdir(env.cluster.data_dir.parent)
        os.utime("exports/prices.jsonl", (0, 0))
        source = file_source(env, Path("exports"), "prices", name="importer", allow_overwrites=True)
        assert source.states() == {"prices.jsonl": "changed"}
        source.run_once()
        assert source.column() == [1, 22]


class TestRelease07(TestRelease06):
    sample = SAMPLE_0_7

    def test_compressed_segments_have_their_records(self, env):
        assert env.cluster.segment_files(0, "singles")[0].suffix == ".zst"
        for mapped in (True, False):
            assert values(env, "singles", mapped_reads=mapped) == SINGLE_EVENTS


class TestRelease08(TestRelease07):
    sample = SAMPLE_0_8

    def test_setting_that_is_stored_as_that_of_a_group_can_be_changed_and_removed(self, env):
        env.admin.alter_cluster_config({"max.partitions": 5000})
        assert env.admin.describe_cluster_config()["log.scrubber.interval.ms"].value == str(3 * 86_400_000)
        env.admin.alter_cluster_config({"log.scrubber.interval.ms": None})
        assert env.admin.describe_cluster_config()["log.scrubber.interval.ms"].is_default

    def test_shuffled_epoch_resumes_with_the_remaining_events(self, env):
        checkpoint = json.loads((self.sample.directory / "training-checkpoint.json").read_text())
        with rayqueue.train_iterator("singles", 8, shuffle=True, seed=7, bootstrap_servers=env.servers) as batches:
            batches.load_state_dict(checkpoint["state"])
            remaining = [number for batch in batches for number in batch["n"].to_pylist()]
        assert sorted(checkpoint["seen"] + remaining) == [event["n"] for event in SINGLE_EVENTS]


class TestRelease09(TestRelease08):
    sample = SAMPLE_0_9

    def test_source_does_not_repeat_the_file_that_it_has_followed(self, env, monkeypatch):
        monkeypatch.chdir(env.cluster.data_dir.parent)
        os.utime("renamed/second.csv", (0, 0))
        Path("renamed/third.csv").write_text("n,city\n3,Bodø\n")
        source = file_source(env, Path("renamed"), "cities", name="follower")
        source.run_once()
        assert (source.column("city"), source.states()) == (["Oslo", "Bergen", "Bodø"], {})

    def test_stage_has_its_version_and_the_end_of_its_replay(self, env):
        assert env.admin.describe_stage("scorer").version == "2"
        (offset,) = env.admin.describe_group("scorer").offsets
        assert StageProgress.decode(offset.metadata).finished == ((2, 4),)


@pytest.mark.slow
@pytest.mark.parametrize("sample", since(SAMPLE_0_9), ids=str)
def test_crashed_cluster_replays_its_journals_and_repairs_its_damaged_replica(sample, tmp_path):
    count = int((sample.directory / "journaled-records.txt").read_text())
    segments = sample.directory.glob("crashed/*/partitions/journaled-*/*.arrow")
    assert max(len(pa.ipc.open_stream(path.read_bytes()).read_all()) for path in segments) < count

    directory = shutil.copytree(sample.directory / "crashed", tmp_path / "crashed")
    with InProcessCluster(directory, brokers=2) as cluster, closing(Env(cluster)) as env:
        assert env.read_numbers("journaled") == list(range(count))
        env.admin.alter_topic_config("damaged", {"min.insync.replicas": 1})
        wait_until(lambda: not damaged_replicas(env), TIMEOUT, "the repair")
        assert env.read_numbers("damaged") == list(range(20))


@pytest.fixture(params=since(SAMPLE_0_5), ids=str)
def env_from_older_instant(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Env]:
    instant = datetime.fromisoformat((request.param.directory / "older-instant.txt").read_text())
    options = {"config": {"backup.uri": "s3://backup"}, "restore": "copy", "restore_at": instant}
    with open_sample(request.param, tmp_path / "sample", "cluster", **options) as env:
        yield env


@pytest.mark.slow
def test_older_instant_has_the_deleted_topic(env_from_older_instant):
    assert values(env_from_older_instant, "deleted") == [b"rescued"]


@pytest.fixture(params=since(SAMPLE_0_4), ids=str)
def env_from_backup(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Env]:
    with open_sample(request.param, tmp_path / "sample", "cluster", config={"backup.uri": "s3://backup"}) as env:
        yield env


@pytest.mark.slow
def test_cluster_on_empty_disks_restores_the_backup(env_from_backup):
    for topic, expected in RECORDS.items():
        assert contents(env_from_backup.read(topic)) == expected
    assert committed_offsets(env_from_backup, "copier") == [("numbers", 4)]
    assert_has_subject(env_from_backup)


@pytest.mark.slow
@pytest.mark.parametrize("env_from_backup", since(SAMPLE_0_7), indirect=True, ids=str)
def test_compressed_pieces_of_the_backup_are_restored(env_from_backup):
    assert values(env_from_backup, "singles") == SINGLE_EVENTS


@pytest.mark.slow
@pytest.mark.parametrize("mode", [None, "copy"])
def test_backup_is_restored_at_a_new_location(mode, tmp_path):
    for name in BUCKETS.values():
        shutil.copytree(SAMPLE_0_4.directory / name, tmp_path / name)
    config = {"backup.uri": str(tmp_path / "backup"), "remote.storage.uri": str(tmp_path / "store")}
    with InProcessCluster(tmp_path / "cluster", config=config, restore=mode) as cluster, closing(Env(cluster)) as env:
        assert Path(env.admin.describe_topic("history").remote_uri).parent == tmp_path / "store"
        assert contents(env.read("history")) == RECORDS["history"]


def assert_has_subject(env: Env) -> None:
    versions = env.admin.describe_subject("history-value").versions
    assert [(version.version, version.schema_id) for version in versions] == [(1, 1), (2, 2)]
    assert [field["name"] for field in json.loads(env.admin.get_schema(2).text)["fields"]] == ["id", "name"]


@pytest.mark.slow
def test_new_cluster_restores_the_tiered_topic_from_the_store(sample, tmp_path):
    shutil.copytree(sample.directory / "store", tmp_path / "store")
    config = {"offsets.topic.num.partitions": 1}
    with InProcessCluster(tmp_path / "cluster", config=config) as cluster, closing(Env(cluster)) as env:
        # At a shutdown, release 0.2 neither uploads the last records nor leaves a mark.
        env.admin.restore_topic("history", tmp_path / "store", force=sample == SAMPLE_0_2)
        assert contents(env.read("history")) == RECORDS["history"][: 3 if sample == SAMPLE_0_2 else 4]
        assert env.admin.list_groups() == []
        assert_has_subject(env)


@pytest.fixture
def env_without_indexes(sample: Sample, tmp_path: Path) -> Iterator[Env]:
    with open_sample(sample, tmp_path / "sample", "*.index") as env:
        yield env


@pytest.mark.slow
def test_indexes_are_rebuilt_from_the_segments(env_without_indexes):
    for topic, expected in RECORDS.items():
        assert contents(env_without_indexes.read(topic)) == expected


def metadata_during_start(sample: Sample, directory: Path) -> list[dict[str, bytes]]:
    """Returns the files of the metadata log before a start, and after each write until it has the new level."""

    def write(storage: RaftStorage, *arguments: Any) -> Any:
        result = original(storage, *arguments)
        if replay_log(RaftLog(read_state(OsFiles(), path))).state.feature_level < THIS_RELEASE.min_level:
            states.append(files_in(path))
        else:
            raised.append(files_in(path))
        return result

    def files_in(path: Path) -> dict[str, bytes]:
        return {file.name: file.read_bytes() for file in path.iterdir()}

    path, original = directory / METADATA_LOG, RaftStorage.write
    states, raised = [files_in(sample.directory / METADATA_LOG)], []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RaftStorage, "write", write)
        with open_sample(sample, directory):
            return [*states, raised[0]]


@pytest.mark.slow
def test_start_that_is_killed_while_it_raises_the_level_leaves_a_directory_that_opens(tmp_path):
    """No broker can register before the level is raised, so only the metadata log has changed until then."""
    for number, (before, after) in enumerate(pairwise(metadata_during_start(SAMPLE_0_2, tmp_path / "first"))):
        torn = {name: data[: (len(before.get(name, b"")) + len(data)) // 2] for name, data in after.items()}
        for title, files in (("torn", torn), ("complete", after)):
            killed = shutil.copytree(SAMPLE_0_2.directory, tmp_path / f"{number}-{title}")
            for name, data in files.items():
                (killed / METADATA_LOG / name).write_bytes(data)
            with open_sample(SimpleNamespace(directory=killed), killed.with_suffix(".copy")) as env:
                assert env.admin.describe_health().feature_level == THIS_RELEASE.min_level
                assert contents(env.read("plain")) == RECORDS["plain"]


def test_every_segment_is_a_plain_arrow_stream(sample):
    paths = sample.directory.glob("cluster/0/partitions/rides-*/*.arrow")
    tables = [pa.ipc.open_stream(path.read_bytes()).read_all() for path in paths]
    for table in tables:
        table.validate(full=True)
    assert sum(map(len, tables)) == len(RECORDS["rides"])


@pytest.mark.parametrize("sample", since(SAMPLE_0_6), ids=str)
def test_status_of_a_stage_in_an_item_of_a_queue_can_be_loaded(sample):
    status = load(sample, "stage-status")
    assert (status.name, status.state, status.records_in) == ("copier", "running", 4)


def test_message_in_an_item_of_a_queue_can_be_loaded(sample):
    assert contents([load(sample, "message")]) == RECORDS["plain"][:1]
