"""The run API of ACP 0.2.0 (github.com/i-am-bee/acp, docs/spec/openapi.yaml) as a FastAPI app.

    sync      a call, which ends with its client. If the agent asks something, the run goes on as a message that can be resumed
    async     a message that AIP has promised to deliver
    stream    the same, told to the client as it goes on. The run outlives a client that leaves

`Host` is the way to the agents and messages of the client. A session is a conversation: its agent remembers it. The SDK's client
(acp-sdk 1.0.3) differs from the document: it reads `/sessions/ID` and not `/session/ID`, and sends JSON without a type.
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

from ...errors import AIPError, NotFound, UsageError
from ..questions import answers_in, question_of, questions_in
from ..waits import reason_of, sleeps_long
from . import messages
from .runs import (
    ENDED,
    manifest_of,
    message_id,
    parts_of,
    read_input,
    run_of,
    said_by,
    write_part,
)

PAGE_DEFAULT, PAGE_MAX = 10, 1_000  # The document's.
SETTLED = (*ENDED, "awaiting")
Mode = Literal["sync", "async", "stream"]

Json = Mapping[str, Any]
Problem = Callable[[BaseException], Response]


class Host(Protocol):
    """The agents and messages of one client. Messages are maps, as `aip.messaging.views` shows them; errors are `AIPError`s."""

    base_url: str  # Of this API.

    async def agents(self) -> Mapping[str, Json]:
        """The manifests of the types of agents, by name."""

    async def call(self, agent: str, message: Json) -> Json:
        """Have a message answered while the client waits: as a message that has ended, or one that waits."""

    async def send(self, agent: str, message: Json) -> Json: ...
    async def show(self, id: str) -> Json: ...
    async def settled(self, id: str) -> Json:
        """A message when it has ended or asks, or after a while."""

    async def answer(self, id: str, answers: Json, said: Sequence[Json]) -> Json: ...
    async def cancel(self, id: str) -> Json: ...
    async def conversation(self, name: str) -> Sequence[Json]:
        """The client's messages of a conversation, the oldest first."""

    async def watch(self, id: str) -> Json: ...
    async def updates(self, id: str, after: int) -> Sequence[Json]: ...
    def stream(self) -> AbstractContextManager[None]:
        """Count a stream while it lasts."""

    async def while_connected(self, request: Request, work: Awaitable[Json]) -> Json:
        """The result of `work`, which is cancelled when the client leaves."""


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
    found = sorted((await host_of(request).agents()).items())[offset : offset + limit]
    return respond({"agents": [manifest_of(name, manifest) for name, manifest in found]})


@router.get("/agents/{name}")
async def agent(request: Request, name: str) -> Response:
    found = await host_of(request).agents()
    if name not in found:
        raise NotFound(f"there is no agent {name[:80]!r}")
    return respond(manifest_of(name, found[name]))


# Runs --------------------------------------------------------------------------------------------------------------------


@router.post("/runs")
async def create(request: Request, body: RunCreate) -> Response:
    host, session = host_of(request), body.session.id if body.session else body.session_id
    if body.session and body.session_id not in (None, session):
        raise UsageError("session_id is not the id of the session")
    given = read_input([one.model_dump() for one in body.input], str(session or uuid.uuid4()))
    if body.mode == "sync":
        message = await host.while_connected(request, host.call(body.agent_name, given))
    else:
        message = await host.send(body.agent_name, given)
    return await _follow(request, message, body.mode)


async def _follow(request: Request, message: Json, mode: Mode) -> Response:
    """The response to a client that has begun a run or gone on with one."""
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
async def resume(request: Request, run: str, body: RunResume) -> Response:
    host, id = host_of(request), message_id(run)
    message = await host.show(id)
    if message["state"] == "held":
        raise UsageError("the run awaits an approval, which no message can give", hint=reason_of(message))
    if message["state"] != "asking":
        raise UsageError(f"the run is {run_of(message)['status']}, and awaits nothing")
    given = read_input([body.await_resume.message.model_dump()], message["conversation"])
    answers = answers_in(questions_in(message), given)
    return await _follow(request, await host.answer(id, answers, [question_of(message), given]), body.mode)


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
    if not (found := await host.conversation(str(session))):
        raise NotFound(f"there is no session {session}")
    history = [
        f"{host.base_url}/runs/{run['run_id']}/{side}"
        for run in map(run_of, found)
        for side in ("input", "output")
        if side == "input" or run["output"]
    ]
    return respond({"id": str(session), "history": history, "state": None})


@router.get("/runs/{run}/{side}")
async def read_message(request: Request, run: str, side: Literal["input", "output"]) -> Response:
    """The messages of a run, for the history of its session."""
    message = await host_of(request).show(message_id(run))
    if side == "input":
        said = message["said"][0]["parts"] if message["said"] else [message["arguments"]]
        return respond({"role": "user", "parts": [write_part(part) for part in said]})
    if not (output := run_of(message)["output"]):
        raise NotFound(f"run {run} has no output")
    return respond(output[0])


# Events ------------------------------------------------------------------------------------------------------------------


def events_of(message: Json) -> list[dict[str, Any]]:
    """The events that led to the present state of a message."""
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
    """The events of a run until it has ended, or awaits something, and None after a while without one."""
    message = await host.watch(id)
    run, number = run_of(message), message["number"]
    for event in events_of(message):
        yield event
    # Whether a message has begun whose parts come one by one. The agent may have been faster than this watcher.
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
            elif (status := (now := run_of(new))["status"]) != run["status"]:
                run = now
                if status == "completed":
                    for event in _output_events(run)[-1:] if is_open else _output_events(run):
                        yield event
                yield {"type": f"run.{status}", "run": run}
                is_open = False  # Another attempt begins its answer anew.


def create_app(problem: Problem, prefix: str) -> FastAPI:
    """`problem` makes the response to an error."""

    async def refuse(request: Request, error: Exception) -> Response:
        if isinstance(error, RequestValidationError):
            error = messages.invalid({**one, "loc": one["loc"][1:]} for one in error.errors())
        elif isinstance(error, HTTPException):
            error = NotFound(
                f"there is no {request.method} {request.scope['path']}", hint="see docs/advanced/acp-anp.md"
            )
        elif not isinstance(error, AIPError):
            error = AIPError("internal error: see the gateway's log")
        return problem(error)

    app = FastAPI(
        openapi_url=None,
        redirect_slashes=False,
        strict_content_type=False,  # A body without a type is JSON.
        exception_handlers=dict.fromkeys(
            (AIPError, RequestValidationError, HTTPException, Exception), refuse
        ),
    )
    app.state.problem = problem
    app.include_router(messages.router, prefix=prefix)
    app.include_router(router, prefix=prefix)
    return app
