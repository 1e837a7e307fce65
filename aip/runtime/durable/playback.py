"""Plays back a saved transcript in place of the `Recorder`: the agent's code runs, and the transcript answers its steps.

Tests (`aip.testing.play`) and `aip run replay` use this module. The transcript is the JSON of `aip transcript show --whole`, so
values are compared and returned as JSON. A step is matched to its record by kind and capability. The called agent is ignored,
since its address differs in a test.

    step              what happens to it
    a model request   gets the next recorded answer. Changed instructions, questions or tool results are reported as differences
    a tool call       gets the recorded answer to the same arguments. If there is none, the step fails and nothing is called
    an effect         gets its recorded result, and is never performed
    a `live` tool     really runs. If the playback blocks the tool's I/O, the recorded result is used instead

A framework's tool without a recorded result is run like a `live` tool.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, nullcontext
from typing import Any, NoReturn

from ...errors import AIPError, ErrorRecord, InvalidPayload, Refused, from_record
from .. import codec
from ..transcripts.transcript import EMBED
from ..transcripts.typed_values import TYPED
from .blocked_io import watching
from .recorder import StepRequest

VERSION = 1
SHOWN_CHARS_MAX = 300
_STEP_KEYS = {"number", "kind", "name", "agent", "capability", "request", "result", "state", "error"}


class NotReplayed(Refused):
    """Raised when a step has no recorded answer, since a replay performs no effects."""

    code = "refused.not_replayed"


def checked_transcript(given: Any, where: str) -> Mapping[str, Any]:
    """Validate and return the JSON of a complete transcript. Raise `InvalidPayload` if it is malformed or abridged."""
    hint = "save one with `aip transcript test ID`, or `aip transcript show ID --whole -o json`"
    if not isinstance(given, dict) or not {"version", "capability", "arguments", "steps"} <= given.keys():
        raise InvalidPayload(f"{where} is not a transcript", hint=hint)
    if given["version"] != VERSION:
        raise InvalidPayload(
            f"{where} is a transcript of version {given['version']!r}, not {VERSION}", hint=hint
        )
    steps = given["steps"]
    if not isinstance(steps, list) or not all(
        isinstance(step, dict) and step.keys() >= _STEP_KEYS for step in steps
    ):
        raise InvalidPayload(f"{where} has a step without all of {', '.join(sorted(_STEP_KEYS))}", hint=hint)
    if any(step.get("continues") for step in steps):
        raise InvalidPayload(
            f"{where} is abridged: each model request in it lacks the messages of earlier requests", hint=hint
        )
    return given


class Player:
    """Answers the steps of one attempt from a transcript. `differences` lists where the agent deviated from the transcript."""

    takes_messages = False

    def __init__(self, steps: list[Mapping[str, Any]], is_live: Callable[[StepRequest], bool]) -> None:
        self.differences: list[str] = []
        self.blocked: list[str] = []  # The I/O that the code tried directly, as reported by `blocked_io.py`.
        self.exempts_live = False  # If true, tools that really run (`is_live`) may do I/O.
        self._unused = list(steps)
        self._is_live = is_live

    def skipped(self) -> list[str]:
        """List the recorded top-level steps that the agent did not make."""
        return [
            f"step {step['number']} ({step['name']}) was not made"
            for step in self._unused
            if step["kind"] == "model" or (step["kind"] == "call" and " " not in step["name"])
        ]

    async def close(self, result: bytes | None, error: BaseException | None) -> None:
        """Do nothing, since a playback records nothing."""

    def abandon(self) -> None:
        """Do nothing, since the steps of a playback never wait."""

    async def drain(self) -> None:
        """Do nothing, since a playback has no running effects to finish."""

    async def timer(self, asked: StepRequest, delay_s: float, sleeping: AIPError | None = None) -> None:
        """Skip `ctx.sleep`. Refuse asyncio timers, so that a sandbox runs them on its own event loop."""
        if not asked.name.startswith("wake"):
            raise NotReplayed("asyncio timers cannot be played back from a transcript")

    def is_patched(self, asked: StepRequest) -> bool:
        """Answer a `ctx.patched` that the transcript lacks, since older code has recorded it."""
        return False

    async def prepare(self, asked: StepRequest, work: Callable[[], Awaitable[str]]) -> str:
        return await work()

    async def abort(self, asked: StepRequest, error: AIPError) -> NoReturn:
        raise error

    async def step(
        self, asked: StepRequest, make: Callable[[str, str], Awaitable[bytes]], check: Callable[[], None]
    ) -> bytes:
        record, is_live = self._take(asked)
        if is_live or record is None:
            blocked = len(self.blocked)
            try:
                with watching(None) if self.exempts_live and self._is_live(asked) else nullcontext():
                    answer = await make(asked.target, asked.key)
            except AIPError:
                if record is None or len(self.blocked) == blocked:
                    raise
            else:
                if record is None or len(self.blocked) == blocked:
                    return answer
        check()
        is_sleep = asked.kind == "step" and asked.is_exact
        return codec.encode(0 if is_sleep else _outcome(record))

    async def stream(
        self,
        asked: StepRequest,
        make: Callable[[str, str], AsyncGenerator[bytes]],
        check: Callable[[], None],
    ) -> AsyncGenerator[bytes]:
        record, is_live = self._take(asked)
        if is_live or record is None:
            async with aclosing(make(asked.target, asked.key)) as live:
                async for part in live:
                    yield part
            return
        check()
        parts = _outcome(record)
        if asked.kind == "model":
            parts = [{"delta": parts["text"]}, parts] if parts["text"] else [parts]
        for chunk in parts:
            yield codec.encode(chunk)

    def _take(self, asked: StepRequest) -> tuple[Mapping[str, Any] | None, bool]:
        """Return the record that matches a step, and whether the step must be executed instead of replayed."""
        if asked.runs_framework:
            return None, True
        request = codec.as_json(codec.decode(asked.payload))
        alike = [step for step in self._unused if _is_alike(step, asked)]
        is_exact = asked.kind in ("call", "tell") or asked.capability == EMBED
        same = [step for step in alike if step["request"] == request]
        record = next(iter(same if same or is_exact else alike), None)
        if record is not None:
            self._unused.remove(record)
            asked.key = record.get("key") or asked.key  # The step's effects are recorded under this key.
        if self._is_live(asked) or (
            record and asked.kind == "call" and not asked.is_exact and not record["result"]
        ):
            return record, True
        if record is None:
            if asked.kind in ("step", "update"):  # The author has added this step since the recording.
                return None, True
            what = f"{asked.capability or asked.name} with {_shown(request)}"
            instead = f"; step {alike[0]['number']} has {_shown(alike[0]['request'])}" if alike else ""
            self.differences.append(f"{what} is not on record{instead}")
            raise NotReplayed(self.differences[-1], hint="a replay reaches neither models nor tools")
        if asked.kind == "model" and (difference := _difference(record["request"], request)):
            self.differences.append(f"step {record['number']}: {difference}")
        return record, False


def _is_alike(step: Mapping[str, Any], asked: StepRequest) -> bool:
    if step["kind"] != asked.kind:
        return False
    if asked.kind == "step":
        return bool(step["name"] == asked.name)
    if asked.kind == "model":  # `chat` and `chat_stream` are interchangeable.
        return (step["capability"] == EMBED) is (asked.capability == EMBED)
    return bool(step["capability"] == asked.capability)


def _outcome(step: Mapping[str, Any]) -> Any:
    if step["error"]:
        error = step["error"]
        raise from_record(
            ErrorRecord(error["code"], error["message"], False, error["hint"], error["details"])
        )
    if step["state"] != "succeeded":
        raise NotReplayed(f"step {step['number']} ({step['name']}) has no recorded answer to replay")
    return {TYPED: step["typed"]} if step.get("typed") else step["result"]


def _difference(recorded: Mapping[str, Any], asked: Mapping[str, Any]) -> str:
    """Describe the first message that differs between two model requests, ignoring earlier turns of the conversation."""
    old, new = _of_this_ask(recorded), _of_this_ask(asked)
    for place in range(max(len(old), len(new))):
        then, now = (messages[place] if place < len(messages) else None for messages in (old, new))
        if then != now:
            return f"the model is sent {_shown(now)} instead of {_shown(then)}"
    return ""


def _of_this_ask(request: Mapping[str, Any]) -> list[Any]:
    messages = request.get("messages") or []
    last = max((place for place, message in enumerate(messages) if message.get("role") == "user"), default=0)
    return [
        message for message in messages[:last] if message.get("role") in ("system", "developer")
    ] + messages[last:]


def _shown(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= SHOWN_CHARS_MAX else f"{text[:SHOWN_CHARS_MAX]}…"
