"""Tests from real conversations: `aip.testing.play` runs an agent against a saved transcript (docs/guides/testing.md)."""

from __future__ import annotations

import asyncio
import json
import os
import tempfile
import warnings
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from ..agent import Agent
from ..errors import AIPError, InvalidPayload, NotFound, UsageError
from ..models.input.model_tools import references
from ..runtime import codec
from ..runtime.durable.blocked_io import Watch, watching
from ..runtime.durable.playback import Player, checked_transcript
from ..runtime.durable.recorder import StepRequest
from ..runtime.turns.agent_type import AgentType
from .harness import configured, platform

TRANSCRIPT_BYTES_MAX = 512 * 2**20  # Twice the maximum size of a complete transcript.


async def play(
    agent: Any,
    transcript: str | os.PathLike[str] | Mapping[str, Any],
    *,
    live: Collection[str] = (),
    exact: bool = True,
    answers: Mapping[str, Any] | None = None,
    block_io: bool = False,
) -> Any:
    """Replay a transcript against an agent, without models and tools. Return the agent's answer.

    Raises `AssertionError` if the agent departs from the transcript. That means calling other tools, sending its model other
    instructions or tool results, or ending differently.

    The code between the recorded steps really runs, and so do a framework's graph nodes. A warning is issued if this code uses
    the network, starts a program or writes outside the temporary folder.

    Args:
        agent: The agent's class, or a `configured` agent.
        transcript: The path of a saved transcript, or its content as a map.
        live: The names of the agent's own capabilities that really run.
        exact: If False, the texts sent to the model may differ from the transcript.
        answers: Answers to `ctx.question`, by its `name`.
        block_io: Refuse the I/O described above and fail the test, instead of warning.
    """
    saved = _read(transcript)
    kind = agent if isinstance(agent, AgentType) else configured(agent)
    cls, address = kind.load(), f"{kind.name}/any"
    if unknown := sorted(set(live) - cls.capabilities.keys()):
        raise UsageError(f"invalid `live` argument: {cls.__name__} has no capability {unknown[0]!r}")
    steps = [step for step in saved["steps"] if not step.get("dropped")]
    player = Player(steps, lambda asked: _is_live(asked, address, live))
    player.exempts_live, blocked = True, list[str]()
    with watching(Watch(blocked.append, (tempfile.gettempdir(),), asyncio.get_running_loop(), block_io)):
        async with platform(
            kind,
            *_described(kind, steps),
            ungoverned="allow",
            answers=answers,
            approver=lambda _: True,
        ) as p:
            # A transcript does not say which settings its plan had, so none of the strict defaults may stop it.
            p.labels, p.is_service = {}, False
            p.play(player)
            try:
                outcome = {
                    "result": await p.call_with(address, saved["capability"], saved["arguments"] or {})
                }
            except AIPError as error:
                outcome = {"error": error.code, "message": error.message}
    if blocked and block_io:
        raise AssertionError(
            f"I/O was blocked ({blocked[0]}): move that into a tool or a `ctx.step`, whose result is recorded"
        )
    if blocked:
        warnings.warn(
            f"{blocked[0]}, which was allowed: pass `block_io=True` to refuse such I/O", stacklevel=2
        )
    differences = [text for text in player.differences if exact or not text.startswith("step ")]
    if not differences:
        differences = [*other_end(saved, outcome, cls), *player.skipped()]
    if differences:
        raise AssertionError("\n  ".join(("the agent departs from its transcript:", *differences[:10])))
    return outcome.get("result")


def _is_live(asked: StepRequest, address: str, live: Collection[str]) -> bool:
    return asked.kind == "call" and asked.target == address and asked.capability in live


def other_end(saved: Mapping[str, Any], outcome: Mapping[str, Any], cls: type[Agent]) -> list[str]:
    then = (saved.get("error") or {}).get("code")
    if outcome.get("error") != then:
        now = f"{outcome['error']} ({outcome['message']})" if "error" in outcome else "an answer"
        return [f"it ends in {now} instead of {then or 'an answer'}"]
    spec = cls.capabilities.get(saved["capability"])
    # There is no result to compare after an error, or for a stream.
    if then or (spec is not None and spec.kind == "stream"):
        return []
    result = codec.as_json(outcome["result"])
    return (
        [] if result == saved.get("result") else [f"it answers {result!r} instead of {saved.get('result')!r}"]
    )


def _read(transcript: str | os.PathLike[str] | Mapping[str, Any]) -> Mapping[str, Any]:
    if isinstance(transcript, Mapping):
        return checked_transcript(dict(transcript), "this")
    path = Path(transcript)
    try:
        if path.stat().st_size > TRANSCRIPT_BYTES_MAX:
            raise InvalidPayload(
                f"{path} has more than {TRANSCRIPT_BYTES_MAX} bytes, the limit of a transcript"
            )
        # Pass bytes, so that `json` detects the encoding, such as the UTF-16 of a PowerShell redirect.
        return checked_transcript(json.loads(path.read_bytes()), str(path))
    except FileNotFoundError:
        raise NotFound(
            f"there is no transcript {path}", hint="save one with `aip transcript test ID`"
        ) from None
    except (ValueError, RecursionError) as error:
        raise InvalidPayload(f"{path} is not JSON: {error}") from None


class _Described(Agent):
    """Stands for an agent whose capabilities are tools: it describes those that are named or on record, and answers none."""

    open_ended = True

    def describe(self) -> Mapping[str, Any]:
        return {"capabilities": {name: {} for name in self.config["capabilities"]}}


def _described(kind: AgentType, steps: list[Mapping[str, Any]]) -> list[AgentType]:
    """Return a stub for each agent that the `tools` of the agent type `kind` refer to."""
    tools = kind.config.get("tools")
    by_agent: dict[str, set[str]] = {}
    for reference in references(getattr(kind.cls, "tools", ()) if tools is None else tools):
        if reference.agent is None or reference.agent == kind.name:
            continue
        called = {
            step["capability"]
            for step in steps
            if step["kind"] == "call" and step["agent"] == reference.agent
        }
        names = by_agent.setdefault(reference.agent, called)
        if reference.capability and not any(name.startswith(f"{reference.capability}.") for name in called):
            names.add(reference.capability)
    return [
        AgentType(name, "", cls=_Described, config={"capabilities": sorted(names)})
        for name, names in by_agent.items()
    ]
