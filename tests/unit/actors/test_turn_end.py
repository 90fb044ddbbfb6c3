"""What is deferred to the end of a turn."""

from __future__ import annotations

from rayqueue.actors.replication.turn_end import TurnEnd


def test_each_is_called_once_in_order_and_then_what_they_defer() -> None:
    end = TurnEnd()
    called: list[str] = []

    def push() -> None:
        called.append("push")
        end.defer(lambda: called.append("rest"))

    def answer() -> None:
        called.append("answer")

    for send in (push, answer, push, answer):
        end.defer(send)
    assert called == []
    end.run()
    end.run()
    assert called == ["push", "answer", "rest"]
