"""`aip event`: deliver an outside event to durable work that waits for it (docs/guides/durable.md)."""

from __future__ import annotations

import json

import click

from ..errors import UsageError
from .framework.arguments import collect_inputs, input_option
from .framework.command import Command
from .framework.output import show_value
from .framework.session import Session


@click.command(
    "event",
    cls=Command,
    examples="""
    aip event paid:A17
    aip event paid:A17 --data '{"usd": 80}' --key evt_1042
    aip event signed:C9 -i by=Ada
    """,
)
@click.argument("name")
@click.option("--data", metavar="JSON", help="The event's data.")
@input_option("A field of its data, as text; repeatable.")
@click.option("--key", default="", help="An idempotency key: the same key is the same event.")
def event(
    session: Session, name: str, data: str | None, inputs: tuple[tuple[str, str], ...], key: str
) -> None:
    """Deliver an event to work that waits for it.

    Exactly one call of ctx.wait_for_event receives the event, even if that call begins up to seven days later. The event's id
    is printed. `aip approve --kind event` lists the pending waits.
    """
    if data is not None and inputs:
        raise UsageError("--data and -i exclude each other", hint="leave out --data or -i")
    try:
        payload = collect_inputs(inputs) or None if data is None else json.loads(data)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"--data is not JSON: {error}", hint="put a string in double quotes") from None
    with session.started_platform() as platform:
        id = platform.send_event(name, payload, idempotency_key=key)
    show_value(session, {"message": id}, lambda: session.write(id))
