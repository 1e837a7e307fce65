"""A chat with a person who decides and answers, and a model that does as the prompt says."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from aip.errors import InputNeeded
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.guard.question import questions_in
from aip.testing import ScriptedModel, TestPlatform, configured, platform, tool_call
from aip.testing.local_platform import CREDENTIALS

AGENT = f"support/{conversation_key(CREDENTIALS.owner, 'chat')}"


def wanted(request: dict[str, Any]) -> str | list[tuple[str, dict[str, str]]]:
    """A step for each word after `do:` (`tool=ORDER`, with `+` for calls at once), and then an answer."""
    messages = request["messages"]
    last = max(place for place, one in enumerate(messages) if one["role"] == "user")
    steps = messages[last]["content"].partition("do:")[2].split()
    if left := steps[sum(bool(one.get("tool_calls")) for one in messages[last:]) :]:
        calls = (call.partition("=") for call in left[0].split("+"))
        return [(name, {"order": order} if order else {}) for name, _, order in calls]
    return "It is done."


def obedient(request: dict[str, Any]) -> Any:
    said = wanted(request)
    return said if isinstance(said, str) else [tool_call(name, **given) for name, given in said]


class Chat:
    def __init__(self, running: TestPlatform, model: ScriptedModel) -> None:
        self.platform, self.requests = running, model.requests
        self.history: list[dict[str, Any]] = []
        self.state: dict[str, Any] = {}
        self.questions: list[str] = []
        self.deltas: list[str] = []

    async def say(self, prompt: str, answers: Sequence[Any] = (), **more: Any) -> Any:
        """The answer of a turn, whose text must be that answer."""
        left, fields = list(answers), {"idempotency_key": f"turn-{len(self.history)}"}
        while True:
            try:
                parts = await self.platform.call(
                    AGENT,
                    "ask_stream",
                    prompt=prompt,
                    history=self.history,
                    fields=fields,
                    timeout_s=3_000,
                    **more,
                )
                break
            except InputNeeded as needed:
                asked = questions_in(needed)[0]
                self.questions.append(asked.text)
                self.platform.answers[asked.id] = left.pop(0)
        self.deltas = [part["delta"] for part in parts if "delta" in part]
        answer, text = parts[-1]["answer"], "".join(self.deltas)
        assert answer == (text if isinstance(answer, str) else json.loads(text))
        self.state = next((part["state"] for part in reversed(parts) if "state" in part), self.state)
        turn = {"work": _work(parts), "state": self.state}
        self.history += [
            {"role": "user", "content": prompt},
            {"role": "assistant", "content": text, "turn": turn},
        ]
        return answer


def _work(parts: list[dict[str, Any]]) -> list[dict[str, Any]]:
    results = {part["id"]: part["result"] for part in parts if "result" in part}
    work: list[dict[str, Any]] = []
    for call in (part["call"] for part in parts if "call" in part):
        function = {"name": call["name"], "arguments": json.dumps(call["arguments"])}
        work += [
            {
                "role": "assistant",
                "content": None,
                "tool_calls": [{"id": call["id"], "type": "function", "function": function}],
            },
            {"role": "tool", "tool_call_id": call["id"], "content": results[call["id"]]},
        ]
    return work


@asynccontextmanager
async def chat(kind: Any, *script: Any, repeats: Sequence[str] = (), **config: Any) -> AsyncIterator[Chat]:
    """The approver denies whatever names the order `bad`. `repeats` has the tools that may run again."""
    model = ScriptedModel("writer", *(script or [obedient] * 100))
    async with platform(
        configured(kind, "support", **config),
        model,
        approver=lambda asked: "bad" not in str(asked.arguments),
        untrusted="allow",
        repeat_framework_tools=repeats,
    ) as running:
        yield Chat(running, model)
