"""Tasks that agents add to their run.

    plan:     P ──► D            P's agent adds X, and Y which needs X
    then:     P ──► D
              X ──► D
              X ──► Y ──► D      tasks that wait for P also wait for what P has added, and see it as `tasks.P.added`

So no task of the plan has to know names that only a run has, and a failure of an added task affects D by the same rule as a
failure of P itself (`when`). An added task may need P, other tasks of the plan, and what P has added before, but nothing that
waits for P. An attempt that is repeated, after a crash or as a retry, adds its tasks again: the same name with the same content
from the same task is ignored. When a person's retry runs P again, what P had added is withdrawn, since P may add something else:
the withdrawn task stays in the order as skipped, under a name that frees its own.
"""

from __future__ import annotations

import json
from typing import Protocol

from ..errors import UsageError
from .parse.plan_file import added_entries, parse_added
from .plan import Plan, TaskSpec
from .run_tasks import TaskRun, downstream


class GrowingRun(Protocol):
    """The part of a run's state that added tasks are checked against."""

    plan: Plan
    tasks: dict[str, TaskRun]
    added_count: int


def not_yet_added(run: GrowingRun, adder: TaskRun, source: bytes) -> bytes | None:
    """The new part of what `adder` adds; None if it has added all of it before. Raises `PlanInvalid`, `UsageError`."""
    mine = {one.name: one for one in adder.added}
    new = {}
    for name, entry in added_entries(source).items():
        if name not in mine:
            new[name] = entry
        elif json.loads(mine[name].source) != entry:
            raise UsageError(
                f"{adder.name} has added a task {name!r} before, with other content",
                hint="derive what an attempt adds from its arguments only, or give the new task another name",
            )
    if not new:
        return None
    most = run.plan.limits.dynamic_tasks
    if run.added_count + len(new) > most:
        raise UsageError(
            f"{run.added_count} tasks were added to this run, and {len(new)} more would exceed the plan's limit of {most}",
            hint="raise limits.dynamic_tasks in the plan",
        )
    taken = next((name for name in new if name in run.tasks), None)
    if taken is not None:
        raise UsageError(f"this run has a task {taken!r} already", hint="choose another name")
    wanted = json.dumps(new, ensure_ascii=False, separators=(",", ":")).encode()
    added_specs(run, adder, wanted)
    return wanted


def added_specs(run: GrowingRun, adder: TaskRun, source: bytes) -> dict[str, TaskSpec]:
    """The tasks that `adder` adds. Raises `PlanInvalid`, `UsageError`."""
    known = {**run.plan.tasks, **{one.name: one.spec for one in adder.added}}
    found = parse_added(source, run.plan, {**known, adder.name: adder.spec}, adder.name)
    waiting = {one.name for one in downstream([adder]) if one is not adder}
    waiting -= {one.name for one in adder.added}
    for spec in found.values():
        for need in spec.needs:
            if need in waiting:
                raise UsageError(
                    f"{spec.name} cannot wait for {need}: {need} waits for {adder.name}, and so for all that it adds",
                    hint=f"remove {need} from the needs and expressions of {spec.name}",
                )
    return found
