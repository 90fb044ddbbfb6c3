"""The admin client's operations on transactions, and their results (KIP-664)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from rayqueue.client.admin.core import AdminCore
from rayqueue.client.arguments import PartitionLike, check_text, partition_key
from rayqueue.client.network.coordinators import coordinator_endpoint
from rayqueue.common.config.names import GROUPS_TOPIC, INTERNAL_TOPICS, TRANSACTION_STATE_TOPIC
from rayqueue.common.health.leaders import from_current_leaders
from rayqueue.common.health.transactions import blocked_by
from rayqueue.common.protocol import transactions as rpc
from rayqueue.common.protocol.api import Api, Empty
from rayqueue.common.protocol.controller import Endpoint, TopicInfo
from rayqueue.common.protocol.groups import FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest, GroupPartition
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import (
    ConcurrentTransactions,
    ConfigError,
    InvalidTransactionState,
    NotLeaderOrFollower,
    RayQueueError,
    TransactionalIdNotFound,
)
from rayqueue.types import TopicPartition

HANGING = "Hanging"


@dataclass(frozen=True)
class TransactionDescription:
    """The state of a transactional id, and of its open transaction if it has one.

    Attributes:
        transactional_id: The `transactional.id` of the producer. It is `""` for a hanging transaction whose id has
            been lost, or whose id the user may not describe.
        state: `"Ongoing"` until the producer ends the transaction, and `"PrepareCommit"` or `"PrepareAbort"` while its
            markers are being written. Without an open transaction, it is `"Empty"`, `"CompleteCommit"` or
            `"CompleteAbort"`. It is `"Hanging"` for a transaction that no coordinator knows as open, which blocks its
            partitions and groups until you abort it.
        producer_id: The id of the current producer.
        producer_epoch: The epoch of that producer, or -1 for a hanging transaction that has only offsets.
        started_ms: The start of the open transaction in milliseconds since the epoch, or `None`. A hanging
            transaction may have started earlier.
        age_s: The time since that start in seconds, or `None`.
        timeout_s: The time in seconds after which the cluster aborts a transaction that is neither ended nor renewed.
            It is `None` for a hanging transaction.
        partitions: The partitions that the transaction blocks. In these, `read_committed` stops at its first record.
        groups: The groups whose offsets the transaction commits.
        writers: The number of additional producers that write to the transaction, such as the tasks of `write_topic`.
    """

    transactional_id: str
    state: str
    producer_id: int
    producer_epoch: int
    started_ms: int | None
    age_s: float | None
    timeout_s: float | None
    partitions: list[TopicPartition]
    groups: list[str]
    writers: int

    @property
    def is_abortable(self) -> bool:
        """Whether the transaction is hanging, or is open and its outcome has not been decided."""
        return self.state in (rpc.TransactionState.ONGOING.value, HANGING)

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        partitions = [{"topic": one.topic, "partition": one.partition} for one in self.partitions]
        return {**vars(self), "partitions": partitions, "groups": list(self.groups)}


def transaction_from_response(
    response: rpc.DescribeTransactionResponse, topics: Mapping[bytes, TopicInfo], now_ms: int
) -> TransactionDescription:
    """Converts a coordinator's description. `topics` has the topics by id. Deleted topics are left out."""
    keys = [(topics[one.topic_id].name, one.partition) for one in response.partitions if one.topic_id in topics]
    is_open = response.started_ms >= 0
    return TransactionDescription(
        transactional_id=response.transactional_id,
        state=response.state.value,
        producer_id=response.producer_id,
        producer_epoch=response.producer_epoch,
        started_ms=response.started_ms if is_open else None,
        age_s=max(0, now_ms - response.started_ms) / 1000 if is_open else None,
        timeout_s=response.timeout_ms / 1000,
        partitions=[TopicPartition(*key) for key in sorted(keys)],
        groups=list(response.groups),
        writers=response.writers,
    )


def describe_hanging(
    hanging: Iterable[rpc.OpenTransaction], topics: Mapping[bytes, TopicInfo], now_ms: int
) -> list[TransactionDescription]:
    """Combines what the leaders and the group coordinators have reported into one description for each producer."""
    by_producer: defaultdict[int, list[rpc.OpenTransaction]] = defaultdict(list)
    for part in from_current_leaders(hanging, topics):
        by_producer[part.producer_id].append(part)
    described = []
    for producer_id, parts in by_producer.items():
        partitions, groups = blocked_by(parts, topics)
        started_ms = min(part.written_ms for part in parts)
        description = TransactionDescription(
            transactional_id=max(part.transactional_id for part in parts),
            state=HANGING,
            producer_id=producer_id,
            producer_epoch=max(part.producer_epoch for part in parts),
            started_ms=started_ms,
            age_s=max(0, now_ms - started_ms) / 1000,
            timeout_s=None,
            partitions=[TopicPartition(*key) for key in partitions],
            groups=groups,
            writers=0,
        )
        described.append(description)
    return described


def oldest_first(transaction: TransactionDescription) -> tuple[bool, int, str]:
    """Returns a sort key. The ids without an open transaction come last."""
    return transaction.started_ms is None, transaction.started_ms or 0, transaction.transactional_id


async def list_transactions(core: AdminCore, include_idle: bool) -> list[TransactionDescription]:
    async def list_shard(shard: int) -> list[rpc.TransactionListing]:
        find = FindGroupCoordinatorRequest("", shard=shard, is_transactional_id=True)
        request = rpc.ListTransactionsRequest(shard, include_idle=include_idle)
        call = core.call_group_coordinator(find, rpc.LIST_TRANSACTIONS, request)
        return (await core.bounded(call)).transactions

    async def describe(name: str) -> rpc.DescribeTransactionResponse | None:
        try:
            return await _call_transaction(core, name, rpc.DESCRIBE_TRANSACTION)
        except TransactionalIdNotFound:  # The id has expired after it was listed.
            return None

    async def list_hanging() -> list[rpc.OpenTransaction]:
        hanging, errors = await _ask_participants(core, rpc.LIST_HANGING, Empty())
        if errors:
            raise errors[0]
        return hanging

    # The state topic is created for the first transactional producer.
    topic = (await core.existing_topics([TRANSACTION_STATE_TOPIC])).get(TRANSACTION_STATE_TOPIC)
    shards = await core.look_up_each(list_shard, range(len(topic.partitions) if topic else 0))
    names = [one.transactional_id for shard in shards for one in shard]
    responses = filter(None, await core.look_up_each(describe, names))
    hanging = await core.bounded(core.network.retry(list_hanging)) if topic else []
    topics = {one.topic_id: one for one in (await core.all_topics()).values()}
    found = [transaction_from_response(response, topics, wall_ms()) for response in responses]
    found += describe_hanging(hanging, topics, wall_ms())
    return sorted((one for one in found if include_idle or one.age_s is not None), key=oldest_first)


async def describe_transaction(core: AdminCore, transactional_id: str) -> TransactionDescription:
    async def find_hanging() -> TransactionDescription | None:
        hanging, _ = await _ask_participants(core, rpc.LIST_HANGING, Empty())
        described = describe_hanging(
            hanging, await core.topics_by_id(one.partition.topic_id for one in hanging), wall_ms()
        )
        return next((found for found in described if found.transactional_id == transactional_id), None)

    await _check_transactional_id(core, transactional_id)
    try:
        response = await _call_transaction(core, transactional_id, rpc.DESCRIBE_TRANSACTION)
    except TransactionalIdNotFound:
        if (hanging := await find_hanging()) is None:
            raise
        return hanging
    if response.started_ms < 0 and (hanging := await find_hanging()) is not None:
        return hanging
    topics = await core.topics_by_id(one.topic_id for one in response.partitions)
    return transaction_from_response(response, topics, wall_ms())


async def abort_transaction(
    core: AdminCore, transactional_id: str | None, partition: PartitionLike | None = None, group: str | None = None
) -> None:
    if [transactional_id, partition, group].count(None) != 2:
        raise ConfigError("Pass exactly one of transactional_id, partition and group.")
    if transactional_id is not None:
        await _abort_by_id(core, transactional_id)
        return
    if group is not None:
        request = rpc.AbortHangingRequest(group_id=group)
        blocked = f"group {group!r}"
        aborted = await core.call_group(group, rpc.ABORT_HANGING, request)
    else:
        name, number = partition_key(partition)
        aborted = await _abort_in_partition(core, name, number)
        blocked = f"partition {name}-{number}"
    if not aborted.transactions:
        raise InvalidTransactionState(
            f"No hanging transaction blocks {blocked}. Run `rayqueue transaction list`. If a coordinator knows "
            "the transaction, abort it by its transactional id."
        )


async def _abort_in_partition(core: AdminCore, name: str, number: int) -> rpc.HangingTransactions:
    async def attempt() -> rpc.HangingTransactions:
        topic = (await core.topics_of([(name, number)]))[name]
        if (leader := topic.partitions[number].leader_endpoint) is None:
            raise NotLeaderOrFollower(f"Partition {name}-{number} has no leader. Run `rayqueue status`.")
        request = rpc.AbortHangingRequest(partition=GroupPartition(topic.topic_id, number))
        return await core.network.call(leader, rpc.ABORT_HANGING, request)

    return await core.bounded(core.network.retry(attempt))


async def _abort_by_id(core: AdminCore, name: str) -> None:
    """Aborts the ongoing transaction of an id and its hanging ones. It fails only if there is neither."""

    async def check_markers() -> None:
        response = await _call_transaction(core, name, rpc.DESCRIBE_TRANSACTION)
        if response.state is rpc.TransactionState.PREPARE_ABORT:
            raise ConcurrentTransactions(
                f"The transaction of {name!r} is aborted, but it still blocks the partitions that have not stored "
                "its marker. Run `rayqueue status` to see whether they are available."
            )

    await _check_transactional_id(core, name)
    abort_hanging = rpc.ABORT_HANGING, rpc.AbortHangingRequest(name)
    try:
        await _call_transaction(core, name, rpc.ABORT_TRANSACTION)
    except TransactionalIdNotFound, InvalidTransactionState:
        aborted, errors = await _ask_participants(core, *abort_hanging)
        if errors:
            raise errors[0] from None
        if not aborted:
            raise
        return
    await core.bounded(core.network.retry(check_markers))
    await _ask_participants(core, *abort_hanging)  # The status still reports what an unavailable process has.


async def _ask_participants(
    core: AdminCore, api: Api[Any, rpc.HangingTransactions], request: Any
) -> tuple[list[rpc.OpenTransaction], list[RayQueueError]]:
    """Sends a request about hanging transactions to each online leader and group coordinator, once.

    Returns:
        The transactions in the responses, and the errors of the processes that were unavailable.
    """
    found: list[rpc.OpenTransaction] = []
    errors: list[RayQueueError] = []

    async def ask(target: Endpoint | int) -> None:
        try:
            if isinstance(target, int):
                lookup = FindGroupCoordinatorRequest("", shard=target)
                target = coordinator_endpoint(await core.ask_broker(FIND_GROUP_COORDINATOR, lookup))
            found.extend((await core.network.call(target, api, request)).transactions)
        except RayQueueError as error:
            if not error.retriable:
                raise
            errors.append(error)

    leaders: dict[str, Endpoint] = {}  # By incarnation.
    shards: dict[int, int] = {}  # For each broker, one of the shards of its group coordinator.
    for topic in (await core.all_topics()).values():
        for partition in topic.partitions:
            if not partition.leader_online or (leader := partition.leader_endpoint) is None:
                continue
            if topic.name == GROUPS_TOPIC:
                shards[partition.leader] = partition.partition
            elif topic.name not in INTERNAL_TOPICS:
                leaders[leader.incarnation] = leader
    targets: list[Endpoint | int] = [*leaders.values(), *shards.values()]
    await core.look_up_each(ask, targets)
    return found, errors


async def _check_transactional_id(core: AdminCore, name: str) -> None:
    """Rejects an id that cannot exist. A lookup of its coordinator would create the state topic."""
    if not check_text(name, "The transactional id"):
        raise ConfigError("The transactional id must be a non-empty string.")
    if TRANSACTION_STATE_TOPIC not in await core.existing_topics([TRANSACTION_STATE_TOPIC]):
        raise TransactionalIdNotFound(f"No producer has used the transactional id {name!r}.")


async def _call_transaction[T](core: AdminCore, name: str, api: Api[rpc.TransactionRequest, T]) -> T:
    find = FindGroupCoordinatorRequest(name, is_transactional_id=True)
    return await core.bounded(core.call_group_coordinator(find, api, rpc.TransactionRequest(name)))
