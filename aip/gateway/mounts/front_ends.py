"""The mounts for chat front ends: OpenAI's API at `/openai/v1`, AG-UI at `/ag-ui/AGENT`, and `useChat` at `/ai-sdk/AGENT`.

`aip.protocols.front_ends` has the protocols; this module connects them to the caller's conversations (`chat.py`).
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from ...errors import AIPError, NotFound, from_record, to_record
from ...protocols.front_ends import ag_ui, ai_sdk, completion_turns, completions
from ...protocols.front_ends.host import Json, in_words
from ..chat import CallersChat
from ..requests import PartStream, idempotency_key, json_response
from ..service import Service
from ..transport.disconnect import while_connected
from ..transport.problem import WrongMethod, headers_of, problem_response
from .mount import Mount

OPENAI_PATH, AG_UI_PATH, AI_SDK_PATH = "/openai", "/ag-ui", "/ai-sdk"
BASE = f"{OPENAI_PATH}/v1"
BODY_BYTES_MAX = 64 * 2**20  # A request repeats all files of its conversation, in base64.
FAILED_TURN = 424  # Not a 5xx, which clients retry automatically. A retry would repeat the turn's effects.
DONE = b"data: [DONE]\n\n"

Handler = Callable[[CallersChat, Request], Awaitable[ASGIApp]]


@asynccontextmanager
async def _serving(handle: Handler, service: Service) -> AsyncIterator[ASGIApp]:
    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        response = await handle(CallersChat(service, scope["state"]["caller"]), Request(scope, receive))
        await response(scope, receive, send)

    yield serve


def _only(method: str, request: Request) -> None:
    if request.method != method:
        raise WrongMethod(request.method, request.scope["path"], [method])


def _event(value: Json) -> bytes:
    return b"data: %s\n\n" % msgspec.json.encode(value)


# OpenAI's API --------------------------------------------------------------------------------------------------------------


def openai_error(error: BaseException, *, of_turn: bool = False) -> Response:
    """Return an error in OpenAI's format. `of_turn` means that a turn failed with it, so a retry would get the same error."""
    problem, typed = problem_response(error), from_record(to_record(error))
    status = FAILED_TURN if of_turn and problem.status_code >= 500 else problem.status_code
    status, body = completions.error_of(typed, status)
    response = json_response(body, status)
    response.headers.update(headers_of(problem))
    can_pass = typed.retryable and not of_turn and body["error"]["code"] != "insufficient_quota"
    response.headers["X-Should-Retry"] = "true" if can_pass else "false"
    return response


async def _openai(chat: CallersChat, request: Request) -> ASGIApp:
    path: str = request.scope["path"].rstrip("/")
    if path == f"{BASE}/chat/completions":
        _only("POST", request)
        return await _complete(chat, request)
    if path != f"{BASE}/models" and not path.startswith(f"{BASE}/models/"):
        raise NotFound(f"unknown path {path[:200]}", hint=f"{BASE} serves /models and /chat/completions")
    _only("GET", request)
    models = {agent["agent"]: completions.model_of(agent) for agent in await chat.agents()}
    name = path.removeprefix(f"{BASE}/models")[1:]
    if name and name not in models:
        raise completions.unknown_model(name)
    return json_response(models[name] if name else {"object": "list", "data": list(models.values())})


async def _complete(chat: CallersChat, request: Request) -> ASGIApp:
    params = completions.read_request(await request.body())
    name, caller = params.safety_identifier or params.user, request.state.caller
    if caller.names_users and name not in (None, ""):
        chat = chat.of(caller := caller.as_user(name))
        params.safety_identifier = caller.person  # Replace the user's name with its normalized form.
    is_retry = request.headers.get("x-stainless-retry-count", "0") != "0"
    reply = await completion_turns.begin(chat, params, idempotency_key(request), is_retry, time.time())
    turn = reply.turns[-1]
    # A disconnect stops the turn only if the request streams and has no idempotency key. Any other client has probably timed
    # out and will retry, so its turn keeps running.
    stops = bool(params.stream) and not idempotency_key(request)
    leave = partial(chat.leave, turn["conversation"], turn["turn"], stops=stops)

    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            if params.stream:
                stream = PartStream(_chunks(params, reply), end=DONE, problem=_error_chunk, on_hang_up=leave)
                await stream(scope, receive, send)
            else:
                text = await while_connected(request, reply.whole())
                whole = completions.completion(
                    turn, params.model, text, reply.usages, reply.left_out, reply.finish_reason
                )
                await json_response(whole)(scope, receive, send)
        except ClientDisconnect:
            await leave()
            raise
        except AIPError as error:
            if not reply.has_failed:
                raise
            await openai_error(error, of_turn=True)(scope, receive, send)

    return answer


async def _chunks(asked: completions.Request, reply: completion_turns.Reply) -> AsyncGenerator[Json]:
    """Yield the completion chunks. Nothing is sent before the first text, so an earlier error can still set the HTTP status."""
    turn, role = reply.turns[-1], {"role": "assistant"}
    async with aclosing(reply.pieces()) as pieces:
        async for piece in pieces:
            yield completions.chunk(turn, asked.model, {**role, "content": piece})
            role = {}
    yield completions.chunk(turn, asked.model, role, reply.finish_reason, reply.left_out)
    if asked.stream_options and asked.stream_options.include_usage:
        yield completions.usage_chunk(turn, asked.model, reply.usages)


def _error_chunk(error: AIPError) -> bytes:
    return b"data: %s\n\n" % openai_error(error).body


# AG-UI ---------------------------------------------------------------------------------------------------------------------


async def _ag_ui(chat: CallersChat, request: Request) -> ASGIApp:
    agent = request.scope["path"].removeprefix(AG_UI_PATH).strip("/")
    if not agent:
        raise NotFound("the URL names no agent", hint=f"post to {AG_UI_PATH}/AGENT")
    _only("POST", request)
    run_input = ag_ui.read_input(await request.body())
    turns = await ag_ui.begin(chat, agent, run_input)
    return PartStream(
        ag_ui.events(chat, run_input, turns),
        end=b"",
        problem=lambda error: _event(ag_ui.run_error(error)),
        on_hang_up=partial(chat.leave, turns[-1]["conversation"], turns[-1]["turn"], stops=True),
    )


# Vercel's AI SDK -----------------------------------------------------------------------------------------------------------


async def _ai_sdk(chat: CallersChat, request: Request) -> ASGIApp:
    agent, _, rest = request.scope["path"].removeprefix(AI_SDK_PATH).strip("/").partition("/")
    id, _, wanted = rest.rpartition("/")
    if not agent or (rest and not (id and wanted in ("messages", "stream"))):
        raise NotFound(
            f"unknown path {request.scope['path'][:200]}",
            hint=f"post to {AI_SDK_PATH}/AGENT, or get {AI_SDK_PATH}/AGENT/CHAT/messages",
        )
    _only("GET" if rest else "POST", request)
    if wanted == "messages":
        return json_response(await ai_sdk.messages(chat, agent, id))
    reply = await (
        ai_sdk.resumed(chat, agent, id, time.time())
        if rest
        else ai_sdk.begin(chat, agent, await request.body())
    )
    if reply is None:
        return Response(status_code=204)
    return PartStream(
        ai_sdk.chunks(chat, reply),
        end=DONE,
        problem=lambda error: _event({"type": "error", "errorText": in_words(error)}) + DONE,
        on_hang_up=partial(ai_sdk.hang_up, chat, agent, reply.turn),
        headers=ai_sdk.HEADERS,
    )


OPENAI = Mount(
    OPENAI_PATH,
    partial(_serving, _openai),
    ("openai",),
    problem=openai_error,
    cross_origin=True,
    size_bytes_max=BODY_BYTES_MAX,
)
AG_UI = Mount(
    AG_UI_PATH, partial(_serving, _ag_ui), ("ag-ui",), cross_origin=True, size_bytes_max=BODY_BYTES_MAX
)
AI_SDK = Mount(
    AI_SDK_PATH, partial(_serving, _ai_sdk), ("ai-sdk",), cross_origin=True, size_bytes_max=BODY_BYTES_MAX
)
