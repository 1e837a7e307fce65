"""Answers the questions that an external MCP server asks a person (elicitation) or a model (sampling) during a call.

The turn that called the server answers them:

- A question for a person is passed to the caller, as with `Context.question`: a run waits for the answer, and a chat shows a
  form. The turn ends with `InputNeeded` while the server waits (`open_call.py`), and the message is redelivered with the answer.
- A question for a model goes to the model that the plan names (`sampling: writer`), and is charged to the turn's budget.

If nobody answers, or the question is not a form, the answer is "decline". If the plan names no model, sampling is not
advertised, and a request for it fails the call. Any error while answering a question ends the call with that error.

The server is untrusted, so every question shown to a person begins with the server's name.
"""

from __future__ import annotations

import logging
from typing import Any

import mcp_types as types

from ...agent import Context
from ...errors import InputDeclined, UsageError
from ...runtime.guard.question import TEXT_CHARS_MAX
from .untrusted import ToolFailed, clean

QUESTIONS_MAX = 64  # The maximum number of questions per call, so that a server cannot drain the budget.

_STOPS = {"length": "maxTokens", "stop": "endTurn"}
_log = logging.getLogger("aip.tools")


class Respondent:
    """Answers the questions of one call."""

    def __init__(self, ctx: Context, server: str, model: str) -> None:
        """`model` is the plan's name for the model that answers sampling requests, or "" if there is none."""
        self._ctx = ctx
        self._server = server
        self._model = model
        self._asked = 0

    async def answer(self, request: types.InputRequest) -> types.InputResponse:
        """Answer one request of the server.

        Raise `InputNeeded` if a person must answer, or `ToolFailed` if the request is unsupported. Model errors propagate.
        """
        self._asked += 1
        if self._asked > QUESTIONS_MAX:
            raise self._failed(f"asked more than {QUESTIONS_MAX} questions in one call")
        match request:
            case types.ElicitRequest(params=types.ElicitRequestFormParams() as form):
                return await self._ask_person(form)
            case types.ElicitRequest():  # Decline requests to open a URL, which could be malicious.
                return types.ElicitResult(action="decline")
            case types.CreateMessageRequest(params=params) if self._model:
                return await self._ask_model(params)
            case types.CreateMessageRequest():
                raise self._failed("asks for a model, but its entry in the plan has no `sampling` setting")
        raise self._failed(f"asks for {request.method} during its work, which is not supported by AIP")

    async def _ask_person(self, form: types.ElicitRequestFormParams) -> types.ElicitResult:
        text = clean(f"{self._server} asks: {form.message}", TEXT_CHARS_MAX)
        try:
            answer = await self._ctx.question(text, form.requested_schema)
        except (InputDeclined, UsageError) as error:  # Nobody answered, or nobody could be asked.
            _log.info("%s: a question was declined: %s", self._server, error.message)
            return types.ElicitResult(action="decline")
        return types.ElicitResult(action="accept", content=answer)

    async def _ask_model(self, params: types.CreateMessageRequestParams) -> types.CreateMessageResult:
        system = [{"role": "system", "content": params.system_prompt}] if params.system_prompt else []
        arguments = {
            "messages": [*system, *map(_message, params.messages)],
            "max_output_tokens": params.max_tokens,
            "temperature": params.temperature,
            "stop": params.stop_sequences,
        }
        request = {name: value for name, value in arguments.items() if value is not None}
        answer = await self._ctx.call(f"models.{self._model}", "chat", request)
        return types.CreateMessageResult(
            role="assistant",
            content=types.TextContent(text=answer["text"]),
            model=self._model,
            stop_reason=_STOPS.get(answer["finish"], answer["finish"]),
        )

    def _failed(self, what: str) -> ToolFailed:
        return ToolFailed(f"{self._server} {what}", type="protocol", server=self._server)


def _message(message: types.SamplingMessage) -> dict[str, Any]:
    """Convert a sampling message to a chat message for the model."""
    parts = [_part(block) for block in message.content_as_list]
    texts = [part["text"] for part in parts if part["type"] == "text"]
    return {"role": message.role, "content": "\n".join(texts) if len(texts) == len(parts) else parts}


def _part(block: types.SamplingMessageContentBlock) -> dict[str, Any]:
    match block:
        case types.TextContent(text=text):
            return {"type": "text", "text": text}
        case types.ImageContent(data=data, mime_type=mime):
            return {"type": "image_url", "image_url": {"url": f"data:{mime};base64,{data}"}}
    return {"type": "text", "text": f"[{block.type}: left out]"}
