"""Marks the effects whose threads go on after an embedded platform has closed, for the next holder of the data directory.

A worker may hand the platform over and live on, and Python waits for such a thread even at its exit. The worker holds a lock for
each of these effects until its thread or its process ends. Only a holder with the same disk sees that lock.
"""

from __future__ import annotations

import hashlib
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from aip.base.system.record_locks import exclusive, is_locked
from aip.runtime.running_effects import running_tries
from aip.runtime.state.doubt import key_of_any_try
from aip.storage import stores
from aip.storage.settings import Home

LOOK_EVERY_S = 0.1


def _acting_keys() -> set[str]:
    return {key_of_any_try(running.key) for running in running_tries() if running.has_action}


def _path(home: Home, key: str) -> Path:
    return stores.KILL.at(home) / f"effect-{hashlib.sha256(key.encode()).hexdigest()[:32]}.lock"


def mark_left_effects(home: Home) -> None:
    def hold(key: str, locked: ExitStack) -> None:
        with locked:
            while key in _acting_keys():
                time.sleep(LOOK_EVERY_S)
            _path(home, key).unlink(missing_ok=True)

    for key in _acting_keys():
        with suppress(OSError):  # An earlier platform of this process may have the lock already.
            (locked := ExitStack()).enter_context(exclusive(_path(home, key)))
            threading.Thread(target=hold, args=(key, locked), name="aip-left-effect", daemon=True).start()


def is_left_running(home: Home, key: str) -> bool:
    """Return whether the effect `key` is still acting for a cell of the embedded host that has ended."""
    return (key := key_of_any_try(key)) in _acting_keys() or is_locked(_path(home, key))
