"""The OpenAPI document of `/v1` (OpenAPI 3.1), and a page that shows it.

An `Operation` is a plain route that also carries its OpenAPI entry, so the documentation adds no cost to a request. The page is
rendered here from the document. It has no scripts and loads nothing else.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from http import HTTPStatus
from typing import Any

import msgspec
from pydantic import BaseModel
from pydantic.json_schema import models_json_schema
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from ...storage.settings import VERSION
from .problem import status_of

Json = dict[str, Any]

KEY_PROBLEMS = ("refused.key", "refused.role", "refused.rate")  # Errors of any request that needs a key.
BODY_PROBLEMS = ("user.usage", "payload.malformed", "payload.too_large", "payload.media_type")
ANY_OBJECT: Mapping[str, Any] = {"type": "object"}
REFERENCE = "#/components/schemas/{model}"
PROBLEM: Json = {
    "description": "An error (RFC 9457). `code` identifies it; docs/reference/errors.md lists the codes.",
    "type": "object",
    "required": ["type", "title", "status", "detail", "code", "retryable", "hint", "details"],
    "properties": {
        "type": {"type": "string"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string", "description": "What went wrong"},
        "code": {"type": "string"},
        "retryable": {"type": "boolean", "description": "Whether the same request can succeed later"},
        "hint": {"type": "string", "description": "What to do about it"},
        "details": {"type": "object"},
    },
}


@dataclass(frozen=True, slots=True)
class Parameter:
    name: str
    description: str
    kind: str = "string"
    place: str = "query"

    @property
    def entry(self) -> Json:
        schema = {"type": self.kind}
        return {"name": self.name, "in": self.place, "description": self.description, "schema": schema}


class Operation(Route):
    """A `/v1` route together with its OpenAPI description."""

    def __init__(
        self,
        path: str,
        endpoint: Callable[[Request], Awaitable[Response]],
        summary: str,
        *,
        methods: list[str] | None = None,
        body: type[BaseModel] | Mapping[str, Any] | None = None,
        answer: Any = Any,
        parameters: Sequence[Parameter] = (),
        problems: Sequence[str] = (),
        status: int = 200,
        media_type: str = "application/json",
        needs_key: bool = True,
    ) -> None:
        """Describe a route. `methods` defaults to POST if there is a `body`, and to GET otherwise.

        `answer` is the type of the JSON answer, or of each event of a stream.
        """
        super().__init__(path, endpoint, methods=methods or (None if body is None else ["POST"]))
        self.path = self.path_format  # The path as clients see it, without convertors such as `:path`.
        self.summary = summary
        self.body = body
        self.answer = answer
        self.parameters = parameters
        self.status = status
        self.media_type = media_type
        self.needs_key = needs_key
        self.problems = (
            *(KEY_PROBLEMS if needs_key else ()),
            *(BODY_PROBLEMS if body is not None else ()),
            *(("user.not_found",) if self.param_convertors else ()),
            *problems,
        )

    @property
    def method(self) -> str:
        (method,) = (self.methods or set()) - {"HEAD"}  # Starlette adds HEAD to every GET.
        return method

    def entry(self, answer: Json) -> Json:
        """Return the operation's entry. `answer` is the JSON Schema of its answer."""
        success = (
            {"description": "Done"} if self.status == 204 else _content("The answer", self.media_type, answer)
        )
        path_parameters = (Parameter(name, "", place="path") for name in self.param_convertors)
        entry: Json = {
            "summary": self.summary,
            "parameters": [
                *({**param.entry, "required": True} for param in path_parameters),
                *(param.entry for param in self.parameters),
            ],
            "responses": {str(self.status): success, **self._refusals()},
        }
        if not self.needs_key:
            entry["security"] = []
        if self.body is not None:
            schema: Json = {}
            is_needed = False
            if isinstance(self.body, type):
                schema["$ref"] = REFERENCE.format(model=self.body.__name__)
                is_needed = any(field.is_required() for field in self.body.model_fields.values())
            else:
                schema.update(self.body)
            entry["requestBody"] = {
                "required": is_needed,
                "content": {schema.get("contentMediaType", "application/json"): {"schema": schema}},
            }
        return entry

    def _refusals(self) -> Json:
        codes: dict[int, list[str]] = {}
        for code in self.problems:
            codes.setdefault(status_of(code), []).append(code)
        schema = {"$ref": REFERENCE.format(model="Problem")}
        return {
            str(status): _content(
                f"{HTTPStatus(status).phrase}: {', '.join(names)}", "application/problem+json", schema
            )
            for status, names in sorted(codes.items())
        } | {"default": _content("Another error", "application/problem+json", schema)}


def _content(description: str, media_type: str, schema: Json) -> Json:
    return {"description": description, "content": {media_type: {"schema": schema}}}


def _opened(value: Any) -> Any:
    """Return a schema that says so where an object may have any keys. Generators of clients take it for empty otherwise."""
    if isinstance(value, list):
        return [*map(_opened, value)]
    if not isinstance(value, dict):
        return value
    is_open = value.get("type") == "object" and "properties" not in value
    return ({"additionalProperties": True} if is_open else {}) | {k: _opened(v) for k, v in value.items()}


def document(operations: Sequence[Operation], prefix: str) -> Json:
    """Return the OpenAPI document for the operations, with `prefix` prepended to their paths."""
    paths: Json = {}
    bodies: list[type[BaseModel]] = []
    answers, types = msgspec.json.schema_components(
        [operation.answer for operation in operations], ref_template=REFERENCE.format(model="{name}")
    )
    for operation, answer in zip(operations, answers, strict=True):
        paths.setdefault(prefix + operation.path, {})[operation.method.lower()] = operation.entry(
            _opened(answer)
        )
        if isinstance(operation.body, type):
            bodies.append(operation.body)
    _, schemas = models_json_schema(
        [(body, "validation") for body in dict.fromkeys(bodies)], ref_template=REFERENCE
    )
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Agent Infrastructure Platform",
            "version": VERSION,
            "description": "Runs, agents and kill orders of a project.",
        },
        "paths": paths,
        "components": {
            "schemas": _opened({"Problem": PROBLEM, **schemas.get("$defs", {}), **types}),
            "securitySchemes": {
                "key": {"type": "http", "scheme": "bearer", "description": "A key, or a token of an issuer"}
            },
        },
        "security": [{"key": []}],
    }


PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>{title}</title>
<style>
body {{ font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; color-scheme: light dark }}
code, pre {{ font: 14px/1.4 ui-monospace, monospace }} pre {{ overflow: auto }}
summary {{ cursor: pointer; padding: .25rem 0 }} details {{ border-bottom: 1px solid #8884 }}
</style>
<h1>{title} {version}</h1>
<p>{description} Send <code>Authorization: Bearer KEY</code>. For programs: <a href="openapi.json">openapi.json</a>.</p>
{operations}
<h2>Schemas</h2>
{schemas}
</html>
"""
# This policy blocks all scripts and all external resources.
PAGE_HEADERS = {"Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'"}


def page(found: Json) -> str:
    """Render an OpenAPI document as HTML."""
    info = {name: escape(text) for name, text in found["info"].items()}
    operations = (
        _folded(f"{method.upper()} {path}", entry["summary"], _told(entry))
        for path, methods in found["paths"].items()
        for method, entry in methods.items()
    )
    schemas = (
        _folded(name, schema.get("description", ""), _code(schema))
        for name, schema in found["components"]["schemas"].items()
    )
    return PAGE.format(**info, operations="\n".join(operations), schemas="\n".join(schemas))


def _folded(name: str, summary: str, inside: str) -> str:
    title = f"<code>{escape(name)}</code> {escape(summary)}"
    return f"<details><summary>{title}</summary>{inside}</details>"


def _told(entry: Json) -> str:
    lines = [
        f"<li><code>{escape(param['name'])}</code> ({param['in']}) {escape(param['description'])}"
        for param in entry["parameters"]
    ]
    if "requestBody" in entry:
        lines += [f"<li>Body: {_code(body['schema'])}" for body in entry["requestBody"]["content"].values()]
    lines += [
        f"<li>{status}: {escape(answer['description'])}" for status, answer in entry["responses"].items()
    ]
    return f"<ul>{''.join(lines)}</ul>"


def _code(value: Any) -> str:
    return f"<pre>{escape(json.dumps(value, indent=2))}</pre>"
