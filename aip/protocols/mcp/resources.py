"""Exposes agent capabilities as MCP resources and templates, and converts their answers to contents. Does no I/O.

**URIs.** A capability marked with `resource="notes://{name}"` serves every URI that matches the template. If several match, a
fixed URI beats a template, a template with more literal text beats others, and then the first agent by name wins. If two
templates match the same URIs, only the winner is listed.

**Contents.** Nothing is truncated, since a resource is data for a program.

    the agent's answer                     resource contents
    a text                                 text/plain
    bytes                                  an image type if the first bytes show one, else application/octet-stream
    a list of parts (see `untrusted.py`)   one content item for each part
    anything else                          application/json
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
from .listing import PAGE_BYTES_MAX, Manifest, MappedCall, address, offered, page
from .tools import as_base64, mime_in
from .untrusted import RESULT_PARTS_MAX, clean

Contents = TextResourceContents | BlobResourceContents


@dataclass(frozen=True, slots=True)
class _Offer:
    template: UriTemplate
    agent: str
    capability: str
    doc: str
    takes: Mapping[str, Any]  # The schema of the capability's arguments.


class AgentResources:
    """The resources of a set of agents. `manifests` maps each agent's name to its manifest."""

    def __init__(self, manifests: Mapping[str, Manifest]) -> None:
        candidates = []
        for agent, capability in offered(manifests, "resource"):
            spec = manifests[agent]["capabilities"][capability]
            doc = clean(spec.get("doc") or manifests[agent].get("doc") or capability, DOC_CHARS_MAX)
            template, takes = UriTemplate.parse(spec["resource"]), spec.get("input") or {}
            candidates.append(_Offer(template, agent, capability, doc, takes))
        candidates.sort(key=lambda offer: (bool(offer.template.variables), -offer.template.literal_chars))
        offers: dict[str, _Offer] = {}
        for offer in candidates:
            offers.setdefault(offer.template.shape, offer)
        self._whole = {o.template.text: o for o in offers.values() if not o.template.variables}
        self._templates = [offer for offer in offers.values() if offer.template.variables]
        self.resources = [
            Resource(uri=uri, name=o.capability, title=f"{o.agent}.{o.capability}", description=o.doc)
            for uri, o in sorted(self._whole.items())
        ]
        self.templates = [
            ResourceTemplate(
                uri_template=offer.template.text,
                name=offer.capability,
                title=f"{offer.agent}.{offer.capability}",
                description=offer.doc,
            )
            for offer in sorted(self._templates, key=lambda offer: offer.template.text)
        ]

    def page(
        self, cursor: str | None, size_bytes_max: int = PAGE_BYTES_MAX
    ) -> tuple[list[Resource], str | None]:
        return page(self.resources, lambda item: item.uri, cursor, size_bytes_max)

    def templates_page(self, cursor: str | None) -> tuple[list[ResourceTemplate], str | None]:
        return page(self.templates, lambda item: item.uri_template, cursor, PAGE_BYTES_MAX)

    def understand(self, uri: str) -> MappedCall:
        """Return the agent call that reads a URI. Raise `NotFound` if no resource matches."""
        if (fixed := self._whole.get(uri)) is not None:
            return MappedCall(address(fixed.agent), fixed.capability, {})
        for offer in self._templates:
            if (values := offer.template.match(uri)) is not None:
                return MappedCall(address(offer.agent), offer.capability, values)
        raise NotFound(f"no agent has the resource {clean(uri, 200)!r}", hint="list the resources again")

    def takes(self, template: str) -> Mapping[str, Any]:
        """Return the schema of a template's variables. Raise `NotFound` for an unknown template."""
        for offer in self._templates:
            if offer.template.text == template:
                return offer.takes
        raise NotFound(f"no agent has the template {clean(template, 200)!r}", hint="list the templates again")


def contents(uri: str, result: Any) -> list[Contents]:
    """Convert an agent's answer to the contents of the resource at `uri`."""
    parts = result if isinstance(result, list) else [result]
    if 0 < len(parts) <= RESULT_PARTS_MAX:
        items = [item for part in parts if (item := _part(uri, part)) is not None]
        if len(items) == len(parts):
            return items
    match result:
        case str():
            return [TextResourceContents(uri=uri, mime_type="text/plain", text=result)]
        case bytes():
            return [BlobResourceContents(uri=uri, mime_type=_mime_of(result), blob=as_base64(result))]
    text = msgspec.json.encode(result).decode()
    return [TextResourceContents(uri=uri, mime_type="application/json", text=text)]


def _part(uri: str, part: Any) -> Contents | None:
    """Convert one part of an answer to resource contents. Return None if the value is not such a part."""
    match part:
        case {"type": "text", "text": str(text)}:
            return TextResourceContents(uri=uri, mime_type=mime_in(part) or "text/plain", text=text)
        case {"type": "resource", "uri": str(part_uri), "text": str(text)}:
            return TextResourceContents(uri=part_uri, mime_type=mime_in(part), text=text)
        case {"type": "image" | "audio", "mime": str(mime), "data": str() | bytes() as data}:
            return BlobResourceContents(uri=uri, mime_type=mime, blob=as_base64(data))
        case {"type": "blob", "uri": str(part_uri), "data": str() | bytes() as data}:
            return BlobResourceContents(uri=part_uri, mime_type=mime_in(part), blob=as_base64(data))
    return None


def _mime_of(data: bytes) -> str:
    mime = mime_of(data)
    return mime if "/" in mime else "application/octet-stream"
