"""AIP's agents as resources of an MCP client: their URIs and templates, and their answers as contents. Pure.

**URIs.** A capability that is marked with `resource="notes://{name}"` is read at each URI that fits the template. Where several
fit, a URI without variables comes before templates, the template with more text of its own before others, and then the agent that
is first by name. Of two that always fit together only the one that answers is listed.

**Contents.** Nothing is cut: a resource is data for a program.

    the agent's answer                             contents
    a text                                         text/plain
    bytes                                          a picture by its first bytes, else application/octet-stream
    parts, as an outside server's (`untrusted`)    one for each
    anything else                                  application/json
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from mcp_types import BlobResourceContents, Resource, ResourceTemplate, TextResourceContents

from ...base.formats.uri_template import UriTemplate
from ...errors import NotFound
from ...models.input.model_tools import DOC_CHARS_MAX, mime_of
from .listing import PAGE_BYTES_MAX, Call, Manifest, address, offered, page
from .tools import as_base64, mime_in
from .untrusted import RESULT_PARTS_MAX, clean

Contents = TextResourceContents | BlobResourceContents


@dataclass(frozen=True, slots=True)
class _Offer:
    template: UriTemplate
    agent: str
    capability: str
    doc: str
    takes: Mapping[str, Any]  # The schema of its arguments.


class AgentResources:
    """The resources of some agents. `manifests` has the agents by the names under which they are called."""

    def __init__(self, manifests: Mapping[str, Manifest]) -> None:
        found = []
        for agent, capability in offered(manifests, "resource"):
            said = manifests[agent]["capabilities"][capability]
            doc = clean(said.get("doc") or manifests[agent].get("doc") or capability, DOC_CHARS_MAX)
            template, takes = UriTemplate.parse(said["resource"]), said.get("input") or {}
            found.append(_Offer(template, agent, capability, doc, takes))
        found.sort(key=lambda one: (bool(one.template.variables), -one.template.literal_chars))
        offers: dict[str, _Offer] = {}
        for one in found:
            offers.setdefault(one.template.shape, one)
        self._whole = {one.template.text: one for one in offers.values() if not one.template.variables}
        self._templates = [one for one in offers.values() if one.template.variables]
        self.resources = [
            Resource(uri=uri, name=one.capability, title=f"{one.agent}.{one.capability}", description=one.doc)
            for uri, one in sorted(self._whole.items())
        ]
        self.templates = [
            ResourceTemplate(
                uri_template=one.template.text,
                name=one.capability,
                title=f"{one.agent}.{one.capability}",
                description=one.doc,
            )
            for one in sorted(self._templates, key=lambda one: one.template.text)
        ]

    def page(
        self, cursor: str | None, size_bytes_max: int = PAGE_BYTES_MAX
    ) -> tuple[list[Resource], str | None]:
        return page(self.resources, lambda one: one.uri, cursor, size_bytes_max)

    def templates_page(self, cursor: str | None) -> tuple[list[ResourceTemplate], str | None]:
        return page(self.templates, lambda one: one.uri_template, cursor, PAGE_BYTES_MAX)

    def understand(self, uri: str) -> Call:
        """The call that reads a URI. Raises `NotFound`."""
        if (whole := self._whole.get(uri)) is not None:
            return Call(address(whole.agent), whole.capability, {})
        for one in self._templates:
            if (values := one.template.match(uri)) is not None:
                return Call(address(one.agent), one.capability, values)
        raise NotFound(f"no agent has the resource {clean(uri, 200)!r}", hint="list the resources again")

    def takes(self, template: str) -> Mapping[str, Any]:
        """The schema of a template's variables. Raises `NotFound`."""
        for one in self._templates:
            if one.template.text == template:
                return one.takes
        raise NotFound(f"no agent has the template {clean(template, 200)!r}", hint="list the templates again")


def contents(uri: str, result: Any) -> list[Contents]:
    """An agent's answer as the contents of the resource at `uri`."""
    parts = result if isinstance(result, list) else [result]
    if 0 < len(parts) <= RESULT_PARTS_MAX:
        known = [one for part in parts if (one := _part(uri, part)) is not None]
        if len(known) == len(parts):
            return known
    match result:
        case str():
            return [TextResourceContents(uri=uri, mime_type="text/plain", text=result)]
        case bytes():
            return [BlobResourceContents(uri=uri, mime_type=_mime_of(result), blob=as_base64(result))]
    text = msgspec.json.encode(result).decode()
    return [TextResourceContents(uri=uri, mime_type="application/json", text=text)]


def _part(uri: str, part: Any) -> Contents | None:
    """A part of an answer; None for a value that is no part with contents."""
    match part:
        case {"type": "text", "text": str(text)}:
            return TextResourceContents(uri=uri, mime_type=mime_in(part) or "text/plain", text=text)
        case {"type": "resource", "uri": str(own), "text": str(text)}:
            return TextResourceContents(uri=own, mime_type=mime_in(part), text=text)
        case {"type": "image" | "audio", "mime": str(mime), "data": str() | bytes() as data}:
            return BlobResourceContents(uri=uri, mime_type=mime, blob=as_base64(data))
        case {"type": "blob", "uri": str(own), "data": str() | bytes() as data}:
            return BlobResourceContents(uri=own, mime_type=mime_in(part), blob=as_base64(data))
    return None


def _mime_of(data: bytes) -> str:
    found = mime_of(data)
    return found if "/" in found else "application/octet-stream"
