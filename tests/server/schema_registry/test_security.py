"""Logins, ACLs and the audit log of the registry. Each route is called with and without its permissions."""

import logging
import ssl
from contextlib import closing
from typing import Any, NamedTuple

import pytest
import trustme

import rayqueue
from rayqueue import errors
from rayqueue.server.schema_registry.rest import ROUTES
from rayqueue.testing import InProcessCluster
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.server.network.listener_support import running_proxy
from tests.server.schema_registry.support import Rest, basic, exchange, record, reference
from tests.support.certificates import node_files, write_ca
from tests.support.env import TIMEOUT


class Case(NamedTuple):
    """A request that succeeds with one permission. TOPIC stands for the topic of the subject."""

    permission: str | None
    body: Any = None


SCHEMA = {"schema": '"string"'}
READ = Case("describe topic TOPIC")
VERSION = "/subjects/{subject}/versions/{version}"
CASES = {
    **dict.fromkeys(["GET /", "GET /contexts", "GET /schemas/types", "GET /schemas", "GET /subjects"], Case(None)),
    **{f"GET /schemas/ids/{{id}}{rest}": READ for rest in ("", "/schema", "/subjects", "/versions")},
    **{f"GET {VERSION}{rest}": READ for rest in ("", "/schema", "/referencedby")},
    "GET /schemas/guids/{guid}": READ,
    "GET /subjects/{subject}/versions": READ,
    "POST /subjects/{subject}": READ._replace(body=SCHEMA),
    "POST /compatibility/subjects/{subject}/versions": READ._replace(body=SCHEMA),
    f"POST /compatibility{VERSION}": READ._replace(body=SCHEMA),
    "POST /subjects/{subject}/versions": Case("write topic TOPIC", SCHEMA),
    "DELETE /subjects/{subject}": Case("delete topic TOPIC"),
    f"DELETE {VERSION}": Case("delete topic TOPIC"),
    **dict.fromkeys(["GET /config", "GET /mode"], Case("describe_configs cluster")),
    **dict.fromkeys(["GET /config/{subject}", "GET /mode/{subject}"], Case("describe_configs topic TOPIC")),
    "PUT /config": Case("alter_configs cluster", {"compatibility": "BACKWARD"}),
    "PUT /mode": Case("alter_configs cluster", {"mode": "READWRITE"}),
    "DELETE /config": Case("alter_configs cluster"),
    "PUT /config/{subject}": Case("alter_configs topic TOPIC", {"compatibility": "NONE"}),
    "PUT /mode/{subject}": Case("alter_configs topic TOPIC", {"mode": "READONLY"}),
    **dict.fromkeys(["DELETE /config/{subject}", "DELETE /mode/{subject}"], Case("alter_configs topic TOPIC")),
}


def as_user(env: SecureEnv, user: str) -> Rest:
    return Rest(env.cluster.schema_registry_url, basic(user, PASSWORD))


@pytest.fixture(scope="module")
def visitor(cluster) -> str:
    with closing(SecureEnv(cluster)) as env:
        return env.user()


def test_every_route_has_a_case():
    assert {f"{route.method} {route.path}" for route in ROUTES} == CASES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("route", CASES)
def test_route_needs_exactly_its_permission(env, rest, visitor, name, subject, route):
    version = rest.try_register(subject, SCHEMA["schema"]).body
    (method, path), (permission, body) = route.split(), CASES[route]
    request = method, f"{path.format(**version)}?defaultToGlobal=true", body
    env.admin.delete_acls(env.admin.list_acls(user=visitor))
    assert Rest(env.cluster.schema_registry_url).call(*request).status == 401

    if permission is not None:
        operation, *resource = permission.replace("TOPIC", name).split()
        everything = [rayqueue.Acl(visitor, "all", "topic", name), rayqueue.Acl(visitor, "all", "cluster")]
        denied = rayqueue.Acl(visitor, operation, *resource, permission="deny")
        assert as_user(env, visitor).call(*request).status == 403
        env.admin.create_acls([*everything, denied])
        assert as_user(env, visitor).call(*request).status == 403
        env.admin.delete_acls([*everything, denied])
        env.allow(visitor, permission.replace("TOPIC", name))
    assert as_user(env, visitor).call(*request).status == 200


def test_consumer_reads_the_schemas_of_its_topic_and_no_others(env, rest, name, subject):
    hidden = f"other{name}-value"
    part = rest.register(hidden, record(f"{name}Part"))
    secret = rest.register(hidden, record(f"{name}Part", "secret"))
    own = rest.register(subject, record(name, part=f"{name}Part"), **reference(f"{name}Part", hidden))
    by_topic_and_record = rest.register(f"{name}-shop.Refund", record(f"{name}Refund"))
    shared = rest.register(f"shop.{name}", record(f"shop.{name}"))
    user = env.user(f"read topic {name}")
    admin, http = env.open(rayqueue.AdminClient(**env.login(user))), as_user(env, user)

    for schema_id in (own, part, by_topic_and_record, shared):
        assert admin.get_schema(schema_id).text == http.get(f"/schemas/ids/{schema_id}")["schema"]
    assert http.get(f"/subjects/{hidden}/versions/1")["id"] == part
    for path in (f"/schemas/ids/{secret}", *(f"/subjects/{hidden}/versions/{n}" for n in (2, 3, "latest"))):
        assert http.call("GET", path).status == 403
    with pytest.raises(errors.TopicAuthorizationFailed) as denial:
        admin.get_schema(secret)
    assert name not in str(denial.value)
    listed = http.get("/subjects")
    assert subject in listed and hidden not in listed and listed == [one.subject for one in admin.list_subjects()]
    assert hidden not in {one["subject"] for one in http.get("/schemas")}
    assert http.get(f"/schemas/ids/{part}/subjects") == []

    stranger = as_user(env, env.user())
    assert stranger.get("/subjects") == [] and stranger.call("GET", f"/schemas/ids/{shared}").status == 403


def test_record_with_the_id_of_a_hidden_schema_is_a_bad_value(env, rest, name, subject):
    topic, hidden = env.topic(), b"\0" + rest.register(subject, record(name)).to_bytes(4)
    own = b"\0" + rest.register(f"{topic}-value", '"long"').to_bytes(4) + b"\2"
    with rayqueue.Producer(**env.superuser) as producer:
        for value in (hidden, own):
            producer.produce(topic, value)
    settings = env.login(env.user(f"read topic {topic}"), value_format="registry", auto_offset_reset="earliest")

    with rayqueue.Consumer(topic, **settings) as consumer, pytest.raises(errors.UndecodableValue) as raised:
        consumer.poll(TIMEOUT)
    assert (raised.value.partition, raised.value.offset) == (0, 0)
    with rayqueue.Consumer(topic, on_bad_value="rescue", stop_at="latest", **settings) as consumer:
        assert [message.rescued_value or message.value for message in consumer] == [hidden, {"value": 1}]


def test_producer_cannot_gain_access_or_choose_ids(env, rest, name, subject):
    rest.register(f"other{name}-value", record("Secret"))
    rest.ok("PUT", f"/mode/{name}-key", {"mode": "IMPORT"})
    http = as_user(env, env.user(f"write topic {name}"))

    assert http.try_register(subject, '"Secret"', **reference("Secret", f"other{name}-value")).status == 403
    assert http.try_register(f"{name}-key", record(name), id=2**31 - 1).status == 403
    assert http.try_register(f"shop.{name}", record(name)).status == 403


def test_each_request_of_a_connection_has_its_own_identity(env, rest, name, subject):
    rest.register(subject, record(name))
    user, path = basic(env.user(), PASSWORD), f"/subjects/{subject}/versions"
    logins = [basic("any", TOKEN), user, {"Authorization": f"Bearer {TOKEN}"}, user, {}]

    with closing(rest.connect()) as connection:
        assert [exchange(connection, "GET", path, None, one).status for one in logins] == [200, 403, 200, 403, 401]


@pytest.mark.slow
def test_open_connection_loses_a_revoked_permission(env, rest, name, subject):
    user = env.user(f"write topic {name}")
    request = "POST", f"/subjects/{subject}/versions", {"schema": record(name)}, basic(user, PASSWORD)
    with closing(rest.connect()) as connection:
        assert exchange(connection, *request).status == 200
        env.revoke(user, f"write topic {name}")
        with pytest.raises(ConnectionError):
            exchange(connection, *request)


@pytest.mark.slow
def test_audit_log_has_changes_denials_and_failed_logins(env, name, subject, caplog):
    user = env.user(f"write topic {name}")
    with caplog.at_level(logging.INFO, "rayqueue.audit"):
        caplog.clear()
        for _ in range(2):
            as_user(env, user).register(subject, record(name))
        assert as_user(env, user).call("DELETE", f"/subjects/{subject}").status == 403
        assert Rest(env.cluster.schema_registry_url, basic(user, "wrong")).call("GET", "/").status == 401

    entries = [line.split() for line in caplog.messages if line.startswith("event=")]
    assert [entry[0] for entry in entries] == ["event=change", "event=denied", "event=failed_login"]
    assert all(entry[2] == f"user={user!r}" for entry in entries)


@pytest.mark.slow
def test_registry_is_reachable_through_the_proxy(env, rest, name, subject):
    with running_proxy({"bootstrap.servers": env.cluster.bootstrap_servers, "token": TOKEN}) as proxy:
        url = f"http://{proxy.bootstrap_servers}"
        assert Rest(url).call("GET", "/subjects").status == 401
        assert Rest(url, basic("any", TOKEN)).register(subject, record(name)) == rest.register(subject, record(name))


@pytest.mark.slow
def test_external_listener_accepts_a_client_certificate(tmp_path):
    nodes, clients = trustme.CA(), trustme.CA()
    config = node_files(tmp_path, nodes) | {
        "token": TOKEN,
        "advertised.host": "127.0.0.1",
        "external.ssl.client.auth": "requested",
        "external.ssl.ca.location": write_ca(tmp_path / "clients.pem", clients),
    }
    anonymous, certified = ssl.create_default_context(), ssl.create_default_context()
    for context in (anonymous, certified):
        nodes.configure_trust(context)
    clients.issue_cert("ana", common_name="ana").configure_cert(certified)
    tls = {"security_protocol": "SSL", "ssl_ca_location": config["ssl.ca.location"]}

    with InProcessCluster(tmp_path / "data", config=config) as cluster, closing(SecureEnv(cluster, **tls)) as env:
        env.admin.create_user("ana")
        env.allow("ana", "describe topic orders")
        url = cluster.schema_registry_url
        assert url == f"https://{cluster.bootstrap_servers}" == env.admin.describe_health().schema_registry_url
        assert Rest(url, tls=anonymous).call("GET", "/subjects").status == 401
        large = record("Order", *(f"field{number}" for number in range(3000)))
        schema_id = Rest(url, basic("any", TOKEN), anonymous).register("orders-value", large)
        assert Rest(url, tls=certified).get(f"/schemas/ids/{schema_id}")["schema"] == large
        assert Rest(url, tls=certified).call("DELETE", "/subjects/orders-value").status == 403
