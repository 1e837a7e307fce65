"""Decides whether a model's answer is usable, by the meaning of its ending (`endings.py`) and by its content. No I/O."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace

from .chat import Answer, Request, ToolCall
from .endings import BROKEN, MALFORMED, NO_REASON, WORDS, broken_off, word_of
from .errors import Declined, EmptyAnswer, Filtered, Garbage, ModelFailed, OutputLimitReached

AGAIN_HINT = "ask again; if it recurs, simplify the tools or the schema, or use another model"


def as_declared(answer: Answer, done_reasons: Container[str]) -> Answer:
    """Return `answer`, as done if the plan declares that its reason means so."""
    if word_of(answer.finish if answer.has_reason else NO_REASON) not in done_reasons:
        return answer
    done = "tool_calls" if answer.tool_calls else "stop"
    return replace(answer, finish=done, has_reason=True)


def ending_warning(answer: Answer, request: Request) -> str:
    """Return a warning for a usable answer that may be incomplete, or else ""."""
    is_mute = not (answer.text or answer.tool_calls or request.stop)
    return (
        "The model ended without a word after its tools' results, so its work may be unfinished."
        if is_mute
        else ""
    )


def cut_at(answer: Answer, limit: int) -> Answer:
    """Return `answer`, as cut if it breaks off at exactly `limit` tokens (BerriAI/litellm#10768; Ollama's Responses API)."""
    is_full = (answer.usage or {}).get("completion_tokens") == limit
    is_open = not answer.tool_calls[-1].is_whole if answer.tool_calls else answer.finish == "stop"
    return (
        replace(answer, finish="length")
        if is_full and is_open and answer.finish in ("stop", "tool_calls")
        else answer
    )


def is_silent(answer: Answer) -> bool:
    """Return whether the model wrote no token at all, as Gemini does at times in mid-work (google-gemini/gemini-cli#28351)."""
    has_none = answer.usage is not None and not answer.usage.get("completion_tokens")
    return has_none and not answer.text and not answer.tool_calls


def ending_error(answer: Answer) -> ModelFailed | None:
    """Return the error for an answer whose ending means "ask again", or None for any other ending."""
    finish, hint = answer.finish, AGAIN_HINT
    if word_of(finish) in BROKEN:
        return broken_off(finish)
    if finish == "tool_calls" and not answer.tool_calls:
        fault = "the answer announces a tool call, but has none"
    elif finish == "stop" and answer.text and not (answer.has_reason or answer.tool_calls):
        finish, fault = NO_REASON, "the answer has no finish reason, so it may be incomplete"
        hint = (
            f"if this server never sends one, write `done_reasons: [{NO_REASON}]` for the model in the plan"
        )
    elif finish in WORDS:
        return None
    elif word_of(finish) in MALFORMED:
        fault = "the model wrote no usable answer"
    else:
        fault = "the answer ended for a reason that AIP does not know, so it may be incomplete"
        hint = (
            "look the reason up at the vendor; if it means a complete answer, "
            f"write `done_reasons: [{word_of(finish)}]` for the model in the plan"
        )
    return Garbage(f"{fault} (finish_reason {finish})", hint=hint, cost_unknown=False)


def _lacks_arguments(call: ToolCall, request: Request) -> bool:
    """Return whether a call has not even `{}` for a tool with parameters. Such a call would run with all their defaults."""
    tools = (tool.get("function", {}) for tool in request.tools)
    return not call.arguments and any(
        tool.get("name") == call.name and (tool.get("parameters") or {}).get("properties") for tool in tools
    )


def answer_error(answer: Answer, request: Request, limit: int) -> ModelFailed | None:
    """Return the error for an unusable answer, or None if it is usable. `limit` is the request's output token limit."""
    if answer.finish == "content_filter":
        why = f": {answer.refusal[:300]}" if answer.refusal else ""
        return Filtered(f"a content filter took the answer away{why}", text=answer.text)
    if (failed := ending_error(answer)) is not None:
        return failed
    if answer.refusal and not answer.tool_calls:
        return Declined(f"the model declined to answer: {answer.refusal[:300]}", refusal=answer.refusal)
    written, bound = (answer.usage or {}).get("completion_tokens") or 0, f"the limit of {limit} output tokens"
    if 0 < written < limit:
        bound = (
            f"a full context window or the endpoint's own limit (after {written} of {limit} output tokens)"
        )
    if answer.finish == "length" and answer.tool_calls and not answer.tool_calls[-1].is_whole:
        name = answer.tool_calls[-1].name or "a tool"
        return OutputLimitReached(f"the call of {name} was cut off by {bound}")
    if answer.tool_calls and not answer.has_reason and _lacks_arguments(answer.tool_calls[-1], request):
        return broken_off(NO_REASON)
    if answer.text or answer.tool_calls:
        return None
    if answer.finish == "length":
        return OutputLimitReached(f"{bound} ended the answer before its first word")
    if not answer.thought and (request.stop or request.messages[-1].get("role") == "tool"):
        # The answer began with a stop sequence, or the model has nothing to add to its tool results.
        return None
    thought = " after its thinking" if answer.thought else ""
    return EmptyAnswer(f"the model wrote no answer{thought} (finish_reason {answer.finish})")
