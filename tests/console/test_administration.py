"""The API of the Users, ACLs and Settings pages."""

from __future__ import annotations

import asyncio

import pytest

from rayqueue import Acl
from rayqueue.common.security.scram import ScramMechanism
from rayqueue.testing import wait_until
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.console.support import Api
from tests.support.env import unique_name


@pytest.fixture
def api(secure: SecureEnv) -> Api:
    return Api(secure.cluster.console_url, TOKEN)


@pytest.mark.slow
def test_user_is_created_changed_and_deleted(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    name, anonymous = unique_name("team/a b"), Api(api.url)
    on_loop, salt_password = set(), ScramMechanism.salt_password

    def record_thread(*arguments) -> bytes:
        on_loop.add(asyncio._get_running_loop() is not None)
        return salt_password(*arguments)

    monkeypatch.setattr(ScramMechanism, "salt_password", record_thread)
    assert api.post("/api/users", {"name": name, "password": "first"}).status == 200
    assert api.post("/api/users", {"name": name, "password": "other"}).error == (409, "UserAlreadyExists")
    rows = api.get("/api/users", search=name).json()["rows"]
    assert rows == [{"name": name, "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"]}]
    anonymous.log_in(name, "first")
    assert api.request("PATCH", "/api/users", {"password": "second"}, id=name).status == 200
    anonymous.log_in(name, "second")
    assert on_loop == {False}

    assert api.request("DELETE", "/api/users", id=name).status == 200
    assert api.request("DELETE", "/api/users", id=name).error == (404, "UserNotFound")


def test_acl_is_created_and_exactly_that_one_is_deleted(secure: SecureEnv, api: Api) -> None:
    user = unique_name("user")
    kept, removed = Acl(user, "read", "topic", "a"), Acl(user, "read", "topic", "a", "prefixed", "deny", "10.0.0.1")
    for acl in (kept, removed):
        assert api.post("/api/acls", acl.to_dict()).status == 200
    for invalid in ({"host": "name.example"}, {"operation": "fly"}, {"hots": "10.0.0.1"}):
        assert api.post("/api/acls", kept.to_dict() | invalid).error == (400, "ConfigError")
    assert api.get("/api/acls", search=user, sort="-permission").json()["rows"] == [removed.to_dict(), kept.to_dict()]
    assert api.request("DELETE", "/api/acls", **removed.to_dict()).status == 200
    assert secure.admin.list_acls(user=user) == [kept]


def test_change_that_deletes_records_of_a_hidden_topic_needs_a_confirmation(secure: SecureEnv, api: Api) -> None:
    visible, hidden = secure.topic(records=1), secure.topic(records=1)
    user = secure.user("alter_configs cluster")
    session, change = Api(api.url).log_in(user, PASSWORD), {"settings": {"retention.ms": "1h"}}
    assert session.request("PATCH", "/api/settings", change).error == (409, "Conflict")
    secure.allow(user, f"describe topic {visible}")
    effect = session.request("PATCH", "/api/settings", change).body.decode()
    assert visible in effect and hidden not in effect
    assert secure.admin.describe_cluster_config()["retention.ms"].is_default

    assert session.request("PATCH", "/api/settings", change | {"confirmed": True}).status == 200
    values = {entry["name"]: entry["value"] for entry in session.get("/api/settings").json()}
    assert values["retention.ms"] == "3600000" and TOKEN not in values.values()


@pytest.mark.slow
def test_read_only_console_rejects_administration(secure: SecureEnv, api: Api) -> None:
    user = secure.user("all cluster")
    assert api.request("PATCH", "/api/settings", {"settings": {"console.read.only": "true"}}).status == 200
    try:
        wait_until(lambda: api.get("/api/session").json()["read_only"])
        session = Api(api.url).log_in(user, PASSWORD)
        writes = ("POST users", "PATCH users", "DELETE users", "POST acls", "DELETE acls", "PATCH settings")
        for method, path in map(str.split, writes):
            assert session.request(method, f"/api/{path}", {}).error == (403, "Forbidden")
            assert session.get(f"/api/{path}").status == 200
    finally:
        secure.admin.alter_cluster_config({"console.read.only": None})
        wait_until(lambda: not api.get("/api/session").json()["read_only"])
