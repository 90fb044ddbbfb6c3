"""The choice of a quota, and the time for which a client waits."""

from __future__ import annotations

import pytest

from rayqueue.common.security.quotas import QuotaEntity, QuotaType, find_quota
from rayqueue.server.network.quotas import BURST_S, ClientQuotaManager

PRODUCE = QuotaType.PRODUCE
# Kafka's order of precedence.
ENTITIES = [
    ("ana", "app"),
    ("ana", "*"),
    ("ana", None),
    ("*", "app"),
    ("*", "*"),
    ("*", None),
    (None, "app"),
    (None, "*"),
]


@pytest.mark.parametrize("first", range(len(ENTITIES)))
def test_most_specific_entity_applies(first: int):
    quotas = {
        QuotaEntity(*entity): {PRODUCE: 1.0 + number} for number, entity in enumerate(ENTITIES) if number >= first
    }
    user, client_id = ENTITIES[first]
    assert find_quota(quotas, PRODUCE, "ana", "app") == (QuotaEntity(user and "ana", client_id and "app"), 1 + first)
    assert find_quota(quotas, QuotaType.FETCH, "ana", "app") is None


def test_superuser_has_no_quota_of_a_user():
    assert find_quota({QuotaEntity("*"): {PRODUCE: 1.0}}, PRODUCE, None, "app") is None


def test_clients_of_a_user_share_its_rate_and_idle_time_saves_only_the_burst():
    now_s = 1000.0
    manager = ClientQuotaManager(lambda: now_s)
    manager.configure({QuotaEntity("*"): {PRODUCE: 100.0}})
    clients, other = [manager.quotas_of("ana", name) for name in "ab"], manager.quotas_of("bo", "a")
    for number in range(100):
        now_s += clients[number % 2].delay_s(PRODUCE)
        clients[number % 2].record(PRODUCE, 50)
    assert now_s + clients[0].delay_s(PRODUCE) == pytest.approx(1000 + 50 - BURST_S)
    assert other.delay_s(PRODUCE) == 0

    now_s += 3600
    clients[0].record(PRODUCE, 500)
    assert clients[1].delay_s(PRODUCE) == pytest.approx(5 - BURST_S)
