"""Plans that run other plans on the embedded host, with a ledger outside the platform."""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import aip
from aip.actors.base.host import EMBEDDED
from aip.actors.records.run_spec import ownership
from aip.actors.runs.run import ActiveRun
from aip.orchestration.machine.run_lifecycle import ENDED

ORDER = {"order": "${{ inputs.order }}"}
CLERK = {"clerk": {"use": "shop_of_children:Clerk"}}
ONCE = {"attempts": 1}
THRICE = {"attempts": 3, "on": ["any"], "backoff": {"initial": "50ms"}}
_numbers = count()
_OPEN: set[str] = set()  # The runs that have a process.


def call(capability: str, *needs: str, **more: Any) -> dict[str, Any]:
    return {"agent": "clerk", "capability": capability, "with": ORDER, "needs": needs, "retry": ONCE, **more}


def runs(plan: Path, *needs: str, **more: Any) -> dict[str, Any]:
    return {"plan": f"./{plan.name}", "with": ORDER, "needs": needs, **more}


def until(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 60
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.05)
    return value


class Shop:
    platform: Any

    def __init__(self, root: Path) -> None:
        self.folder, self.data, self.home = root / "app", root / "data", root / "home"
        self.data.mkdir()
        self.home.mkdir(mode=0o700)
        (self.home / "aip.yaml").write_text("limits: {idle_run_s: 1}\n")
        shutil.copytree(Path(__file__).parent / "child_shop", self.folder)

    def plan(self, tasks: dict[str, Any] | None = None, *, name: str = "", **more: Any) -> Path:
        name = name or f"plan-{next(_numbers)}"
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "agents": CLERK}
        if tasks:
            plan |= {"inputs": {"order": {"type": "string"}}, "tasks": tasks}
        (path := self.folder / f"{name}.yaml").write_text(json.dumps(plan | more, indent=1))
        return path

    def order(self, *, fails: int = 0, hangs: int = 0) -> str:
        order = f"order-{next(_numbers)}"
        self.set_faults(order, fails=fails, hangs=hangs)
        return order

    def set_faults(self, order: str, **faults: int) -> None:
        for fault, times in faults.items():
            (self.data / f"{order}.{fault}").write_text(str(times))

    def ledger(self, order: str) -> list[str]:
        path = self.data / f"{order}.ledger"
        return path.read_text().split() if path.exists() else []

    def submit(self, plan: Path, order: str) -> str:
        return self.platform.submit(plan, {"order": order})

    def remove(self, run: str) -> None:
        """Remove an ended run. The orchestrator refuses that until it has heard of the end, a moment after the clients."""

        def is_removed() -> bool:
            try:
                return bool(self.platform.get(self.platform.orchestrator.remove_run(run, "user:ada")))
            except aip.errors.UsageError:
                return False

        until(is_removed)

    def ended(self, run: str) -> Any:
        return until(lambda: (view := self.platform.run(run))["state"] in ENDED and view)

    def reaches(self, run: str, state: str) -> None:
        until(lambda: self.platform.run(run)["state"] == state)

    def leaves(self, *runs: str) -> None:
        """Wait until these runs have left their processes, so that the next request must bring them back."""
        until(lambda: _OPEN.isdisjoint(runs))

    def children(self, run: str) -> list[str]:
        places = (path.parent.name for path in (self.home / "runs").glob("*/spec.msgpack"))
        return [
            child for child in places if ownership(self.platform.home, child).submitted_by == f"run/{run}"
        ]

    def kill_process(self, name: str) -> bool:
        return EMBEDDED[self.platform.record.platform_id].kill_unadopted(name)


@contextmanager
def opened(root: Path) -> Iterator[Shop]:
    shop = Shop(root)
    begin, close = ActiveRun.begin, ActiveRun.close
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ActiveRun, "begin", lambda run: _OPEN.add(run.run) or begin(run))
        patch.setattr(ActiveRun, "close", lambda run: _OPEN.discard(run.run) or close(run))
        patch.setenv("SHOP_DATA", str(shop.data))
        patch.setattr(sys, "path", [*sys.path])
        patch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
        try:
            with aip.embed(shop.plan({"look": call("look")}), home=shop.home) as shop.platform:
                yield shop
        finally:
            sys.modules.pop("shop_of_children", None)
