"""A new ACL or user must have a name that means what it seems to mean."""

from __future__ import annotations

import confluent_kafka
import confluent_kafka.admin as kafka_admin
import pytest

from rayqueue import Acl, errors
from rayqueue.server.controller import security
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.support.env import TIMEOUT, unique_name


@pytest.mark.parametrize(
    "acl",
    [
        Acl("bob", "read", "topic", "clicks ", permission="deny"),
        Acl("bob", "read", "topic", "ord*"),
        Acl("bob", "read", "topic", "a,b"),
        Acl("bob", "read", "topic", "a/", "prefixed"),
        Acl("bob", "read", "topic", "*", "prefixed"),
        Acl("bob", "read", "group", " shop"),
        Acl("bob", "write", "transactional_id", "shop*"),
        Acl("bob ", "read", "topic", "clicks"),
        Acl("team-*", "read", "topic", "clicks"),
    ],
    ids=str,
)
def test_misleading_acl_is_rejected_with_its_whole_request(env: SecureEnv, acl: Acl):
    valid = Acl(unique_name("user"), "read", "topic", "clicks")
    with pytest.raises(errors.ConfigError):
        env.admin.create_acls([valid, acl])
    assert not {valid, acl} & set(env.admin.list_acls())


def test_unusual_names_that_can_match_are_accepted(env: SecureEnv):
    user = f"CN=*.{unique_name('example')}.com,O=Big Shop"
    acls = [Acl(user, "read", "topic", ".", "prefixed"), Acl(user, "read", "group", "my group/1")]
    env.admin.create_acls(acls)
    assert set(env.admin.list_acls(user=user)) == set(acls)


def test_stored_misleading_names_can_still_be_managed(env: SecureEnv, monkeypatch: pytest.MonkeyPatch):
    user = unique_name("bob") + " "
    stored = Acl(user, "read", "topic", "ord*")
    with pytest.raises(errors.ConfigError):
        env.admin.create_user(user, PASSWORD)
    with monkeypatch.context() as patch:
        patch.setattr(security, "check_new_acl", lambda *_: None)
        patch.setattr(security, "check_new_user_name", lambda _: None)
        env.admin.create_user(user, PASSWORD)
        env.admin.create_acls([stored])
    acls = [stored, Acl(user, "read", "topic", "orders")]
    env.admin.create_acls(acls)
    assert set(env.admin.list_acls(user=user)) == set(acls)
    env.admin.delete_acls(acls)
    env.admin.delete_user(user)
    assert env.admin.list_acls(user=user) == []


def test_kafka_client_gets_an_error_only_for_the_misleading_acl(env: SecureEnv):
    user = unique_name("user")
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "token"}
    admin = kafka_admin.AdminClient(
        {"bootstrap.servers": env.cluster.bootstrap_servers, **login, "sasl.password": TOKEN}
    )
    valid, misleading = (
        kafka_admin.AclBinding("TOPIC", name, "LITERAL", f"User:{user}", "*", "READ", "ALLOW")
        for name in ("orders", "ord*")
    )
    results = admin.create_acls([valid, misleading])
    results[valid].result(TIMEOUT)
    assert isinstance(results[misleading].exception(TIMEOUT), confluent_kafka.KafkaException)
    assert env.admin.list_acls(user=user) == [Acl(user, "read", "topic", "orders")]
