"""Chooses the way by which kill orders reach the platform of a data directory."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from aip.actors.kill.service import KillService

from ..errors import UsageError
from ..storage.settings import DATABASE_KEY, DATABASE_URL, DatabaseSettings, Home


def kill_switch(home: Home, by: str, clock: Callable[[], float] = time.time) -> KillService:
    """Return the kill switch of a data directory, which acts in the name of `by`. Raises `UsageError`."""
    # A program that has no database must not wait for these imports.
    if home.has_database or f"{__package__}.database" in sys.modules:
        from .database import DatabaseClient, holds
        from .database_kill import DatabaseKillService

        if (client := DatabaseClient.of(home, None if home.has_database else DatabaseSettings())) is not None:
            return DatabaseKillService(client, by, clock)
        if home.has_database and not holds(home):
            raise UsageError(
                f"{home.root} is only the cache of a database, so a kill order in it would stop nothing",
                hint=f"set {DATABASE_URL} and {DATABASE_KEY}",
            )
    return KillService(home, by, clock)
