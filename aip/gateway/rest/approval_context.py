"""The request and the steps that led to an approval, for a plan with `approvers_see: steps`.

The setting is read from the plan of the run, or of the service that received the message. Approvers see only this one request.
They never see a model's instructions, earlier turns of the conversation, or the steps of another plan's agents.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypedDict

from aip.actors.clients.broker import Origin
from aip.actors.records.pool import service_pool_name
from aip.actors.records.run_spec import read_spec

from ...base.ids import type_of
from ...client.stored_task import stored_task
from ...errors import ErrorRecord
from ...migrations.plans import stored_plan
from ...orchestration.stored_runs.transcript_reader import LISTED_MAX, TranscriptReader, Viewer
from ...orchestration.stored_runs.transcript_view import view
from ...orchestration.stored_runs.transcripts import transcript_reader
from ...results.runs import RunRow
from ...results.transcripts import StepView, TranscriptView
from ...runtime import codec
from ...runtime.transcripts.transcript import EMBED
from ...runtime.waits import approval_in
from ...storage.settings import Home

STEPS_MAX = 100  # Only the most recent steps are shown.
TASKS_MAX = 10  # The maximum number of a task's dependencies to show. Each is read from the run's journal.
REQUEST_CHARS_MAX = 20_000
STEP_CHARS_MAX = 4_000


class Step(TypedDict):
    """One step shown to an approver. `kind` is the kind of a transcript step, or `task` for an earlier task of the run."""

    kind: str
    agent: str
    name: str
    state: str
    arguments: str
    result: str


class Context(TypedDict):
    """The background that an approver sees: the original request, and the agent's steps so far.

    `is_shown` is false if the plan hides both from approvers. `has_transcript` is false if the agent's transcript was not
    found.
    """

    is_shown: bool
    request: str
    steps: list[Step]
    steps_total: int
    has_transcript: bool


HIDDEN: Context = {"is_shown": False, "request": "", "steps": [], "steps_total": 0, "has_transcript": False}


def of_message(home: Home, tenant: str, origin: Origin, runs: Sequence[RunRow]) -> Context:
    """Return the context for an approval that a message waits for. `runs` are the project's unfinished runs."""
    pool = type_of(origin["recipient"]).partition("@")[2]
    services = (row for row in runs if not row["tasks"] and service_pool_name(tenant, row["plan"]) == pool)
    run = next((row["run"] for row in services), "")
    if not run or not _shows_steps(home, run):
        return HIDDEN
    reader = transcript_reader(home, Viewer(tenant, origin["person"]))
    works = [work for _, work in _works(reader, run=run, message=origin["work"])]
    return _context(origin["arguments"], [], works)


def of_task(home: Home, tenant: str, row: Mapping[str, Any]) -> Context:
    run = row["run"]
    if not _shows_steps(home, run):
        return HIDDEN
    # An approval is named `TASK.SUFFIX`. Strip the suffix to get the task that requested it.
    task = row["task"].rpartition(".")[0] or row["task"]
    needs = stored_task(home, run, task)["needs"][-TASKS_MAX:]
    earlier = [_of_earlier_task(stored_task(home, run, need)) for need in needs]
    items: dict[str, list[TranscriptView]] = {}
    for item, work in _works(transcript_reader(home, Viewer(tenant, "")), run=run, task=task):
        items.setdefault(item, []).append(work)
    # A `for_each` task runs once per item, and two items may wait for approval of identical calls. Show an item's steps only if
    # no other item matches, since the wrong steps would mislead the approver.
    asking = [works for works in items.values() if any(_waits_for(work, row) for work in works)]
    if len(asking) != 1:
        return _context(codec.decode(read_spec(home, run).inputs), earlier, [])
    return _context(min(asking[0], key=lambda work: work["started_at_s"])["arguments"], earlier, asking[0])


def _shows_steps(home: Home, run: str) -> bool:
    spec = read_spec(home, run)
    return stored_plan(spec.plan_source, spec.plan_file).shows_approvers_steps


def _works(reader: TranscriptReader, **named: Any) -> Iterator[tuple[str, TranscriptView]]:
    """Yield (item, transcript) for each transcript in the state `waiting`. `named` holds further filters, such as `run`.

    `item` names the task that wrote the transcript, including its item if the task has a `for_each`.
    """
    for row in reader.transcripts(state="waiting", limit=LISTED_MAX, **named)["transcripts"]:
        if log := reader.log(row["id"]):
            yield log.work.labels.get("attempt", "").rpartition(".")[0], view(log)


def _waits_for(work: TranscriptView, row: Mapping[str, Any]) -> bool:
    errors = (step["error"] for step in work["steps"] if step["state"] == "waiting" and step["error"])
    return any(
        (approval.capability, approval.arguments) == (row["capability"], row["arguments"])
        if approval.pieces
        else approval.question in row["question"]
        for error in errors
        if (approval := approval_in(ErrorRecord(**error)))
    )


def _context(request: Any, earlier: list[Step], works: Sequence[TranscriptView]) -> Context:
    recorded = [(step, work["agent"]) for work in works for step in work["steps"] if not step["dropped"]]
    recorded.sort(key=lambda pair: pair[0]["started_at_s"])
    steps = [*earlier, *filter(None, (_step(*pair) for pair in recorded))]
    if isinstance(request, dict) and list(request) == ["prompt"]:
        request = request["prompt"]
    return {
        "is_shown": True,
        "request": _text(request, REQUEST_CHARS_MAX),
        "steps": steps[-STEPS_MAX:],
        "steps_total": len(steps),
        "has_transcript": bool(works),
    }


def _step(step: StepView, agent: str) -> Step | None:
    """Convert a transcript step for approvers, or return None to omit it.

    A model call shows only the model's text, because its tool calls are separate steps. Steps of the kinds `memory` and `step`
    (`ctx.step`) show no arguments or result, because those may contain earlier turns.
    """
    arguments, result = step["request"], step["result"]
    if step["kind"] == "model":
        arguments, result = None, result.get("text") if isinstance(result, dict) else None
        if not result or step["capability"] == EMBED:
            return None
    elif step["kind"] in ("memory", "step"):
        arguments = result = None
    return {
        "kind": step["kind"],
        "agent": agent,
        "name": step["capability"] or step["name"],
        "state": step["state"],
        "arguments": _text(arguments),
        "result": _text(step["error"]["code"] if step["error"] and step["state"] == "failed" else result),
    }


def _of_earlier_task(task: Mapping[str, Any]) -> Step:
    arguments, result = (_text((task[name] or {}).get("text")) for name in ("input", "output"))
    state = task["attempts"][-1]["state"] if task["attempts"] else ""
    return {
        "kind": "task",
        "agent": "",
        "name": task["task"],
        "state": state,
        "arguments": arguments,
        "result": result,
    }


def _text(value: Any, chars_max: int = STEP_CHARS_MAX) -> str:
    if value is None or value == {}:
        return ""
    text = value if isinstance(value, str) else json.dumps(codec.as_json(value), ensure_ascii=False, indent=2)
    return (
        text if len(text) <= chars_max else f"{text[:chars_max]}… ({len(text) - chars_max:,} more characters)"
    )
