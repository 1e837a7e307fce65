"""The options and the paging that the lists of messages and transcripts share (`aip/runtime/work_filter.py`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import click

from ...base.ids import key_as_written, name_in_plan, plain_type
from .arguments import TIME
from .session import Json, Session

if TYPE_CHECKING:
    from ...client.interface import PlatformAPI

Decorator = Callable[[Callable[..., None]], Callable[..., None]]


def work_options(limit: int, *, is_list: bool = True) -> Decorator:
    """Add the filters, and `--limit` with this default. Only a command that `is_list` gets `--agent` and `--before`."""
    period: dict[str, Any] = {"type": TIME, "default": 0.0, "metavar": "TIME"}
    options = [
        click.option(
            "--agent",
            default="",
            metavar="NAME[/KEY]",
            help="Only those of SERVICE.AGENT, AGENT or SERVICE. A key selects one agent: shop.order/A17.",
        ),
        click.option("--person", metavar="NAME", default="", help="Only those for this person."),
        click.option("--since", "since_s", **period, help="Only those under way since then: 2h, or a date."),
        click.option("--until", "until_s", **period, help="Only those that began up to then."),
        click.option(
            "--limit",
            type=click.IntRange(1),
            default=limit,
            show_default=True,
            help="The maximum number to list.",
        ),
        click.option(
            "--before", metavar="CURSOR", default="", help="Continue a list that ended at its limit."
        ),
    ]

    def add(command: Callable[..., None]) -> Callable[..., None]:
        for option in reversed(options if is_list else options[1:-1]):
            command = option(command)
        return command

    return add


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
