"""Defines the errors of adapted agents, and converts a framework's exceptions to those errors.

    what happened in the framework                 error for the caller   code                      retried
    It raised an `AIPError`, wrapped or not.       that `AIPError`
    It reached its own limit on steps.             StepsExhausted         adapter.steps_exhausted   no
    The model's answer was not what it required.   Misbehaved             adapter.misbehaved        yes
    One of its guardrails tripped.                 GuardrailTripped       adapter.guardrail         no
    It raised any other exception of its own.      AdapterFailed          adapter.failed            no
    The author's code raised an exception.         AgentFailed, as for any agent

The traceback of a framework's exception often contains no line of the author's code. AIP's error then gives the location of the
author's `agent_of` call.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from ..base.system.extras import install_command
from ..errors import AgentFailed, AIPError, Refused, Unavailable, UsageError
from ..runtime.agent_error import agent_error
from ..runtime.turns.turn import CURRENT

CHAIN_MAX = 50  # The maximum number of chained causes to follow. A longer chain is assumed to be a cycle.


class AdapterFailed(AgentFailed):
    """An agent framework raised an error of its own. Details: `framework`, `type`, `location`, `traceback`."""

    code = "adapter.failed"
    retryable = False


class StepsExhausted(AdapterFailed):
    """The framework reached its limit on steps."""

    code = "adapter.steps_exhausted"
    default_hint = "raise steps_max, or ask for less at once"


class Misbehaved(AdapterFailed):
    """The model's answer does not meet the framework's requirements."""

    code = "adapter.misbehaved"
    retryable = True
    default_hint = "make the output type simpler, or use a more capable model"


class GuardrailTripped(AdapterFailed):
    """A guardrail of the OpenAI Agents SDK tripped."""

    code = "adapter.guardrail"


class Interrupted(AdapterFailed):
    """A LangGraph graph waits for a person. Details: `thread`, and `interrupts` as `[{"id", "value"}]`."""

    code = "adapter.interrupted"
    default_hint = "show the interrupts to a person, and call `resume` with the thread and the answer"


class Unpriced(Refused):
    """The agent has a model client of its own and no prices, but a budget limits money."""

    code = "adapter.unpriced"


Table = Mapping[type[BaseException], type[AdapterFailed]]


def translated(
    error: Exception, framework: str, packages: tuple[str, ...], table: Table, made_at: str
) -> Exception:
    """Return the error that the caller of an adapted agent should see for `error`.

    `table` maps the exceptions of the framework's `packages` to AIP's errors. `made_at` is the location of the `agent_of` call.
    """
    if (aip_error := aip_error_in(error)) is not None:
        return aip_error
    if not _is_of(error, packages):
        return error
    kind = next((table[base] for base in type(error).__mro__ if base in table), None)
    # The tool's own exception is more informative than the framework's generic "a tool failed".
    cause = error.__cause__
    if kind is None and isinstance(cause, Exception) and not _is_of(cause, packages):
        return cause
    turn = CURRENT.get()
    root = "" if turn is None else turn.activation.kind.code_root
    details = agent_error(error, root).details
    if not root or details["location"].startswith("/"):  # The traceback has no line of the author's code.
        details["location"] = made_at
    return (kind or AdapterFailed)(f"{type(error).__name__}: {error}", framework=framework, **details)


def aip_error_in(error: BaseException) -> AIPError | None:
    """Return the `AIPError` that a framework has wrapped in `error`, if any."""
    return next((cause for cause in _causes(error) if isinstance(cause, AIPError)), None)


def _causes(error: BaseException) -> Iterator[BaseException]:
    waiting: list[BaseException] = [error]
    seen = 0
    while waiting and seen < CHAIN_MAX:
        current = waiting.pop(0)
        seen += 1
        yield current
        if isinstance(current, BaseExceptionGroup):
            waiting += current.exceptions
        cause = current.__cause__ or (None if current.__suppress_context__ else current.__context__)
        if cause is not None:
            waiting.append(cause)


def _is_of(error: BaseException, packages: tuple[str, ...]) -> bool:
    return type(error).__module__.partition(".")[0] in packages


def missing(extra: str) -> Unavailable:
    """Return the error for a framework that is not installed."""
    return Unavailable(f"{extra} is not installed", hint=install_command(extra))


def cannot_wait(tool: str) -> UsageError:
    """Return the error for a tool that must wait for a person, in an agent whose model answers cannot be replayed."""
    return UsageError(
        f"{tool} needs a person, and an agent with its own model client cannot wait: it would repeat its work",
        hint="give agent_of a model of the plan",
    )


def no_workspace() -> UsageError:
    """Return the error for using a `WorkspaceBackend` in an agent that lacks `workspace=True`."""
    return UsageError(
        "this agent uses a WorkspaceBackend, and has no workspace",
        hint="give agent_of `workspace=True`, or the agent's class the attribute `workspace = True`",
    )


def not_a_function(tool: Any) -> UsageError:
    """Return the error for a vendor-hosted tool, which the plan's model cannot call."""
    return UsageError(
        f"{type(tool).__name__} cannot work with the plan's model, which calls functions only",
        hint="use a function or an MCP server for it, or keep the agent's own client: model=None, own_model=…",
    )


def expected(thing: Any, kind: type | tuple[type, ...], what: str) -> None:
    """Raise `UsageError` unless `thing` has the type that `agent_of` takes."""
    if not isinstance(thing, kind):
        raise UsageError(f"agent_of takes {what}, not {type(thing).__module__}.{type(thing).__qualname__}")
