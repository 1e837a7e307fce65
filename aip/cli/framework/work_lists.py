"""The paging that the lists of messages and transcripts share (`aip/runtime/work_filter.py`)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import click

from ...base.ids import key_as_written, name_in_plan, plain_type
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
