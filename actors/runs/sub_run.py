"""The specification, the budget and the outcome of a child run (`child_runs.py`)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from aip.base.formats.amounts import unit_name
from aip.base.ids import PLAN_RULES
from aip.errors import (
    AgentFailed,
    AIPError,
    BudgetExceeded,
    Cancelled,
    ErrorRecord,
    Killed,
    NotFound,
    from_record,
)
from aip.governance.projects import Demand
from aip.governance.projects.quota import USD
from aip.governance.projects.slot_market import most
from aip.migrations.plans import stored_plan
from aip.orchestration.machine.run_children import CHILD_STARTED, ENDED_CHILD
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.orchestration.machine.run_tasks import TaskRun
from aip.orchestration.parse import resolve_inputs
from aip.orchestration.plan import OnExceeded, Plan, Priority
from aip.orchestration.stored_runs import last_view
from aip.results.runs import RunView
from aip.runtime.guard.sessions import PLAN_SETTING
from aip.runtime.new_message import AFTER_TASKS_MAX, ALL_TASKS
from aip.runtime.ports import CellLost, NotSent
from aip.storage.settings import Home

from ..clients.run import RunClient
from ..guard.plan_rules import current_label
from ..ipc.peers import Peers
from ..records.run_spec import RunSpec, child_id, copy_for_run

LOOK_S = 10.0  # The long-poll timeout for a child's view. The child answers at once after a change.
AWAY_S = 0.5  # The polling interval for a child without a process, which is restarting or passivated.


def run_inputs(template: RunSpec, given: Mapping[str, Any], base: Path | None = None) -> dict[str, Any]:
    """Return the checked inputs for a run of a stored plan. Raises `UsageError`."""
    plan = stored_plan(template.plan_source, template.plan_file)
    inputs = resolve_inputs(plan, given, base)
    if not plan.tables:
        return inputs
    from aip.orchestration.parse.tables import with_tables

    return with_tables(plan, inputs, template.manifests())[0]


def child_spec(parent: RunSpec, path: str, key: str, arguments: Any) -> RunSpec:
    """Return the specification for a child run of the plan at `path`. The child's id is derived from `key`.

    Raises `UsageError` if `arguments` do not match the plan's inputs.
    """
    template = parent.plans.get(path)
    if template is None:
        raise NotFound(f"this run was submitted without the plan {path}", hint="submit it again")
    child = child_id(parent.run, key)
    inputs = run_inputs(template, arguments or {})
    by, causes = f"run/{parent.run}", (parent.run, *parent.causes)
    spec = copy_for_run(
        template, parent, child, inputs, by=by, key=f"{parent.run}\0{key}", causes=causes, now=time.time()
    )
    # The child requests no quota, since its parent's quota already includes it.
    return msgspec.structs.replace(spec, demand=Demand())


def after_tasks(spec: RunSpec, task: TaskRun) -> str:
    """Return the label `AFTER_TASKS` of a task: all that it needs or was added by, however indirectly."""
    earlier = [task]
    for known in earlier:
        before = (*known.needs[: AFTER_TASKS_MAX + 1], *filter(None, [known.adder]))
        earlier += [other for other in dict.fromkeys(before) if other not in earlier]
        if len(earlier) > AFTER_TASKS_MAX + 1:
            break
    names = [ALL_TASKS] if len(earlier) > AFTER_TASKS_MAX + 1 else [other.name for other in earlier[1:]]
    return ";".join(filter(None, (" ".join((f"{spec.run}/{task.name}", *names)), spec.after_tasks)))


def priority_of(spec: RunSpec, task: TaskRun) -> str:
    """Return the label `PRIORITY` of a task. A task without a priority of its own has that of its run."""
    return spec.priority if task.spec.priority == Priority.NORMAL else task.spec.priority.name.lower()


def inherited_session(run: str) -> str:
    """Return the name under which the label store has the data labels that a child run's ancestors declare for it."""
    return f"{run}/inherited labels"


def plan_of(home: Home, spec: RunSpec) -> Plan:
    """Return the plan as the run executes it: within its budget, and with a label that identifies the run's rules."""
    plan = within_budget(stored_plan(spec.plan_source, spec.plan_file), spec)
    label = current_label(home, spec.run)
    return (
        replace(plan, labels={**plan.labels, PLAN_RULES: label})
        if label or PLAN_RULES in plan.labels
        else plan
    )


def within_budget(plan: Plan, spec: RunSpec) -> Plan:
    """Return the plan with the budget that the run may really spend.

    If the run pays for its slots, the maximum cost of the slots is subtracted from its budget.

    A child run may spend at most what its parent lent it. When that is spent, the child fails, and the parent decides what
    follows.

    A child's plan also inherits the parent's `untrusted` setting.
    """
    if spec.untrusted and plan.labels.get(PLAN_SETTING) != "deny":
        plan = replace(plan, labels={**plan.labels, PLAN_SETTING: spec.untrusted})
    limits, budget = plan.limits, spec.budget
    if USD in limits.budget and (slots := most(spec.demand)):
        left = max(0, limits.budget[USD] - slots)
        return replace(plan, limits=replace(limits, budget={**limits.budget, USD: left}))
    if not budget:
        return plan
    least = {unit: min(amount, limits.budget.get(unit, amount)) for unit, amount in budget.items()}
    return replace(
        plan, limits=replace(limits, budget={**limits.budget, **least}, on_exceeded=OnExceeded.FAIL)
    )


class LentBudgets:
    """Tracks the shares of each task's budget that are lent to its child runs."""

    def __init__(self) -> None:
        self._held: dict[str, dict[str, dict[str, int]]] = {}  # account -> child's key -> amounts

    def lend(
        self, account: str, child: str, left: Mapping[str, int], asked: Mapping[str, int]
    ) -> dict[str, int]:
        """Lend `child` a part of the task's remaining budget `left`, and return that part. Raises `BudgetExceeded`.

        In each unit, the child gets all that is not lent to other children, but no more than `asked`.
        """
        others = [amounts for name, amounts in self._held.get(account, {}).items() if name != child]
        share: dict[str, int] = {}
        for unit, amount in left.items():
            free = amount - sum(amounts.get(unit, 0) for amounts in others)
            if free <= 0:
                raise BudgetExceeded(
                    f"the budget account {account} has no {unit_name(unit)} left: the rest is lent to other child runs",
                    hint="set a budget in the child plan, so that each child run takes only a part",
                    account=account,
                )
            share[unit] = min(free, asked.get(unit, free))
        self._held.setdefault(account, {})[child] = share
        return share

    def give_back(self, account: str, child: str) -> None:
        self._held.get(account, {}).pop(child, None)


async def outcome(
    peers: Peers, home: Home, child: str, on_waiting: Callable[[bool, str], None] = lambda *_: None
) -> RunView:
    """Wait for a child to end, and return its final view. `on_waiting` reports whether, and why, the child is waiting."""
    was_waiting = False
    async for view in views(peers, home, child):
        is_waiting = view.get("is_waiting", False)
        if is_waiting or was_waiting:
            on_waiting(is_waiting, view["reason"])
        was_waiting = is_waiting
    return view


async def views(peers: Peers, home: Home, run: str) -> AsyncIterator[RunView]:
    """Yield a run's view after each change, until the run has ended."""
    version = -1
    view: RunView | None
    while True:
        try:
            view = await RunClient(peers, run).view.once(version, LOOK_S)
        except NotSent, CellLost, AIPError:
            view = await asyncio.to_thread(stored_view, home, run)
            if view is None or view["state"] not in ENDED:
                await asyncio.sleep(AWAY_S)
        if view is not None:
            if view["version"] != version or view["state"] in ENDED:
                yield view
            if view["state"] in ENDED:
                return
            version = view["version"]


def stored_view(home: Home, run: str) -> RunView | None:
    """Return the last view that a run has written, or None if it has none or was removed."""
    try:
        return last_view(home, run)
    except NotFound:
        return None


def outputs_of(view: RunView, child: str) -> Any:
    """Return the outputs of a run that succeeded, or raise the error of one that did not."""
    if view["state"] == "succeeded":
        return view["outputs"]
    if stored := view.get("error"):
        fields: dict[str, Any] = {
            key: value for key, value in stored.items() if key in ErrorRecord.__struct_fields__
        }
        error = from_record(ErrorRecord(**fields))
        error.details.pop(CHILD_STARTED, None)  # This detail was about a child of the child.
        error.details[ENDED_CHILD] = child
        raise error
    kinds: dict[str, type[AIPError]] = {"cancelled": Cancelled, "killed": Killed}
    raise kinds.get(view["state"], AgentFailed)(
        f"the child run {child} ended in the state {view['state']}", run=child
    )
