"""Lists the layout of everything that one release sends or stores and another release must read.

A layout's name contains its version, if the format has versions. A published name never changes, so it contains the
name of a class only if that name is a part of the format. A format that is not declared as a type is described by its
constants, or by the result of its encoder for a fixed input.

When you add a format, add it here. When you raise a version, keep listing the old one for as long as it must be read.
"""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import json
import pkgutil
import re
import struct
from types import ModuleType, SimpleNamespace
from typing import Any, get_args, get_type_hints

import msgspec
import pyarrow as pa

import rayqueue
import rayqueue.aio
import rayqueue.common.protocol
import rayqueue.serve
from rayqueue import errors
from rayqueue.actors.deployment import local_ray, node_tasks, ray_actors
from rayqueue.actors.partition_replica import ShutdownState
from rayqueue.actors.runtime.coordinator_directory import CoordinatorAddresses, CoordinatorIdentity
from rayqueue.client.admin.streams import StreamFailure
from rayqueue.client.consumer import message
from rayqueue.client.queue.optional_ray import new_object_ref
from rayqueue.common.config import names
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.group import GroupConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import backup, batch_header, ipc
from rayqueue.common.format.log import checkpoint, segment
from rayqueue.common.format.schema import column_types
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA, LogSchema
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.schema.schemas import serialize_schema
from rayqueue.common.format.tiered import manifests, parquet_files
from rayqueue.common.format.tiered.parquet_columns import file_layout
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.metadata import records as metadata_records, state as metadata_state
from rayqueue.common.network import framing
from rayqueue.common.protocol import controller, dead_letters, groups, ledger, metrics, replica, share, transactions
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.groups import STREAM_MARK, TRANSACTION_MARK
from rayqueue.common.protocol.ledger import shard_of
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.common.ray import named_actors
from rayqueue.common.security.delegation import Delegation
from rayqueue.pipelines.datasets.stream import StartedDataset
from rayqueue.pipelines.datasets.topic_range import TopicRange
from rayqueue.pipelines.datasets.train import TrainIterator
from rayqueue.pipelines.datasets.train_processes import Role
from rayqueue.pipelines.datasets.train_source import TrainingSource
from rayqueue.pipelines.datasets.transaction import TransactionPlan
from rayqueue.pipelines.datasets.writer import STRIPE_ROWS, task_producer_id
from rayqueue.pipelines.sources import files, kafka_api
from rayqueue.pipelines.stages import api as stage_api, messages as stage_messages
from rayqueue.pipelines.stages.actors import StageSupervisor, StageWorkerActor
from rayqueue.pipelines.stages.control import supervisor_handle
from rayqueue.pipelines.stages.control.supervisor import Supervisor
from rayqueue.pipelines.stages.failures import FailureReport, Verdict
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.service import WorkerService
from rayqueue.pipelines.stages.worker.threads import WorkerReport
from rayqueue.serve import messages as serve_messages, result_store
from rayqueue.serve.backlog import BacklogMonitor
from rayqueue.server.cluster import options
from rayqueue.server.controller.drains import RemoveBroker
from rayqueue.server.controller.settings import StartSettings
from rayqueue.server.coordinator_runtime.records import RUNTIME_CODEC
from rayqueue.server.groups import records as group_records
from rayqueue.server.raft import messages as raft_messages, storage as raft_storage
from rayqueue.server.replication.producer_state import ProducerSnapshot
from rayqueue.server.replication.scrubber import ScrubberState
from rayqueue.server.share import coordinator as share_coordinator
from rayqueue.server.storage import data_files, journal_file, journal_replay, log as storage_log, quarantine
from rayqueue.server.storage.data_files import BrokerIdentity, KnownCoordinators
from rayqueue.server.tiering import iceberg_catalog, iceberg_table
from rayqueue.server.transactions import records as transaction_records
from tests.formats import describe
from tests.formats.describe import Layouts, encoding

# The metadata has only the settings that were set. Another default for one of these would delete or reinterpret the
# existing data of a cluster.
SETTINGS_WITH_FROZEN_DEFAULTS = re.compile(
    r".*retention\.(ms|bytes|records|minutes)|cleanup\.policy|remote\.storage\.enable|remote\.log\..*|iceberg\.enable"
    r"|iceberg\.namespace|queue\.(enable|expiration\.ms)|share\.auto\.offset\.reset"
)
# These columns have each kind of field id and of conversion that a stored schema or a Parquet file can have.
EXAMPLE_COLUMNS = pa.schema(
    [
        pa.field("key", pa.int8(), nullable=False),
        ("__offset", pa.dictionary(pa.int8(), pa.string())),
        ("nested", pa.struct({"tags": pa.list_(pa.string()), "counts": pa.map_(pa.string(), pa.uint32())})),
        ("time", pa.timestamp("s")),
        ("day", pa.date64()),
        ("tensor", pa.fixed_shape_tensor(pa.float32(), [2])),
    ]
)


def native_apis() -> list[Api[Any, Any]]:
    """Returns the declarations of all native RPCs, ordered by key."""
    found = set()
    for module in pkgutil.iter_modules(rayqueue.common.protocol.__path__, "rayqueue.common.protocol."):
        found |= {value for value in vars(importlib.import_module(module.name)).values() if isinstance(value, Api)}
    return sorted(found, key=lambda api: (api.key, api.name))


def _constants(label: str, module: ModuleType, pattern: str) -> Layouts:
    """Yields a layout for each constant of a module whose name matches a regular expression."""
    for name, value in vars(module).items():
        if re.fullmatch(pattern, name):
            if isinstance(value, struct.Struct):
                value = value.format
            elif isinstance(value, re.Pattern):
                value = value.pattern
            yield f"{label}: {name.lstrip('_')}", repr(value)


def _tag(kind: type[msgspec.Struct]) -> object:
    return kind.__struct_config__.tag


def _rpcs() -> Layouts:
    for api in native_apis():
        for version in range(api.min_version, api.max_version + 1):
            yield f"request {api.key} {api.name}, version {version}", encoding(api.request, version)
            yield f"response {api.key} {api.name}, version {version}", encoding(api.response, version)
    for raft_message in get_args(raft_messages.AnyMessage):
        yield f"Raft message {_tag(raft_message)}", encoding(raft_message)
    yield from _constants("frame", framing, "SIZE|(REQUEST|RESPONSE|_BODY)_HEADER|NO_CLIENT_ID")
    yield from _constants("value in RPCs", metrics, "BUCKETS_S")
    yield "password of a console's user", Delegation("ana", "192.0.2.1", 1).password("token")


def _codes() -> Layouts:
    """Yields the values that occur both in RPCs and in stored records or items."""
    for error in vars(errors).values():
        if isinstance(error, type) and issubclass(error, errors.RayQueueError):
            yield f"error {describe.path_of(error)}", f"code {error.code}"
    yield from _constants("value in RPCs", controller, "NOT_ACTIVE|NO_FETCH")
    yield from _constants("value in RPCs", groups, "(JOIN|LEAVE.*)_EPOCH|NO_OFFSET|(CONSUMER|CLASSIC|SHARE)_GROUP")
    yield from _constants("value in RPCs", replica, ".*_PRODUCER_BASE|(EARLIEST.*|LATEST)_TIMESTAMP|PING")
    yield from _constants("value in RPCs", share, "NO_SEQUENCE")
    yield from _constants("value in RPCs", transactions, "WRITER_EPOCH|NO_TRANSACTION|TRANSACTION_NUMBER_MODULUS")


def _metadata() -> Layouts:
    for record in get_args(metadata_records.Record):
        yield f"metadata record {_tag(record)}", f"level {record.required_level}: {encoding(record)}"
    yield f"metadata snapshot, version {metadata_state.SNAPSHOT_VERSION}", encoding(metadata_state._ImageSnapshot)
    label = f"Raft files, version {raft_storage.FORMAT_VERSION}"
    yield f"{label}: journal", encoding(raft_storage._JournalOp)
    yield f"{label}: snapshot", encoding(raft_messages.RaftSnapshot)
    yield f"{label}: voters", encoding(raft_messages.Membership)
    yield from _constants(label, raft_storage, "_(FILE|MARKER)_MAGIC")
    yield from _constants("Raft entry", raft_messages, "RECORDS|LEADER_CHANGE|MEMBERSHIP")
    for label, config in (("broker", BrokerConfig), ("topic", TopicConfig), ("group", GroupConfig)):
        for name, setting in config.settings().items():
            default = f", default {setting.default!r}" if SETTINGS_WITH_FROZEN_DEFAULTS.fullmatch(name) else ""
            yield f"{label} setting {name}", f"level {setting.level}: text{default}"


def _internal_topics() -> Layouts:
    yield from _constants("internal topic", names, "(GROUPS|.*_STATE)_TOPIC")
    yield "shards of some ids", repr([groups.shard_of(name, 1000) for name in ("a", "readers", "stage.größe.0")])
    codecs = {
        "every internal topic": RUNTIME_CODEC,
        names.GROUPS_TOPIC: group_records._CODEC,
        names.SHARE_STATE_TOPIC: share_coordinator._CODEC,
        names.TRANSACTION_STATE_TOPIC: transaction_records.CODEC,
    }
    for topic, codec in codecs.items():
        for key, decode_value in codec._value_decoders.items():
            yield f"{topic}: key {_tag(key)!r}", encoding(key)
            value_types = decode_value.__self__.type
            for value in get_args(value_types) or [value_types]:
                if issubclass(value, msgspec.Struct):
                    yield f"{topic}: value of {_tag(key)!r}, version {_tag(value)}", encoding(value)


def _example_schema() -> LogSchema:
    return LogSchema(SchemaDefinition(serialize_schema(EXAMPLE_COLUMNS)))


def _data_directory() -> Layouts:
    label = f"log, version {checkpoint.VERSION}"
    newest_checkpoint = encoding(checkpoint.Checkpoint)
    yield f"{label}: checkpoint", re.sub(r", journal: .* = null", "", newest_checkpoint)
    yield f"{label}: checkpoint with a journal", f"level 6: {newest_checkpoint}"
    yield from _constants("journal", journal_file, "MAGIC|(MARKER|HEADER)_BYTES|ENTRY_HEADER|_CRC|_FRAME_FIELDS")
    yield from _constants("journal", journal_replay, "JOURNALS_DIRECTORY")
    yield f"{label}: producer snapshot", encoding(ProducerSnapshot)
    yield f"{label}: index entry", f"{batch_header._ENTRY.format} {encoding(batch_header.IndexEntry)}"
    yield from _constants(label, checkpoint, "CHECKPOINT_FILE|.*_SUFFIX")
    yield from _constants(label, segment, "(DATA|INDEX)_SUFFIX")
    yield from _constants(label, storage_log, "DELETED_SUFFIX")
    yield from _constants(label, quarantine, "QUARANTINE_SUFFIX|KEPT_INFIX")
    yield "file scrubber-<slot>.json", encoding(ScrubberState)

    label = f"batch, version {batch_header.FORMAT_VERSION}"
    yield f"{label}: header", f"{ipc._HEADER.format} {encoding(batch_header.BatchHeader)}"
    bits = "LOG_APPEND_TIME|TRANSACTIONAL|.*_BATCH|DELETE_HORIZON|ABORT_MARKER|HAS_.*|SUBSTITUTE_CODEC"
    yield from _constants(label, batch_header, f"{bits}|COMPRESSION_.*|NO_.*|SEQUENCE_MODULUS")
    yield from _constants(label, ipc, "SIGNATURE|(SIGNATURE|VALUE|NODES)_AT")
    yield from _constants(label, column_types, "CATEGORIES_KEY|_OPAQUE_PREFIX")
    yield f"{label}: untyped columns", describe.columns(UNTYPED_SCHEMA.stored())
    yield f"{label}: typed columns", describe.columns(_example_schema().stored(batch_header.LAYOUT_ATTRIBUTES))

    json_files = {
        "identity.json of a broker": BrokerIdentity,
        "identity.json of a coordinator": CoordinatorIdentity,
        "coordinators.json of a broker": KnownCoordinators,
        "coordinators.json of a coordinator": CoordinatorAddresses,
        "shutdown file": ShutdownState,
        "cluster.json": data_files.KnownCluster,
        "feature-level.json": data_files.StoredFeatureLevel,
    }
    for name, content in json_files.items():
        yield f"{name}, version {data_files.FORMAT_VERSION}", encoding(content)
    yield from _constants("data directory", data_files, ".*_FILE")
    yield from _constants("local Ray", local_ray, "HEAD_FILE")


def _object_store() -> Layouts:
    label = f"object store, version {manifests.VERSION}"
    topic = manifests.RemoteTopic(SimpleNamespace(uri="store"), "topic")
    journals = [value for value in vars(topic).values() if isinstance(value, manifests.Journal)]
    for journal in (*journals, topic.manifests(7)):
        yield f"{label}: {journal.key(1)}", encoding(journal._kind)
    yield f"{label}: key of a data file", topic.data_key(7, manifests.data_file_name(100, 2, 255))
    yield f"{label}: key of an Iceberg table", topic.table_key("0123456789abcdef")
    yield from _constants(label, manifests, "STORE_MARKER|.*_NAME|.*_DIRECTORY")
    yield f"{label}: Parquet index", f"{parquet_files._INDEX_KEY!r}: {encoding(list[parquet_files.RowGroup])}"
    yield f"{label}: Parquet NaN counts", f"{parquet_files._NAN_COUNTS_KEY!r}: {encoding(dict[int, int])}"
    yield f"{label}: untyped Parquet columns", describe.columns(file_layout(UNTYPED_SCHEMA).schema)
    yield f"{label}: typed Parquet columns", describe.columns(file_layout(_example_schema(), has_raw_times=True).schema)
    journal = backup.BackupStore(SimpleNamespace(uri="store")).journal
    entry = encoding(journal._kind)
    yield f"{label}: {journal.key(1)}", re.sub(r", history: .* = absent", "", entry)
    yield f"{label}: {journal.key(1)} with older instants", f"level 4: {entry}"
    newest_index = encoding(backup.BackupIndex)
    index = newest_index.replace(", saved_bytes: int = 0", "")
    yield f"{label}: index of a backup", re.sub(r", segments: .*, refreshed_ms: int = 0", "", index)
    yield f"{label}: index of a backup with the times of segments", f"level 4: {index}"
    yield f"{label}: index of a backup with compressed slices", f"level 5: {newest_index}"
    yield f"{label}: slice of a backup", backup.SLICE_HEADER.format
    yield f"{label}: compressed slice of a backup", f"level 5: zstd of up to {backup.MAX_COMPRESSED_SLICE_BYTES} bytes"
    yield f"{label}: object of a backup", backup.object_name(2, 255, "data")
    yield f"{label}: mark of a requested backup", backup.request_key(2)
    yield from _constants("Iceberg", iceberg_catalog, "CATALOG_NAME")
    yield from _constants("Iceberg", iceberg_table, ".*_PROPERTY")
    yield "Iceberg: format version", iceberg_table._TABLE_PROPERTIES["format-version"]


def _progress() -> Layouts:
    """Yields what stages, streams, writes and training loops store to continue after a restart."""
    yield from describe.lenient_json("stage progress", StageProgress)
    yield "transactional id of a stage's worker", StageSpec(print, "source", "target", "group").transactional_id(3)
    for kind in (ledger.LedgerHeader, ledger.FileEntry, ledger.RetryRequest, ledger.KafkaEntry):
        yield from describe.lenient_json(f"ledger: {kind.__name__}", kind)
    for kind in (ledger.Inquiry, ledger.Answer, ledger.Move):
        yield from describe.lenient_json(f"ledger: {kind.__name__}", kind)
    yield from _constants("ledger", ledger, ".*_(PREFIX|SUFFIX|KEY|SCHEME)")
    yield "ledger: shard of a file", str(shard_of("day=1/rides.csv", 1000))
    yield "offset metadata of a stream", str(StartedDataset("0123456789abcdef", 2, 300))
    yield from describe.lenient_json("failure of a stream", StreamFailure)
    yield "offset metadata of a stream between two datasets", STREAM_MARK
    yield "offset metadata of a transaction block", TRANSACTION_MARK
    position = rayqueue.ConsumerGroupMetadata("group", positions=[rayqueue.TopicPartition("topic", 3, 100)])
    yield "transactional id of a stream", TransactionPlan.for_stream(position).transactional_id
    yield "producer id of a write's task", hex(task_producer_id(write_id=5, task=3))
    yield "rows in a stripe of a write", str(STRIPE_ROWS)
    for version in (1, 2):
        offsets = TopicRange("topic", {0: [(1, 2), (5, 8)]}, "ab", version)
        yield f"saved range with schema version {version}", f"{json.dumps(offsets.to_dict())}, digest {offsets.digest}"
    source = TrainingSource({}, None, offsets, "error", {}, offsets.part([]), stored_batch_records=5)
    for title, shuffle in (("state of a training iterator", False), ("state of a shuffling training iterator", True)):
        batches = TrainIterator(source, SimpleNamespace(shuffle=shuffle), Role("topic"))
        left = offsets.part([(0, 6, 8)]).to_dict()
        batches.load_state_dict({"format": 1, "epoch": 0, "whole": offsets.to_dict(), "left": left})
        yield title, json.dumps(batches.state_dict())
    batches.load_state_dict(batches.state_dict() | {"epoch": 1, "left": offsets.to_dict(), "is_rotated": True})
    yield "state of a shuffling training iterator with a rotated order", json.dumps(batches.state_dict())


def _queues_and_tasks() -> Layouts:
    yield from _constants("header", share, "DEAD_LETTER_.*")
    yield "separator in the report of an error", repr(dead_letters.TRACEBACK_SEPARATOR)
    yield "name of a dead-letter queue", names.dead_letter_queue_name("jobs")
    yield from describe.lenient_json("Serve task", serve_messages.TaskMessage)
    arguments = serve_messages.ArgumentFormat("json").encode([1], {"b": 2})
    task = serve_messages.TaskMessage(str(serve_messages.TaskId(7, 255)), "add", *arguments)
    failure = json.loads(serve_messages.failure_item(task, "It has failed."))
    for name, value in failure.items():
        yield f"failed Serve task: {name}", json.dumps(value)
    yield "unprocessable Serve task", serve_messages.failure_item(b"?", "It is not a task.").decode()
    yield from _constants("header", serve_messages, "TASK_QUEUE_HEADER")
    yield from _constants("header", result_store, "FAILED_TASK_HEADER")
    yield "Serve status columns", describe.columns(result_store.STATUS_SCHEMA)
    yield "Serve status values", encoding(result_store.TaskStatus)


def _methods(actor: type) -> dict[str, Any]:
    return dict(inspect.getmembers(actor, inspect.isfunction))


def _cluster_on_ray() -> Layouts:
    yield from _constants("names of actors", named_actors, "NAMESPACE")
    yield "name of a coordinator", options.coordinator_name("cluster", 1)
    yield "name of a broker", options.broker_name("cluster", 1)
    yield "name of a replica actor", options.replica_name("cluster", 1, 2)
    yield "name of a group coordinator", options.group_coordinator_name("cluster", 1)
    yield "name of a console", options.console_name("cluster", 1)
    yield "name of a node monitor", options.node_monitor_name("cluster")

    functions = {f"task {name}": node_tasks.function_named(name) for name in node_tasks._MODULES}
    for kind, actor in ray_actors.ACTOR_KINDS.items():
        for name, method in _methods(actor).items():
            if name == "__init__" or not name.startswith("_"):
                functions[f"method {kind}.{name}"] = method
    for name, function in functions.items():
        yield name, describe.plain_signature(function)
    yield from describe.plain_classes(hint for one in functions.values() for hint in get_type_hints(one).values())
    for entry_point in (node_tasks.run, *_methods(ray_actors.Dispatcher).values()):
        yield f"function {describe.path_of(entry_point)}", describe.signature(entry_point)
    # An older coordinator would ignore a new field of these requests. A new method must carry it instead.
    for request in (RemoveBroker, StartSettings):
        fields = [field.name for field in dataclasses.fields(request)]
        yield f"all fields of {request.__name__}", ", ".join(fields)


def _stages_on_ray() -> Layouts:
    yield from _constants("names of stages", supervisor_handle, "NAMESPACE")
    yield "name of a stage's supervisor", supervisor_handle.SupervisorName("name", "group", "cluster", "id").actor_name
    for kind_of_source, module in (("files", files), ("Kafka", kafka_api)):
        yield f"function that opens a source of {kind_of_source}", f"{module.open_source.__module__}:open_source"
    # Ray pickles a subclass of an actor's class, which refers to every method by name, even to the private ones. It
    # loads that pickle to restart the actor, and in each process that looks the actor up.
    for actor in (StageSupervisor, StageWorkerActor):
        yield f"class {describe.path_of(actor)}", ", ".join(_methods(actor))
    version = f"stage messages, version {stage_messages.VERSION}"
    yield f"{version}: envelope", repr(stage_messages.message("kind", argument=1))
    for receiver, service in (("supervisor", Supervisor), ("worker", WorkerService)):
        for name, method in _methods(service).items():
            if name == "__init__" or not name.startswith("_"):
                yield f"{version}: {name} of a {receiver}", describe.signature(method)
    for kind in (StageSpec, WorkerReport, FailureReport, stage_messages.SupervisorState, stage_messages.StatusResponse):
        yield from describe.dict_of_fields(f"{version}: {kind.__name__}", kind)
    yield f"{version}: Verdict", encoding(Verdict)
    yield f"{version}: Phase", encoding(stage_messages.Phase)
    yield f"{version}: PreemptionResponse", encoding(stage_messages.PreemptionResponse)


def _pickled_clients() -> Layouts:
    """Yields the layouts of the public objects that an item of a queue or the arguments of a stage can contain."""
    unopened = rayqueue.aio.Queue(name="jobs", bootstrap_servers="192.0.2.1:9092")
    blocking = object.__new__(rayqueue.Queue)
    blocking._handle = unopened._handle
    for instance in (unopened, blocking.dead_letters, unopened._handle):
        yield from describe.pickled_attributes(instance)
    yield from describe.pickled_struct(controller.OpenQueueRequest)
    yield from describe.plain_pickle(StageStatus)  # A pickled `Stage` contains both classes.
    yield from describe.plain_pickle(supervisor_handle.SupervisorName)
    for kind in (rayqueue.Queue, rayqueue.Producer, rayqueue.AdminClient, stage_api.Stage):
        yield f"class {describe.path_of(kind)}", "importable"
    for kind in (rayqueue.aio.AdminClient, rayqueue.aio.Producer):
        yield f"class rayqueue.aio:{kind.__name__}", "importable"
        yield f"class {describe.path_of(kind)}", "importable"
    yield f"function {describe.path_of(message._restore)}", describe.signature(message._restore)
    yield f"function {describe.path_of(new_object_ref)}", describe.signature(new_object_ref)
    constructor, arguments = TopicRange("topic", {0: [(1, 2)]}, "ab", 2).__reduce__()
    yield f"pickle {describe.path_of(constructor)}", repr(arguments)
    # Serve stores the configuration of a deployment, and the code of its autoscaling policy.
    for kind in (rayqueue.serve.QueueAdapter, rayqueue.serve.QueueAdapterConfig):
        yield f"class {describe.path_of(kind)}", "importable"
    yield f"class {describe.path_of(BacklogMonitor)}", "importable"


def current_layouts(with_peers: bool = True) -> dict[str, str]:
    """Returns the layouts of the code, by name.

    Without `with_peers`, it returns only those of stored data, and omits what running processes exchange.
    """
    stored = [_codes, _metadata, _internal_topics, _data_directory, _object_store, _progress]
    stored += [_queues_and_tasks, _pickled_clients]
    between_peers = [_rpcs, _cluster_on_ray, _stages_on_ray] if with_peers else []
    layouts: dict[str, str] = {}
    for source in stored + between_peers:
        for name, layout in source():
            assert name not in layouts, f"Two layouts have the name {name!r}."
            layouts[name] = layout
    return dict(sorted(layouts.items()))
