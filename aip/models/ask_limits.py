"""The limits on one `LLMAgent.ask` call: its steps, repeated tool calls and invalid arguments. This module does no I/O.

A model may invent tool names, repeat itself and write invalid JSON. It gets a warning before it is stopped.

    tool call                                reply to the model          error that aborts `ask`
    to a tool that was not offered           `refused: …`                none
    beyond CALLS_AT_ONCE_MAX in one answer   `refused: …`                none
    with invalid arguments                   `error: …`                  BadArguments, if this happens in three steps in a row
    repeated without progress                its result, and a warning   Looped, after `repeats_max` repeats
    a failed effect, repeated                its error, and a warning    Looped, after `repeats_max` repeats
    the same effect a third time             `refused: …`                Looped, after `repeats_max` repeats

The model makes *progress* when it makes a new tool call, or when a repeated call returns a new result. So polling an advancing
job is not a loop, and neither is running the tests after each edit. Elapsed time is never considered, because a replay must
reach the same verdict.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ..errors import AIPError, InvalidPayload, Refused
from ..runtime.agent_error import WARNS_MODEL, may_have_acted
from .chat import ToolCall, object_in
from .errors import BadArguments, Looped, StepsExhausted
from .input.model_tools import NOT_REPEATED, Tool, digest, error_text
from .input.tool_list import ends_the_ask

STEPS_MAX = 2_000  # The hard limit, regardless of configuration.
REPEATS = 6  # The default of `repeats_max`.
REPEATS_NOTED = 3  # The model is warned once it has repeated the same tool call this many times.
# How often a model may perform the same effect in a row. A third time is more likely a mistake, such as a duplicate refund.
SAME_EFFECT_MAX = 2
SLIPS_MAX = 2  # The maximum number of consecutive steps in which one tool gets only invalid arguments.
CALLS_AT_ONCE_MAX = 16  # The maximum number of tool calls per answer. They run concurrently.
# Later requests carry `{}` in place of arguments that are not JSON, so the model's error quotes this much of their end.
QUOTED_CHARS = 200
EFFECT_REFUSED = "refused: this was done twice already with these arguments, and is not done again"
MAY_HAVE_ACTED_NOTE = (
    "\n[note: this call may have acted before it failed. Do not repeat it, and do not advise or promise a retry: "
    "say that its outcome has to be checked]"
)


@dataclass(frozen=True, slots=True)
class CheckedCall:
    """A checked tool call: either `tool` is called with `arguments`, or the model gets `reply` instead."""

    request: ToolCall
    tool: Tool | None = None
    arguments: Mapping[str, Any] = field(default_factory=dict)
    key: str = ""  # A digest of name and arguments.
    reply: str = ""


@dataclass(slots=True)
class AskLimits:
    """Counts the steps and checks the tool calls of one `LLMAgent.ask` call. Does no I/O."""

    tools: Mapping[str, Tool]
    steps_max: int
    repeats_max: int = REPEATS
    own_effects: Container[str] = ()  # The agent's own capabilities that count as effects.
    steps: int = 0
    refused: int = 0
    # A (digest of tool name and arguments, hash of the result) pair for each tool call so far.
    _seen: set[tuple[str, int]] = field(default_factory=set)
    # The number of model steps that made each tool call, by `CheckedCall.key`. Any new call or new result resets all counts.
    _repeats: Counter[str] = field(default_factory=Counter)
    _done: Counter[str] = field(default_factory=Counter)  # Like `_repeats`, but counts only successful calls.
    # The errors of failed calls that may have had an effect.
    _raised: dict[str, str] = field(default_factory=dict)
    # Per tool: how many steps in a row had invalid arguments.
    _slips: dict[str, int] = field(default_factory=dict)
    # Maps each tool call of this step that had invalid arguments, by `CheckedCall.key`, to its error message.
    _unfit: dict[str, str] = field(default_factory=dict)

    def begin_step(self) -> None:
        """Count one more call of the model. Raises `StepsExhausted`."""
        if self.steps >= self.steps_max:
            raise StepsExhausted(
                f"step limit reached: the model still calls tools after {self.steps} steps",
                steps=self.steps,
                refused=self.refused,
            )
        self.steps += 1

    def check(self, calls: tuple[ToolCall, ...]) -> list[CheckedCall]:
        """Check the tool calls of one answer, in their order. Raises `Looped`."""
        checked = [self._checked(call) for call in calls[:CALLS_AT_ONCE_MAX]]
        for call in calls[CALLS_AT_ONCE_MAX:]:
            self.refused += 1
            checked.append(
                CheckedCall(
                    call,
                    reply=f"refused: at most {CALLS_AT_ONCE_MAX} calls at once: make this one in your next answer",
                )
            )
        return checked

    def _checked(self, call: ToolCall) -> CheckedCall:
        tool, arguments = self.tools.get(call.name), object_in(call.arguments or "{}")
        key = (
            digest(tool.name, arguments)
            if tool and arguments is not None
            else ascii((call.name, call.arguments))
        )
        if self._repeats[key] >= self.repeats_max:
            raise Looped(
                f"the model has called {call.name[:80]} {self.repeats_max} times with the same arguments and no new result",
                tool=call.name[:80],
                steps=self.steps,
            )
        if tool is None:
            self.refused += 1
            names = ", ".join(self.tools) or "none"
            return CheckedCall(
                call, key=key, reply=f"refused: there is no tool {call.name[:80]!r}. There are: {names}"
            )
        if arguments is None:
            self._unfit[key] = "its arguments are not a JSON object"
            return CheckedCall(call, key=key, reply=_not_an_object(call.arguments))
        if key in self._raised:
            return CheckedCall(call, key=key, reply=self._raised[key] + NOT_REPEATED)
        is_effect = tool.is_effect or (tool.agent == "" and tool.capability in self.own_effects)
        if is_effect and self._done[key] >= SAME_EFFECT_MAX:
            self.refused += 1
            return CheckedCall(call, key=key, reply=EFFECT_REFUSED)
        self._done[key] += 1
        return CheckedCall(call, tool, arguments, key)

    def failed(self, call: CheckedCall, error: AIPError) -> str:
        """Return the text that the model gets for a failed tool call. Raises the error if it must abort `LLMAgent.ask`."""
        assert call.tool is not None
        error = call.tool.outcome_of(error)
        if ends_the_ask(call.tool.agent, error):
            raise error
        self._done[call.key] -= 1
        if may_have_acted(error):
            self._raised[call.key] = error_text(error)
        if isinstance(error, InvalidPayload):
            self._unfit[call.key] = error.message
        if isinstance(error, Refused):
            self.refused += 1
        return error_text(error) + (MAY_HAVE_ACTED_NOTE if error.details.get(WARNS_MODEL) else "")

    def end_step(self, calls: Sequence[CheckedCall], results: Sequence[str]) -> list[str]:
        """Finish one step of the model's loop, given its tool calls and their results.

        Return the results, each with any warning for the model appended. Raises `BadArguments` if a tool has had invalid
        arguments in too many steps in a row.
        """
        pairs = list(zip(calls, results, strict=True))
        outcomes = {(call.key, hash(result)) for call, result in pairs if call.tool is not None}
        if not outcomes <= self._seen:
            self._seen |= outcomes
            self._repeats.clear()
            self._done &= Counter(key for key, _ in outcomes)
        self._repeats.update({call.key for call in calls if call.key})
        self._count_slips(calls)
        return [result + self._warning(call) for call, result in pairs]

    def _count_slips(self, calls: Sequence[CheckedCall]) -> None:
        unfit, self._unfit = self._unfit, {}
        fitting = {call.request.name for call in calls if call.tool and call.key not in unfit}
        slipped = {call.request.name: unfit[call.key] for call in calls if call.key in unfit}
        self._slips = {name: self._slips.get(name, 0) + 1 for name in slipped if name not in fitting}
        for name, count in self._slips.items():
            if count > SLIPS_MAX:
                raise BadArguments(
                    f"the model cannot call {name} with valid arguments: {slipped[name]}",
                    tool=name,
                    steps=self.steps,
                )

    def _warning(self, call: CheckedCall) -> str:
        if self._slips.get(call.request.name) == SLIPS_MAX:
            return "\n[note: if the arguments do not fit next time either, you are stopped]"
        if (count := self._repeats[call.key]) < min(REPEATS_NOTED, self.repeats_max):
            return ""
        return (
            f"\n[note: you have made the same call {count} times without a new result. If you repeat it beyond "
            f"{self.repeats_max} times, you are stopped: do something else, or answer with what you know]"
        )


def _not_an_object(arguments: str) -> str:
    """Return the error for arguments that are not a JSON object, with the text up to the first fault."""
    why, end = "", len(arguments)
    try:
        json.loads(arguments)
    except json.JSONDecodeError as error:
        why, end = f" ({error.msg.removesuffix(' at')} at the end of this text)", error.pos + 1
    except ValueError, RecursionError:
        why = " (they are too large or too deep)"
    return f"error: the arguments must be one JSON object, not {arguments[:end][-QUOTED_CHARS:]!a}{why}"
