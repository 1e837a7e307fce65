"""Lists the unfinished work that `aip restore` has paused ("held"), and lets a person release, resolve or cancel it.

The work is held because the original platform may have continued it after the backup. It consists of runs, messages and missed
firings of schedules (`restore_record.py`).

Held work appears in the list of pending approvals (`approvals.py`). This module builds that list's rows for runs and firings.
The broker builds the rows for messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

from ..errors import AIPError, Denied, NotFound, UsageError
from ..migrations.stored_code import former_plans
from ..runtime import codec
from ..runtime.guard.restore_record import ACTIONS, Action, Restore, hold_of_run, last_restore
from ..runtime.guard.waiting import IsApprover, row_of
from ..runtime.waits import OPERATORS, RESTORED
from ..storage.settings import Home

if TYPE_CHECKING:
    from aip.actors.records.run_spec import RunSpec

    from ..results.approvals import ApprovalRow, HoldsEnded
    from ..results.runs import RunRow
    from .connection import Connection

FIRING = "schedule/"  # The id prefix of a missed schedule firing that is held after a restore.
PLAN = "plan/"  # The id prefix of a service, schedule or published plan that waits for its upgrade.
MESSAGES_AT_ONCE = 1_000  # The ids of this many messages fit into one audit entry.


def work_of(row: ApprovalRow) -> str:
    """Return the id of the held message, run or schedule firing that `row` describes."""
    return row["id"].removesuffix(f"/{RESTORED}")


def held_rows(
    platform: Connection, runs: Sequence[RunRow], project: str | None, is_approver: IsApprover
) -> Iterator[ApprovalRow]:
    """Yield an approval row for each run and each schedule firing that `aip restore` has paused.

    The search covers `runs` and the schedules of `project`.
    """
    for run in runs:
        restore = hold_of_run(platform.home, run["run"])
        if (spec := _spec_of_held(platform.home, restore, run)) is not None:
            plan = run["plan"] or spec.plan
            progress = (
                f"{run['tasks_done']} of {run['tasks']} tasks done" if run["tasks"] else "no task begun"
            )
            fields: dict[str, Any] = {
                "run": spec.run,
                "plan": plan,
                "requested_by": spec.submitted_by,
                "question": f"{restore.error().message} It is a run of {plan}, with {progress}.",
                "arguments": codec.as_json(codec.decode(spec.inputs)),
                "since_s": restore.taken_at_s,
            }
            yield _row(spec.run, spec.project, fields, is_approver)
    for stored in former_plans(platform.home):
        if project in (None, stored.project):
            fields = {"plan": stored.plan, "question": stored.why, "since_s": stored.since_s}
            yield _row(f"{PLAN}{stored.id}", stored.project, fields, is_approver)
    warning = last_restore(platform.home).error().message
    for schedule in platform.get(platform.orchestrator.schedules(project)):
        for stamp in schedule.get("held", ()):
            question = f"{warning} It is the firing of {schedule['name']} at {stamp}."
            fields = {"question": question, "plan": schedule["plan"], "requested_by": schedule["created_by"]}
            fields["since_s"] = datetime.fromisoformat(stamp).timestamp()
            yield _row(f"{FIRING}{schedule['name']}/{stamp}", schedule["project"], fields, is_approver)


def _spec_of_held(home: Home, restore: Restore, run: RunRow) -> RunSpec | None:
    """Return the spec of `run` if `restore` has put the run on hold, or else None."""
    from aip.actors.records.run_spec import read_spec

    # A run that was still queued when the backup was taken has no journal. Its submission time is only in its spec.
    is_queued = run["state"] == "accepted" and run["project"] is not None
    if not (is_queued or restore.holds_run(run)):
        return None
    spec = read_spec(home, run["run"])
    return spec if restore.holds(spec.submitted_at) and not spec.serves else None


def _row(work: str, project: str, known: dict[str, Any], is_approver: IsApprover) -> ApprovalRow:
    access = {"project": project, "approvers": OPERATORS, "mine": is_approver(project, OPERATORS, False)}
    return row_of(f"{work}/{RESTORED}", RESTORED, known | access)


def checked(action: str, ids: Sequence[str], is_all: bool) -> Action:
    """Validate a request about restored work and return its action. Raises `UsageError`."""
    if isinstance(ids, str) or bool(ids) == is_all:
        raise UsageError(
            "select the restored work either by a list of ids or as a whole, but not both",
            hint="`aip restored list` has the ids",
        )
    for valid in ACTIONS:
        if action == valid:
            return valid
    raise UsageError(
        f"unknown action {action!r:.80} for restored work", hint=f"use one of: {', '.join(ACTIONS)}"
    )


def chosen(rows: Sequence[ApprovalRow], ids: Sequence[str]) -> list[ApprovalRow]:
    """Return the rows with these ids. Without ids, return all rows that the caller may decide (`mine`).

    Raises `NotFound` for an unknown id, and `Denied` for a row that the caller may not decide.
    """
    if not ids:
        return [row for row in rows if row["mine"] and not row["id"].startswith(PLAN)]
    by_work, selected = {work_of(row): row for row in rows}, []
    for work in dict.fromkeys(id.removesuffix(f"/{RESTORED}") for id in ids):
        if (row := by_work.get(work)) is None:
            raise NotFound(
                f"{work[:120]!r} is not the id of work that is held after a restore, so nothing was changed",
                hint="`aip restored list` has the ids",
            )
        if not row["mine"]:
            raise Denied(f"only an operator may decide on {work}, so nothing was changed")
        selected.append(row)
    return selected


def end_holds(
    platform: Connection,
    rows: Sequence[ApprovalRow],
    action: Action,
    by: str,
    comment: str = "",
    until_s: float = 0.0,
) -> HoldsEnded:
    """Release, resolve or cancel (`action`) the runs, messages and schedule firings in `rows`. `aip restore` has paused them.

    A message may be a timer. Resolving it skips the timer's firings up to the time `until_s`, which defaults to now.
    """
    ended: HoldsEnded = {"action": action, "ended": [], "failed": {}}
    # Handle messages first, so that a released run finds the events that it waits for.
    messages = [row["message"] for row in rows if row["message"]]
    for start in range(0, len(messages), MESSAGES_AT_ONCE):
        batch = messages[start : start + MESSAGES_AT_ONCE]
        ended["ended"] += platform.get(platform.broker.end_hold(batch, action, by, comment, until_s))
    for work, row in ((work_of(row), row) for row in rows if not row["message"]):
        try:
            if work.startswith(PLAN):
                raise UsageError(row["question"])
            if work.startswith(FIRING):
                name, _, stamp = work.removeprefix(FIRING).partition("/")
                platform.get(platform.orchestrator.schedule_end_hold(name, stamp, action, by, comment))
            else:
                platform._act(work, action, by, reason=comment)
        except AIPError as error:
            ended["failed"][work] = error.message
        else:
            ended["ended"].append(work)
    return ended
