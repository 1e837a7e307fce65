"""`aip guard`: runs a program with its model and MCP calls routed through the platform (docs/guides/guard.md)."""

from __future__ import annotations

import json
import shutil
from typing import TYPE_CHECKING

import click

from ...base.formats.amounts import spending, usd_micro
from ...errors import NotFound, UsageError
from ..framework import text
from ..framework.arguments import AMOUNT, KEY_VALUE, budget_of
from ..framework.command import Command
from ..framework.session import Session

if TYPE_CHECKING:
    from ...models.prices import Prices
    from .program import GuardSummary

UNITS = ("usd_micro", "tokens", "model_calls", "tool_calls")


@click.command(
    "guard",
    cls=Command,
    context_settings={"allow_interspersed_args": False},  # Options after COMMAND belong to that program.
    examples="""
    aip guard --budget usd=2 -- python my_crew.py
    aip guard --budget usd=20 --budget tool_calls=500 --account nightly -- node agent.js
    aip guard --budget usd=1 --price my-model=0.15,0.60 -- python my_crew.py
    """,
)
@click.option(
    "--budget",
    type=AMOUNT,
    multiple=True,
    help="A limit of usd, tokens, model_calls or tool_calls; repeatable.",
)
@click.option("--name", help="The program is guard.NAME for `aip kill` (default: from the command).")
@click.option(
    "--account",
    metavar="NAME",
    help="Count the spending of all commands with this account, earlier ones too, against the budget.",
)
@click.option(
    "--price",
    "prices",
    type=KEY_VALUE,
    multiple=True,
    metavar="MODEL=IN,OUT",
    help="A model's USD per million input and output tokens; repeatable.",
)
@click.option(
    "--max-output-tokens",
    type=click.IntRange(1, 100_000_000),
    metavar="N",
    help="The limit for each request that has none, the model's largest, or one beyond the budget (default: from the budget).",
)
@click.argument("command", metavar="-- COMMAND...", nargs=-1, required=True, type=click.UNPROCESSED)
def guard(
    session: Session,
    budget: tuple[tuple[str, int], ...],
    name: str | None,
    account: str | None,
    prices: tuple[tuple[str, str], ...],
    max_output_tokens: int | None,
    command: tuple[str, ...],
) -> None:
    """Run any program with a budget, kill switch, policy and transcript.

    The program's OpenAI and Anthropic clients are pointed at AIP, which withholds the real OPENAI_API_KEY and
    ANTHROPIC_API_KEY. MCP servers that it starts through `aip mcp guard` are governed too. This is not a sandbox: other traffic
    is not governed.

    The exit code and stdout are those of the program. AIP reports on stderr, even with -o json.
    """
    from ...protocols.mcp.server_name import NAME, server_name

    for option, value in (("--name", name), ("--account", account)):
        if value is not None and not NAME.match(value):
            raise UsageError(f"{option} cannot be {value!r}", hint="use a-z, 0-9, _ and -, up to 40")
    limits = budget_of(budget, UNITS)
    if account and not limits:
        raise UsageError(
            "--account needs --budget: an account stores its spending between commands, but not its limit",
            hint="add --budget",
        )
    if shutil.which(command[0]) is None:
        raise NotFound(f"there is no program {command[0]!r}", hint="correct the command after `--`")
    listed = {model: _prices(model, rates) for model, rates in prices}

    import uvloop

    from .program import run_guarded
    from .vendors import Vendors

    vendors = Vendors(session.home, listed, max_output_tokens, command)
    report = uvloop.run(run_guarded(session, command, name or server_name(command), account, limits, vendors))
    _show(session, report)
    click.get_current_context().exit(report["exit_code"])


def _prices(model: str, given: str) -> Prices:
    from ...models.prices import PRICE_MAX, Prices

    match [usd_micro(rate.strip()) for rate in given.split(",")]:
        case [int(input), int(output)] if max(input, output) <= PRICE_MAX:
            return Prices(input=input, output=output)
    raise UsageError(
        f"{given!r} is not two prices in USD per million tokens", hint=f"write --price {model}=0.15,0.60"
    )


def _show(session: Session, report: GuardSummary) -> None:
    if session.machine:
        click.echo(json.dumps(report), err=True)
        return
    session.say(f"aip: spent {spending(report['spent'], {} if report['account'] else report['budget'])}")
    if report["account_spent"] is not None:
        session.say(
            f"aip: the account {report['account']} has spent {spending(report['account_spent'], report['budget'])}"
        )
    if count := report["estimated_calls"]:
        session.say(f"aip: {text.count(count, 'call')} ended without a usage, and cost the whole reservation")
    if count := report["shortened_answers"]:
        session.say(
            f"aip: {text.count(count, 'answer')} reached AIP's limit: raise --budget or --max-output-tokens"
        )
    if models := report["unpriced_models"]:
        session.say(f"aip: the money leaves out {', '.join(models)}: add --price")
    if report["transcript"]:
        session.say(f"next  aip transcript show {report['transcript']}")
    else:
        session.say(
            "aip: no call was recorded. Does the program read OPENAI_BASE_URL or ANTHROPIC_BASE_URL, and their keys?"
        )
