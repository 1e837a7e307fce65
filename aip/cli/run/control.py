"""`aip cancel | pause | resume | retry`: the commands that control a run."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ..framework import text
from ..framework.arguments import AMOUNT, RUN, TASK, RunAddress
from ..framework.command import Command
from ..framework.output import show_value
from ..framework.session import Session, current_session, person
from ..redo import announce, redo_options, report, take_order
from .view import check_task

if TYPE_CHECKING:
    from ...client.api.platform import PlatformAPI
    from ...results.runs import RetryEffects

CURRENT = "current"
CODE = click.option(
    "--code",
    type=click.Choice(("original", CURRENT)),
    default="original",
    show_default=True,
    help="Which code the agents use: the run's original code, or the code in the plan's folder now.",
)


def _act(address: RunAddress, action: Callable[[PlatformAPI, str], str]) -> None:
    """Apply an action to a run, and print the action's message. JSON output also includes the run's state."""
    session = current_session()
    with session.platform() as platform:
        run_id = address.find(platform)
        done = action(platform, run_id)
        view = platform.run(run_id)
    result = {"run": run_id, "done": done, "state": view.get("state")}
    show_value(session, result, lambda: session.say(f"{run_id}: {done}"))


@click.command(
    "cancel",
    cls=Command,
    examples="""
    aip cancel last
    aip cancel r-01jd --reason "wrong input"
    """,
)
@click.argument("address", metavar="RUN", type=RUN)
@click.option("--reason", default="", metavar="TEXT", help="The reason, for the record.")
def cancel(address: RunAddress, reason: str) -> None:
    """Cancel a run and stop its agents.

    Durable work that has started runs its `finally` blocks first, followed by the plan's compensations and `finally` tasks.
    Meanwhile the run is `compensating`, and `aip run show` prints what it is waiting for. `aip kill run/RUN` ends a run without
    any of this.

    The backlog and the timers of the run are withdrawn before this command returns. A service's states stay, and return with
    its next submission; `aip agents forget` deletes them.
    """

    def action(platform: PlatformAPI, run_id: str) -> str:
        platform.cancel(run_id, reason or f"cancelled by {person()}")
        return "cancellation requested"

    _act(address, action)


@click.command("pause", cls=Command, examples="aip pause last")
@click.argument("address", metavar="RUN", type=RUN)
def pause(address: RunAddress) -> None:
    """Pause a run: running attempts finish, and no new ones start."""

    def action(platform: PlatformAPI, run_id: str) -> str:
        platform.pause(run_id)
        return f"paused; running attempts finish. Next: aip resume {run_id}"

    _act(address, action)


@click.command(
    "resume",
    cls=Command,
    examples="""
    aip resume last
    aip resume last --budget tokens=500_000
    aip resume last --budget per_person.per_day.usd=10
    aip resume last --code current
    """,
)
@click.argument("address", metavar="RUN", type=RUN)
@click.option("--budget", type=AMOUNT, multiple=True, help="The new limit of a unit; repeatable.")
@CODE
def resume(address: RunAddress, budget: tuple[tuple[str, int], ...], code: str) -> None:
    """Continue a paused run, optionally with a larger budget or newer code."""
    if len(dict(budget)) < len(budget):
        raise UsageError("a unit of the budget is given twice", hint="give each --budget unit once")

    def action(platform: PlatformAPI, run_id: str) -> str:
        platform.resume(run_id, dict(budget), current_code=code == CURRENT)
        return f"resumed. Next: aip logs -f {run_id}"

    _act(address, action)


@click.command(
    "retry",
    cls=Command,
    examples="""
    aip retry last/read
    aip retry last/read --all
    aip retry last/read --code current
    aip retry last/read --items 3,17,40-45
    aip retry last/read --cause model.rate_limited
    aip retry last/pay --dry-run
    aip retry last/pay --keep
    aip retry last/pay --fresh
    aip retry last/pay --from lookup --dry-run
    """,
)
@click.argument("address", metavar="RUN/TASK", type=TASK)
@click.option("--all", "each", is_flag=True, help="Run every item of a for_each again, finished items too.")
@click.option(
    "--items", "indices", default="", metavar="3,7-9", help="Run only these items of a for_each again."
)
@click.option(
    "--cause",
    default="",
    metavar="CODE",
    help="Run only the items again that have failed with this error code.",
)
@click.option("--keep", is_flag=True, help="Go on from the task's records, and repeat no effect.")
@click.option("--fresh", is_flag=True, help="Start anew and repeat the effects, also after steps.diverged.")
@click.option(
    "--yes", is_flag=True, help="With --fresh on a terminal: do not ask before effects are repeated."
)
@click.option("--dry-run", is_flag=True, help="Only list the effects that a retry may repeat.")
@CODE
@redo_options(required=False)
def retry(
    address: RunAddress,
    each: bool,
    indices: str,
    cause: str,
    keep: bool,
    fresh: bool,
    yes: bool,
    dry_run: bool,
    code: str,
    **options: Any,
) -> None:
    """Run a task again, and all tasks that depend on it.

    In a for_each task, only unfinished items run again; if all have finished, every item does. With --items or
    --cause, the other failed items stay failed, but items that have never ended go on. `aip run items` lists them all.

    The task reuses its recorded steps, and effects are repeated only with --fresh. That reaches no item outside
    a selection, and on a terminal it asks first.

    A compensation or a clean-up that has failed runs again alone, and always keeps its records.

    With --from, a failed or waiting task is redone from a recorded read, as by `aip messages redo`.
    """
    from ...client.interface import is_kept_by_default

    session = current_session()
    if any(options.values()) and (each or fresh or indices or cause or not options["step"]):
        raise UsageError(
            "--result, --read and --comment need --from, which excludes --all, --fresh, --items and --cause"
        )
    if sum(map(bool, (each, indices, cause))) > 1:
        raise UsageError("--all, --items and --cause exclude each other", hint="give one of them")
    with session.platform() as platform:
        run_id = address.find(platform)
        task = check_task(platform.run(run_id), address.task or "")
        if options["step"]:
            redone = platform.redo_task(
                run_id, task, **take_order(options), current_code=code == CURRENT, dry_run=dry_run
            )
            announce(session, redone, "item")
            report(session, redone)
            return
        how: dict[str, Any] = {"all": each, "fresh": fresh}
        if indices or cause:
            from .items import selection

            how["items"] = selection(platform, run_id, task, indices, cause)
        if dry_run:
            _show_effects(session, platform.retry(run_id, task, **how, dry_run=True))
            return
        is_asked = fresh and not (yes or keep or session.machine) and sys.stdin.isatty()
        if is_asked and (total := platform.retry(run_id, task, **how, dry_run=True)["total"]):
            question = f"This repeats {text.count(total, 'effect')}, which --dry-run lists. Go on?"
            if not click.confirm(question, err=True):
                raise UsageError("nothing was retried")
        effects = platform.retry(run_id, task, **how, current_code=code == CURRENT, keep=keep)
        view = platform.run(run_id)
    keep = keep or is_kept_by_default(effects, fresh)
    items = view["tasks"][task].get("items") or {}
    is_alone = task.endswith(".compensate") or ".clean-up" in task
    done = f"{task} runs again" if is_alone else f"{task} and the tasks that depend on it run again"
    done += (
        f", except {text.count(items['kept'], 'other item' if 'items' in how else 'finished item')}"
        if items.get("kept")
        else ""
    )
    if effects["total"]:
        done += f", and {'keep' if keep else 'repeat'} {text.count(effects['total'], 'effect')}"
    if effects.get("has_new_code") is False:
        done += "; the code has not changed"
    if keep and (denied := effects.get("denied")):
        from ...orchestration.machine.retry_scope import item_ranges

        done += (
            f". Denials stand; `aip retry {run_id}/{task} --items {item_ranges(denied)} --fresh` asks again"
        )
    done += f". Next: aip logs -f {run_id}"
    result = {
        "run": run_id,
        "done": done,
        "state": view.get("state"),
        "kept" if keep else "repeated": effects,
    }
    show_value(session, result, lambda: session.say(f"{run_id}: {done}"))


def _show_effects(session: Session, made: RetryEffects) -> None:
    from ...client.interface import effect_lines

    def render() -> None:
        if items := made.get("items"):
            session.say(
                f"{text.count(items['total'], 'item')} would run, of which {items['succeeded']:,} have succeeded"
            )
        session.say("these effects were made already:" if made["total"] else "a retry repeats no effect")
        for line in effect_lines(made):
            session.say(text.line(line))
        if made["total"] and made["why_not_kept"]:
            session.say(f"a retry cannot keep their records: {made['why_not_kept']}")

    show_value(session, made, render)
