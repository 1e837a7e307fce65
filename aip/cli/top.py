"""`aip top`: shows the platform's runs, oldest turns, cells, agents and open circuit breakers on one screen.

A sample is a snapshot of all nodes. CPU usage is measured between two samples, so the first sample has none.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from .framework import text
from .framework.arguments import DURATION
from .framework.command import Command
from .framework.output import Column, Row, rich_table, write_json
from .framework.session import Format, Session
from .framework.work_lists import short_address
from .run.show import state_style
from .run.view import read

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderResult
    from rich.table import Table

    from ..client import Platform

INTERVAL_S = 2.0
INTERVAL_S_MIN = 0.2  # At shorter intervals, sampling itself would use too much CPU.
RUNS_SHOWN_MAX = 20  # The maximum number of runs shown. Each costs one request to its process.
AGENTS_SHOWN_MAX = 40  # The maximum number of agents shown as text. `-o json` lists all agents.
TURNS_SHOWN_MAX = 10  # The maximum number of turns shown as text.
MARGIN_LINES = 13  # Lines reserved for titles, headers and the cursor.


@dataclass(frozen=True, slots=True)
class Sample:
    """The state of the platform at one moment, as JSON rows."""

    at_s: float
    runs: list[dict[str, Any]]
    cells: list[dict[str, Any]]
    agents: list[dict[str, Any]]
    breakers: list[Row]
    turns: list[Row]  # Oldest first.

    def to_json(self) -> dict[str, Any]:
        return {slot: getattr(self, slot) for slot in self.__slots__}


SORTS: dict[str, Callable[[Mapping[str, Any]], Any]] = {
    "mailbox": lambda row: (-row["mailbox"], -row["turns"], row["address"]),
    "turns": lambda row: (-row["turns"], -row["mailbox"], row["address"]),
    "agent": lambda row: row["address"],
    "cell": lambda row: (row["cell"], row["address"]),
    "run": lambda row: (row["run"], row["address"]),
    "state": lambda row: (row["state"], row["address"]),
}
"""The sort keys of agents. Numbers are sorted in descending order."""


def sample(platform: Platform, now_s: float, sort: str, before: Sample | None = None) -> Sample:
    """Take a snapshot of the platform. CPU usage is measured since the earlier sample `before`."""
    views = platform.agents(None)
    agents = sorted(map(_agent, views), key=SORTS[sort])
    turns: list[Row] = [
        {"agent": view["address"], **turn} for view in views for turn in view.get("turns", ())
    ]
    earlier = {row["cell"]: row for row in before.cells} if before is not None else {}
    return Sample(
        at_s=now_s,
        runs=list(_runs(platform)),
        cells=list(_cells(platform.processes(), agents, earlier)),
        agents=agents,
        breakers=[row for row in platform.breakers() if row.get("state") != "closed"],
        turns=sorted(turns, key=lambda turn: -turn["age_s"]),
    )


def _agent(agent: Mapping[str, Any]) -> dict[str, Any]:
    running = list(agent.get("running") or ())
    return {
        "address": str(agent.get("address", "")),
        "state": str(agent.get("state", "")),
        "cell": str(agent.get("cell", "")),
        "mailbox": int(agent.get("mailbox") or 0),
        "turns": len(running),
        "running": running,
        "run": str(agent.get("run") or ""),
    }


def _runs(platform: Platform) -> Iterator[dict[str, Any]]:
    """Yield a row for each active run, newest first."""
    from ..orchestration.stored_runs.listing import run_list

    active = [row["run"] for row in run_list(platform).unfinished()]
    for run_id in active[:RUNS_SHOWN_MAX]:
        view = read(platform.run(run_id))
        yield {
            "run": view.run_id,
            "plan": view.plan,
            "state": view.state,
            "tasks": len(view.tasks),
            "tasks_ended": sum(task.terminal for task in view.tasks),
            "in_flight": view.in_flight,
            "spent": {budget.unit: budget.spent for budget in view.budget},
            "limits": {budget.unit: budget.limit for budget in view.budget if budget.limit is not None},
        }


def _cells(
    processes: Iterable[Mapping[str, Any]],
    agents: Iterable[Mapping[str, Any]],
    earlier: Mapping[str, Mapping[str, Any]],
) -> Iterator[dict[str, Any]]:
    """Yield a row for each process that hosts agents. A process that has just started has no measurements yet."""
    costs = {process["process"]: process for process in processes}
    hosted: dict[str, list[Mapping[str, Any]]] = {name: [] for name in costs if name.startswith("cell-")}
    for agent in agents:
        hosted.setdefault(agent["cell"], []).append(agent)
    for name in sorted(hosted):
        cost = costs.get(name) or {}
        yield {
            "cell": name,
            "node": cost.get("node", ""),
            "pid": cost.get("pid"),
            "agents": len(hosted[name]),
            "turns": sum(agent["turns"] for agent in hosted[name]),
            "mailboxes": sum(agent["mailbox"] for agent in hosted[name]),
            "rss_bytes": cost.get("memory_bytes"),
            "cpu_s": cost.get("cpu_s"),
            "cpu_at_s": cost.get("at_s"),
            "cpu_percent": _percent(cost, earlier.get(name) or {}),
        }


def _percent(cost: Mapping[str, Any], last: Mapping[str, Any]) -> Any:
    """Return a process's CPU usage between two samples, in percent of one core, or None if it is not in both."""
    if not cost or last.get("cpu_s") is None or last["pid"] != cost["pid"]:
        return None
    passed_s = cost["at_s"] - last["cpu_at_s"]
    if passed_s <= 0:
        return last["cpu_percent"]  # There is no newer measurement.
    return round(100 * max(cost["cpu_s"] - last["cpu_s"], 0.0) / passed_s, 1)


@click.command(
    "top",
    cls=Command,
    examples="""
    aip top
    aip top --sort turns --interval 5s
    aip top --once -o json
    """,
)
@click.option("--once", is_flag=True, help="Print one sample and end.")
@click.option(
    "--interval",
    "interval_s",
    type=DURATION,
    default=INTERVAL_S,
    help="The time between two samples (default: 2s).",
)
@click.option(
    "--sort",
    type=click.Choice(list(SORTS)),
    default="mailbox",
    show_default=True,
    help="How to sort the agents.",
)
def top(session: Session, once: bool, interval_s: float, sort: str) -> None:
    """Show the platform's runs, cells, agents and open circuit breakers.

    The oldest turns are listed with their age, their open step, and the line at which they wait.

    On a terminal, or with `-o ndjson` (one sample per line), the command continues until Ctrl-C; otherwise it prints one
    sample. Exit code 7 if no platform is running.
    """
    interval_s = max(interval_s, INTERVAL_S_MIN)
    with session.local_platform() as platform:
        is_live = not session.machine and session.out.file.isatty()
        if once or not (is_live or session.format is Format.NDJSON):
            show(session, sample(platform, session.clock(), sort))
            return
        stream = samples(platform, session.clock, sort, interval_s)
        with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to end this command.
            if is_live:
                _live(session, stream)
            else:
                for snapshot in stream:
                    show(session, snapshot)


def samples(
    platform: Platform,
    clock: Callable[[], float],
    sort: str,
    interval_s: float,
    pause: Callable[[float], None] = time.sleep,
) -> Iterator[Sample]:
    """Yield a sample every `interval_s`, forever."""
    last: Sample | None = None
    while True:
        last = sample(platform, clock(), sort, last)
        yield last
        pause(interval_s)


def show(session: Session, found: Sample) -> None:
    if session.machine:
        write_json(session, found.to_json())
    else:
        session.out.print(Screen(found, height=None))


def _live(session: Session, found: Iterator[Sample]) -> None:
    from rich.live import Live

    with Live(console=session.out, screen=True, auto_refresh=False) as live:
        for snapshot in found:
            live.update(Screen(snapshot, height=session.out.height), refresh=True)


@dataclass(frozen=True, slots=True)
class Screen:
    """A rich renderable for one frame of `aip top`. `height` is the terminal's height; None prints all lines."""

    sample: Sample
    height: int | None

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        from rich.text import Text

        state = self.sample
        title = [text.clock_time(state.at_s), text.count(len(state.agents), "agent")]
        title += [text.count(len(state.cells), "cell"), text.count(len(state.runs), "active run")]
        yield Text("  ".join(title), "bold")
        yield from _section(state.runs, RUN_COLUMNS)
        yield from _section(state.breakers, BREAKER_COLUMNS)
        yield from _section(state.turns[:TURNS_SHOWN_MAX], TURN_COLUMNS)
        if len(state.turns) > TURNS_SHOWN_MAX:
            yield Text(f"and {len(state.turns) - TURNS_SHOWN_MAX:,} younger turns", "dim")
        yield from _section(state.cells, CELL_COLUMNS)
        room = AGENTS_SHOWN_MAX
        if self.height is not None:
            above = (
                len(state.runs) + len(state.cells) + len(state.breakers) + len(state.turns[:TURNS_SHOWN_MAX])
            )
            room = max(self.height - above - MARGIN_LINES, 3)
        yield from _section(state.agents[:room], AGENT_COLUMNS)
        if len(state.agents) > room:
            yield Text(f"and {len(state.agents) - room:,} more agents", "dim")


def _section(rows: Sequence[Row], columns: tuple[Column, ...]) -> Iterator[Table | str]:
    if rows:
        yield ""
        yield rich_table([[text.line(column.cell(row)) for column in columns] for row in rows], columns)


def _spend(row: Row) -> str:
    limits = row["limits"]
    return ", ".join(
        f"{text.unit_name(unit)} {text.amount(unit, spent)}"
        + (f" of {text.amount(unit, limits[unit])}" if unit in limits else "")
        for unit, spent in row["spent"].items()
    )


def _as_percent(percent: float | None) -> str:
    return "" if percent is None else f"{percent:.0f} %"


RUN_COLUMNS = (
    Column("RUN", lambda row: row["run"]),
    Column("PLAN", lambda row: row["plan"]),
    Column("STATE", lambda row: row["state"], style=state_style),
    Column("TASKS", lambda row: f"{row['tasks_ended']}/{row['tasks']}", right=True),
    Column("RUNNING", lambda row: row["in_flight"], right=True),
    Column("SPENT", _spend),
)
BREAKER_COLUMNS = (
    Column("CIRCUIT", lambda row: row.get("name", "")),
    Column(
        "STATE", lambda row: row.get("state", ""), style=lambda state: "red" if state == "open" else "yellow"
    ),
    Column("CELL", lambda row: row.get("cell", "")),
    Column("FAILED", lambda row: _as_percent(row.get("failure_percent")), right=True),
    Column("REFUSED", lambda row: row.get("refused", ""), right=True),
    Column("RETRY IN", lambda row: text.duration(row.get("due_in_s")), right=True),
)
TURN_COLUMNS = (
    Column("OLDEST TURNS", lambda row: short_address(row["agent"])),
    Column("CAPABILITY", lambda row: row["capability"]),
    Column("AGE", lambda row: text.duration(row["age_s"]), right=True),
    Column("STEP", lambda row: row["step"]),
    Column("FOR", lambda row: text.duration(row["step_age_s"]), right=True),
    Column("AT", lambda row: row["where"]),
)
CELL_COLUMNS = (
    Column("CELL", lambda row: row["cell"]),
    Column("NODE", lambda row: row["node"]),
    Column("PID", lambda row: row["pid"] or "", right=True),
    Column("AGENTS", lambda row: row["agents"], right=True),
    Column("TURNS", lambda row: row["turns"], right=True),
    Column("QUEUED", lambda row: row["mailboxes"], right=True),
    Column("MEMORY", lambda row: text.size(row["rss_bytes"]) if row["rss_bytes"] else "", right=True),
    Column("CPU", lambda row: _as_percent(row["cpu_percent"]), right=True),
    Column("CPU TIME", lambda row: text.duration(row["cpu_s"]), right=True),
)
AGENT_COLUMNS = (
    Column("AGENT", lambda row: row["address"]),
    Column("STATE", lambda row: row["state"]),
    Column("QUEUED", lambda row: row["mailbox"], right=True),
    Column("RUNNING", lambda row: ", ".join(row["running"])),
    Column("RUN", lambda row: row["run"]),
    Column("CELL", lambda row: row["cell"]),
)
