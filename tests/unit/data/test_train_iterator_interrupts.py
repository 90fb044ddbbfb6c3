"""A KeyboardInterrupt at any point in the training iterator neither loses nor repeats a batch."""

from __future__ import annotations

import itertools

from rayqueue.data.prefetch import Prefetch
from rayqueue.data.train_iterator import TrainIterator
from tests.acceptance.support import Env
from tests.acceptance.test_train_iterator import Place, filled, places, workers
from tests.interrupting import Interrupter, codes_of


def test_ctrl_c_loses_no_batch(env: Env) -> None:
    _, whole = filled(env, 60)
    codes = codes_of(TrainIterator, Prefetch)
    struck = set()
    for moment in itertools.count(1):
        (batches,) = workers(env, whole, 1, 20)
        interrupter = Interrupter(codes, moment)
        seen: list[Place] = []
        with batches:
            try:
                with interrupter.armed():
                    for batch in batches:
                        seen += places(batch)
            except KeyboardInterrupt:
                struck.add(interrupter.place)
            if batches.epoch == 0:
                for batch in batches:
                    seen += places(batch)
        assert seen == [(0, n) for n in range(60)], interrupter.place
        if not interrupter.place:
            break
    assert len(struck) > 10
