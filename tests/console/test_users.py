"""The logins of users, what they can see, and the end of their access."""

from __future__ import annotations

import asyncio
import http.client
import json
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

import rayqueue
from rayqueue import Acl
from rayqueue.console import query, sessions
from rayqueue.console.reader_threads import MAX_READERS_PER_USER
from rayqueue.errors import AuthenticationError, TopicAuthorizationFailed
from rayqueue.server.network import guesses
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.console.support import Api
from tests.support.env import take, unique_name
from tests.support.stored_stage import store_ended_stage

BROWSER = "127.0.0.9"
needs_second_address = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has all of 127.0.0.0/8.")


@pytest.fixture
def api(secure: SecureEnv) -> Api:
    return Api(secure.cluster.console_url)


@pytest.fixture(autouse=True)
def no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guesses, "FAILED_LOGIN_DELAY_S", 0)


def member_token(env: SecureEnv) -> str:
    return (env.cluster.data_dir / "member-token").read_text().strip()


def take_sample(api: Api, topic: str) -> None:
    assert Api(api.url, TOKEN).request("PATCH", f"/api/topics/{topic}", {}).status == 200


def last_error(events: Iterator[tuple[str, dict]]) -> str:
    *_, (name, data) = events
    assert name == "failure"
    return data["error"]["type"]


# Logging in


def test_session_has_the_user_and_ends_with_a_logout(secure: SecureEnv, api: Api) -> None:
    user = secure.user("describe cluster")
    first, second = api.log_in(user, PASSWORD), api.log_in(user, PASSWORD)
    session = first.get("/api/session").json()
    assert (session["user"], session["cluster_operations"]) == (user, ["describe"])
    changes = first.events("/api/changes")
    next(changes)

    assert first.request("DELETE", "/api/session").status == 200
    assert last_error(changes) == "Unauthorized"
    assert (first.get("/api/topics").status, second.get("/api/topics").status) == (401, 200)


@pytest.mark.slow
def test_failed_logins_look_the_same(secure: SecureEnv, api: Api) -> None:
    user = secure.user()
    attempts = [(user, "wrong"), (user, ""), (user, member_token(secure)), ("unknown", PASSWORD), ("a\0b" * 500, "x")]
    attempts.append((user, f"rayqueue-delegation user {BROWSER} {'9' * 5000} signature"))
    responses = [api.post("/api/session", {"user": name, "password": password}) for name, password in attempts]
    assert {(one.status, one.body, one.headers["Set-Cookie"]) for one in responses} == {(401, responses[0].body, None)}


def test_token_as_a_password_does_not_become_the_named_user(secure: SecureEnv, api: Api) -> None:
    assert api.log_in(secure.user(), TOKEN).get("/api/session").json()["user"] is None


@pytest.mark.slow
def test_unknown_user_cannot_log_in_to_a_cluster_without_a_token(tmp_path: Path) -> None:
    with InProcessCluster(tmp_path, console=True) as cluster:
        assert Api(cluster.console_url).post("/api/session", {"user": "unknown", "password": "x"}).status == 401


@pytest.mark.slow
@needs_second_address
def test_wrong_password_delays_only_that_address(secure: SecureEnv, api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    user, guesser = secure.user(), "127.0.0.11"
    monkeypatch.setattr(guesses, "FAILED_LOGIN_DELAY_S", 3600)
    # The console rejects an empty password itself, so no broker delays the user.
    assert replace(api, source=guesser).post("/api/session", {"user": user}).status == 401
    monkeypatch.setattr(guesses, "FAILED_LOGIN_DELAY_S", 0)
    with closing(http.client.HTTPConnection(api.url.removeprefix("http://"), source_address=(guesser, 0))) as delayed:
        body = json.dumps({"user": user, "password": PASSWORD})
        delayed.request("POST", "/api/session", body, {"Content-Type": "application/json"})
        api.log_in(user, PASSWORD)
        delayed.sock.settimeout(0.2)
        with pytest.raises(TimeoutError):
            delayed.getresponse()


@pytest.mark.slow
@needs_second_address
def test_wrong_bearer_token_delays_the_next_guess_of_the_token(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    guesser = "127.0.0.10"
    monkeypatch.setattr(guesses, "FAILED_LOGIN_DELAY_S", 3600)
    assert replace(Api(api.url, "wrong"), source=guesser).get("/api/topics").status == 401
    with closing(http.client.HTTPConnection(api.url.removeprefix("http://"), source_address=(guesser, 0))) as delayed:
        delayed.request("GET", "/api/topics", headers={"Authorization": f"Bearer {TOKEN}"})
        assert Api(api.url, TOKEN).get("/api/topics").status == 200
        delayed.sock.settimeout(0.2)
        with pytest.raises(TimeoutError):
            delayed.getresponse()


def test_oldest_session_ends_at_the_limit(secure: SecureEnv, api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS_PER_USER", 2)
    user = secure.user()
    logins = [api.log_in(user, PASSWORD) for _ in range(3)]
    assert [one.get("/api/topics").status for one in logins] == [401, 200, 200]


# The end of access


@pytest.mark.slow
def test_new_password_and_deletion_end_the_sessions(secure: SecureEnv, api: Api) -> None:
    user = secure.user()
    session, other = api.log_in(user, PASSWORD), api.log_in(secure.user(), PASSWORD)
    secure.admin.alter_user(user, "new password")
    assert session.get("/api/topics").status == 401

    session = api.log_in(user, "new password")
    changes = session.events("/api/changes")
    next(changes)
    secure.admin.delete_user(user)
    assert last_error(changes) == "Unauthorized"
    secure.admin.create_user(user, "new password")
    assert (session.get("/api/topics").status, other.get("/api/topics").status) == (401, 200)


@pytest.mark.slow
def test_revocation_ends_a_tail(secure: SecureEnv, api: Api) -> None:
    topic = secure.topic()
    user = secure.user(f"read topic {topic}")
    session = api.log_in(user, PASSWORD)
    tail = session.events(f"/api/topics/{topic}/tail")
    assert next(tail)[0] == "start"
    secure.revoke(user, f"read topic {topic}")
    assert last_error(tail) == "TopicAuthorizationFailed"
    # A browser cannot read the status of an event stream.
    retry = session.events(f"/api/topics/{topic}/tail", headers={"Accept": "text/event-stream"})
    assert last_error(retry) == "TopicAuthorizationFailed"


@pytest.mark.slow
def test_revocation_aborts_an_export(secure: SecureEnv, api: Api) -> None:
    topic = secure.topic()
    user = secure.user(f"read topic {topic}")
    with rayqueue.Producer(**secure.superuser) as producer:
        for _ in range(24):  # This is more than the sockets can buffer.
            producer.produce(topic, os.urandom(900_000))
    with api.log_in(user, PASSWORD).open("GET", f"/api/topics/{topic}/export") as response:
        assert response.read(100_000)
        secure.revoke(user, f"read topic {topic}")
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()


# Acting as the user


@pytest.mark.slow
def test_user_who_may_only_read_a_compacted_topic_queries_its_table(secure: SecureEnv, api: Api) -> None:
    topic = secure.topic(config={"cleanup.policy": "compact"})
    with rayqueue.Producer(**secure.superuser) as producer:
        for value in (b'{"n": 1}', b'{"n": 2}'):
            producer.produce(topic, value, key="a")
    visitor = api.log_in(secure.user(f"read topic {topic}"), PASSWORD)
    for value_format, sql in [("auto", "SELECT (value ->> 'n')::INT FROM records"), ("json", "SELECT n FROM records")]:
        response = visitor.request("POST", f"/api/topics/{topic}/query", {"sql": sql}, value_format=value_format)
        assert response.json().get("rows") == [[2]], response.body


@pytest.mark.slow
def test_query_process_gets_only_the_permissions_of_the_user(secure: SecureEnv, api: Api, monkeypatch) -> None:
    topic, forbidden, requests = secure.topic(), secure.topic(), []
    user = secure.user(f"read topic {topic}")

    async def capture(request) -> bytes:
        requests.append(request)
        return b"{}"

    monkeypatch.setattr(query, "_run_worker", capture)
    assert api.log_in(user, PASSWORD).post(f"/api/topics/{topic}/query", {"sql": "SELECT 1"}).status == 200
    assert not any(secret in repr(requests) for secret in (TOKEN, PASSWORD, member_token(secure)))
    settings = requests[0].settings
    with rayqueue.AdminClient(settings) as admin:
        assert admin.list_topics() == [topic]
        with pytest.raises(TopicAuthorizationFailed):
            admin.describe_topic(forbidden)
    with rayqueue.AdminClient(settings | {"sasl.username": secure.user()}) as admin, pytest.raises(AuthenticationError):
        admin.list_topics()
    assert api.post("/api/session", {"user": user, "password": settings["sasl.password"]}).status == 401


@pytest.mark.slow
@needs_second_address
def test_acls_apply_to_the_address_of_the_browser(secure: SecureEnv, api: Api) -> None:
    user, for_browser, for_console = secure.user(), secure.topic(records=1), secure.topic(records=1)
    secure.admin.create_acls(
        [
            Acl(user, "read", "topic", for_browser, host=BROWSER),
            Acl(user, "read", "topic", for_console, host="127.0.0.1"),
        ]
    )
    take_sample(api, for_browser)
    session = replace(api, source=BROWSER).log_in(user, PASSWORD)
    assert session.get("/api/topic-names").json() == {for_browser: 1}
    assert session.get(f"/api/topics/{for_browser}/messages/0/0").status == 200
    assert session.get(f"/api/topics/{for_console}/messages/0/0").error == (403, "TopicAuthorizationFailed")


@pytest.mark.slow
@needs_second_address
def test_audit_log_has_the_user_and_the_browser(secure: SecureEnv, api: Api, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    user, name, browser = secure.user("create cluster"), unique_name("t"), replace(api, source=BROWSER)
    assert browser.post("/api/session", {"user": user, "password": "a wrong one"}).status == 401
    assert replace(browser, token="a wrong token").get("/metrics").status == 401
    session = browser.log_in(user, PASSWORD)
    assert session.post("/api/topics", {"name": name}).status == 200
    assert session.request("DELETE", f"/api/topics/{name}").status == 403
    assert replace(browser, token=TOKEN).request("DELETE", f"/api/topics/{name}").status == 200

    entries = [record.getMessage() for record in caplog.records if record.name == "rayqueue.audit"]
    for parts in (
        ("event=failed_login", f"user='{user}'"),
        ("event=failed_login", "user=<token>"),
        ("event=change", f"user='{user}'", "CreateTopics", name),
        ("event=denied", f"user='{user}'", "DELETE", name),
        ("event=change", "user=<token>", "DeleteTopics", name),
    ):
        assert sum(all(part in entry for part in (*parts, f"address={BROWSER} ")) for entry in entries) == 1, parts
    assert not any(secret in caplog.text for secret in (PASSWORD, "a wrong", TOKEN, "rayqueue-delegation"))


# Sharing the console


@pytest.mark.slow
def test_one_user_cannot_take_all_readers(secure: SecureEnv, api: Api) -> None:
    topic = secure.topic(records=1)
    greedy, other = (api.log_in(secure.user(f"read topic {topic}"), PASSWORD) for _ in range(2))
    record = f"/api/topics/{topic}/messages/0/0"
    with ExitStack() as tails:
        for _ in range(MAX_READERS_PER_USER):
            assert next(tails.enter_context(closing(greedy.events(f"/api/topics/{topic}/tail"))))[0] == "start"
        assert greedy.get(record).error == (503, "BrokerNotAvailable")
        assert other.get(record).status == 200
    wait_until(lambda: greedy.get(record).status == 200)


def test_one_user_cannot_take_all_queries_but_can_replace_its_own(secure: SecureEnv, api: Api, monkeypatch) -> None:
    topic, started = secure.topic(), []
    greedy, other = (api.log_in(secure.user(f"read topic {topic}"), PASSWORD) for _ in range(2))
    path = f"/api/topics/{topic}/query"

    async def run(request) -> bytes:
        started.append(request.sql)
        if request.sql == "endless":
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.2)  # A process takes time to exit.
        return b"{}"

    monkeypatch.setattr(query, "_run_worker", run)
    monkeypatch.setattr(query, "SLOT_WAIT_S", 0)
    with closing(http.client.HTTPConnection(api.url.removeprefix("http://"))) as running:
        headers = {"Content-Type": "application/json", "Cookie": greedy.cookie}
        running.request("POST", path, json.dumps({"sql": "endless"}), headers)
        wait_until(lambda: started)
        assert (greedy.post(path, {"sql": "short"}).status, other.post(path, {"sql": "short"}).status) == (429, 200)
    monkeypatch.setattr(query, "SLOT_WAIT_S", 30)
    assert greedy.post(path, {"sql": "short"}).status == 200


# What a user sees


def test_no_response_names_a_hidden_resource(secure: SecureEnv, api: Api) -> None:
    user = secure.user("describe cluster")
    kinds = ("topic", "group", "transactional_id")
    secure.admin.create_acls([Acl(user, "describe", kind, "shown", "prefixed") for kind in kinds])
    names = ("shown", "secret")
    secure.admin.create_topics([rayqueue.NewTopic(name, config={"max.message.bytes": 2000}) for name in names])
    for name in names:
        secure.fill(name, 2)
        secure.admin.create_queue(f"{name}-queue")
        store_ended_stage(secure.superuser, f"{name}-stage", "shown", 1, target="shown")
        store_ended_stage(secure.superuser, f"shown-to-{name[:2]}", "shown", 1, target=name)
        consumer = secure.open(rayqueue.Consumer(group_id=name, auto_offset_reset="earliest", **secure.superuser))
        consumer.subscribe(list(names))
        take(consumer, 1)
        with pytest.raises(rayqueue.errors.RayQueueError):
            secure.admin.describe_topic(f"{name}-missing")
    for name in names:
        producer = secure.open(rayqueue.Producer(transactional_id=name, **secure.superuser))
        producer.init_transactions()
        producer.begin_transaction()
        for topic in names:
            producer.produce(topic, b"open").result()
    take_sample(api, "shown")

    session, superuser = api.log_in(user, PASSWORD), Api(api.url, TOKEN)
    lists = ("overview", "topics", "topic-names", "groups", "queues", "stages", "pipeline", "transactions")
    for path in ("/metrics", *(f"/api/{one}" for one in (*lists, "topics/shown", "group?id=shown"))):
        wait_until(lambda path=path: b"secret" in superuser.get(path).body, description=path)
        body = session.get(path).body
        assert b"shown" in body and b"secret" not in body, path

    topic, group = session.get("/api/topics/shown").json(), session.get("/api/group", id="shown").json()
    assert topic["settings"] is None and set(topic["history"]["lag"]) == {None}
    assert group["topics"] == ["shown"] and group["history"]["lag"] == []
    queue = session.get("/api/queues/shown-queue").json()
    assert (queue["dead_letters"], queue["has_dead_letters"], queue["settings"]) == (None, False, None)


@pytest.mark.slow
def test_problems_are_described_only_to_a_user_who_sees_every_topic(tmp_path: Path) -> None:
    with (
        InProcessCluster(tmp_path, config={"token": TOKEN}, console=True) as cluster,
        closing(SecureEnv(cluster)) as env,
    ):
        topic, api = env.topic(), Api(cluster.console_url)
        limited = api.log_in(env.user("describe cluster"), PASSWORD)
        unlimited = api.log_in(env.user("describe cluster", "describe topic *"), PASSWORD)
        cluster.stop_replica(0)
        wait_until(lambda: topic in str(unlimited.get("/api/overview").json()["problems"]))
        overview = limited.get("/api/overview")
        assert not overview.json()["healthy"] and topic.encode() not in overview.body
