"""Makes every command obey or refuse `AIP_DATABASE_URL`, and keeps it from reading a stale cache without that variable."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from ...errors import NotFound, UsageError
from ...storage.settings import DATABASE_KEY, DATABASE_URL
from . import text
from .platforms import is_among

if TYPE_CHECKING:
    from ...client.database import DatabaseClient
    from .session import Session

PROGRESS_EVERY_S = 2.0
# These use no data directory, or obey or refuse the variable themselves.
UNATTACHED = frozenset(
    {
        "init",
        "login",
        "context",
        "completion",
        "version",
        "plan schema",
        "settings sample",
        "up",
        "database",
        "restore",
    }
)
# These use the database only when they need it: an order must not wait for a large state, and a check reports a failure.
LATE = frozenset({"kill raise", "kill status", "doctor", "deployment"})
# These also work before the database has a state.
BEFORE_STATE = frozenset({"plan check", "plan graph", "plan make"})
_UNSET = f"to use a data directory instead, unset {DATABASE_URL}"
REFUSED = {
    "dev": _UNSET,
    "cluster": _UNSET,
    "consensus": "the database has the state in place of replicas: see `aip status`",
}


def attach(session: Session, words: Sequence[str]) -> None:
    """Bring the data directory to the database's present state, and keep it there while the command `words` runs."""
    from aip.actors.records.running import is_running

    if is_among(words, UNATTACHED):
        return
    home, command = session.home, " ".join(words)
    if not os.environ.get(DATABASE_URL, "").strip():
        if not is_running(home) and command not in ("down", "doctor"):
            raise UsageError(
                f"{home.root} is only the cache of a database, and no process keeps it up to date",
                hint=f"set {DATABASE_URL} and {DATABASE_KEY}",
            )
        return
    if session.is_remote:
        raise UsageError(
            f"both {DATABASE_URL} and the context `{session.place[0]}` name a platform",
            hint=f"unset the variable, or use the database: aip --context local {command}",
        )
    if words[0] in REFUSED:
        raise UsageError(f"`aip {command}` does not work with a database", hint=REFUSED[words[0]])
    from ...client.database import DatabaseClient, holds

    if command == "down" or (command == "kill drill" and click.get_current_context().params["live"]):
        if holds(home) or (command == "down" and home.has_database and _has_ray(session)):
            return
        raise UsageError(
            f"`aip {command}` works only on the holder's machine, and {home.root} holds no platform",
            hint="`aip status` names the holder; `aip kill --all` stops all work from here",
        )
    client = DatabaseClient.of(home)
    assert client is not None
    client.is_command, ended = True, threading.Event()
    click.get_current_context().call_on_close(client.close)
    click.get_current_context().call_on_close(ended.set)
    threading.Thread(target=_report_loading, args=(session, client, ended), daemon=True).start()
    if not is_among(words, LATE):
        try:
            client.follow()
        except NotFound:
            if not is_among(words, BEFORE_STATE):
                raise
            client.close()
        else:
            client.await_follower()


def _has_ray(session: Session) -> bool:
    """Return whether the folder has the record of a platform on Ray, whose remains `aip down` removes."""
    from aip.actors.records.platform import read_record

    return (record := read_record(session.home)) is not None and not record.is_embedded


def _report_loading(session: Session, client: DatabaseClient, ended: threading.Event) -> None:
    while not ended.wait(PROGRESS_EVERY_S):
        if size_bytes := client.loaded_bytes:
            session.say(f"loading the state from the database: {text.size(size_bytes)}")
