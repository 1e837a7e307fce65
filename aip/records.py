"""An agent that reports the outcome and history of runs to other agents. A plan declares it like any other agent:

    agents:
      records: {use: "aip.records:Records"}

`await ctx.call("records", "run.history")` returns the history of the caller's own run. It runs on the control node, where the
files of runs are (`aip.orchestration.stored_runs`).
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec
from typing_extensions import TypedDict

from aip.actors.records.run_spec import ownership, read_spec

from .agent import Agent, Context, capability
from .base.ids import pool_of, project_of
from .errors import InvalidPayload, NotFound, UsageError
from .governance.audit.erasure import Disclosure
from .governance.audit.index import LIMIT_MAX, AuditIndex, Query
from .orchestration.stored_runs import stored_run, unknown_run
from .storage.settings import Home

T = TypeVar("T")

# These limits keep a complete history within one message.
TASKS_BYTES_MAX = 4 * 2**20
ENTRIES_BYTES_MAX = 2 * 2**20
MESSAGE_CHARS_MAX = 2_000  # Error messages are cut to this length; `aip run show` has the full text.
STATES_MAX = 1_000
_LOSSES = ("process.ended", "cell.killed_blocked", "supervisor.gave_up")


class History(TypedDict):
    """The history of a run.

    `view` is the output of `aip run show -o json`, without agents' inputs and results. `audit` has the audit log entries about
    the run and about exits of its processes, oldest first. `complete` is false if a size limit caused omissions.
    """

    view: dict[str, Any]
    audit: list[dict[str, Any]]
    complete: bool


class Records(Agent):
    """Reports on active and ended runs of its project."""

    reentrant = True  # The agent is stateless, and reading a long journal must not block other calls.

    @capability("run.history")
    def history(self, ctx: Context, run: str = "") -> History:
        """The history of a run, by default the caller's own."""
        home, run = Home.find(), run or ctx.run
        if not run:
            raise UsageError(
                "no run is named, and this call is not part of a run", hint="pass the run's id: run=r-…"
            )
        if ownership(home, run).project != project_of(ctx.agent):
            raise unknown_run(run)
        view: dict[str, Any] = {**stored_run(home, run)}
        view.pop("outputs", None)
        view["error"] = _short(view.get("error"))
        tasks = [(name, {**task, "error": _short(task["error"])}) for name, task in view["tasks"].items()]
        kept = _fitting(tasks, TASKS_BYTES_MAX)
        entries, is_all = _entries(home, run, view["finished_at_s"])
        newest = _fitting(entries, ENTRIES_BYTES_MAX)
        complete = is_all and len(kept) == len(tasks) and len(newest) == len(entries)
        return {"view": {**view, "tasks": dict(kept)}, "audit": newest[::-1], "complete": complete}

    @capability("run.states")
    def states(self, runs: list[str], ctx: Context) -> dict[str, str]:
        """The state of each of these runs. Unknown runs are left out."""
        if len(runs) > STATES_MAX:
            raise InvalidPayload(f"too many runs: {len(runs)} runs are requested; the limit is {STATES_MAX}")
        home, states = Home.find(), {}
        for run in runs:
            try:
                if ownership(home, run).project == project_of(ctx.agent):
                    states[run] = stored_run(home, run)["state"]
            except NotFound:
                continue
        return states


def _short(error: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return the error without its details, which contain the agent's input."""
    if error is None:
        return None
    return {"code": error["code"], "message": error["message"][:MESSAGE_CHARS_MAX], "hint": error["hint"]}


def _fitting(rows: list[T], room_bytes: int) -> list[T]:
    """Return the rows that fit into this size, in order. A row that is too large is skipped, but smaller ones may follow."""
    kept = []
    for row in rows:
        size = len(msgspec.msgpack.encode(row))
        if size <= room_bytes:
            room_bytes -= size
            kept.append(row)
    return kept


def _entries(home: Home, run: str, until: float | None) -> tuple[list[dict[str, Any]], bool]:
    """Return a run's audit entries, newest first, and whether the list is complete.

    Entries of the kind `messages`, which list the run's individual calls, are omitted.
    """
    spec = read_spec(home, run)
    pools = {use.spec.pool for use in spec.pools}
    subjects = {f"run-{run}", *(f"pool-{pool}" for pool in pools)}
    with AuditIndex(home.audit) as index:
        index.catch_up()
        of_run = index.search(Query(run=run, but="messages", limit=LIMIT_MAX))
        ends = index.search(Query(kinds=_LOSSES, since=spec.submitted_at, until=until, limit=LIMIT_MAX))
    lost = [
        entry for entry in ends.entries if entry["subject"] in subjects or pool_of(entry["subject"]) in pools
    ]
    entries = sorted([*of_run.entries, *lost], key=lambda entry: (entry["at"], entry["index"]), reverse=True)
    if not spec.serves:  # Do not decrypt a service's entries, since they hold its callers' data.
        entries = [*map(Disclosure.of(home).disclosed, entries)]
    return entries, of_run.complete and ends.complete
