"""Tasks that agents add to their run.

    plan:     P ──► D            P's agent adds the tasks X and Y, and Y needs X
    then:     P ──► D
              X ──► D
              X ──► Y ──► D      tasks that wait for P also wait for P's added tasks, and see them as `tasks.P.added`

So the plan never has to name a task that exists in only one run. If an added task fails, D's `when` rule treats that like a
failure of P. An added task may depend on P, on other tasks of the plan, and on P's earlier added tasks. It may not depend on a
task that waits for P.

After a crash or an automatic retry, P's agent adds its tasks again. So a task is ignored if P has already added one with the
same name and content. When a person retries P, its added tasks are withdrawn, since P may add different ones. A withdrawn task
stays in the run as skipped, and is renamed so that its name can be used again.
"""

from __future__ import annotations

import json
from typing import Protocol

from ...errors import UsageError
from ..parse.plan_file import added_entries, parse_added
from ..plan import Plan, TaskSpec
from .run_tasks import TaskRun, downstream


class GrowingRun(Protocol):
    """The part of a run's state that added tasks are checked against."""

    plan: Plan
    tasks: dict[str, TaskRun]
    added_count: int


def not_yet_added(run: GrowingRun, adder: TaskRun, source: bytes) -> bytes | None:
    """Return, as JSON, the tasks in `source` that the task `adder` has not added to the run yet, or None if there are none.

    Raises `PlanInvalid`, `UsageError`.
    """
    added = {task.name: task for task in adder.added}
    new = {}
    for name, entry in added_entries(source).items():
        if name not in added:
            new[name] = entry
        # The stored `may` includes the restrictions of the work that added the task, so it is not compared.
        elif not isinstance(entry, dict) or json.loads(added[name].source) | {"may": ()} != entry | {
            "may": ()
        }:
            raise UsageError(
                f"{adder.name} cannot add the task {name!r}: it has added a task of that name with different content",
                hint="make every attempt with the same arguments add the same tasks, or give the new task another name",
            )
    if not new:
        return None
    limit = run.plan.limits.dynamic_tasks
    if run.added_count + len(new) > limit:
        raise UsageError(
            f"{run.added_count} tasks were added to this run, and {len(new)} more would exceed the plan's limit of {limit}",
            hint="raise limits.dynamic_tasks in the plan",
        )
    taken = next((name for name in new if name in run.tasks), None)
    if taken is not None:
        raise UsageError(f"this run has a task {taken!r} already", hint="choose another name")
    wanted = json.dumps(new, ensure_ascii=False, separators=(",", ":")).encode()
    added_specs(run, adder, wanted)
    return wanted


def added_specs(run: GrowingRun, adder: TaskRun, source: bytes) -> dict[str, TaskSpec]:
    """Parse and check the new tasks in `source`, which the task `adder` adds to the run. Return their specs by name.

    Raises `PlanInvalid`, `UsageError`.
    """
    known = {**run.plan.tasks, **{task.name: task.spec for task in adder.added}}
    specs = parse_added(source, run.plan, {**known, adder.name: adder.spec}, adder.name)
    waiting = {task.name for task in downstream([adder]) if task is not adder}
    waiting -= {task.name for task in adder.added}
    for spec in specs.values():
        for need in spec.needs:
            if need in waiting:
                raise UsageError(
                    f"{spec.name} cannot wait for {need}: {need} waits for {adder.name} and its added tasks, which makes a cycle",
                    hint=f"remove {need} from the needs and expressions of {spec.name}",
                )
    return specs
