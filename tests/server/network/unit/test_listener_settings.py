"""The settings of the listeners."""

from __future__ import annotations

import pytest

from rayqueue import errors
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.protections import weakening_changes
from rayqueue.common.metadata.state import ClusterState
from rayqueue.server.cluster.options import ExternalOptions, external_options
from rayqueue.server.controller.settings import StartSettings, plan_start

TLS = {"security.protocol": "SSL", "ssl.certificate.location": "/node.pem", "ssl.key.location": "/node.key"}
MUTUAL_TLS = {**TLS, "ssl.ca.location": "/ca.pem", "ssl.client.auth": "required"}
EXTERNAL = {"advertised.host": "queue.example"}


@pytest.mark.parametrize(
    ("setting", "host"),
    [
        ("queue.example", "queue.example"),
        ("2001:db8::1", "2001:db8::1"),
        ("10.0.0.4=a.example, 10.0.0.5=b.example", "b.example"),
        ("10.0.0.4=a.example,other.example", "other.example"),
        ("10.0.0.4=a.example", "10.0.0.5"),
        ("{ray.io/node-group}.example", "broker-1.example"),
        ("{missing}.example", "10.0.0.5"),
    ],
)
def test_advertised_host_of_a_node(setting, host):
    config = BrokerConfig.parse({"advertised.host": setting})
    assert external_options(config, "10.0.0.5", {"ray.io/node-group": "broker-1"}) == ExternalOptions("0.0.0.0", host)


@pytest.mark.parametrize(
    ("setting", "shift"), [(30_000, 20_000), ("10.0.0.5=9000,30000", -1000), ("{port}", 21_000), ("{name}", 0)]
)
def test_advertised_port_of_a_node(setting, shift):
    config = BrokerConfig.parse({**EXTERNAL, "external.port": 10_000, "advertised.port": setting})
    assert external_options(config, "10.0.0.5", {"port": "31000", "name": "a"}).port_shift == shift


@pytest.mark.parametrize(
    "config",
    [
        *({"advertised.host": host} for host in ("0.0.0.0", "a:9092", "tcp://a", "a,b", "0=a,1=b", "{label", "x=")),
        {"external.port": 19_092},
        {**EXTERNAL, "advertised.port": 30_000},
        {**EXTERNAL, "external.port": 19_092, "advertised.port": 65_000},
        {**EXTERNAL, "external.port": 65_000},
        {**EXTERNAL, "external.port": 9094, "port": 9092},
        {**EXTERNAL, "external.security.protocol": "SSL"},
        {**EXTERNAL, "external.ssl.certificate.location": "/public.pem"},
        {"ssl.client.auth": "required"},
        {**TLS, "ssl.client.auth": "requested"},
        {**EXTERNAL, "external.ssl.client.auth": "required"},
        {**EXTERNAL, **TLS, "external.ssl.client.auth": "required"},
        {**EXTERNAL, **TLS, "external.ssl.key.location": "/public.key"},
    ],
)
def test_invalid_settings_are_rejected(config):
    with pytest.raises(errors.ConfigError):
        plan_start(ClusterState(), StartSettings.parse(config)[0])


def test_external_listener_inherits_the_certificate_together_with_its_key():
    assert BrokerConfig.parse(TLS | EXTERNAL).external_tls[:2] == ("/node.pem", "/node.key")
    own = {"external.ssl.certificate.location": "/public.pem"}
    assert BrokerConfig.parse(TLS | EXTERNAL | own).external_tls[:2] == ("/public.pem", None)
    assert BrokerConfig.parse(TLS | EXTERNAL | {"external.security.protocol": "PLAINTEXT"}).external_tls is None


@pytest.mark.parametrize(
    ("before", "change", "names"),
    [
        (TLS | EXTERNAL, {"external.security.protocol": "PLAINTEXT"}, ["external.security.protocol"]),
        (TLS, EXTERNAL | {"external.security.protocol": "PLAINTEXT"}, ["external.security.protocol"]),
        (MUTUAL_TLS, {"ssl.client.auth": "requested"}, ["ssl.client.auth"]),
        (MUTUAL_TLS | EXTERNAL, {"external.ssl.client.auth": "none"}, ["external.ssl.client.auth"]),
        (TLS, MUTUAL_TLS, []),
        (TLS, EXTERNAL, []),
        ({}, EXTERNAL, []),
    ],
)
def test_changes_that_remove_a_protection(before, change, names):
    assert weakening_changes(BrokerConfig.parse(before), BrokerConfig.parse(before | change), []) == names
