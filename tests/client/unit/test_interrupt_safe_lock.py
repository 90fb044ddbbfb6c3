"""The lock of the clients under real signals, which arrive between any two instructions."""

import signal
import threading

import pytest

from rayqueue.common.util.interrupts import InterruptSafeLock


@pytest.mark.parametrize("new_lock", [threading.Lock, threading.RLock])
def test_interrupt_never_leaves_the_lock_held(new_lock):
    lock = InterruptSafeLock(new_lock())
    previous = signal.signal(signal.SIGVTALRM, signal.default_int_handler)
    try:
        for _ in range(40):
            with pytest.raises(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_VIRTUAL, 0.001)
                while True:
                    with lock:
                        assert lock.plain.locked()
            assert not lock.plain.locked()
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)
