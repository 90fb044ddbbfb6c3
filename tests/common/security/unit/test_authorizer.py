"""The decisions of the authorizer, and the rule by which a connection ends."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from rayqueue import Acl, errors
from rayqueue.common.metadata.records import (
    AclRecord,
    RemoveUserRecord,
    UserRecord,
    decode_record,
    encode_record,
    without_credentials,
)
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.security.acls import CLUSTER_NAME, OPERATIONS, Operation, PatternType, PermissionType, ResourceType
from rayqueue.common.security.authorizer import Authorizer
from rayqueue.common.security.caller import MAX_REMEMBERED_BYTES, Caller
from rayqueue.common.security.scram import ScramCredential, ScramMechanism

READ, DESCRIBE, TOPIC = Operation.READ, Operation.DESCRIBE, ResourceType.TOPIC

names = st.text("ab", min_size=1, max_size=3)
acls = st.builds(
    Acl,
    st.sampled_from(["ana", "bo", "*"]),
    st.sampled_from([Operation.ALL, READ, Operation.WRITE, DESCRIBE]),
    st.sampled_from([TOPIC, ResourceType.GROUP]),
    names | st.just("*"),
    st.sampled_from(PatternType),
    st.sampled_from(PermissionType),
    st.sampled_from(["*", "10.0.0.1", "10.0.0.2"]),
)


@given(st.lists(acls, max_size=12), st.lists(st.integers(0, 11)), st.sampled_from([READ, DESCRIBE]), names)
def test_decision_equals_that_of_a_search_through_all_acls(added, removed, operation, name):
    authorizer, gone = Authorizer(), [added[number] for number in removed if number < len(added)]
    for acl in added:
        authorizer.add(acl)
    for acl in gone:
        authorizer.remove(acl)
    relevant = [
        acl
        for acl in set(added) - set(gone)
        if acl.user != "bo" and acl.host != "10.0.0.2" and acl.resource_type is TOPIC and acl.covers(name)
    ]
    exact = {acl.permission for acl in relevant if acl.operation in (operation, Operation.ALL)}
    is_implied = operation is DESCRIBE and any(acl.permission == "allow" for acl in relevant)
    expected = "deny" not in exact and ("allow" in exact or is_implied)
    assert authorizer.authorize("ana", "10.0.0.1", operation, TOPIC, name) == expected


@pytest.mark.parametrize("kind", OPERATIONS)
def test_denial_of_all_operations_overrides_every_permission(kind: ResourceType):
    name = CLUSTER_NAME if kind is ResourceType.CLUSTER else "orders"
    denials = [Acl(user, Operation.ALL, kind, name, permission="deny") for user in ("ana", "*")]
    if kind is not ResourceType.CLUSTER:
        denials.append(Acl("ana", Operation.ALL, kind, "*", permission="deny"))
        denials.append(Acl("ana", Operation.ALL, kind, "ord", "prefixed", permission="deny"))

    def allowed_operations(*added: Acl) -> list[Operation]:
        authorizer = Authorizer()
        for acl in added:
            authorizer.add(acl)
        return [one for one in OPERATIONS[kind] if authorizer.authorize("ana", "10.0.0.1", one, kind, name)]

    for operation in (Operation.ALL, *OPERATIONS[kind]):
        permission = Acl("ana", operation, kind, name)
        assert allowed_operations(permission)
        for denial in denials:
            assert allowed_operations(permission, denial) == []
            assert allowed_operations(denial, permission) == []


@pytest.mark.parametrize(
    "fields",
    [
        ("", "read", "topic", "t"),
        ("u", "eat", "topic", "t"),
        ("u", "read", "topic"),
        ("u", "alter", "cluster", "other"),
    ],
)
def test_invalid_acl_is_rejected(fields):
    with pytest.raises(errors.ConfigError):
        Acl(*fields)


@pytest.fixture
def state() -> ClusterState:
    state = ClusterState()
    state.replay_all([UserRecord("ana", ()), *(AclRecord(Acl("ana", READ, TOPIC, p, "prefixed")) for p in "ab")])
    return state


def test_connection_ends_only_if_it_has_used_the_revoked_permission(state: ClusterState):
    callers = {name: Caller("ana", "10.0.0.1", lambda: state) for name in "ab"}
    for name, caller in callers.items():
        caller.require(READ, TOPIC, name)
    state.replay(AclRecord(Acl("ana", READ, TOPIC, "a", permission="deny")))
    assert [caller.has_lost_access() for caller in callers.values()] == [True, False]
    state.replay(RemoveUserRecord("ana"))
    assert callers["b"].has_lost_access()


def test_connection_that_has_used_too_many_permissions_ends_with_any_revocation(state: ClusterState):
    caller = Caller("ana", "10.0.0.1", lambda: state)
    for number in range(MAX_REMEMBERED_BYTES // 100):
        caller.require(READ, TOPIC, f"a{number}")
    assert caller.has_lost_access()


def test_unknown_topic_id_is_not_authorized(state: ClusterState):
    state.replay(AclRecord(Acl("ana", "all", TOPIC, "*")))
    with pytest.raises(errors.NotLeaderOrFollower):
        Caller("ana", "10.0.0.1", lambda: state).require(READ, TOPIC, bytes(16))


def test_snapshot_has_the_credentials_and_the_console_gets_none():
    user = UserRecord("ana", (ScramCredential.from_password(ScramMechanism.SHA_256, "password", b"salt"),))
    acl, image = AclRecord(Acl("ana", READ, TOPIC, "a")), MetadataImage()
    for record in (user, acl):
        image.replay(record)
    loaded = MetadataImage.load(image.dump()).state
    assert (loaded.users, loaded.authorizer) == (image.state.users, image.state.authorizer)
    stripped = [decode_record(without_credentials(encode_record(record))) for record in (user, acl)]
    assert stripped == [UserRecord("ana", ()), acl]
