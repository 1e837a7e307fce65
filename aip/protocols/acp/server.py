"""The run API of ACP 0.2.0 (github.com/i-am-bee/acp, docs/spec/openapi.yaml) as a FastAPI app.

    mode      what a run becomes
    sync      a direct call, cancelled if the client disconnects. An agent's question turns the call into a resumable message
    async     a durable message
    stream    a durable message whose events are streamed to the client. The run continues if the client disconnects

`Host` is the interface to the client's agents and messages. An ACP session is a conversation, and the agent remembers its
history.

The SDK's client (acp-sdk 1.0.3) deviates from the specification in two ways. It reads `/sessions/ID` instead of `/session/ID`,
and it sends JSON without a content type.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Annotated, Any, Literal, Protocol

import msgspec
from fastapi import APIRouter, FastAPI, Query, Request
from fastapi.exceptions import RequestValidationError
from pydantic import BaseModel, Field
from starlette.exceptions import HTTPException
from starlette.responses import Response, StreamingResponse

from ...base.formats.validation import refusal
from ...errors import AIPError, NotFound, UsageError
from ..questions import answers_in, question_of, questions_in
from ..unexpected import unexpected_error
from ..waits import reason_of, sleeps_long
from . import messages
from .runs import (
    ENDED,
    Json,
    manifest_of,
    message_id,
    parts_of,
    read_input,
    run_of,
    said_by,
    write_part,
)

PAGE_DEFAULT, PAGE_MAX = 10, 1_000  # The page sizes that the specification sets.
SETTLED = (*ENDED, "awaiting")
Mode = Literal["sync", "async", "stream"]

Problem = Callable[[BaseException], Response]


class Host(Protocol):
    """One client's access to agents and messages. Messages are the dicts of `aip.messaging.views`; errors are `AIPError`s."""

    base_url: str  # The base URL of this API.

    async def agents(self) -> Mapping[str, Json]:
        """Return the manifests of the agent types, by name."""

    async def call(self, agent: str, message: Json) -> Json:
        """Send `message` to an agent as a direct call. Return the call's state once the work has ended or is paused."""

    async def send(self, agent: str, message: Json) -> Json: ...
    async def show(self, id: str) -> Json: ...
    async def settled(self, id: str) -> Json:
        """Wait until the message has ended, its agent asks a question, or a timeout passes. Then return the message."""

    async def answer(self, id: str, answers: Json, said: Sequence[Json]) -> Json: ...
    async def cancel(self, id: str) -> Json: ...
    async def conversation(self, name: str) -> Sequence[Json]:
        """Return the client's messages in a conversation, oldest first."""

    async def watch(self, id: str) -> Json: ...
    async def updates(self, id: str, after: int) -> Sequence[Json]: ...
    def stream(self) -> AbstractContextManager[None]:
        """Return a context manager to enter while a response streams, so that the gateway can limit open streams."""

    async def while_connected(self, request: Request, work: Awaitable[Json]) -> Json:
        """Return the result of `work`, or cancel it if the client disconnects."""


class Part(BaseModel):
    name: str | None = None
    content_type: str | None = None
    content: str | None = None
    content_encoding: Literal["plain", "base64"] | None = None
    content_url: str | None = None


class Message(BaseModel):
    parts: list[Part]


class SessionName(BaseModel):
    id: uuid.UUID


class RunCreate(BaseModel):
    agent_name: str
    session_id: uuid.UUID | None = None
    session: SessionName | None = None
    input: Annotated[list[Message], Field(min_length=1)]
    mode: Mode = "sync"


class Resume(BaseModel):
    message: Message


class RunResume(BaseModel):
    await_resume: Resume
    mode: Mode


def host_of(request: Request) -> Host:
    host: Host = request.state.runs
    return host


def respond(value: Any, status: int = 200, run: Json | None = None) -> Response:
    headers = {"Run-ID": run["run_id"]} if run else None
    return Response(msgspec.json.encode(value), status, headers, "application/json")


router = APIRouter()


# Agents ------------------------------------------------------------------------------------------------------------------


@router.get("/ping")
async def ping() -> Response:
    return respond({})


@router.get("/agents")
async def agents(
    request: Request,
    limit: Annotated[int, Query(ge=1, le=PAGE_MAX)] = PAGE_DEFAULT,
    offset: Annotated[int, Query(ge=0)] = 0,
) -> Response:
    page = sorted((await host_of(request).agents()).items())[offset : offset + limit]
    return respond({"agents": [manifest_of(name, manifest) for name, manifest in page]})


@router.get("/agents/{name}")
async def agent(request: Request, name: str) -> Response:
    manifests = await host_of(request).agents()
    if name not in manifests:
        raise NotFound(f"there is no agent {name[:80]!r}")
    return respond(manifest_of(name, manifests[name]))


# Runs --------------------------------------------------------------------------------------------------------------------


@router.post("/runs")
async def create(request: Request) -> Response:
    body = await messages.read_body(request, RunCreate)
    host, session = host_of(request), body.session.id if body.session else body.session_id
    if body.session and body.session_id not in (None, session):
        raise UsageError("`session_id` differs from `session.id`")
    incoming = read_input([msg.model_dump() for msg in body.input], str(session or uuid.uuid4()))
    if body.mode == "sync":
        message = await host.while_connected(request, host.call(body.agent_name, incoming))
    else:
        message = await host.send(body.agent_name, incoming)
    return await _follow(request, message, body.mode)


async def _follow(request: Request, message: Json, mode: Mode) -> Response:
    """Build the response for a client that has started or resumed a run, according to `mode`."""
    host, run = host_of(request), run_of(message)
    if mode == "stream":
        lines = _lines(host, message["message"], request.app.state.problem)
        return StreamingResponse(lines, headers={"Run-ID": run["run_id"]}, media_type="text/event-stream")
    if mode == "sync":
        while run["status"] not in SETTLED and not sleeps_long(message):
            message = await host.while_connected(request, host.settled(message["message"]))
            run = run_of(message)
    return respond(run, 200 if mode == "sync" and run["status"] in SETTLED else 202, run)


@router.get("/runs/{run}")
async def show(request: Request, run: str) -> Response:
    return respond(run_of(await host_of(request).show(message_id(run))))


@router.post("/runs/{run}")
async def resume(request: Request, run: str) -> Response:
    body = await messages.read_body(request, RunResume)
    host, id = host_of(request), message_id(run)
    message = await host.show(id)
    if message["state"] == "held":
        raise UsageError("the run awaits an approval, which no message can give", hint=reason_of(message))
    if message["state"] != "asking":
        raise UsageError(f"the run is {run_of(message)['status']}, and is not waiting for input")
    reply = read_input([body.await_resume.message.model_dump()], message["conversation"])
    answers = answers_in(questions_in(message), reply)
    return await _follow(request, await host.answer(id, answers, [question_of(message), reply]), body.mode)


@router.post("/runs/{run}/cancel")
async def cancel(request: Request, run: str) -> Response:
    return respond(run_of(await host_of(request).cancel(message_id(run))), 202)


@router.get("/runs/{run}/events")
async def events(request: Request, run: str) -> Response:
    return respond({"events": events_of(await host_of(request).show(message_id(run)))})


# Sessions ----------------------------------------------------------------------------------------------------------------


@router.get("/sessions/{session}")
@router.get("/session/{session}")
async def read_session(request: Request, session: uuid.UUID) -> Response:
    host = host_of(request)
    if not (sent := await host.conversation(str(session))):
        raise NotFound(f"there is no session {session}")
    history = [
        f"{host.base_url}/runs/{run['run_id']}/{side}"
        for run in map(run_of, sent)
        for side in ("input", "output")
        if side == "input" or run["output"]
    ]
    return respond({"id": str(session), "history": history, "state": None})


@router.get("/runs/{run}/{side}")
async def read_message(request: Request, run: str, side: Literal["input", "output"]) -> Response:
    """Return the input or output message of a run. A session's history links here."""
    message = await host_of(request).show(message_id(run))
    if side == "input":
        parts = message["said"][0]["parts"] if message["said"] else [message["arguments"]]
        return respond({"role": "user", "parts": [write_part(part) for part in parts]})
    if not (output := run_of(message)["output"]):
        raise NotFound(f"run {run} has no output")
    return respond(output[0])


# Events ------------------------------------------------------------------------------------------------------------------


def events_of(message: Json) -> list[dict[str, Any]]:
    """Reconstruct the events that led to a message's current state."""
    run = run_of(message)
    begun = [
        {"type": f"run.{status}", "run": {**run, "status": status, "output": []}}
        for status in ("created", "in-progress")
    ]
    if run["status"] in ("created", "in-progress"):
        return begun[: 1 + (run["status"] != "created")]
    return [*begun, *_output_events(run), {"type": f"run.{run['status']}", "run": run}]


def _output_events(run: Json) -> list[dict[str, Any]]:
    return [
        event
        for message in run["output"]
        for event in (
            {"type": "message.created", "message": {**message, "parts": []}},
            *({"type": "message.part", "part": part} for part in message["parts"]),
            {"type": "message.completed", "message": message},
        )
    ]


async def _lines(host: Host, id: str, problem: Problem) -> AsyncIterator[bytes]:
    try:
        with host.stream():
            async for event in stream_events(host, id):
                yield b"data: %s\n\n" % msgspec.json.encode(event) if event else b": still here\n\n"
    except AIPError as error:
        yield b'data: {"type":"error","error":%s}\n\n' % bytes(problem(error).body)


async def stream_events(host: Host, id: str) -> AsyncIterator[dict[str, Any] | None]:
    """Yield a run's events until it ends or awaits input. Yield None after a quiet period, as a keep-alive."""
    message = await host.watch(id)
    run, number = run_of(message), message["number"]
    for event in events_of(message):
        yield event
    # True while an output message is being streamed part by part. The agent may have sent some parts before this stream began.
    is_open = bool(message["parts"]) and run["status"] not in SETTLED
    if is_open:
        yield {"type": "message.created", "message": said_by(run["agent_name"], [])}
        for part in (part for piece in message["parts"] for part in parts_of(piece)):
            yield {"type": "message.part", "part": write_part(part)}
    while run["status"] not in SETTLED:
        if not (updates := await host.updates(id, number)):
            yield None
        for update in updates:
            number, new = update["number"], update["message"]
            if new is None and update["text"]:
                yield {"type": "generic", "generic": {"progress": update["text"]}}
            elif new is None:
                if not is_open:
                    yield {"type": "message.created", "message": said_by(run["agent_name"], [])}
                    is_open = True
                for part in parts_of(update["part"]):
                    yield {"type": "message.part", "part": write_part(part)}
            elif (new["state"], new["changed_at"]) != (message["state"], message["changed_at"]):
                message, before, run = new, run["status"], run_of(new)
                if run["status"] == "completed":
                    for event in _output_events(run)[-1:] if is_open else _output_events(run):
                        yield event
                elif is_open and run["status"] not in SETTLED:
                    # ACP cannot withdraw parts, and `message.completed` would present them as an answer.
                    yield {"type": "generic", "generic": {"reset": True}}
                if run["status"] != before:
                    yield {"type": f"run.{run['status']}", "run": run}
                is_open = False  # The next attempt streams its answer from the beginning, in a new message.


def create_app(problem: Problem, prefix: str) -> FastAPI:
    """Create the ACP app, with its routes under `prefix`. The function `problem` converts an `AIPError` to an HTTP response."""

    async def refuse(request: Request, error: Exception) -> Response:
        if isinstance(error, RequestValidationError):
            faults = [{**fault, "loc": fault["loc"][1:]} for fault in error.errors()]
            error = UsageError(refusal("invalid request", faults, len(faults)).message, hint=messages.HINT)
        elif isinstance(error, HTTPException):
            error = NotFound(
                f"there is no {request.method} {request.scope['path']}",
                hint="see docs/advanced.md#serve-acp-and-anp",
            )
        elif not isinstance(error, AIPError):
            error = unexpected_error()
        return problem(error)

    app = FastAPI(
        openapi_url=None,
        redirect_slashes=False,
        exception_handlers=dict.fromkeys(
            (AIPError, RequestValidationError, HTTPException, Exception), refuse
        ),
    )
    app.state.problem = problem
    app.include_router(messages.router, prefix=prefix)
    app.include_router(router, prefix=prefix)
    return app
