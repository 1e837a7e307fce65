"""Deploys one class outside of any plan, for `Platform.deploy`."""

from __future__ import annotations

import tempfile
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING

from ...base.ids import stored_key
from ...errors import UsageError
from ...orchestration.plan import Isolation
from . import plan_code
from .build import single

if TYPE_CHECKING:
    from ...agent import Agent
    from ..connection import Connection


def deploy(
    platform: Connection,
    folder: Path | str | type[Agent],
    target: str | type[Agent],
    isolation: Isolation | str | None,
    *,
    force: bool,
) -> str:
    """Return the address of an instance of the deployed class."""
    if isinstance(folder, str | PathLike) and isinstance(target, str) and target:
        entry, _, key = target.partition("/")
        kind = _declared(platform, Path(folder), entry, isolation)
    else:
        given, key = (folder, target) if isinstance(target, str) else (target, "")
        kind = _of_class(platform, given, isolation, force)
    return f"{kind}/{stored_key(kind, key or 'any')}"


def _declared(platform: Connection, folder: Path, entry: str, isolation: Isolation | str | None) -> str:
    spec, manifests = single(platform.home, folder, entry, isolation or Isolation.CELL)
    platform.get(platform.orchestrator.declare_pool(spec, manifests))
    return next(iter(spec.types))


def _of_class(platform: Connection, given: object, isolation: Isolation | str | None, force: bool) -> str:
    """Deploy a class, move the agents of its earlier deployments to it, and return its type."""
    from ...agent import Agent
    from ..interface import whoami
    from .plan_source import PlanMap, of_notebook, store_notebook, take_classes
    from .upgrade import deployed_alone, upgrade

    if not (isinstance(given, type) and issubclass(given, Agent)):
        raise UsageError(
            f"deploy takes an agent's class, not {given!r:.80}",
            hint='write deploy(Scorer), or deploy(".", "agents:Scorer")',
        )
    is_embedded = platform.home.root in plan_code.IMPORTED
    agent = {"use": given, "isolation": isolation or Isolation.CELL}
    plan = PlanMap.of({"metadata": {"name": "class"}, "agents": {"agent": agent}}, is_embedded=is_embedded)
    (entry,), folder = plan.classes, plan.folder
    earlier = deployed_alone(platform, entry)
    if earlier and isolation and isolation != earlier[-1].isolation:
        raise UsageError(
            f"{given.__name__} is deployed with the isolation {earlier[-1].isolation}, which its agents keep",
            hint="omit `isolation`, or give the class another name",
        )
    with tempfile.TemporaryDirectory(prefix="aip-notebook-") as scratch:
        if is_embedded:
            folder = take_classes(platform.home.root, plan.classes, force=force)
        elif of_notebook(plan.classes):
            _, folder = store_notebook(plan, Path(scratch))
        if not earlier:
            return _declared(platform, folder, entry, isolation)
        # An embedded platform already runs the new class, and holds the work that does not fit it.
        (row,) = upgrade(
            platform, folder, entry, drain=False, by=whoami(), force=force or is_embedded, pools=earlier
        )
        return row["to"]
