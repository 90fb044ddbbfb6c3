"""Formats Raft messages and effects for scenario files and simulation traces."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.raft import messages as raft


def voter(who: Voter | None) -> str:
    return "none" if who is None else f"{who.coordinator_id}{who.directory_id}"


def entry(e: raft.Entry) -> str:
    """Formats an entry as `index@epoch contents`."""
    if e.kind == raft.LEADER_CHANGE:
        contents = "leader-change"
    elif e.kind == raft.MEMBERSHIP:
        contents = membership(raft.decode_membership(e.payload))
    else:
        contents = e.payload.decode() if e.payload.isascii() else f"{len(e.payload)} bytes"
    return f"{e.index}@{e.epoch} {contents}"


def entries(some: Sequence[raft.Entry]) -> str:
    return ", ".join(map(entry, some))


def membership(members: raft.Membership) -> str:
    text = "{" + " ".join(map(voter, members.voters)) + "}"
    return text + (" learners " + " ".join(map(voter, members.learners)) if members.learners else "")


def message(m: Any) -> str:
    """Formats a message or a `PeerLost` event."""
    if isinstance(m, raft.PeerLost):
        return f"connection to {voter(m.voter)} closed"
    round_ = f", round {m.round}" if getattr(m, "round", 0) else ""
    return f"{voter(m.sender)} -> {voter(m.to)}: epoch {m.epoch}: {_body(m)}{round_}"


def _body(m: Any) -> str:
    match m:
        case raft.VoteRequest():
            kind = "pre-vote" if m.pre else "forced vote" if m.forced else "vote"
            return f"request {kind}, log ends at {m.last_index}@{m.last_epoch}"
        case raft.VoteResponse():
            return f"{'pre-vote' if m.pre else 'vote'} {'granted' if m.granted else 'rejected'}"
        case raft.AppendRequest():
            kind = f"append {entries(m.entries)}" if m.entries else "heartbeat"
            return f"{kind} after {m.prev_index}@{m.prev_epoch}, commit {m.commit}"
        case raft.AppendResponse(rejected=True, prev_index=0):
            return "rejected, stale epoch"
        case raft.AppendResponse(rejected=True):
            return f"rejected {m.prev_index}, hint {m.hint_index}@{m.hint_epoch}"
        case raft.AppendResponse():
            return f"ack {m.match}"
        case raft.SnapshotRequest():
            return f"snapshot {m.index}@{m.last_epoch}, bytes {m.offset} to {m.offset + len(m.data)} of {m.total}"
        case raft.SnapshotResponse():
            return f"ack {m.offset} bytes of snapshot {m.index}"
        case raft.TimeoutNowRequest():
            return "timeout now"
    raise AssertionError(m)


def effect(e: raft.Effect) -> str:
    """Formats an effect other than `Send`."""
    match e:
        case raft.PersistVote():
            return f"stores epoch {e.epoch}, vote {voter(e.vote)}"
        case raft.Append():
            return f"stores {entries(e.entries)}"
        case raft.Truncate():
            return f"truncates its log after {e.end}"
        case raft.SaveSnapshot(snapshot=s):
            return f"stores its snapshot {s.index}@{s.epoch}"
        case raft.InstallSnapshot(snapshot=s):
            return f"installs snapshot {s.index}@{s.epoch} with {membership(s.membership)}"
        case raft.Compact():
            return f"compacts its log up to {e.index}@{e.epoch}"
        case raft.Apply():
            return f"applies {entries(e.entries)}"
        case raft.Restore(snapshot=s):
            return f"restores the state at {s.index}"
        case raft.TakeSnapshot():
            return f"takes a snapshot at {e.index}"
        case raft.BecomeActive():
            return f"IS ACTIVE in epoch {e.epoch}"
        case raft.StepDown():
            return f"STEPS DOWN in epoch {e.epoch}: {e.reason}"
        case raft.LeaderKnown():
            return f"sets the leader of epoch {e.epoch} to {voter(e.leader)}"
        case raft.Committed():
            return f"completes request {e.token}: committed at {e.index}"
        case raft.Dropped():
            return f"fails request {e.token}: {e.reason}" + (" (outcome unknown)" if e.unknown else "")
        case raft.ReadReady():
            return f"completes request {e.token}: read at {e.index}"
    raise AssertionError(e)
