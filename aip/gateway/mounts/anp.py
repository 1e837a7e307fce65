"""The Agent Network Protocol (ANP) over HTTP.

Anyone can discover the public agents. Agents of other platforms can call those agents, and can add themselves to this
platform's registry of agents.

    route                                     purpose
    GET  /.well-known/agent-descriptions      lists the public agent types of gateway.yaml, in pages
    GET  /anp/TYPE/ad.json                    describes an agent type; needs no key if the type is public
    POST /anp/TYPE                            calls a capability of that type, by JSON-RPC 2.0
    GET  /anp/ad.json, POST /anp              describe and call the registry, as if it were an agent (`REGISTRY`)

`aip.protocols.anp` implements ANP's JSON documents and JSON-RPC. Callers send a key, or sign their requests with a
decentralized identifier (DID; see `signatures.py`). The registry is public if gateway.yaml lists allowed `dids`. An agent that
signs its request is registered under its own DID.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Annotated, Any

import msgspec
from pydantic import BaseModel, ConfigDict, Field
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from ...base.formats.validation import validated
from ...base.ids import ANY
from ...client.api import Operations
from ...client.api.caller import Caller, NotAllowed
from ...errors import AIPError, Denied, NotFound, UnknownCapability, UsageError, plain
from ...governance.projects import QuotaExceeded, Role
from ...governance.projects.project import KeyRefused
from ...identity import proof
from ...identity.did import did_of, method_of
from ...protocols.anp import rpc
from ...protocols.anp.description import (
    DESCRIPTION,
    PATH,
    WELL_KNOWN,
    Json,
    agent_description,
    card_of,
    collection_page,
    place_of,
)
from ..service import Service, allowed, unnamed_agent
from ..session import CallersSession
from ..settings import load
from ..transport.disconnect import while_connected
from ..transport.problem import WrongMethod
from .a2a import place_of as gateway_place
from .mcp import error_response
from .mount import Mount

SCOPE = "anp"
# The rate limit per client address. It lets a crawler read the list of agents and then each agent's description.
DOCUMENTS_PER_S = 5.0
DOCUMENT_S = 60  # How long a client may cache the list of agents or an agent's description.
REGISTRY_NAME = "registry"

_encode = msgspec.json.Encoder(enc_hook=plain).encode


class _Arguments(BaseModel):
    model_config = ConfigDict(extra="forbid")


class Announce(_Arguments):
    """Announce yourself, or your new description. You are found as long as you send heartbeats."""

    description: Annotated[
        dict[str, Any],
        Field(
            description="Your agent description (ANP-07). The methods of an embedded interface are your capabilities."
        ),
    ]


class Heartbeat(_Arguments):
    """Stay announced. Send one in each period that the answer names."""


class Withdraw(_Arguments):
    """Remove yourself."""


class Search(_Arguments):
    """Find agents by capability and words, ranked by words, reputation and liveness."""

    words: Annotated[str, Field(max_length=1_000, description="What the agent should do")] = ""
    capability: Annotated[str, Field(max_length=300, description="Only agents with this capability")] = ""
    limit: Annotated[int, Field(ge=1, le=100, description="The most agents to return")] = 10


METHODS: Mapping[str, type[_Arguments]] = {
    "announce": Announce,
    "heartbeat": Heartbeat,
    "withdraw": Withdraw,
    "search": Search,
}
REGISTRY: Mapping[str, Any] = {
    "doc": "Finds agents, and keeps those that announce themselves.",
    "capabilities": {
        name: {"doc": kind.__doc__, "input": kind.model_json_schema(), "output": {}}
        for name, kind in METHODS.items()
    },
}


class AgentNetwork:
    """The ASGI app that serves ANP."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._has_strangers = bool(load(service.home).dids)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        path = request.scope["path"].rstrip("/")
        caller: Caller | None = getattr(request.state, "caller", None)
        name, _, rest = path.removeprefix(PATH).strip("/").partition("/")
        if name == DESCRIPTION:
            name, rest = "", DESCRIPTION
        is_document = path == WELL_KNOWN or rest == DESCRIPTION
        if rest and not is_document:
            raise NotFound(f"unknown path {path}", hint=f"use {PATH}/TYPE and {PATH}/TYPE/{DESCRIPTION}")
        if request.method not in (("GET", "HEAD") if is_document else ("POST",)):
            raise WrongMethod(request.method, path, ["GET", "HEAD"] if is_document else ["POST"])
        if path == WELL_KNOWN:
            response = self._document(await self._page(request))
        elif is_document:
            response = self._document(await self._description(request, name, caller))
        else:
            assert caller is not None  # Every other path requires authentication.
            response = await self._answer(request, name, caller)
        await response(scope, receive, send)

    # The list of agents, and their descriptions

    async def _page(self, request: Request) -> Json:
        url = gateway_place(request, self._service.configured_url).url
        names = [*await self._service.public_types(), *([""] if self._has_strangers else [])]
        text = request.query_params.get("page", "1")
        if not text.isdecimal() or len(text) > 6:
            raise UsageError(f"the query parameter `page` is not a number: {text[:50]!r}")
        return collection_page(
            url, [(name or REGISTRY_NAME, place_of(url, name)) for name in names], int(text)
        )

    async def _description(self, request: Request, name: str, caller: Caller | None) -> Json:
        place, issuer = gateway_place(request, self._service.configured_url), self._service.issuer
        manifest: Mapping[str, Any] = REGISTRY
        if name:
            types = await (self._service.offered(caller, name) if caller else self._service.public_types())
            if name not in types:
                raise NotFound(f"there is no public agent {name!r}")
            manifest = allowed(caller, types[name]) if caller else types[name].manifest
            key: proof.SigningKey = issuer.key_of_agent(f"{types[name].name}/{ANY}")
        elif caller is None and not self._has_strangers:
            raise KeyRefused("authentication required", hint="send Authorization: Bearer KEY")
        else:
            key = issuer.key
        did, url = did_of(key.public_key()), place.url
        description = agent_description(name or REGISTRY_NAME, manifest, url, place_of(url, name), did)
        # Do not sign a description whose URL came from an unrecognized Host header, since the client controls that header.
        if not place.is_known:
            return description
        created = proof.time_text(issuer.public_time())
        return await asyncio.to_thread(proof.sign, description, key, method_of(did), created=created)

    def _document(self, found: Json) -> Response:
        return Response(_encode(found), 200, {"Cache-Control": f"max-age={DOCUMENT_S}"}, "application/json")

    # JSON-RPC calls

    async def _answer(self, request: Request, name: str, caller: Caller) -> Response:
        """Handle a JSON-RPC call. Errors become JSON-RPC errors, except `NotAllowed` and `QuotaExceeded`, which are raised."""
        called = None
        try:
            called = rpc.read(await request.body())
            work = self._call(caller, name, called) if name else self._ask_registry(caller, called)
            answer = rpc.result(called, await while_connected(request, work))
        except NotAllowed, QuotaExceeded:
            raise
        except AIPError as error:
            answer = rpc.failure(called, error)
        if called is not None and called.id is msgspec.UNSET:
            return Response(status_code=204)
        return Response(_encode(answer), media_type="application/json")

    async def _call(self, caller: Caller, name: str, called: rpc.Request) -> Any:
        caller.may(SCOPE, Role.OPERATOR)
        record = (await self._service.offered(caller, name))[name]
        capability = record.manifest["capabilities"].get(called.method, {})
        arguments = called.arguments(list((capability.get("input") or {}).get("properties", ())))
        target, limit_s = unnamed_agent(caller, record), self._service.limits.call_s
        return await self._service.call(caller, target, called.method, arguments, limit_s, "")

    async def _ask_registry(self, caller: Caller, called: rpc.Request) -> Any:
        caller.may(SCOPE, Role.VIEWER if called.method == "search" else Role.OPERATOR)
        if called.method not in METHODS:
            raise UnknownCapability(
                f"the registry has no method {called.method[:100]!r}", hint=f"it has: {', '.join(METHODS)}"
            )
        kind = METHODS[called.method]
        given = called.arguments(list(kind.model_fields))
        params = validated(kind, given, f"invalid arguments for {called.method}")
        registry, tenant = self._service.cell.registry, caller.project.tenant
        if isinstance(params, Search):
            return await registry.search(params.words, params.capability, params.limit, tenant, caller.person)
        did = caller.person.removeprefix("user:")
        if not did.startswith("did:"):
            raise Denied(
                "the caller has no DID (decentralized identifier), which this registry method requires",
                hint="register the agent by its signed card instead: `aip agents announce`",
            )
        if isinstance(params, Announce):
            card = msgspec.json.encode(card_of(params.description, did))
            return await registry.announce(card, tenant, caller.person, proven=did)
        change = Operations.heartbeat if called.method == "heartbeat" else Operations.withdraw
        return await CallersSession(self._service, caller).perform(change, did)


@asynccontextmanager
async def lifespan(service: Service) -> AsyncIterator[ASGIApp]:
    yield AgentNetwork(service)


ANP = Mount(
    PATH,
    lifespan,
    scopes=(SCOPE,),
    public={
        WELL_KNOWN: DOCUMENTS_PER_S,
        f"{PATH}/{DESCRIPTION}": DOCUMENTS_PER_S,
        f"{PATH}/{{type}}/{DESCRIPTION}": DOCUMENTS_PER_S,
    },
    problem=error_response,
)
