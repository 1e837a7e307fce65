"""`aip plan simulate`: forecasts the duration and cost of a plan from measurements of earlier runs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import AIPError
from ..framework import text
from ..framework.arguments import collect_inputs, input_option, parse_value
from ..framework.command import Command
from ..framework.output import show_value
from ..framework.session import Session
from .check import parse_file
from .diff import plan_of_run

if TYPE_CHECKING:
    from ...orchestration.plan import Plan
    from ...orchestration.planner import Measured
    from ...orchestration.planner.simulate import Summary

RUNS = 200  # With 200 runs, ten values lie above the p95, and a plan of 100 tasks takes a few seconds.
PATH_SHOWN_MAX = 12
ASSUMED_SHOWN_MAX = 8
# This `--rank-by` value prioritizes tasks by their durations in earlier runs. Without such runs it acts like `hops`, which
# counts the tasks on the longest path.
MEASURED = "measured"
RANKS = ("hops", MEASURED)


@click.command(
    "simulate",
    cls=Command,
    examples="""
    aip plan simulate plan.yaml
    aip plan simulate plan.yaml --runs 1000 --workers 8 -i topic=bees
    aip plan simulate plan.yaml --seed 7 -o json
    """,
)
@click.argument("path", metavar="PLAN", type=click.Path(path_type=Path))
@input_option()
@click.option(
    "--runs",
    type=click.IntRange(1, 10_000),
    default=RUNS,
    show_default=True,
    help="How many runs to simulate.",
)
@click.option("--seed", type=int, default=1, show_default=True, help="The same seed gives the same result.")
@click.option("--workers", type=click.IntRange(1, 100_000), help="Replaces limits.concurrency of the plan.")
@click.option(
    "--rank-by",
    type=click.Choice(RANKS),
    default=MEASURED,
    show_default=True,
    help="Start tasks on the longest path first, measured by durations in earlier runs or by the number of tasks.",
)
def simulate(
    session: Session,
    path: Path,
    inputs: tuple[tuple[str, str], ...],
    runs: int,
    seed: int,
    workers: int | None,
    rank_by: str,
) -> None:
    """Forecast how long a plan takes and what it costs.

    Runs are simulated on a virtual clock, with the durations and costs that agents had in earlier runs of the plan. Where there
    is no measurement, a value is assumed, and the output lists these assumptions. Failures are not simulated.
    """
    from ...orchestration.planner import weights
    from ...orchestration.planner.simulate import forecast

    plan = parse_file(path)
    texts = {name for name, spec in plan.inputs.items() if spec.schema.get("type") == "string"}
    values = {
        name: value if name in texts else parse_value(value) for name, value in collect_inputs(inputs).items()
    }
    values = {**{name: spec.default for name, spec in plan.inputs.items() if not spec.required}, **values}
    measured = history(session, plan)
    by_time = weights(plan, measured, values) if rank_by == MEASURED else None
    summary = forecast(plan, measured, runs=runs, seed=seed, inputs=values, workers=workers, weights=by_time)
    result: dict[str, Any] = {
        "plan": plan.name,
        "seed": seed,
        "measured_runs": measured.runs,
        **asdict(summary),
    }

    def render() -> None:
        for line in lines(plan, measured, summary):
            session.write(text.line(line))

    show_value(session, result, render)


def history(session: Session, plan: Plan) -> Measured:
    """Return measurements from earlier runs of plans with this name. Unreadable runs are reported and skipped."""
    from ...orchestration.planner import measure as measured_of
    from ...orchestration.planner.history import RUNS_MAX
    from ...orchestration.stored_runs.listing import run_list

    stored = session.client.stored_runs(session.home)
    runs = []
    for name in reversed(run_list(stored).of_plan(plan.name, RUNS_MAX)):
        try:
            runs.append((plan_of_run(stored, name), list(stored.events(name))))
        except AIPError as error:
            session.say(f"run {name} is skipped: {error.message}")
    return measured_of(runs)


def lines(plan: Plan, measured: Measured, found: Summary) -> Iterator[str]:
    slots = text.count(measured.runs, "earlier run")
    yield f"{plan.name}: {text.count(found.runs, 'simulated run')}, from {slots}"
    yield f"makespan      p50 {text.duration(found.makespan_p50_s)}, p95 {text.duration(found.makespan_p95_s)}"
    ratio = f"makespan is {found.ratio_p50:.2f} of it at p50, {found.ratio_p95:.2f} at p95"
    yield f"lower bound   {text.duration(found.bound_p50_s)}; {ratio}"
    path = " → ".join(found.path[:PATH_SHOWN_MAX]) + (" …" if len(found.path) > PATH_SHOWN_MAX else "")
    yield f"critical path {path} (in {found.path_share:.0%} of the runs)"
    if found.bottleneck:
        yield f"bottleneck    {found.bottleneck}, busy {found.utilisation[found.bottleneck]:.0%} of the time"
    for unit, amount in found.cost_p50.items():
        most = text.amount(unit, found.cost_p95[unit])
        yield f"cost          {text.unit_name(unit)} p50 {text.amount(unit, amount)}, p95 {most}"
    if not found.cost_p50:
        yield "cost          not measured"
    bad = {state: number for state, number in found.outcomes.items() if state != "succeeded"}
    for state, number in bad.items():
        yield f"outcome       {number} of {found.runs} runs end {state}"
    for line in found.assumed[:ASSUMED_SHOWN_MAX]:
        yield f"assumed       {line}"
    if len(found.assumed) > ASSUMED_SHOWN_MAX:
        yield f"assumed       and {len(found.assumed) - ASSUMED_SHOWN_MAX} more: see -o json"
