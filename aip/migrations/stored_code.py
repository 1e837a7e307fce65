"""Keeps code that was deployed under `aip/v1` from running under today's rules unasked: it might pay, and then fail.

    what has such code    what happens                             its cure
    a service             it refuses calls, and its messages wait  an update
    a run                 it is held                               a release, and a retry with current code
    a schedule            each run that it starts is held          adding it again
    a published plan      the same                                 publishing it again

The pools of a plan's own code have had a `salt` since `aip/v2`, so a pool without one shows such code.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from ..errors import Unavailable
from ..runtime.guard.restore_record import RUN_HOLD, UPGRADED, Restore
from ..storage import stores
from ..storage.at_rest import write_file
from ..storage.settings import Home
from ..storage.stores import formats
from .versions import V1

if TYPE_CHECKING:
    from aip.actors.records.pool import PoolSpec
    from aip.actors.records.run_spec import RunSpec

_UPGRADE = "run `aip plan upgrade` on its plan, and "
UPDATE_IT = _UPGRADE + "then `aip submit --update`, or start the application with it"
RUN_WHY = (
    f"{UPGRADED} its code was written for {V1}, and a task that has begun may act again. `aip transcript list RUN` shows its "
    "acts. Cancel it, or release it; `aip retry --code current` gives rewritten code to a task that today's rules stop."
)


class FormerPlan(NamedTuple):
    """A service, schedule or published plan that waits for its upgrade."""

    id: str
    project: str
    plan: str
    since_s: float
    why: str


def is_own_code(pool: PoolSpec) -> bool:
    return bool(pool.code_root or (pool.types and pool.is_sandboxed))


def stated_version(pool: PoolSpec, manifest: Mapping[str, Any]) -> str:
    """Return the version under which the releases that had several ran an agent of this pool."""
    return str(manifest.get("api_version") or pool.api_version or ("aip/v2" if pool.is_explicit else V1))


def v1_types(spec: RunSpec) -> set[str]:
    return {
        kind
        for use in spec.pools
        for kind, manifest in use.manifests.items()
        if stated_version(use.spec, manifest) == V1 and is_own_code(use.spec) and not use.spec.rehearses
    }


def has_v1_code(spec: RunSpec) -> bool:
    return bool(v1_types(spec)) or any(map(has_v1_code, spec.plans.values()))


def refusal_of(service: RunSpec) -> Unavailable:
    text = f"the service {service.plan} has code that was written for {V1}, and answers no calls until it is updated"
    return Unavailable(text, hint=UPDATE_IT, is_paused=True)


def hold_run(home: Home, run: str, why: str = RUN_WHY) -> None:
    hold = Restore(now := time.time(), held_before_s=now, why=why)
    write_file(home.runs / run / RUN_HOLD, msgspec.json.encode(hold))


def hold_new_run(home: Home, spec: RunSpec) -> None:
    """Hold a run that a schedule or a published plan starts with such code. A person has released the parent of a child."""
    folder = home.runs / spec.run
    if has_v1_code(spec) and not (
        spec.serves or spec.parent or any(folder.glob("journal/*")) or (folder / RUN_HOLD).exists()
    ):
        hold_run(home, spec.run)


def former_plans(home: Home, *, is_surveyed: bool = True) -> Iterator[FormerPlan]:
    if is_surveyed and not stores.UPGRADE.at(home).exists():
        return
    from aip.actors.records.run_spec import plan_name, read_spec
    from aip.actors.records.unfinished import unfinished_runs

    from ..base.system.listing import run_ids

    found = [(run, "service", "its messages wait", UPDATE_IT) for run in unfinished_runs(home) if run.serves]
    for store, kind, cure in (
        (stores.SCHEDULES, "schedule", "add the schedule again, or update its service"),
        (stores.PUBLISHED, "published plan", "publish it again"),
    ):
        place = Home(store.at(home))
        found += [
            (read_spec(place, run), kind, "its runs are held", _UPGRADE + cure) for run in run_ids(place.runs)
        ]
    for spec, kind, effect, cure in found:
        if has_v1_code(spec):
            why = f"{UPGRADED} its code was written for {V1}, so {effect}: {cure}. It is a {kind} of {plan_name(spec)}."
            yield FormerPlan(spec.run, spec.project, plan_name(spec), spec.submitted_at, why)


def needs_survey(home: Home) -> bool:
    """Return whether an earlier release has been the last to run on this data directory."""
    recorded = formats.recorded(home)
    is_surveyed = stores.UPGRADE.name in recorded if recorded else stores.UPGRADE.at(home).exists()
    return not is_surveyed and any(stores.ORCHESTRATOR.at(home).glob("*"))
