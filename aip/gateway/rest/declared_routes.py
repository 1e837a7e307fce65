"""Makes the route and the OpenAPI entry of each operation that `aip.client.api` declares."""

from __future__ import annotations

import re
from annotationlib import ForwardRef
from collections.abc import Awaitable, Callable, Mapping
from importlib import import_module
from inspect import Parameter as Declared, getdoc
from typing import Annotated, Any, Final, Literal
from urllib.parse import unquote

from pydantic import BaseModel, Field, StrictBool, StrictStr, create_model
from starlette.requests import Request
from starlette.responses import Response

from ...base.formats.spreadsheet import csv_row, formula_safe
from ...client.api import Operations
from ...client.api.operation import REQUIRED, Operation as Declaration, Page, operations_of
from ...client.api.wire import Argument, arguments_of
from ...errors import NotFound, UsageError
from ...governance.kill.reset import LIFE_MAX_S
from ...public_api import RESULTS
from ..requests import (
    IDEMPOTENCY_KEY,
    RequestBody,
    bool_parameter,
    choice_parameter,
    float_parameter,
    idempotency_key,
    int_parameter,
    json_response,
    read_body,
    session_of,
)
from ..session import CallersSession
from ..transport.openapi import Operation, Parameter

Values = Mapping[str, Any]

TEXT_CHARS_MAX = (
    4_096  # The longest text in a body, such as an id or an address, unless `_FIELDS` has another limit.
)
KILL_BYTES_MAX = 16 * 2**10
Count = Annotated[int, Field(ge=0, lt=2**63)]
# These types validate a request's body in place of those that a signature names.
_TYPES = {
    "str": Annotated[str, Field(max_length=TEXT_CHARS_MAX)],
    "int": Count,
    "float": Annotated[float, Field(ge=0, allow_inf_nan=False)],
    "Mapping": dict,
    "Sequence": list,
    "Json": dict[str, Any],
}
# These arguments have their own types in a body, with other limits.
_FIELDS: Mapping[str, Values] = {
    "comment": {"str": Annotated[str, Field(max_length=10_000)]},
    "reason": {"str": Annotated[str, Field(max_length=2_000)]},
    "error": {"str": Annotated[str, Field(max_length=2_000)]},
    "level": {"str": Literal["throttle", "pause", "quarantine", "drain", "terminate", "revoke", "lockdown"]},
    "life_s": {"int": Annotated[int, Field(ge=1, le=LIFE_MAX_S)]},
    "count": {"int": Annotated[int, Field(ge=1, lt=2**63)]},
    "happened": {"bool": StrictBool},
    "all": {"bool": StrictBool},
    "items": {"int": Annotated[int, Field(ge=0, lt=2**63, strict=True)]},
}
_RESULTS = {name: kind for module in RESULTS for name, kind in vars(import_module(module)).items()}
_KINDS = {"int": "integer", "float": "number", "bool": "boolean"}


def _type_of(annotation: str, operation: Declaration, names: Values) -> Any:
    return ForwardRef(annotation).evaluate(globals=operation.body.__globals__, locals=names)


def _body_of(name: str, operation: Declaration, arguments: list[Argument]) -> type[BaseModel]:
    fields: dict[str, Any] = {}
    for argument in (argument for argument in arguments if argument.place == "body"):
        declared = argument.parameter
        kind = _type_of(declared.annotation, operation, {**_TYPES, **_FIELDS.get(declared.name, {})})
        kind = StrictStr | dict[Any, Any] if declared.name == "message" else kind
        fields[argument.name] = (
            (list[Any], ...) if declared.kind is Declared.VAR_POSITIONAL else (kind, argument.default)
        )
    return create_model(f"{name.title().replace('_', '')}Arguments", __base__=RequestBody, **fields)


def _kind_of(argument: Argument) -> str:
    """Return the type of an argument of the path or the query, such as `int` for `int | None`."""
    return re.split(r"\W", argument.parameter.annotation)[0]


def _in_path(request: Request, argument: Argument) -> str | int:
    # `GatewayApp` has left an agent's key percent-encoded.
    text = "/".join(
        unquote(request.path_params[name], errors="surrogateescape")
        if name == "key"
        else request.path_params[name]
        for name in argument.name.split("/")
    )
    if _kind_of(argument) != "int":
        return text
    if not (text.isascii() and text.isdecimal() and len(text) <= 15):
        raise NotFound(f"the path has {text[:40]!r} in place of a number", hint="give a number, such as 1")
    return int(text)


def _in_query(request: Request, argument: Argument) -> Any:
    name, default = argument.name, argument.default
    if not (text := request.query_params.get(name, "")):
        if default is REQUIRED:
            raise UsageError(f"the query parameter `{name}` is missing", hint=f"add ?{name}=…")
        return default
    readers: Mapping[str, Callable[[], Any]] = {
        "int": lambda: int_parameter(request, name, 0),
        "float": lambda: float_parameter(request, name),
        "bool": lambda: bool_parameter(request, name),
        "Sequence": lambda: [*filter(None, text.split(","))],
    }
    return readers.get(_kind_of(argument), lambda: text)()


def _endpoint(
    name: str, operation: Declaration, arguments: list[Argument], model: type[BaseModel] | None
) -> Callable[[Request], Awaitable[Response]]:
    async def endpoint(request: Request) -> Response:
        session = session_of(request, operation.right)
        body = (
            dict(await read_body(request, model, KILL_BYTES_MAX if operation.right.scope == "kill" else 0))
            if model
            else {}
        )
        read: Mapping[str, Callable[[Argument], Any]] = {
            "path": lambda argument: _in_path(request, argument),
            "query": lambda argument: _in_query(request, argument),
            "header": lambda _: idempotency_key(request),
            "body": lambda argument: body[argument.name],
            "owner": lambda argument: argument.default,
        }
        args, values = list[Any](), dict[str, Any]()
        for argument in arguments:
            value = values[argument.parameter.name] = read[argument.place](argument)
            if argument.parameter.kind is not Declared.KEYWORD_ONLY:
                args += value if argument.parameter.kind is Declared.VAR_POSITIONAL else [value]
        named = {
            argument.parameter.name: values[argument.parameter.name]
            for argument in arguments
            if argument.parameter.kind is Declared.KEYWORD_ONLY
        }
        result = await operation.body(session, *args, **named)
        if name in RESPONSES:
            return await RESPONSES[name](request, session, values, result)
        if operation.status == 204:
            return Response(status_code=204)
        if not isinstance(result, Page):
            return json_response({operation.under: result} if operation.under else result, operation.status)
        response = json_response([*result])
        response.headers.update(
            {"AIP-Total": str(result.total)} | ({"AIP-Next": result.next} if result.next else {})
        )
        return response

    return endpoint


def route_of(name: str, operation: Declaration) -> Operation:
    arguments, doc = [*arguments_of(operation)], getdoc(operation.body) or ""
    described = {
        word: " ".join(text.split())
        for word, text in re.findall(r"(?m)^    (\w+): (.*(?:\n        .*)*)", doc)
    }
    parameters = [
        IDEMPOTENCY_KEY
        if argument.place == "header"
        else Parameter(
            argument.name,
            described.get(argument.parameter.name, ""),
            _KINDS.get(_kind_of(argument), "string"),
        )
        for argument in arguments
        if argument.place in ("query", "header")
    ]
    model = None if operation.method in ("GET", "DELETE") else _body_of(name, operation, arguments)
    is_reshaped = operation.under or name in (
        *RESPONSES,
        "status",
    )  # A project sees only a part of the status.
    return Operation(
        operation.path,
        _endpoint(name, operation, arguments, model),
        " ".join(doc.partition("\n\n")[0].split()),
        methods=[operation.method],
        body=model,
        answer=Any
        if is_reshaped
        else _type_of(operation.body.__annotations__["return"], operation, _RESULTS),
        parameters=[*parameters, *([FORMAT] if name == "statement" else [])],
        problems=[
            *dict.fromkeys((*operation.problems, *(["user.usage"] if parameters and not model else ())))
        ],
        status=operation.status,
    )


async def _changed_run(request: Request, session: CallersSession, values: Values, effects: Any) -> Response:
    """Answer an action on a run with the run's view. A retry adds its effects."""
    view = await session.perform(Operations.run, values["run_id"])
    named = ("effects", "kept" if values.get("keep") else "repeated") if effects else ()
    return json_response({**view, **dict.fromkeys(named, effects)})


async def _statement(request: Request, session: CallersSession, values: Values, report: Any) -> Response:
    if choice_parameter(request, "format", ("json", "csv")) != "csv":
        return json_response(report)
    columns: Final = ("day", "account", "purpose", "count", "usd_micro")
    rows = [columns, *([line[name] for name in columns] for line in report["lines"])]
    cells = ((formula_safe(cell) if isinstance(cell, str) else cell for cell in row) for row in rows)
    return Response(b"".join(map(csv_row, cells)), media_type="text/csv")


async def _card_as_announced(request: Request, session: CallersSession, values: Values, _: Any) -> Response:
    card = await session.clients.registry.outside_card(values["agent"], session.tenant)
    return Response(card, media_type="application/json")


FORMAT = Parameter("format", "csv: as a table")
# The operations whose response has more than their result.
RESPONSES = dict.fromkeys(("cancel", "pause", "resume", "decide", "retry"), _changed_run) | {
    "statement": _statement,
    "outside_card": _card_as_announced,
}
# Routes are tried in order, so `/messages/failed` must come before `/messages/{message}`.
DECLARED_ROUTES = sorted(
    (route_of(name, operation) for name, operation in operations_of(Operations).items()),
    key=lambda route: route.path.count("{"),
)
