"""The request and the steps that led to an approval, for a plan with `approvers_see: steps`.

The plan that decides is that of the service which got the message, or that of the run. Approvers read this one request: never a
model's instructions, earlier turns of the conversation, or the steps of another plan's agents.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypedDict

import msgspec

from aip.actors.clients.broker import Origin
from aip.actors.records.pool import service_pool_name
from aip.actors.records.run_spec import read_spec

from ..base.ids import type_of
from ..client.stored_task import stored_task
from ..errors import ErrorRecord
from ..orchestration.parse import parse
from ..orchestration.stored_runs.transcript_reader import LISTED_MAX, TranscriptReader, Viewer
from ..orchestration.stored_runs.transcript_view import view
from ..orchestration.stored_runs.transcripts import transcript_reader
from ..results.runs import RunRow
from ..results.transcripts import StepView, TranscriptView
from ..runtime import codec
from ..runtime.transcripts.transcript import EMBED
from ..runtime.waits import approval_in
from ..storage.settings import DEFAULT_LIMITS, Home

STEPS_MAX = 100  # The last ones.
TASKS_MAX = 10  # Of those that a task needs: each is read from the run's journal.
REQUEST_CHARS_MAX = 20_000
STEP_CHARS_MAX = 4_000


class Step(TypedDict):
    """`kind` is that of a transcript's step, or `task` for an earlier task of the run."""

    kind: str
    agent: str
    name: str
    state: str
    arguments: str
    result: str


class Context(TypedDict):
    """Without `is_shown` the plan keeps all from approvers. `has_transcript` is false if the agent's own steps were not found."""

    is_shown: bool
    request: str
    steps: list[Step]
    steps_total: int
    has_transcript: bool


HIDDEN: Context = {"is_shown": False, "request": "", "steps": [], "steps_total": 0, "has_transcript": False}


def of_message(home: Home, tenant: str, origin: Origin, runs: Sequence[RunRow]) -> Context:
    """`runs`: the project's unfinished ones."""
    pool = type_of(origin["recipient"]).partition("@")[2]
    services = (one for one in runs if not one["tasks"] and service_pool_name(tenant, one["plan"]) == pool)
    run = next((one["run"] for one in services), "")
    if not run or not _shows_steps(home, run):
        return HIDDEN
    reader = transcript_reader(home, Viewer(tenant, origin["person"]))
    works = [found for _, found in _works(reader, run=run, message=origin["work"])]
    return _context(origin["arguments"], [], works)


def of_task(home: Home, tenant: str, row: Mapping[str, Any]) -> Context:
    run = row["run"]
    if not _shows_steps(home, run):
        return HIDDEN
    task = row["task"].rpartition(".")[0] or row["task"]  # An approval is named after the task that asks.
    needs = stored_task(home, run, task)["needs"][-TASKS_MAX:]
    earlier = [_of_earlier_task(stored_task(home, run, one)) for one in needs]
    items: dict[str, list[TranscriptView]] = {}
    for item, found in _works(transcript_reader(home, Viewer(tenant, "")), run=run, task=task):
        items.setdefault(item, []).append(found)
    # Two items of a `for_each` may wait for equal calls, and the steps of the wrong one would mislead.
    asking = [works for works in items.values() if any(_waits_for(one, row) for one in works)]
    if len(asking) != 1:
        return _context(msgspec.msgpack.decode(read_spec(home, run).inputs), earlier, [])
    return _context(min(asking[0], key=lambda one: one["started_at_s"])["arguments"], earlier, asking[0])


def _shows_steps(home: Home, run: str) -> bool:
    spec = read_spec(home, run)
    return parse(spec.plan_source, spec.plan_file, DEFAULT_LIMITS).shows_approvers_steps


def _works(reader: TranscriptReader, **named: Any) -> Iterator[tuple[str, TranscriptView]]:
    """The waiting works that fit, each with the name of its task's item."""
    for row in reader.transcripts(state="waiting", limit=LISTED_MAX, **named)["transcripts"]:
        if log := reader.log(row["id"]):
            yield log.work.labels.get("attempt", "").rpartition(".")[0], view(log)


def _waits_for(work: TranscriptView, row: Mapping[str, Any]) -> bool:
    errors = (one["error"] for one in work["steps"] if one["state"] == "waiting" and one["error"])
    for error in errors:
        if (asked := approval_in(ErrorRecord(**error))) is None:
            continue
        if asked.pieces:
            if (asked.capability, asked.arguments) == (row["capability"], row["arguments"]):
                return True
        elif asked.question in row["question"]:
            return True
    return False


def _context(request: Any, earlier: list[Step], works: Sequence[TranscriptView]) -> Context:
    made = [(one, work["agent"]) for work in works for one in work["steps"] if not one["dropped"]]
    made.sort(key=lambda pair: pair[0]["started_at_s"])
    steps = [*earlier, *filter(None, (_step(*pair) for pair in made))]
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
    """Of a model only its words: its calls are steps of their own. Memories and the code's own steps may hold earlier turns."""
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
