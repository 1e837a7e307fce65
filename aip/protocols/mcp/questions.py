"""Sends agents' questions to an MCP client as elicitation, sampling and roots requests, in old and new protocol versions.

    version       how questions are sent
    2026-07-28    The response contains the questions, and the client repeats the request with the answers. Any replica can
                  continue, since the client carries the answers so far in the encrypted `request_state`.
    older         The server sends one request per question in the client's session, while the client's own request waits.

A question counts as declined if the client has not declared support for that kind of request. It also counts as declined if the
client responds with an error. If the agent needs an unsupported answer, a 2026-07-28 client gets MCP's error for a missing
client capability.

MCP forms must be objects. So a question for a single value is asked as a form with the one field `answer`.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

import mcp_types as types
from mcp.server import ServerRequestContext
from mcp.server.request_state import RequestStateSecurity
from mcp.shared.exceptions import MCPError
from mcp.shared.message import ServerMessageMetadata
from mcp_types.version import MODERN_PROTOCOL_VERSIONS

from ...errors import InputDeclined, InputNeeded
from ...runtime.guard.question import Question, questions_in

ANSWER = "answer"
ANSWERED_WITHIN_S = 86_400.0  # How long a client may take to answer; a person may return the next day.

_CAPABILITIES = {"question": "elicitation", "sample": "sampling", "roots": "roots"}

Request = ServerRequestContext[Any, Any]
Result = TypeVar("Result")


@dataclass(slots=True)
class Answers:
    """The answers that a client has given during one request, by question id, and the call's idempotency key."""

    key: str = ""
    given: dict[str, Any] = field(default_factory=dict)
    # The capabilities that questions required but the client did not declare.
    lacking: set[str] = field(default_factory=set)

    @classmethod
    def of(cls, params: types.InputResponseRequestParams) -> Answers:
        """Read the answers from a request. A client sends its answers by repeating its request with the answers added.

        The client labels each answer with a question's name, which is mapped back to the question's id. An unknown name is used
        as the id.
        """
        state = json.loads(params.request_state) if params.request_state else {}
        asked = state.get("asked", {})
        answers = cls(state.get("key", ""), state.get("given", {}), set(state.get("lacking", ())))
        for name, response in (params.input_responses or {}).items():
            own_id, is_single = asked.get(name, (name, False))
            answers.given[own_id] = _answer(response, is_single=is_single)
        return answers

    def state(self, asked: Mapping[str, Question]) -> str:
        keys = {name: (q.id, _is_single(q)) for name, q in asked.items()}
        return json.dumps(
            {"key": self.key, "given": self.given, "lacking": sorted(self.lacking), "asked": keys}
        )


async def answered(
    request: Request, answers: Answers, call: Callable[[Answers], Awaitable[Result]]
) -> Result | types.InputRequiredResult:
    """Run `call`. Whenever an agent asks questions, get the answers from the MCP client and run `call` again.

    From protocol version 2026-07-28, return the questions instead, and the client repeats its request with the answers.
    """
    is_modern = request.protocol_version in MODERN_PROTOCOL_VERSIONS
    while True:
        try:
            return await call(answers)
        except InputDeclined as declined:
            if is_modern and answers.lacking:
                lacking = types.ClientCapabilities.model_validate({name: {} for name in answers.lacking})
                data = types.MissingRequiredClientCapabilityErrorData(required_capabilities=lacking)
                raise MCPError(
                    types.MISSING_REQUIRED_CLIENT_CAPABILITY,
                    declined.message,
                    data.model_dump(by_alias=True, exclude_none=True),
                ) from None
            raise
        except InputNeeded as needed:
            questions = questions_in(needed)
            if not questions:
                raise
            answers.key = needed.details.get("idempotency_key", answers.key)
            asked = _named(q for q in questions if _can_answer(request, q))
            for question in questions:
                if question not in asked.values():
                    answers.given[question.id] = None
                    answers.lacking.add(_CAPABILITIES[question.kind])
            if asked and is_modern:
                requests = {name: _request(q) for name, q in asked.items()}
                return types.InputRequiredResult(input_requests=requests, request_state=answers.state(asked))
            for question in asked.values():
                answers.given[question.id] = await _ask(request, question)


def security(key: bytes | None, person: Callable[[Request], str] | None = None) -> RequestStateSecurity:
    """Return the encryption settings for the `request_state` that clients send back with their answers.

    `key` is shared by all gateway replicas, and `person` binds the state to the request's sender. Without `key`, a random key
    of this process is used.
    """
    if key is None:
        return RequestStateSecurity.ephemeral(ttl=ANSWERED_WITHIN_S)
    return RequestStateSecurity(keys=[key], ttl=ANSWERED_WITHIN_S, bind_principal=person)


def _named(questions: Iterable[Question]) -> dict[str, Question]:
    """Key the questions by the names that their agents gave them, or by id if a name is missing or repeated."""
    by_name: dict[str, Question] = {}
    for question in questions:
        by_name[question.id if not question.name or question.name in by_name else question.name] = question
    return by_name


def _can_answer(request: Request, question: Question) -> bool:
    client = request.session.client_capabilities or types.ClientCapabilities()
    match question.kind:
        case "question":
            # Older clients declare no mode, which means forms.
            modes = client.elicitation
            return modes is not None and (modes.form is not None or modes.url is None)
        case "sample":
            return client.sampling is not None
    return client.roots is not None


def _is_single(question: Question) -> bool:
    return question.kind == "question" and question.schema.get("type") != "object"


def _request(question: Question) -> types.InputRequest:
    match question.kind:
        case "question":
            form = question.schema
            if _is_single(question):
                form = {"type": "object", "properties": {ANSWER: form}, "required": [ANSWER]}
            return types.ElicitRequest(
                params=types.ElicitRequestFormParams(message=question.text, requested_schema=form)
            )
        case "sample":
            message = types.SamplingMessage(role="user", content=types.TextContent(text=question.text))
            return types.CreateMessageRequest(
                params=types.CreateMessageRequestParams(
                    messages=[message],
                    system_prompt=question.system or None,
                    max_tokens=question.tokens_max,
                )
            )
    return types.ListRootsRequest()


_RESULTS: Mapping[str, type[types.ElicitResult | types.CreateMessageResult | types.ListRootsResult]] = {
    "question": types.ElicitResult,
    "sample": types.CreateMessageResult,
    "roots": types.ListRootsResult,
}


async def _ask(request: Request, question: Question) -> Any:
    """Send a question to the client and return its answer, or None on an error."""
    assert request.request_id is not None
    by = ServerMessageMetadata(related_request_id=request.request_id)
    try:
        response = await request.session.send_request(
            _request(question), _RESULTS[question.kind], metadata=by
        )
    except MCPError, ValueError:  # The client refused, or sent an invalid response.
        return None
    return _answer(response, is_single=_is_single(question))


def _answer(response: types.InputResponse, *, is_single: bool) -> Any:
    """Convert a client's response to the answer for the agent. Return None if the client declined."""
    match response:
        case types.ElicitResult(action="accept", content=content):
            return (content or {}).get(ANSWER) if is_single else content or {}
        case types.CreateMessageResult() | types.CreateMessageResultWithTools():
            parts = response.content if isinstance(response.content, list) else [response.content]
            return "".join(part.text for part in parts if isinstance(part, types.TextContent))
        case types.ListRootsResult():
            return [
                root.model_dump(mode="json", include={"uri", "name"}, exclude_none=True)
                for root in response.roots
            ]
    return None
