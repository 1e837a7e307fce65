"""Routes for an approver's inbox: a pending approval's files, steps and conversation, past decisions, and their receipts.

`aip/client/api` lists and decides the approvals.

The arguments of a pending approval can link to files. A caller who may decide the approval can read those files, until it is
decided. Any other request for a file gets the same response as a request for an unknown approval.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import quote

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from aip.actors.clients.broker import ChatCaller

from ...base.principals import issuer_of
from ...client import approval_files
from ...client.api import Operations, privacy
from ...client.api.caller import Caller, NotAllowed
from ...client.api.waiting_work import READ
from ...client.approvals import is_of_message, not_waiting
from ...errors import NotFound, UsageError
from ...file import File
from ...governance.audit.entry_fields import detail_of, text_of
from ...governance.audit_export.receipt import Entry
from ...messaging.states import Decided
from ...results.approvals import ApprovalRow
from ..requests import bool_parameter, int_parameter, json_response, service_of, session_of
from ..transport.openapi import Operation, Parameter
from . import approval_context, decided_requests
from .decisions import LISTED, LISTED_MAX, RESOLVED, DecisionDetail, DecisionRow, Decisions

OCTETS = "application/octet-stream"
TEXT_CHARS_MAX = 100_000  # The maximum number of characters of a file's text to return for display.
SEARCHED_MAX = 1_000  # The maximum number of pending approvals to search for a file, if no approval is named.
TURNS_MAX = 50  # The most turns to show of the conversation behind a wait.
ID = Parameter("id", "The id of the wait, as `/approvals` lists it")


def attachment(name: str, data: bytes) -> Response:
    """Return a file as a download, never for display: scripts in a displayed file could read the web console's access key."""
    headers = {
        "Content-Disposition": f"attachment; filename*=UTF-8''{quote(name, safe='')}",
        "Content-Security-Policy": "sandbox; default-src 'none'",
        "X-Content-Type-Options": "nosniff",
        "Cache-Control": "no-store",
    }
    return Response(data, headers=headers, media_type=OCTETS)


def _caller(request: Request) -> Caller:
    """Return the caller. Every role has an inbox, but a scoped key needs the scope `agents` or `runs`."""
    session_of(request, READ)
    caller: Caller = request.state.caller
    return caller


def _id(request: Request) -> str:
    if not (id := request.query_params.get("id", "")):
        raise UsageError("the parameter `id` is missing", hint="GET /v1/approvals lists the ids")
    return id


async def _own_wait(request: Request) -> ApprovalRow:
    rows = await session_of(request, READ).perform(Operations.approvals, id=(id := _id(request)))
    if (wait := next((row for row in rows if row["id"] == id), None)) is None:
        raise not_waiting(id)
    return wait


async def _open(request: Request, wait: ApprovalRow, link: File, as_text: bool) -> tuple[bytes, str, str]:
    service, tenant = service_of(request), request.state.caller.project.tenant
    return await approval_files.read(service.cell.broker, service.home, tenant, wait, link, as_text)


async def file(request: Request) -> Response:
    wait, as_text = await _own_wait(request), bool_parameter(request, "text")
    link = approval_files.linked(wait, request.path_params["sha256"])
    data, text, problem = await _open(request, wait, link, as_text)
    if not as_text:
        return attachment(link.name, data)
    preview = {"name": link.name, "text": text[:TEXT_CHARS_MAX], "is_cut": len(text) > TEXT_CHARS_MAX}
    return json_response({**preview, "problem": problem})


async def file_of_any_wait(request: Request, sha256: str) -> Response | None:
    """Return the file with the digest `sha256` as a download, if one of the caller's pending approvals links to it.

    Otherwise return None. Only the oldest `SEARCHED_MAX` approvals are searched.
    """
    session = session_of(request, READ)
    for wait in await session.perform(Operations.approvals, kinds=["approval"], limit=SEARCHED_MAX):
        if link := approval_files.by_digest(wait).get(sha256):
            return attachment(link.name, (await _open(request, wait, link, as_text=False))[0])
    return None


async def context(request: Request) -> Response:
    service, caller, wait = service_of(request), _caller(request), await _own_wait(request)
    place = service.home, caller.project.tenant
    if wait["kind"] != "approval":
        return json_response(approval_context.HIDDEN)
    if not wait["message"]:
        return json_response(await asyncio.to_thread(approval_context.of_task, *place, wait))
    origin = await service.cell.broker.origin(wait["message"], caller.project.tenant)
    runs = await service.unfinished_runs(caller)
    return json_response(await asyncio.to_thread(approval_context.of_message, *place, origin, runs))


async def conversation(request: Request) -> Response:
    service, caller = service_of(request), _caller(request)
    if not (issuer := privacy.reads_users_of(caller)):
        raise NotAllowed(
            "reading the conversations of others is a permission that this key lacks",
            hint="the application gives it with `console_link(…, reads_conversations=True)`",
        )
    wait, broker, tenant = await _own_wait(request), service.cell.broker, caller.project.tenant
    origin = await broker.origin(wait["message"], tenant) if wait["message"] else None
    if origin is None or not origin["conversation"] or issuer_of(origin["person"]) != issuer:
        raise NotFound("this work is not a turn of a conversation that you may read")
    view = await broker.chat_show(
        ChatCaller(tenant, origin["person"], "user"), origin["conversation"], TURNS_MAX
    )
    await asyncio.to_thread(
        service.record, [privacy.reading(caller, origin["person"], message=wait["message"])], caller.person
    )
    messages = [
        {"role": said["role"], "text": said["text"], "turn": said["turn"]} for said in view["messages"]
    ]
    return json_response({"messages": messages, "is_cut": view["turn_count"] > TURNS_MAX})


async def history(request: Request) -> Response:
    decisions, limit = (
        Decisions(service_of(request).home, _caller(request)),
        int_parameter(request, "limit", LISTED),
    )
    after, of_all = request.query_params.get("after", ""), bool_parameter(request, "all")
    person = request.query_params.get("person", "")
    entries, cursor = await asyncio.to_thread(decisions.page, limit, after, of_all, person)
    if bool_parameter(request, "details"):
        rows: Sequence[DecisionRow] = [await _detail(request, decisions, entry) for entry in entries]
    else:
        rows = await asyncio.to_thread(lambda: [*map(decisions.row, entries)])
    response = json_response(rows)
    if cursor:
        response.headers["AIP-Next"] = cursor
    return response


async def _detail(request: Request, decisions: Decisions, entry: Entry) -> DecisionDetail:
    return await asyncio.to_thread(decisions.view, entry, *await _request_of(request, decisions, entry))


async def _request_of(request: Request, decisions: Decisions, entry: Entry) -> tuple[Decided | None, bool]:
    """Find the approval request or question whose decision the audit `entry` records.

    Returns that request or None, and whether it is part of a private conversation.
    """
    service, tenant = service_of(request), request.state.caller.project.tenant
    work, digest = entry["subject"], text_of(entry, "digest")
    if entry["kind"] == RESOLVED:  # The entry has the effect's arguments itself.
        return None, bool(detail_of(entry).get("is_private"))
    if not is_of_message(work):
        gate = work, text_of(entry, "task"), digest, entry["at"]
        return await asyncio.to_thread(decisions.requests.decided, *gate), False
    with suppress(NotFound):
        data, is_private = await service.cell.broker.decided(work, digest, tenant)
        if decided := msgspec.msgpack.decode(data, type=Decided | None):
            return decided, is_private
    return await asyncio.to_thread(decided_requests.in_transcripts, service.home, tenant, work, digest)


async def decision(request: Request) -> Response:
    decisions = Decisions(service_of(request).home, _caller(request))
    entry = await asyncio.to_thread(decisions.entry, _id(request))
    return json_response(await _detail(request, decisions, entry))


async def receipt(request: Request) -> Response:
    decisions = Decisions(service_of(request).home, _caller(request))
    data, proved = await asyncio.to_thread(decisions.receipt, _id(request))
    return attachment("approval.receipt", data) if bool_parameter(request, "file") else json_response(proved)


INBOX_ROUTES = [
    Operation(
        "/inbox/files/{sha256}",
        file,
        "A file that the arguments of a wait link to, if you may decide it",
        parameters=[ID, Parameter("text", "`true`: its text as agents read it, in JSON", "boolean")],
        media_type=OCTETS,
    ),
    Operation(
        "/inbox/context",
        context,
        "The request and the steps that led to an approval that you may decide, if its plan shows them",
        answer=approval_context.Context,
        parameters=[ID],
        problems=["user.not_found"],
    ),
    Operation(
        "/inbox/conversation",
        conversation,
        "The conversation behind a wait that you may decide, if you may read conversations. The reading is audited",
        parameters=[ID],
        problems=["user.not_found"],
    ),
    Operation(
        "/inbox/history",
        history,
        "Your decisions, the newest first",
        answer=list[DecisionRow],
        parameters=[
            Parameter("all", "`true`: also those of your fellow approvers; for an admin, all", "boolean"),
            Parameter("person", "Only the decisions on this person's requests"),
            Parameter("details", "`true`: each with the fields of `/inbox/decision`", "boolean"),
            Parameter("limit", f"The most to return, up to {LISTED_MAX}; {LISTED} without it", "integer"),
            Parameter("after", "The header `AIP-Next` of the page before"),
        ],
    ),
    Operation(
        "/inbox/decision",
        decision,
        "One decision of the history, with its question, arguments and answer while its work has them",
        answer=DecisionDetail,
        parameters=[Parameter("id", "The id, as `/inbox/history` lists it")],
        problems=["user.not_found"],
    ),
    Operation(
        "/inbox/receipt",
        receipt,
        "What the signed audit log proves about an approval that you have decided",
        answer=dict[str, Any],
        parameters=[ID, Parameter("file", "`true`: the proofs, for `aip audit verify-export`", "boolean")],
        problems=["user.not_found"],
    ),
]
