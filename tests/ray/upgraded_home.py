"""Takes the steps of the changelog on a home whose plans and code were written for `aip/v1`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from ray_kit import until

from aip.actors.records.run_spec import read_spec
from aip.client import Platform
from aip.errors import Unavailable
from aip.migrations.plan_rewriter import upgraded
from aip.migrations.stored_code import v1_types

# The first row of the table of rewrites: `lambda: pay(TEXT)` becomes `pay, TEXT`.
CLOSURE = re.compile(r'lambda: pay\((f?"[^"]*")\)')


def rewritten(platform: Platform, run: str, folder: Path, rewrites: Mapping[str, str]) -> Path:
    """Write a run's upgraded plan and its rewritten code into `folder`, and return the plan."""
    spec = read_spec(platform.home, run)
    (digest,) = {Path(use.spec.code_root).name for use in spec.pools if use.spec.code_root}
    for file in (platform.home.code / digest).glob("*.py"):
        code = CLOSURE.sub(r"pay, \1", file.read_text(encoding="utf-8"))
        for old, new in rewrites.items():
            code = code.replace(old, new)
        (folder / file.name).write_text(code, encoding="utf-8")
    (plan := folder / Path(spec.plan_file).name).write_bytes(upgraded(spec.plan_source, spec.plan_file).text)
    return plan


def holds(platform: Platform) -> dict[str, str]:
    """Return the reason for each held message, run and plan."""
    rows = platform.approvals(all=True, kinds=["restored"])
    return {row["message"] or row["id"].removesuffix("/restored"): row["question"] for row in rows}


def update_service(platform: Platform, run: str, folder: Path, rewrites: Mapping[str, str] = {}) -> None:
    """Check that a service is listed and refuses calls, and then update it."""
    assert "aip plan upgrade" in holds(platform)[f"plan/{run}"]
    spec = read_spec(platform.home, run)
    agent, kind = next((name, kind) for name, kind in spec.types.items() if kind in v1_types(spec))
    manifest = next(use.manifests[kind] for use in spec.pools if kind in use.manifests)
    with pytest.raises(Unavailable, match="until it is updated"):
        platform.call(f"{spec.plan}.{agent}/any", min(manifest["capabilities"]))
    folder.mkdir(exist_ok=True)
    list(platform.watch(platform.submit(rewritten(platform, run, folder, rewrites), {}, update=True)))
    until(lambda: f"plan/{run}" not in holds(platform))


def released(platform: Platform, id: str) -> Any:
    """Release a held message or run, and answer its approvals and questions. Return it once it has ended or is held again."""
    assert "Its acts so far" in holds(platform)[id] or id.startswith("r-")
    platform.decide_restored("release", [id])

    def settled() -> Any:
        for row in platform.approvals(kinds=["approval", "question"]):
            if id in (row["message"], row["run"]):
                platform.decide_approval(row["id"], answer="Oslo" if row["kind"] == "question" else None)
        has_stopped = "today's rules" in holds(platform).get(id, "")
        view: Any = platform.run(id) if id.startswith("r-") else platform.message(id)
        return (view.get("ended_at") or view.get("finished_at_s") or has_stopped) and view

    return until(settled)


def answer_of(platform: Platform, message: str) -> Any:
    """Return the answer of a message, after its release if it is held."""
    if message in holds(platform):
        released(platform, message)
    view = until(lambda: (shown := platform.message(message))["ended_at"] and shown)
    assert view["state"] == "done", view
    return view["answer"]


def paid(ledger: list[str], order: str) -> list[str]:
    return [line.removeprefix(f"{order} ") for line in ledger if line.startswith(f"{order} ")]
