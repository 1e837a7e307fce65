"""Plays a saved transcript in place of the `Recorder`: an agent's code runs, and its steps are answered from the transcript.

For tests (`aip.testing.play`) and `aip run replay`. The transcript is the JSON of `aip transcript show --whole`, so values are
compared, and come back, as JSON. A step is found by its kind and capability, not by its agent, whose address differs in a test.

    a model           gets the next recorded answer. Other instructions, questions or results of tools are noted as a difference
    a tool            gets the recorded answer to the same arguments; without one the step fails, and nothing is called
    an effect         gets its recorded result, and is never performed
    a `live` tool     is run; so is one of a framework whose result was not recorded. If it is blocked, it gets its record too
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, nullcontext
from typing import Any, NoReturn

from ...errors import AIPError, ErrorRecord, InvalidPayload, Refused, from_record
from .. import codec
from ..terms import METHOD_CALL
from ..transcripts.transcript import EMBED
from ..transcripts.typed_values import TYPED
from .blocked_io import watching
from .recorder import Asked

VERSION = 1
SHOWN_CHARS_MAX = 300
_STEP_KEYS = {"number", "kind", "name", "agent", "capability", "request", "result", "state", "error"}


class NotReplayed(Refused):
    """A replay performs no effects, and has no recorded answer for this step."""

    code = "refused.not_replayed"


def checked_transcript(given: Any, where: str) -> Mapping[str, Any]:
    """The JSON of a whole transcript. Raises `InvalidPayload`."""
    hint = "save one with `aip transcript test ID`, or `aip transcript show ID --whole -o json`"
    if not isinstance(given, dict) or not {"version", "capability", "arguments", "steps"} <= given.keys():
        raise InvalidPayload(f"{where} is not a transcript", hint=hint)
    if given["version"] != VERSION:
        raise InvalidPayload(
            f"{where} is a transcript of version {given['version']!r}, not {VERSION}", hint=hint
        )
    steps = given["steps"]
    if not isinstance(steps, list) or not all(
        isinstance(one, dict) and one.keys() >= _STEP_KEYS for one in steps
    ):
        raise InvalidPayload(f"{where} has a step without all of {', '.join(sorted(_STEP_KEYS))}", hint=hint)
    if any(one.get("continues") for one in steps):
        raise InvalidPayload(f"{where} has only what each request to a model adds", hint=hint)
    return given


def is_of_older_release(saved: Mapping[str, Any]) -> bool:
    """Whether a transcript lacks the handoffs, nodes and nested calls of frameworks."""
    return not any(one.get("has_frameworks") for one in saved.get("attempts", ())[:1])


class Player:
    """Answers the steps of one attempt. `differences` says where the agent did otherwise than on record."""

    takes_messages = False

    def __init__(
        self, steps: list[Mapping[str, Any]], is_live: Callable[[Asked], bool], is_older: bool = False
    ) -> None:
        self.is_older = is_older  # As `Recorder.is_older`.
        self.ran_methods_in_place = not any(METHOD_CALL in (step.get("key") or "") for step in steps)
        self.differences: list[str] = []
        self.blocked: list[
            str
        ] = []  # The attempts of the code to act by itself, if `blocked_io.py` watches it.
        self.exempts_live = False  # From that watch.
        self._unused = list(steps)
        self._is_live = is_live

    def skipped(self) -> list[str]:
        """The recorded steps that the agent has not made, except those within other steps."""
        return [
            f"step {one['number']} ({one['name']}) was not made"
            for one in self._unused
            if one["kind"] == "model" or (one["kind"] == "call" and " " not in one["name"])
        ]

    async def close(self, result: bytes | None, error: BaseException | None) -> None:
        """A playback records nothing."""

    def abandon(self) -> None:
        """No step of a playback waits."""

    async def drain(self) -> None:
        """No effect of a playback can be cut off."""

    async def timer(self, asked: Asked, delay_s: float, sleeping: AIPError | None = None) -> None:
        """Skip `ctx.sleep`, and leave a sandbox's timers of asyncio to its own loop."""
        if not asked.name.startswith("wake"):
            raise NotReplayed("a playback has no timers")

    async def prepare(self, asked: Asked, work: Callable[[], Awaitable[str]]) -> str:
        return await work()

    async def abort(self, asked: Asked, error: AIPError) -> NoReturn:
        raise error

    async def step(
        self, asked: Asked, make: Callable[[str, str], Awaitable[bytes]], check: Callable[[], None]
    ) -> bytes:
        found, is_live = self._take(asked)
        if is_live or found is None:
            blocked = len(self.blocked)
            try:
                with watching(None) if self.exempts_live and self._is_live(asked) else nullcontext():
                    answer = await make(asked.target, asked.key)
            except AIPError:
                if found is None or len(self.blocked) == blocked:
                    raise
            else:
                if found is None or len(self.blocked) == blocked:
                    return answer
        check()
        is_sleep = asked.kind == "step" and asked.is_exact
        return codec.encode(0 if is_sleep else _outcome(found))

    async def stream(
        self, asked: Asked, make: Callable[[str, str], AsyncGenerator[bytes, None]], check: Callable[[], None]
    ) -> AsyncGenerator[bytes, None]:
        found, is_live = self._take(asked)
        if is_live or found is None:
            async with aclosing(make(asked.target, asked.key)) as live:
                async for part in live:
                    yield part
            return
        check()
        parts = _outcome(found)
        if asked.kind == "model":
            parts = [{"delta": parts["text"]}, parts] if parts["text"] else [parts]
        for one in parts:
            yield codec.encode(one)

    def _take(self, asked: Asked) -> tuple[Mapping[str, Any] | None, bool]:
        """The record of a step, and whether it is to be run."""
        if asked.runs_framework:
            return None, True
        request = codec.as_json(codec.decode(asked.payload))
        alike = [one for one in self._unused if _is_alike(one, asked)]
        is_exact = asked.kind in ("call", "tell") or asked.capability == EMBED
        same = [one for one in alike if one["request"] == request]
        found = next(iter(same if same or is_exact else alike), None)
        if found is not None:
            self._unused.remove(found)
            asked.key = found.get("key") or asked.key  # Its effects are on record under this one.
        if self._is_live(asked) or (
            found and asked.kind == "call" and not asked.is_exact and not found["result"]
        ):
            return found, True
        if found is None:
            if asked.kind in ("step", "update"):  # A new one of the author's.
                return None, True
            what = f"{asked.capability or asked.name} with {_shown(request)}"
            instead = f"; step {alike[0]['number']} has {_shown(alike[0]['request'])}" if alike else ""
            self.differences.append(f"{what} is not on record{instead}")
            raise NotReplayed(self.differences[-1], hint="a replay reaches neither models nor tools")
        if asked.kind == "model" and (difference := _difference(found["request"], request)):
            self.differences.append(f"step {found['number']}: {difference}")
        return found, False


def _is_alike(step: Mapping[str, Any], asked: Asked) -> bool:
    if step["kind"] != asked.kind:
        return False
    if asked.kind == "step":
        return bool(step["name"] == asked.name)
    if asked.kind == "model":  # `chat` and `chat_stream` stand for each other.
        return (step["capability"] == EMBED) is (asked.capability == EMBED)
    return bool(step["capability"] == asked.capability)


def _outcome(step: Mapping[str, Any]) -> Any:
    if step["error"]:
        error = step["error"]
        raise from_record(
            ErrorRecord(error["code"], error["message"], False, error["hint"], error["details"])
        )
    if step["state"] != "succeeded":
        raise NotReplayed(f"step {step['number']} ({step['name']}) has no answer on record")
    return {TYPED: step["typed"]} if step.get("typed") else step["result"]


def _difference(recorded: Mapping[str, Any], asked: Mapping[str, Any]) -> str:
    """The first message of this ask that the model would read otherwise. Earlier turns of a conversation do not count."""
    old, new = _of_this_ask(recorded), _of_this_ask(asked)
    for place in range(max(len(old), len(new))):
        then, now = (some[place] if place < len(some) else None for some in (old, new))
        if then != now:
            return f"the model is sent {_shown(now)} instead of {_shown(then)}"
    return ""


def _of_this_ask(request: Mapping[str, Any]) -> list[Any]:
    messages = request.get("messages") or []
    last = max((place for place, one in enumerate(messages) if one.get("role") == "user"), default=0)
    return [one for one in messages[:last] if one.get("role") in ("system", "developer")] + messages[last:]


def _shown(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= SHOWN_CHARS_MAX else f"{text[:SHOWN_CHARS_MAX]}…"
