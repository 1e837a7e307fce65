"""The OpenAPI document of `/v1` (OpenAPI 3.1), and a page that shows it.

An `Operation` is a plain route with its entry in the document beside it, so a request costs no more than without one. The page is
made from the document here, without scripts, and loads nothing.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from http import HTTPStatus
from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import models_json_schema
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from ..storage.settings import VERSION
from .problem import status_of

Json = dict[str, Any]

KEY_PROBLEMS = ("refused.key", "refused.role", "refused.rate")  # Of each request that needs a key.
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
    """A route of `/v1`, described for people and for generators of clients."""

    def __init__(
        self,
        path: str,
        endpoint: Callable[[Request], Awaitable[Response]],
        summary: str,
        *,
        methods: list[str] | None = None,
        body: type[BaseModel] | Mapping[str, Any] | None = None,
        parameters: Sequence[Parameter] = (),
        problems: Sequence[str] = (),
        status: int = 200,
        media_type: str = "application/json",
        needs_key: bool = True,
    ) -> None:
        """Without `methods` it is a POST if it has a `body`, else a GET."""
        super().__init__(path, endpoint, methods=methods or (None if body is None else ["POST"]))
        self.path = self.path_format  # As clients see it, without convertors such as `:path`.
        self.summary = summary
        self.body = body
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

    def entry(self) -> Json:
        path_parameters = (Parameter(name, "", place="path") for name in self.param_convertors)
        entry: Json = {
            "summary": self.summary,
            "parameters": [
                *({**one.entry, "required": True} for one in path_parameters),
                *(one.entry for one in self.parameters),
            ],
            "responses": {str(self.status): _content("The answer", self.media_type, {}), **self._refusals()},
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
                f"{HTTPStatus(status).phrase}: {', '.join(found)}", "application/problem+json", schema
            )
            for status, found in sorted(codes.items())
        } | {"default": _content("Another error", "application/problem+json", schema)}


def _content(description: str, media_type: str, schema: Json) -> Json:
    return {"description": description, "content": {media_type: {"schema": schema}}}


def document(operations: Iterable[Operation], prefix: str) -> Json:
    """The document of the operations below a prefix."""
    paths: Json = {}
    bodies: list[type[BaseModel]] = []
    for one in operations:
        # Starlette adds HEAD to every GET.
        (method,) = (one.methods or set()) - {"HEAD"}
        paths.setdefault(prefix + one.path, {})[method.lower()] = one.entry()
        if isinstance(one.body, type):
            bodies.append(one.body)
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
            "schemas": {"Problem": PROBLEM, **schemas.get("$defs", {})},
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
# No page that includes scripts or anything of another host works under this policy.
PAGE_HEADERS = {"Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'"}


def page(found: Json) -> str:
    """The document as HTML."""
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
        f"<li><code>{escape(one['name'])}</code> ({one['in']}) {escape(one['description'])}"
        for one in entry["parameters"]
    ]
    if "requestBody" in entry:
        lines += [f"<li>Body: {_code(one['schema'])}" for one in entry["requestBody"]["content"].values()]
    lines += [
        f"<li>{status}: {escape(answer['description'])}" for status, answer in entry["responses"].items()
    ]
    return f"<ul>{''.join(lines)}</ul>"


def _code(value: Any) -> str:
    return f"<pre>{escape(json.dumps(value, indent=2))}</pre>"
