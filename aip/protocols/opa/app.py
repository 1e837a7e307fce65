"""OPA's REST API as an ASGI application (https://www.openpolicyagent.org/docs/rest-api).

    GET POST PUT PATCH DELETE /v1/data[/PATH]      POST /  (the default decision: aip/decision, its input as the body)
    GET PUT DELETE            /v1/policies[/ID]
    GET POST                  /v1/query            POST /v1/compile
    GET                       /v1/config  /v1/status  /health  /metrics

Every request except `/health` needs the token. Responses to data requests and queries have a `decision_id`; `decided` receives
the decision before the response is sent, so that it can go to the audit log. `pretty`, `metrics` and `provenance` work as in
OPA. `explain` does not: the engine keeps no trace, and the response says so in a warning. `strict-builtin-errors` is always on.
The Prometheus metric `go_info` exists because OPA's clients look for it; its value is 0, since this server is not written in
Go.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from time import perf_counter_ns
from typing import Any

from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from ...errors import UsageError
from ...governance.policy.decision import UNDEFINED
from ...runtime.token_bucket import TokenBuckets
from .document import DataPath, too_deep
from .errors import INVALID, UNAUTHORIZED, Rejected, invalid
from .server import API_USAGE, EngineThread, OnDecision, Server, to_rejected

REQUEST_BYTES_MAX = 8 * 2**20  # The same as the payload limit of a message.
REQUEST_DEPTH_MAX = 64
PATH_PARTS_MAX = 64
# The time allowed for receiving a request body, so that a very slow client cannot tie up a connection.
REQUEST_S_MAX = 10.0
# The rate limit per client address, for authenticated and other requests alike. It is about ten times what the policy engine
# can serve, but too low for guessing the token by brute force.
REQUESTS_PER_S_MAX = 5_000
CLIENTS_MAX = 10_000  # The maximum number of addresses that the rate limiter tracks (about 2 MB).
TOKEN_CHARS_MIN = 16

NO_TRACE = "explain is not served: the engine keeps no trace; the reasons of a decision are in its value"
NO_INPUT = "'input' key missing from the request"


@dataclass
class Api:
    """State that the routes share."""

    engine: EngineThread
    token: str | None
    decided: OnDecision
    new_id: Callable[[], str]
    clock_ns: Callable[[], int]
    rates: TokenBuckets
    # Response counts by handler and status.
    served: Counter[tuple[str, int]] = field(default_factory=Counter)


async def ignore_decision(event: dict[str, Any]) -> None:
    """Discard a decision. This is the default for `decided`."""


def app(
    make: Callable[[], Server],
    *,
    token: str | None,
    decided: OnDecision = ignore_decision,
    open_to_all: bool = False,
    new_id: Callable[[], str] = lambda: str(uuid.uuid4()),
    clock_ns: Callable[[], int] = perf_counter_ns,
) -> Starlette:
    """Create the ASGI application. `make` creates the `Server`, and is called once, in the policy engine's own thread.

    A token is required unless `open_to_all` is set, which is for tests that others cannot reach. To serve another policy, call
    `app.state.engine.run(lambda server: server.activate(bundle))`.
    """
    if not open_to_all and len(token or "") < TOKEN_CHARS_MIN:
        raise UsageError(
            f"the token for OPA's API is missing or too short: it needs at least {TOKEN_CHARS_MIN} characters",
            hint="use a long random token: API clients can read every policy and write their own",
        )
    rates = TokenBuckets(REQUESTS_PER_S_MAX, REQUESTS_PER_S_MAX, CLIENTS_MAX)
    api = Api(EngineThread(make, clock_ns), token, decided, new_id, clock_ns, rates)

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        yield
        await api.engine.close()

    routes = [
        Route("/v1/data", _guarded(api, data), methods=[*DATA]),
        Route("/v1/data/{path:path}", _guarded(api, data), methods=[*DATA]),
        Route("/v1/policies", _guarded(api, policies), methods=["GET"]),
        Route("/v1/policies/{name:path}", _guarded(api, policies), methods=["GET", "PUT", "DELETE"]),
        Route("/v1/query", _guarded(api, query), methods=["GET", "POST"]),
        Route("/v1/compile", _guarded(api, compilation), methods=["POST"]),
        Route("/v1/config", _guarded(api, config), methods=["GET"]),
        Route("/v1/status", _guarded(api, status), methods=["GET"]),
        Route("/metrics", _guarded(api, metrics), methods=["GET"]),
        Route("/health", _guarded(api, health, needs_token=False), methods=["GET"]),
        Route("/", _guarded(api, default_decision), methods=["POST"]),
    ]
    application = Starlette(routes=routes, lifespan=lifespan)
    application.state.engine = api.engine
    return application


Handler = Callable[[Api, Request], Awaitable[Response]]


def _guarded(
    api: Api, handler: Handler, *, needs_token: bool = True
) -> Callable[[Request], Awaitable[Response]]:
    """Wrap a handler: check the rate limit and the token first, convert errors to OPA's format, and count every response."""

    async def route(request: Request) -> Response:
        try:
            if api.rates.try_acquire(_client(request), api.clock_ns() / 1e9):
                raise Rejected(
                    429, INVALID, f"rate limit exceeded: more than {REQUESTS_PER_S_MAX} requests a second"
                )
            if needs_token and not _has_token(api, request):
                raise Rejected(401, UNAUTHORIZED, "request rejected by administrative policy")
            response = await handler(api, request)
        except Rejected as error:
            response = json_response(request, error.body(), error.status)
        except ClientDisconnect:
            response = Response(status_code=499)
        except Exception as error:  # noqa: BLE001 - an error of the engine gets an answer in OPA's shape, too.
            rejected = to_rejected(error)
            response = json_response(request, rejected.body(), rejected.status)
        api.served[handler.__name__, response.status_code] += 1
        return response

    return route


def _client(request: Request) -> str:
    return request.client.host if request.client else ""


def _has_token(api: Api, request: Request) -> bool:
    if api.token is None:
        return True
    kind, _, token = request.headers.get("authorization", "").partition(" ")
    return kind.lower() == "bearer" and hmac.compare_digest(token.strip().encode(), api.token.encode())


# Routes --------------------------------------------------------------------------------------------------------------------


async def data(api: Api, request: Request) -> Response:
    return await DATA[request.method](api, request, _path(request))


async def _get_data(api: Api, request: Request, path: DataPath) -> Response:
    raw = request.query_params.get("input")
    return await _decide(api, request, path, UNDEFINED if raw is None else _json(raw.encode()))


async def _post_data(api: Api, request: Request, path: DataPath) -> Response:
    body = await _body(request)
    parsed = _json(body) if body.strip() else {}
    if not isinstance(parsed, dict):
        raise invalid("the body must be an object with the key 'input'")
    return await _decide(api, request, path, parsed.get("input", UNDEFINED))


async def _put_data(api: Api, request: Request, path: DataPath) -> Response:
    value = _json(await _body(request))
    if request.headers.get("if-none-match") == "*" and await api.engine.run(
        lambda server: server.has_data(path)
    ):
        return Response(status_code=304)
    await api.engine.run(lambda server: server.put_data(path, value))
    return Response(status_code=204)


async def _patch_data(api: Api, request: Request, path: DataPath) -> Response:
    patches = _json(await _body(request))
    await api.engine.run(lambda server: server.patch_data(path, patches))
    return Response(status_code=204)


async def _delete_data(api: Api, request: Request, path: DataPath) -> Response:
    await api.engine.run(lambda server: server.delete_data(path))
    return Response(status_code=204)


DATA = {
    "GET": _get_data,
    "POST": _post_data,
    "PUT": _put_data,
    "PATCH": _patch_data,
    "DELETE": _delete_data,
}


async def default_decision(api: Api, request: Request) -> Response:
    """Handle OPA's `POST /`, where the body is the input and the response is the bare value."""
    body = await _body(request)
    document = _json(body) if body.strip() else UNDEFINED
    value = await api.engine.run(lambda server: server.value(("aip", "decision"), document))
    if value is UNDEFINED:
        raise Rejected(404, "undefined_document", "document missing: data.aip.decision")
    await api.decided(_event(api.new_id(), "aip/decision", document, value))
    return json_response(request, value)


async def _decide(api: Api, request: Request, path: DataPath, given: Any) -> Response:
    begun = api.clock_ns()
    value, provenance = await api.engine.run(lambda server: (server.value(path, given), server.provenance()))
    result: dict[str, Any] = {} if value is UNDEFINED else {"result": value}
    result["decision_id"] = api.new_id()
    if given is UNDEFINED and request.method == "POST":
        result["warning"] = {"code": API_USAGE, "message": NO_INPUT}
    await api.decided(_event(result["decision_id"], "/".join(path), given, value))
    return json_response(request, _extras(api, request, result, provenance, begun))


async def query(api: Api, request: Request) -> Response:
    begun = api.clock_ns()
    body = _object(await _body(request)) if request.method == "POST" else {}
    text = body.get("query", request.query_params.get("q"))
    given = body.get("input", UNDEFINED)
    rows, provenance = await api.engine.run(
        lambda server: (server.solutions(text, given), server.provenance())
    )
    result: dict[str, Any] = {"result": rows} if rows else {}
    return json_response(request, _extras(api, request, result, provenance, begun))


async def compilation(api: Api, request: Request) -> Response:
    begun = api.clock_ns()
    body = _object(await _body(request))
    given = body.get("input", UNDEFINED)
    result, provenance = await api.engine.run(
        lambda server: (
            server.compiled(body.get("query"), given, body.get("unknowns")),
            server.provenance(),
        )
    )
    return json_response(request, _extras(api, request, {"result": result}, provenance, begun))


async def policies(api: Api, request: Request) -> Response:
    name = request.path_params.get("name", "").strip("/")
    if request.method == "PUT":
        text = _text(await _body(request))
        await api.engine.run(lambda server: server.put_policy(name, text))
        return json_response(request, {})
    if request.method == "DELETE":
        await api.engine.run(lambda server: server.delete_policy(name))
        return json_response(request, {})
    result = await api.engine.run(lambda server: server.policy(name) if name else server.policies())
    return json_response(request, {"result": result})


async def config(api: Api, request: Request) -> Response:
    return json_response(request, {"result": await api.engine.run(Server.config)})


async def status(api: Api, request: Request) -> Response:
    return json_response(request, {"result": await api.engine.run(Server.status)})


async def health(api: Api, request: Request) -> Response:
    """Report whether the engine responds and, with `?bundles`, whether a policy is active."""
    try:
        revision = await api.engine.run(lambda server: server.revision)
    except Rejected as error:
        return json_response(request, {"error": error.message}, 500)
    if _flag(request, "bundles") and not revision:
        return json_response(request, {"error": "one or more bundles are not activated"}, 500)
    return json_response(request, {})


async def metrics(api: Api, request: Request) -> Response:
    lines = [
        "# HELP go_info Information about the Go environment; 0: there is none.",
        "# TYPE go_info gauge",
        'go_info{version=""} 0',
        "# HELP http_requests_total Requests answered, by handler and status.",
        "# TYPE http_requests_total counter",
        *(
            f'http_requests_total{{handler="{handler}",code="{code}"}} {count}'
            for (handler, code), count in sorted(api.served.items())
        ),
        "# HELP aip_opa_engine_seconds_total Time that requests spent with the engine, their wait included.",
        "# TYPE aip_opa_engine_seconds_total counter",
        f"aip_opa_engine_seconds_total {api.engine.spent_ns / 1e9:.6f}",
        "# HELP aip_opa_pending Requests that wait for the engine.",
        "# TYPE aip_opa_pending gauge",
        f"aip_opa_pending {api.engine.pending}",
    ]
    return PlainTextResponse("\n".join(lines) + "\n", media_type="text/plain; version=0.0.4")


# Requests and answers --------------------------------------------------------------------------------------------------------


def json_response(request: Request, body: Any, status: int = 200) -> Response:
    if _flag(request, "pretty"):
        return Response(json.dumps(body, indent=2) + "\n", status, media_type="application/json")
    return JSONResponse(body, status)


def _extras(
    api: Api, request: Request, found: dict[str, Any], provenance: dict[str, Any], begun: int
) -> dict[str, Any]:
    if _flag(request, "provenance"):
        found["provenance"] = provenance
    if _flag(request, "metrics") or _flag(request, "instrument"):
        found["metrics"] = {"timer_server_handler_ns": api.clock_ns() - begun}
    if request.query_params.get("explain", "off") != "off":
        found["warning"] = {"code": API_USAGE, "message": NO_TRACE}
    return found


def _event(id: str, path: str, given: Any, value: Any) -> dict[str, Any]:
    """Build a decision event in the format of OPA's decision log."""
    event: dict[str, Any] = {"decision_id": id, "path": path}
    if given is not UNDEFINED:
        event["input"] = given
    if value is not UNDEFINED:
        event["result"] = value
    return event


def _flag(request: Request, name: str) -> bool:
    """Return whether a query flag is set. As in OPA, `?pretty` means the same as `?pretty=true`."""
    return request.query_params.get(name, "false").lower() in ("", "true", "1", "t")


def _path(request: Request) -> DataPath:
    parts = tuple(part for part in request.path_params.get("path", "").split("/") if part)
    if len(parts) > PATH_PARTS_MAX:
        raise invalid(f"a path may have at most {PATH_PARTS_MAX} parts")
    return parts


async def _body(request: Request) -> bytes:
    parts, size = [], 0
    try:
        async with asyncio.timeout(REQUEST_S_MAX):
            async for part in request.stream():
                size += len(part)
                if size > REQUEST_BYTES_MAX:
                    raise Rejected(413, INVALID, f"a request may have at most {REQUEST_BYTES_MAX} bytes")
                parts.append(part)
    except TimeoutError:
        raise Rejected(
            408, INVALID, f"the request body did not arrive within {REQUEST_S_MAX:.0f} s"
        ) from None
    return b"".join(parts)


def _text(body: bytes) -> str:
    try:
        return body.decode()
    except UnicodeDecodeError:
        raise invalid("a policy must be UTF-8") from None


def _object(body: bytes) -> dict[str, Any]:
    parsed = _json(body)
    if not isinstance(parsed, dict):
        raise invalid("the body must be an object")
    return parsed


def _json(body: bytes) -> Any:
    try:
        value = json.loads(body, parse_constant=_no_constant)
    except (ValueError, RecursionError) as error:
        raise invalid(f"the body is not JSON: {error}") from None
    if too_deep(value, REQUEST_DEPTH_MAX):
        raise invalid(f"the body is nested more than {REQUEST_DEPTH_MAX} deep")
    return value


def _no_constant(name: str) -> Any:
    raise ValueError(f"{name} is not valid JSON")
