"""Chat over HTTP: a person's conversations, their turns, and the events of a turn as Server-Sent Events (docs/guides/chat.md)."""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypedDict
from urllib.parse import quote

from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from ...client.chat import LISTED, TURNS
from ...documents import FILE_BYTES_MAX
from ...errors import NotFound, UsageError
from ...file import SCHEME, File, in_utf8, sent_as
from ...governance.projects import Role
from ...results.chat import ChatAgent, ConversationRow, ConversationView, MemoryItem, TurnEvent, TurnView
from ..chat import CallersChat
from ..requests import (
    EVENTS,
    IDEMPOTENCY_KEY,
    PartStream,
    RequestBody,
    bool_parameter,
    caller_of,
    idempotency_key,
    int_parameter,
    json_response,
    read_body,
    service_of,
)
from ..transport.body import read_bytes
from ..transport.openapi import Operation, Parameter
from .inbox_routes import OCTETS, attachment, file_of_any_wait

ONE = "/chat/conversations/{conversation}"
UPLOAD_S_MAX = 300.0
NAME = Parameter("name", "The name of the file")
Name = Annotated[str, Field(max_length=300)]


class HistoryMessage(RequestBody):
    role: Literal["user", "assistant"]
    content: str


class TurnBody(RequestBody):
    text: str
    agent: Name = ""
    conversation: Name = ""
    history: list[HistoryMessage] | None = None
    temporary: bool = False


class ForgetBody(RequestBody):
    ids: list[int]


class InterruptAnswer(RequestBody):
    id: Name
    approve: bool  # There is no default, so that a forgotten field approves nothing.
    answer: Any = None
    arguments: dict[str, Any] | None = None  # The call's arguments, as corrected by the approver.
    comment: Annotated[str, Field(max_length=10_000)] = ""


class ResumeBody(RequestBody):
    answers: Annotated[list[InterruptAnswer], Field(max_length=100)]


class StopBody(RequestBody):
    turn: Name = ""


class RatingBody(RequestBody):
    rating: Literal["good", "bad", ""]
    comment: str = ""


class TitleBody(RequestBody):
    title: str


class Uploaded(TypedDict):
    link: str


class Forgotten(TypedDict):
    forgotten: int


def _chat(request: Request) -> CallersChat:
    return CallersChat(service_of(request), caller_of(request, "agents", Role.USER))


async def agents(request: Request) -> Response:
    return json_response(await _chat(request).agents())


async def send(request: Request) -> Response:
    chat, body = _chat(request), await read_body(request, TurnBody)
    return json_response(await chat.send(**body.model_dump(), key=idempotency_key(request)), 202)


async def upload(request: Request) -> Response:
    chat, data = _chat(request), await read_bytes(request, FILE_BYTES_MAX, UPLOAD_S_MAX)
    if (media_type := request.headers.get("content-type", "")).startswith("multipart/"):
        raise UsageError(
            "the body is a multipart form, which is not supported",
            hint="send the raw file: curl --data-binary @FILE",
        )
    file = sent_as(File(request.query_params.get("name", ""), data), media_type)
    return json_response({"link": await chat.upload(in_utf8(file))}, 201)


async def download(request: Request) -> Response:
    name, sha256 = quote(request.query_params.get("name", ""), safe=""), request.path_params["sha256"]
    try:
        file = await _chat(request).download(f"{SCHEME}{sha256}/{name}")
    except NotFound:
        if (linked := await file_of_any_wait(request, sha256)) is None:
            raise
        return linked
    return attachment(file.name, file.data)


async def events(request: Request) -> Response:
    chat, path = _chat(request), request.path_params
    if request.method == "HEAD":
        await chat.conversation(path["conversation"], last=0)
        return Response(None, 200, media_type=EVENTS)
    after = request.headers.get("last-event-id") or request.query_params.get("after", "")
    stream = chat.events(
        path["conversation"], path["turn"], after=after, wait=bool_parameter(request, "wait")
    )
    return PartStream(stream, id_key="cursor")


async def resume(request: Request) -> Response:
    chat, body = _chat(request), await read_body(request, ResumeBody)
    return json_response(await chat.resume(request.path_params["conversation"], **body.model_dump()))


async def stop(request: Request) -> Response:
    chat, body = _chat(request), await read_body(request, StopBody)
    return json_response(await chat.stop(request.path_params["conversation"], body.turn))


async def conversations(request: Request) -> Response:
    chat, query = _chat(request), request.query_params
    limit = int_parameter(request, "limit", LISTED)
    return json_response(
        await chat.conversations(agent=query.get("agent", ""), limit=limit, before=query.get("before", ""))
    )


async def conversation(request: Request) -> Response:
    chat, last = _chat(request), int_parameter(request, "last", TURNS)
    return json_response(await chat.conversation(request.path_params["conversation"], last=last))


async def rename(request: Request) -> Response:
    chat, body = _chat(request), await read_body(request, TitleBody)
    return json_response(await chat.rename(request.path_params["conversation"], body.title))


async def rate(request: Request) -> Response:
    chat, body = _chat(request), await read_body(request, RatingBody)
    await chat.rate(
        request.path_params["conversation"], request.path_params["turn"], body.rating, body.comment
    )
    return Response(status_code=204)


async def delete(request: Request) -> Response:
    await _chat(request).delete(request.path_params["conversation"])
    return Response(status_code=204)


async def memory(request: Request) -> Response:
    chat, after = _chat(request), int_parameter(request, "after", 0)
    return json_response(await chat.memory(after, int_parameter(request, "limit", LISTED)))


async def forget(request: Request) -> Response:
    chat, body = _chat(request), await read_body(request, ForgetBody)
    return json_response({"forgotten": await chat.forget(body.ids)})


CHAT_ROUTES = [
    Operation("/chat/agents", agents, "The agents that you may chat with", answer=list[ChatAgent]),
    Operation(
        "/chat/turns",
        send,
        "Add a turn to a conversation of yours, or begin one",
        answer=TurnView,
        body=TurnBody,
        parameters=[IDEMPOTENCY_KEY],
        problems=[
            "user.not_found",
            "payload.invalid",
            "refused",
            "refused.chat_limit",
            "refused.queue_full",
            "refused.quota",
        ],
        status=202,
    ),
    Operation(
        "/chat/files",
        upload,
        "Store the body as a file of yours; its `link` goes into the text of a turn",
        answer=Uploaded,
        body={"contentMediaType": OCTETS},
        parameters=[NAME],
        problems=["payload.invalid", "refused.chat_limit", "refused.quota"],
        status=201,
    ),
    Operation(
        "/chat/files/{sha256}",
        download,
        "A file of yours, or of a call that waits for your approval",
        parameters=[NAME],
        media_type=OCTETS,
    ),
    Operation(
        "/chat/conversations",
        conversations,
        "Your conversations, the one that was used last first",
        answer=list[ConversationRow],
        parameters=[
            Parameter("agent", "Only those with this agent"),
            Parameter("limit", f"The most entries to return; {LISTED} without it", "integer"),
            Parameter("before", "The last conversation of the page before"),
        ],
    ),
    Operation(
        ONE,
        conversation,
        "One conversation, with its turns",
        answer=ConversationView,
        parameters=[Parameter("last", "Only so many of its last turns", "integer")],
    ),
    Operation(
        ONE,
        rename,
        "Give a conversation another title",
        answer=ConversationRow,
        methods=["PATCH"],
        body=TitleBody,
    ),
    Operation(ONE, delete, "Erase a conversation with its transcripts", methods=["DELETE"], status=204),
    Operation(
        f"{ONE}/turns/{{turn}}/events",
        events,
        "The events of a turn, until it has ended or waits for a person",
        answer=TurnEvent,
        parameters=[
            Parameter("after", "The cursor of the last event that you have"),
            Parameter("Last-Event-ID", "The same", place="header"),
            Parameter("wait", "`true`: go on while the turn waits for a person", "boolean"),
        ],
        problems=["refused.bulkhead_full"],
        media_type=EVENTS,
    ),
    Operation(
        f"{ONE}/resume",
        resume,
        "Decide the approval, or answer the questions, for which a turn waits",
        answer=TurnView,
        body=ResumeBody,
        problems=["refused"],
    ),
    Operation(f"{ONE}/turns/{{turn}}/rating", rate, "Rate a turn", body=RatingBody, status=204),
    Operation(
        f"{ONE}/stop", stop, "Cancel one turn, or all that are open", answer=ConversationRow, body=StopBody
    ),
    Operation(
        "/chat/memory",
        memory,
        "The items of your memory, the oldest first",
        answer=list[MemoryItem],
        parameters=[
            Parameter("after", "The id of the last item of the page before", "integer"),
            Parameter("limit", f"The most entries to return; {LISTED} without it", "integer"),
        ],
    ),
    Operation("/chat/memory/forget", forget, "Erase items of your memory", answer=Forgotten, body=ForgetBody),
]
