"""Maps an operation's arguments to the parts of an HTTP request. The remote client and the gateway share this."""

from __future__ import annotations

import inspect
import secrets
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple
from urllib.parse import quote

from ...base.ids import url_path
from ...base.signatures import signature_of
from ...errors import NotFound, Unavailable
from ...runtime.new_message import MADE_UP
from ..typed_results import check_sent
from .operation import REQUIRED, Operation

# These arguments hold an application's objects, which must not change on their way.
APPLICATION_VALUES = ("message", "data", "answers", "answer", "arguments")


class Argument(NamedTuple):
    """An argument of an operation, with its name and its default over HTTP."""

    parameter: inspect.Parameter
    name: str
    default: Any
    place: Literal["path", "query", "header", "body", "owner"]

    @property
    def placeholder(self) -> str:
        """The part of the route's path that this argument fills."""
        return "{" + self.name.replace("/", "}/{") + "}"


def arguments_of(operation: Operation) -> Iterator[Argument]:
    for own, parameter in [*signature_of(operation.body).parameters.items()][1:]:
        default = REQUIRED if parameter.default is parameter.empty else parameter.default
        argument = Argument(
            parameter, operation.wire.get(own, own), operation.defaults.get(own, default), "body"
        )
        if own in operation.owners:
            yield argument._replace(place="owner")
        elif own == "idempotency_key":
            yield argument._replace(name="Idempotency-Key", place="header")
        elif argument.placeholder in operation.path:
            yield argument._replace(place="path")
        else:
            yield argument._replace(place="query") if operation.method in ("GET", "DELETE") else argument


def request_of(operation: Operation, args: Sequence[Any], named: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `method`, `url`, `params`, `headers` and `body` of a call's request."""
    bound = signature_of(operation.body).bind(None, *args, **named)
    bound.apply_defaults()
    url, parts = operation.path, {place: dict[str, Any]() for place in ("query", "header", "body")}
    for argument in arguments_of(operation):
        value = bound.arguments[own := argument.parameter.name]
        if own in APPLICATION_VALUES:
            check_sent(value)
        if argument.place == "path":
            url = url.replace(argument.placeholder, _segments(argument.name, str(value)))
        elif argument.place == "header":  # A request that may be sent again always has a key.
            parts["header"][argument.name] = value or MADE_UP + secrets.token_hex(16)
        elif argument.place == "owner":
            if value and own != "by":
                raise works_locally(f"`{own}`", CURES.get(own, ""))
        elif value is not None if argument.place == "query" else value is not argument.default:
            parts[argument.place][argument.name] = value
    query = {
        name: ",".join(value) if isinstance(value, list | tuple | set | frozenset) else value
        for name, value in parts["query"].items()
        if value not in ("", (), [])
    }
    body = {} if operation.method in ("GET", "DELETE") else {"body": parts["body"]}
    return {"method": operation.method, "url": url, "params": query, "headers": parts["header"], **body}


def _segments(name: str, value: str) -> str:
    if name == "type/key":
        return url_path(value)
    # A slash, an empty segment, or one of dots would lead to another route.
    segments = value.partition("/")[::2] if "/" in name else (value,)
    if "/" in segments[-1]:
        raise NotFound(f"there is no {name.rpartition('/')[2]} {value[:120]!r}")
    return "/".join(
        quote(part, safe="") if part.strip(".") else "%2E" * len(part) or "%20" for part in segments
    )


CURES = {
    "current_code": "a run that came over a gateway keeps the code that it was submitted with, so submit the plan again"
}


def works_locally(what: str, hint: str = "") -> Unavailable:
    return Unavailable(
        f"{what} works only on the platform's own machine", hint=hint or "run it there, with --context local"
    )
