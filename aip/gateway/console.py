"""The console at `/console`: static pages that act as a client of `/v1`, and the routes for signing in.

    route                        purpose
    GET /console                 serves the single page, whose query selects the view (`?run=…&task=…`)
    GET /console/FILE            serves the page's scripts and styles, unchanged, from `static/`
    POST /v1/console/codes       issues a one-time sign-in code, which the command `aip console` requests
    POST /v1/console/keys        exchanges the code for a key that expires in 12 hours (`aip.governance.projects.sign_in`)
    DELETE /v1/console/session   revokes that key
    POST /v1/console/names       asks the host of `aip.routes` for its users' display names (`access/staff.py`)
    POST /v1/console/people      finds those users by a part of their name or id
    GET /v1/console/facts        asks that host what it knows about a row of the inbox
    GET /console/callback        serves the page after an OAuth redirect (`sign_on.py`, `login_routes.py`)

The static files need no key. A browser sends the key in `Authorization`, never as a cookie, because other ports of the same
host would receive a cookie too. `POLICY` restricts the pages to the gateway's own scripts, styles and endpoints. The pages
use only relative paths, so that an application can serve them under a prefix.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from ..client.api import Operations, privacy
from ..client.api.inbox_rows import InboxFilter, matching
from ..client.api.waiting_work import READ
from ..client.approvals import not_waiting
from ..errors import UsageError
from ..governance.projects import KeyRefused, Role
from ..governance.projects.project import origin_of
from ..governance.projects.sign_in import STAFF_SCOPE, end, exchange, new_code
from ..storage import stores
from .access.auth import Refusal
from .access.staff import MOUNTED, NAMES_MAX
from .mounts.mount import LOCAL, check_host
from .requests import RequestBody, json_response, read_body, service_of, session_of
from .transport.openapi import Operation, Parameter
from .transport.rate_limits import client_address

PATH = "/console"
FOLDER = Path(__file__).with_name("static")
MEDIA_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
}
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob:; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types lit-html"
)
HEADERS = {
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}
FILES = {
    PATH if path.name == "index.html" else f"{PATH}/{path.name}": path
    for path in sorted(FOLDER.iterdir())
    if path.suffix in MEDIA_TYPES
}
CALLBACK = f"{PATH}/callback"
KEY_PATH = f"/v1{PATH}/keys"
FILES_PER_S = 5.0  # The rate limit per client address and file. It allows for opening many tabs at once.
CODES_PER_S = 1.0
PUBLIC = {**dict.fromkeys((*FILES, CALLBACK), FILES_PER_S), KEY_PATH: CODES_PER_S}
CODE_BYTES_MAX = 1_000
CALLBACK_BYTES_MAX = 16_000  # Some issuers' authorization codes are kilobytes long.
FOUND_MAX = 20  # The most people that a search returns.


class NamesBody(RequestBody):
    people: Annotated[list[Annotated[str, Field(max_length=200)]], Field(max_length=NAMES_MAX)]


class PeopleBody(RequestBody):
    search: Annotated[str, Field(max_length=200)]


class CodeBody(RequestBody):
    code: Annotated[str, Field(pattern=r"^[0-9a-f]{12}_[\w-]{43}$")]


class Callback(RequestBody):
    """The response of an authorization server (RFC 6749, 4.1.2; RFC 9207)."""

    code: str
    state: str
    iss: str | None = None


def callback_url(request: Request) -> str:
    """Return the URL to which a browser is redirected after a login.

    The URL has the gateway's origin. It can also have a localhost origin, for a browser that reaches the gateway through a
    tunnel.
    """
    gateway = origin_of(service_of(request).url or str(request.base_url))
    origin = origin_of(request.headers.get("origin", gateway))
    if origin != gateway and urlsplit(origin).hostname not in LOCAL:
        raise UsageError(
            f"a login cannot return to {origin}: the gateway's address is {gateway}",
            hint="open the console at the gateway's address, or correct `url` in gateway.yaml",
        )
    return origin + CALLBACK


def guarded(handler: Callable[[Request], Awaitable[Response]]) -> Callable[[Request], Awaitable[Response]]:
    """Wrap a handler so that it refuses requests with a foreign Host or Origin header (`mount.py`)."""

    async def guard(request: Request) -> Response:
        if MOUNTED not in request.scope:  # An application knows its own host names.
            check_host(request, urlsplit(service_of(request).url).hostname)
        return await handler(request)

    return guard


async def static(request: Request) -> Response:
    path = FILES.get(request.scope["path"], FILES[PATH])
    tag = f'"{path.stat().st_mtime_ns:x}"'
    if request.headers.get("if-none-match") == tag:
        return Response(status_code=304, headers=HEADERS)
    content = path.read_bytes()
    if request.scope["path"] == CALLBACK:  # This page lies one level deeper, and `POLICY` forbids `<base>`.
        content = content.replace(b'"./', b'"../')
    return Response(content, 200, {**HEADERS, "ETag": tag}, MEDIA_TYPES[path.suffix])


async def code(request: Request) -> Response:
    service, caller = service_of(request), request.state.caller
    caller.may("agents" if caller.role is Role.USER else "runs", min(caller.role, Role.VIEWER))

    def enter() -> str:
        with service.projects.changed(service.record) as page:
            return new_code(
                page,
                caller.project.name,
                caller.role,
                caller.person,
                time.time(),
                parent=caller.key,
                scopes=caller.scopes,
                may=caller.capabilities,
                attributes=caller.attributes,
            )

    return json_response({"code": await asyncio.to_thread(enter)}, 201)


async def key(request: Request) -> Response:
    service, body = service_of(request), await read_body(request, CodeBody, CODE_BYTES_MAX)

    def give() -> str | KeyRefused:
        with service.projects.changed(service.record) as page:
            return exchange(page, body.code, time.time())

    result = await asyncio.to_thread(give)
    if isinstance(result, KeyRefused):
        service.refusals.add(Refusal(result.code, client_address(request.scope)))
        raise result
    return json_response({"key": result}, 201)


async def sign_out(request: Request) -> Response:
    def revoke() -> None:
        with service_of(request).projects.changed(service_of(request).record) as page:
            end(page, request.state.caller.key, time.time())

    await asyncio.to_thread(revoke)
    return json_response({})


async def names(request: Request) -> Response:
    caller, body, found = request.state.caller, await read_body(request, NamesBody), {}
    if STAFF_SCOPE in caller.scopes and MOUNTED in request.scope:
        with suppress(UsageError), _asking("names"):  # Staff can go on working with ids.
            found = await request.scope[MOUNTED].display_names(caller.person, body.people)
    return json_response(found)


async def people(request: Request) -> Response:
    """Search the people of the caller's inbox, and those with a conversation if the caller's lists show conversations."""
    session, search = session_of(request, READ), (await read_body(request, PeopleBody)).search
    caller, found = request.state.caller, {}
    if STAFF_SCOPE in caller.scopes and MOUNTED in request.scope:
        known = [row["person"] for row in await session.blocking(matching, session, InboxFilter())]
        if (privacy.reads_users_of(caller) or caller.role is Role.ADMIN) and stores.has_messages(
            session.home
        ):
            known += await session.clients.broker.chat_people(session.tenant, math.inf)
        with _asking("names"):
            found = await request.scope[MOUNTED].people_like(caller.person, known, search)
    first = sorted(found.items(), key=lambda pair: pair[1].casefold())[:FOUND_MAX]
    return json_response(
        {"people": [{"person": id, "name": name} for id, name in first], "total": len(found)}
    )


async def facts(request: Request) -> Response:
    """Return the application's facts about a row, if the caller may decide it."""
    session, id, found = session_of(request, READ), request.query_params.get("id", ""), {}
    if STAFF_SCOPE in request.state.caller.scopes and MOUNTED in request.scope:
        rows = await session.perform(Operations.inbox, [id])
        if (row := next((row for row in rows if row["id"] == id and row["mine"]), None)) is None:
            raise not_waiting(id)
        with _asking("facts"):
            found = await request.scope[MOUNTED].facts_about(session.person, row)
    return json_response([*found.items()])


@contextmanager
def _asking(function: str) -> Iterator[None]:
    """Log an error of a function of the application, and raise one that does not show its text."""
    try:
        yield
    except Exception:
        logging.getLogger("aip.console").exception("the function `%s` of `aip.routes` has failed", function)
        raise UsageError(
            f"the application could not give its {function}, and its log has the error"
        ) from None


PAGES = [Route(path, guarded(static)) for path in (*FILES, CALLBACK)]
CONSOLE_ROUTES = [
    Operation(
        "/console/names", names, "Display names of an application's users, for its staff", body=NamesBody
    ),
    Operation("/console/people", people, "Find an application's users by name or id", body=PeopleBody),
    Operation(
        "/console/facts",
        facts,
        "What an application knows about a row of the inbox, as pairs of label and value",
        parameters=[Parameter("id", "The id of the row")],
        problems=["user.not_found"],
    ),
    Operation("/console/session", guarded(sign_out), "Revoke this browser's key", methods=["DELETE"]),
    Operation(
        "/console/codes", guarded(code), "Get a one-time code for a browser", methods=["POST"], status=201
    ),
    Operation(
        "/console/keys",
        guarded(key),
        "Get a key for a one-time code",
        body=CodeBody,
        problems=["refused.key", "refused.host"],
        status=201,
        needs_key=False,
    ),
]
