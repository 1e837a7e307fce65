"""`aip reputation`: shows agents' reputation scores, and the runs that lowered them (docs/advanced.md)."""

from __future__ import annotations

import click

from ..base.ids import base_type
from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, Row, show_rows, show_value
from .framework.session import Session

LIST = "list"


class ReputationGroup(CommandGroup):
    """A command group that runs `list` if no subcommand is given."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names):
            args = [LIST, *args]
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["[COMMAND] [OPTIONS]"]


@click.group(
    "reputation",
    cls=ReputationGroup,
    examples="""
    aip reputation
    aip reputation show greeter
    """,
)
def reputation() -> None:
    """Show how well agents have worked: list, show, rebuild."""


def _name(agent: str) -> str:
    """Return an agent's address without the digest of its code version."""
    _, slash, key = agent.partition("/")
    return f"{base_type(agent)}{slash}{key}"


def _score(title: str, form: str, unrated: str = "-", *, right: bool = False) -> Column:
    return Column(
        title, lambda row: unrated if row["score"] is None else form.format_map(row["score"]), right=right
    )


def _weakest(row: Row) -> str:
    """Return the name of the lowest-scoring factor of an agent's reputation. The overall score equals that factor's score."""
    return next((name for name, score in row["factors"].items() if score == row["score"]), "")


SCORE = (
    _score("SCORE", "{mean:.2f}", right=True),
    _score("LIKELY", "{lower:.2f} to {upper:.2f}"),
    _score("OBSERVATIONS", "{observations:.0f}", "0", right=True),
)
BY_CAPABILITY = (
    Column("CAPABILITY", lambda row: row["capability"]),
    Column("AGENT", lambda row: _name(row["agent"])),
    *SCORE,
    Column("WEAKEST", _weakest),
)
FACTORS = (Column("FACTOR", lambda row: row["factor"]), *SCORE)
AGAINST = (
    Column("RUN", lambda row: row["run"]),
    Column("AT", lambda row: text.moment(row["at_s"])),
    Column("BY", lambda row: row["person"]),
    Column("AGAINST", lambda row: ", ".join(f"{name} {bad:g}" for name, bad in row["marks"].items())),
)


@reputation.command(
    LIST,
    examples="""
    aip reputation list
    aip reputation list -o json
    """,
)
def list_reputations(session: Session) -> None:
    """List the agents by capability, highest score first."""
    with session.platform() as platform:
        agents = platform.reputations()
    rows: list[Row] = [{"capability": name, **row} for row in agents for name in row["capabilities"]]
    rows.sort(key=lambda row: (row["capability"], -(row["score"] or {"mean": 0.5})["mean"], row["agent"]))
    show_rows(
        session, rows, BY_CAPABILITY, nothing="no agents are deployed; run a plan: aip submit plan.yaml"
    )


@reputation.command(
    "show",
    examples="""
    aip reputation show greeter
    aip reputation show greeter/ada -o json
    """,
)
@click.argument("name", metavar="NAME")
def show(session: Session, name: str) -> None:
    """Show the factors of an agent's reputation, and the runs that count against it.

    NAME is an agent type (greeter), whose agents in runs share one reputation, or an agent outside of runs (greeter/ada).
    """
    with session.platform() as platform:
        report = platform.reputation(name)
    show_value(session, report, lambda: _show(session, report))


def _show(session: Session, found: Row) -> None:
    factors = [{"factor": name, "score": score} for name, score in found["factors"].items()]
    show_rows(session, factors, FACTORS, nothing=f"no run has rated {_name(found['agent'])} yet")
    if found["against"]:
        session.write("")
        show_rows(session, found["against"], AGAINST, nothing="")


@reputation.command("rebuild", examples="aip reputation rebuild")
def rebuild(session: Session) -> None:
    """Rebuild the reputation of all agents from the journals of finished runs."""
    with session.local_platform() as platform:
        count = platform.rebuild_reputations()
    show_value(session, {"runs": count}, lambda: session.say(f"read {text.count(count, 'run')}"))
