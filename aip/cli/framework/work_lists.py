"""The paging that the lists of messages and transcripts share (`aip/runtime/work_filter.py`)."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import click

from ...base.ids import is_channel, key_as_written, name_in_plan, plain_type
from ...errors import UsageError
from .session import Json, Session

if TYPE_CHECKING:
    from ...client.api.platform import PlatformAPI


def message_rows(platform: PlatformAPI, most: int, before: str = "", **filters: Any) -> Iterator[Json]:
    """Yield up to `most` messages from any number of pages. If more exist, the last row has their cursor `next`."""
    while most > 0 and (rows := platform.messages(limit=most, before=before, **filters)):
        most -= len(rows)
        before = rows[-1].pop("next", "") if most else ""
        yield from rows
        if not before:
            return


def without_key(_: object, __: object, agent: str) -> str:
    """Refuse an address in an `--agent` whose list has no keys. It would match nothing, as if that agent had no such work."""
    if "/" in agent and not is_channel(agent):
        raise UsageError(
            f"--agent takes no key here: {agent!r}",
            hint=f"`aip inbox list --agent {shlex.quote(agent)}` selects one agent, as do the inbox's other commands",
        )
    return agent


def noting_more(session: Session, rows: Iterable[Json]) -> Iterator[Json]:
    """Yield the rows. If the list was cut, tell a person at the command's end how to continue it."""
    for row in rows:
        if "next" in row and not session.machine:
            note = f"\nThe list ends at its limit. For earlier ones, add --before {row['next']}"
            click.get_current_context().call_on_close(lambda: session.say(note))  # noqa: B023 - Only the last row has `next`.
        yield row


def short_address(address: str) -> str:
    """Return an address as people write it, without the version of the code or the run."""
    key = key_as_written(address)
    return (name_in_plan(address) or plain_type(address)) + (key and f"/{key}")
