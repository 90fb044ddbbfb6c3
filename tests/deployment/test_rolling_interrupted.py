"""Ctrl-C in a rolling restart leaves no process that has stopped and keeps its name. Ray is imported, not started."""

from unittest.mock import Mock, call

import pytest

from rayqueue.actors.names import broker_name, coordinator_name

BROKER, COORDINATOR = broker_name("c", 0), coordinator_name("c", 0)
REPLICA = f"{BROKER}/replica-0"


@pytest.fixture
def rolling(monkeypatch):
    from rayqueue.actors.deployment import rolling

    def ask(handle, method, timeout_s):
        if method == "stop":
            raise KeyboardInterrupt
        return Mock(slot=0) if method == "report" else 0

    handles = Mock(ask=ask, find=lambda name: name, actor_names=lambda _: [BROKER, REPLICA, COORDINATOR])
    monkeypatch.setattr(rolling, "handles", handles)
    monkeypatch.setattr(rolling, "overview", lambda _: Mock(options=Mock(coordinator_id=0)))
    return rolling


def test_a_broker_that_was_told_to_stop_is_ended(rolling):
    with pytest.raises(KeyboardInterrupt):
        rolling._stop_broker("c", 0)
    assert rolling.handles.end.mock_calls == [call(REPLICA), call(BROKER)]


def test_a_coordinator_that_was_told_to_stop_is_renewed(rolling):
    with pytest.raises(KeyboardInterrupt):
        rolling._restart_coordinators("c", 1.0)
    rolling.handles.renew.assert_called_once_with(COORDINATOR)
