"""The options and the report that `aip messages redo` and `aip retry --from` share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from ..errors import UsageError
from .framework import text
from .framework.arguments import option_set
from .framework.exit_code import of_error
from .framework.output import show_value
from .framework.session import Format, Session

if TYPE_CHECKING:
    from ..results.messages import Redone


def redo_options[F: Callable[..., Any]](*, required: bool) -> Callable[[F], F]:
    return option_set(
        click.option(
            "--from",
            "step",
            required=required,
            metavar="STEP",
            help="The read to redo from: the name of a ctx.step, AGENT.CAPABILITY of a call, or a step's number.",
        ),
        click.option(
            "--result", metavar="TEXT|JSON", help="The step's corrected result. It is then not asked again."
        ),
        click.option(
            "--read",
            "reads",
            multiple=True,
            metavar="CALL",
            help="A call that changes nothing, though its callee is not durable. It is asked again too; repeatable.",
        ),
        click.option(
            "--comment", default="", metavar="TEXT", help="A comment on the redo, for the audit log."
        ),
    )


def take_order(options: dict[str, Any]) -> dict[str, Any]:
    """Take the values of `redo_options` out of `options`, and return them as an operation's arguments."""
    from .effects import read_result

    order = {name: options.pop(name) for name in ("step", "result", "reads", "comment")}
    if order["result"] is not None:
        order["result"] = read_result(order["result"], None)
        if order["result"] is None:
            raise UsageError("--result cannot be null", hint="leave it out, so that the step is asked again")
    return order


def _names(steps: Sequence[str]) -> str:
    return ", ".join(name if count == 1 else f"{name} ({count})" for name, count in Counter(steps).items())


def announce(session: Session, planned: Redone, noun: str) -> None:
    """Print what each item forgets and keeps, and their count."""
    if session.format is not Format.TABLE:
        return
    for item in (items := [item for item in planned["items"] if item["done"]]):
        parts = {
            "corrects": item["corrected"],
            "asks again": _names(item["asked_again"]),
            "keeps": _names(item["kept"]),
        }
        said = "; ".join(f"{verb} {names}" for verb, names in parts.items() if names)
        session.write(text.line(f"{item['id']}  {said}", text.BLOCK_CHARS_MAX))
    session.write(f"{text.count(len(items), noun)} to redo")
    if planned["more"]:
        session.write(f"{planned['more']:,} more match: redo them by a narrower filter, such as --until")


def report(session: Session, redone: Redone) -> None:
    """Print the outcome of each item, and exit with the code of the first that has failed."""

    def render() -> None:
        for item in redone["items"]:
            if not item["done"]:
                session.write(text.line(f"{item['id']}  not redone: {item['error']}", text.BLOCK_CHARS_MAX))
            elif not redone["dry_run"]:
                other = (
                    "" if item["id"].startswith(item["continues"]) else f"; goes on as {item['continues']}"
                )
                session.write(f"{item['id']}  redone{other}")
        if redone["dry_run"]:
            session.say("This is a dry run, so nothing was changed.")

    show_value(session, redone, render)
    for item in (item for item in redone["items"] if not item["done"]):
        click.get_current_context().exit(of_error(item["code"]))
