"""Builds the documents that ANP uses to discover and describe agents. Does no I/O.

    function            result
    collection_page     one page of the list of a host's public agents (ANP-08)
    agent_description   one agent's description, with a JSON-RPC method for each capability (ANP-07, OpenRPC 1.3.2)
    card_of             an external agent's description, converted to an entry of AIP's agent registry

Each JSON-RPC method has the fields `description` and `result`, because the Python package `anp` 1.0.7 requires them. Arguments
are passed by name, and shared schemas are in `components`. Streaming capabilities are left out, since a JSON-RPC call has only
one answer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...errors import InvalidPayload
from ...identity.card import Card
from ...models.input.model_tools import DOC_CHARS_MAX, cut

PATH, WELL_KNOWN = "/anp", "/.well-known/agent-descriptions"
DESCRIPTION = "ad.json"
VERSION = "1.0.0"  # `protocolVersion` of descriptions in ANP-07 1.2.
OPENRPC = "1.3.2"
PAGE_ITEMS = 100
METHODS_MAX = 1_000  # The maximum number of methods in an external agent's description.
_CONTEXT = {
    "@vocab": "https://schema.org/",
    "did": "https://w3id.org/did#",
    "ad": "https://agent-network-protocol.com/ad#",
}

Json = dict[str, Any]


def place_of(url: str, name: str) -> str:
    """Return the JSON-RPC URL of the agent type `name`, below the gateway's `url`. An empty `name` gives the registry's URL."""
    return f"{url}{PATH}/{name}" if name else f"{url}{PATH}"


def collection_page(url: str, agents: Sequence[tuple[str, str]], page: int) -> Json:
    """Return one page of the `agents`, given as (name, URL) pairs. Raise `InvalidPayload` if there is no such page."""
    last = max(1, -(-len(agents) // PAGE_ITEMS))
    if not 1 <= page <= last:
        raise InvalidPayload(f"there is no page {page}", hint=f"ask for a page from 1 to {last}")
    collection: Json = {
        "@context": _CONTEXT,
        "@type": "CollectionPage",
        "url": f"{url}{WELL_KNOWN}" + (f"?page={page}" if page > 1 else ""),
        "items": [
            {"@type": "ad:AgentDescription", "name": name, "@id": f"{place}/{DESCRIPTION}"}
            for name, place in agents[(page - 1) * PAGE_ITEMS : page * PAGE_ITEMS]
        ],
    }
    return collection if page == last else {**collection, "next": f"{url}{WELL_KNOWN}?page={page + 1}"}


def agent_description(name: str, manifest: Mapping[str, Any], url: str, place: str, did: str) -> Json:
    """Build an agent's ANP description from its manifest. `url` is the gateway's URL, and `place` is the agent's JSON-RPC URL."""
    about = _text(manifest.get("doc"), name)
    return {
        "protocolType": "ANP",
        "protocolVersion": VERSION,
        "type": "AgentDescription",
        "url": f"{place}/{DESCRIPTION}",
        "name": name,
        "did": did,
        "owner": {"type": "Organization", "name": url.partition("://")[2], "url": url},
        "description": about,
        "securityDefinitions": {"didwba_sc": {"scheme": "didwba", "in": "header", "name": "Authorization"}},
        "security": "didwba_sc",
        "interfaces": [
            {
                "type": "StructuredInterface",
                "protocol": "openrpc",
                "version": OPENRPC,
                "description": f"What {name} can do, as methods of JSON-RPC 2.0",
                "content": openrpc(name, about, manifest["capabilities"], place),
            }
        ],
    }


def openrpc(name: str, about: str, capabilities: Mapping[str, Any], place: str) -> Json:
    shared: Json = {}
    return {
        "openrpc": OPENRPC,
        "info": {
            "title": name,
            "version": "1",
            "description": about,
            "x-anp-protocol-type": "ANP",
            "x-anp-protocol-version": VERSION,
        },
        "servers": [{"name": name, "url": place}],
        "security": [{"didwba": []}],
        "methods": [
            _method(method, spec, shared)
            for method, spec in sorted(capabilities.items())
            if spec.get("kind") != "stream"
        ],
        "components": {
            "securitySchemes": {"didwba": {"type": "http", "scheme": "bearer", "bearerFormat": "DID-WBA"}},
            "schemas": shared,
        },
    }


def _method(name: str, said: Mapping[str, Any], shared: Json) -> Json:
    about = _text(said.get("doc"), name)
    takes, gives = (_hoisted(said.get(part) or {}, name, shared) for part in ("input", "output"))
    required = takes.get("required", ())
    return {
        "name": name,
        "summary": about.partition("\n")[0],
        "description": about,
        "paramStructure": "by-name",
        "params": [
            {
                "name": parameter,
                "description": _text(schema.get("description"), parameter),
                "required": parameter in required,
                "schema": schema,
            }
            for parameter, schema in takes.get("properties", {}).items()
        ],
        "result": {"name": "answer", "schema": gives},
    }


def _hoisted(schema: Any, method: str, shared: Json) -> Any:
    """Return the schema with its `$defs` moved to `shared`, prefixed with the method's name, and its references updated."""
    if isinstance(schema, list):
        return [_hoisted(item, method, shared) for item in schema]
    if not isinstance(schema, Mapping):
        return schema
    for name, definition in schema.get("$defs", {}).items():
        shared[f"{method}.{name}"] = _hoisted(definition, method, shared)
    result = {key: _hoisted(value, method, shared) for key, value in schema.items() if key != "$defs"}
    if isinstance(reference := result.get("$ref"), str):
        result["$ref"] = reference.replace("#/$defs/", f"#/components/schemas/{method}.")
    return result


def _text(doc: object, name: str) -> str:
    return cut(str(doc or name), DOC_CHARS_MAX)


def card_of(description: Mapping[str, Any], did: str) -> Card:
    """Convert an external agent's description to a registry card. The methods of its embedded interfaces become capabilities.

    Raises `InvalidPayload` if the description is invalid.
    """
    name, about = description.get("name"), description.get("description", "")
    if not isinstance(name, str) or not name or not isinstance(about, str):
        raise InvalidPayload("an agent description must have a name", hint="see ANP-07")
    if description.get("did", did) != did:
        raise InvalidPayload(f"the description is for {str(description['did'])[:200]}, but {did} sent it")
    url = description.get("url")
    interfaces = description.get("interfaces", [])
    methods = [
        method
        for interface in (interfaces if isinstance(interfaces, list) else [])
        if isinstance(interface, dict) and isinstance(interface.get("content"), dict)
        for method in interface["content"].get("methods") or ()
        if isinstance(method, dict) and isinstance(method.get("name"), str)
    ]
    if len(methods) > METHODS_MAX:
        raise InvalidPayload(f"the description has too many methods: the limit is {METHODS_MAX}")
    return Card(
        id=did,
        address=name,
        description=about,
        owner=did,
        capabilities={m["name"]: {"doc": str(m.get("description", ""))} for m in methods},
        endpoints={"anp": url} if isinstance(url, str) else {},
    )
