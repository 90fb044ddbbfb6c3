"""The order, the epochs and the outcomes of commits, against a scripted coordinator."""

from __future__ import annotations

import pytest

from rayqueue import errors
from rayqueue.client.consumer.commits import FetchedOffset
from rayqueue.client.network.scheduler import Future
from rayqueue.common.protocol.groups import NO_OFFSET, CommittedOffset, OffsetCommitResponse, OffsetFetchResponse
from tests.client.unit.scripted_group import TOPIC_ID, ScriptedClient, partitions


def commit(client: ScriptedClient, offsets: dict[int, int], epoch: int | None = 1) -> Future[None]:
    future = client.commits.commit([CommittedOffset(TOPIC_ID, *item) for item in offsets.items()], epoch)
    client.run_due()
    return future


def results(*codes: int) -> OffsetCommitResponse:
    return OffsetCommitResponse(list(codes), [""] * len(codes))


def test_commit_names_the_member_or_the_committer():
    client = ScriptedClient()
    own_id = client.membership.member_id
    futures = [commit(client, {0: 5}, epoch) for epoch in (3, None)]
    requests = [client.answer(results(0)) for _ in futures]
    assert [(one.member_id, one.member_epoch, one.committer_id) for one in requests] == [
        (own_id, 3, ""),
        ("", 0, own_id),
    ]
    assert requests[0].sequence < requests[1].sequence
    assert [(future.done, future.error) for future in futures] == [(True, None)] * 2


def test_retry_keeps_the_epoch_of_the_commit():
    client = ScriptedClient()
    client.join(0)
    future = commit(client, {0: 5}, client.membership.commit_epoch)
    client.respond(4, [0])
    client.answer(errors.NotGroupCoordinator("The coordinator has moved."))
    client.advance(1)
    assert client.answer(results(errors.PartitionNotOwned.code)).member_epoch == 1
    assert isinstance(future.error, errors.PartitionNotOwned)
    assert client.lookups[-1] == 1


def test_waiting_commits_of_one_epoch_are_combined_and_keep_their_own_errors():
    client = ScriptedClient()
    futures = [commit(client, offsets) for offsets in ({0: 1}, {0: 2}, {1: 7}, {0: 3})]
    later = commit(client, {0: 4}, epoch=2)
    assert len(client.requests) == 1
    client.answer(results(0))
    combined = client.answer(results(0, errors.PartitionNotOwned.code))
    assert [(offset.partition, offset.offset) for offset in combined.offsets] == [(0, 3), (1, 7)]
    assert [type(future.error) for future in futures] == [type(None), type(None), errors.PartitionNotOwned, type(None)]
    assert not later.done
    assert client.answer(results(0)).member_epoch == 2


def test_each_commit_has_its_own_deadline():
    client = ScriptedClient(request_timeout_ms=10_000)
    client.address = errors.GroupCoordinatorNotAvailable("There is no coordinator.")
    futures = []
    for offset in range(3):
        futures.append(commit(client, {0: offset}))
        client.advance(2)
    client.advance(6.5)
    assert [future.done for future in futures] == [True, True, False]
    client.advance(2)
    assert all(isinstance(future.error, errors.GroupCoordinatorNotAvailable) for future in futures)
    client.advance(1)
    assert client.scheduler.delay() is None


def test_commit_after_a_timeout_has_a_higher_sequence_number():
    client = ScriptedClient(request_timeout_ms=1_000)
    abandoned = commit(client, {0: 1})
    client.advance(1.1)
    future = commit(client, {0: 2})
    assert client.answer(results(0)).sequence < client.answer(results(0)).sequence
    assert (type(abandoned.error), future.done, future.error) == (errors.RequestTimeout, True, None)


def test_closing_the_client_fails_pending_commits():
    client = ScriptedClient()
    futures = [commit(client, {0: offset}) for offset in range(2)]
    client.scheduler.cancel_all()
    assert all(isinstance(future.error, errors.ClientClosed) for future in futures)


@pytest.mark.parametrize("as_member", [False, True])
def test_fetch_follows_earlier_commits(as_member):
    client = ScriptedClient()
    commit(client, {0: 5})
    first, second = partitions(0, 1)
    fetch = client.scheduler.start(client.commits.fetch_committed([first, second], as_member))
    client.run_due()
    assert len(client.requests) == 1
    client.answer(results(0))
    offsets = [CommittedOffset(TOPIC_ID, 0, 5, 2, "note"), CommittedOffset(TOPIC_ID, 1, NO_OFFSET)]
    assert bool(client.answer(OffsetFetchResponse(offsets, [second])).member_id) == as_member
    assert fetch.result() == {first: FetchedOffset(5, 2, "note", False), second: FetchedOffset(None, -1, "", True)}
