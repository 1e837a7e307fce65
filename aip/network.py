"""`ANPProtocol` and `A2AProtocol`: publish agents on one node, and discover them from other nodes.

    anp = ANPProtocol()                                       # a registry of agents
    await anp.start_registry(host="0.0.0.0", port=8000)

    a2a = A2AProtocol(agent.agent_card)                       # an agent that others find and call
    await a2a.start_server()

    async with ANPProtocol(registry_url="http://node1:8000") as anp:
        card = await anp.discover_agent("http://node2:8000")

The first two examples open the gateway of this machine's platform, which stays open after the program ends. Callers need a key
(`aip project key`). Beyond loopback, `aip gateway up --cert` must have opened that address, or `AIP_BEHIND_TLS_PROXY=yes` must
say that a proxy ends TLS. Clients are imported lazily, so that a program with only an `Orchestrator` starts quickly.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping
from dataclasses import asdict
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from .agent import AgentCard
from .base.ids import base_type
from .base.system.extras import require
from .base.system.tls import refuse_plain_http, trusting
from .client import Place, connect
from .errors import NotFound, PlatformUnavailable, UsageError
from .orchestrator import located
from .storage.settings import Home

if TYPE_CHECKING:
    from .client.remote import RemotePlatform
    from .results.registry import Announced, FoundAgent

EVERY = "0.0.0.0"  # noqa: S104 - other nodes must be able to reach the gateway
PORT = 8000
READ_S = 10.0

Json = dict[str, Any]


class A2AProtocol:
    """Publishes an agent over A2A. `card` is `agent.agent_card`."""

    def __init__(self, card: AgentCard, home: Home | None = None) -> None:
        self.card = card
        self._home = home

    async def start_server(self, host: str = EVERY, port: int = PORT) -> str:
        """Deploy the agent, publish its card and open the gateway. Returns the agent's URL. Raises `UsageError`."""
        return await asyncio.to_thread(self._start, self._home or Home.find(), host, port)

    def _start(self, home: Home, host: str, port: int) -> str:
        _check_endpoint(home, host, port)
        folder, entry = located(self.card.agent)
        with connect(home, start=True) as platform:
            name = base_type(platform.deploy(folder, entry))
            return f"{_open_gateway(home, host, port, name)}/a2a/{name}"


class ANPProtocol:
    """The agent registry on this machine, or a client of a remote registry.

    Args:
        registry_url: The URL of the other registry's gateway.
        key: An access key of that gateway. Searches and announcements there need one.
    """

    def __init__(self, registry_url: str = "", key: str = "", home: Home | None = None) -> None:
        self._place = Place(registry_url, key)
        self._home = home

    async def start_registry(self, host: str = EVERY, port: int = PORT) -> str:
        """Open the gateway, where agents announce themselves and are discovered. Returns its URL. Raises `UsageError`."""
        return await asyncio.to_thread(self._start, self._home or Home.find(), host, port)

    def _start(self, home: Home, host: str, port: int) -> str:
        _check_endpoint(home, host, port)
        with connect(home, start=True):
            return _open_gateway(home, host, port)

    async def __aenter__(self) -> Self:
        """Raises `PlatformUnavailable` if the registry does not answer."""
        if self._place.url and not await asyncio.to_thread(self._registry.answers):
            raise PlatformUnavailable(f"no registry answers at {self._place.url}")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        if self._place.url:
            self._registry.close()

    @cached_property
    def _registry(self) -> RemotePlatform:
        from .client.remote import RemotePlatform

        if not self._place.url:
            raise UsageError(
                "no registry is named: `registry_url` is missing",
                hint="pass its URL and access key: ANPProtocol(registry_url=…, key=…)",
            )
        return RemotePlatform(self._place)

    async def find_agents(self, words: str = "", capability: str = "", limit: int = 10) -> list[FoundAgent]:
        """Search the registry for agents, best matches first."""
        return await asyncio.to_thread(self._registry.find_agents, words, capability, limit)

    async def announce(self, card: Mapping[str, Any]) -> Announced:
        """Register an agent's signed card. The agent stays discoverable as long as `heartbeat` is called in time."""
        return await asyncio.to_thread(self._registry.announce, card)

    async def heartbeat(self, agent: str) -> Announced:
        """Keep an announced agent alive. `agent` is its DID."""
        return await asyncio.to_thread(self._registry.heartbeat, agent)

    async def discover_agent(self, url: str, owner: str = "") -> Json:
        """Fetch an agent's A2A card from its host, not from the registry. Raises `NotFound` or `ProofRefused`.

        Args:
            url: The agent's URL, or a host's URL, which selects its first public agent.
            owner: The `did:key` of the agent's platform, by which the card must be signed. Without it no signature is checked.
        """
        from .identity.did import keys_of
        from .identity.outside_agents import CARD_BYTES_MAX
        from .identity.proof import read_document, verify_jws
        from .protocols.a2a.card import WELL_KNOWN

        card = read_document(await _read(f"{url.rstrip('/')}{WELL_KNOWN}", CARD_BYTES_MAX), CARD_BYTES_MAX)
        if owner:
            unsigned = {name: value for name, value in card.items() if name != "signatures"}
            signatures = card.get("signatures") or [{}]
            verify_jws(unsigned, signatures[0], keys_of(owner))
        return card


async def _read(url: str, most: int) -> bytes:
    """Download an agent card, stopping once it exceeds `most` bytes. Raises `NotFound` or `PlatformUnavailable`."""
    import httpx2

    from .protocols.a2a.card import VERSION

    data = b""
    try:
        async with (
            httpx2.AsyncClient(verify=trusting(), timeout=READ_S, follow_redirects=False) as http,
            http.stream("GET", url, headers={"A2A-Version": VERSION}) as answer,
        ):
            async for part in answer.aiter_bytes():
                data += part
                if len(data) > most:
                    break
    except (httpx2.HTTPError, httpx2.InvalidURL) as error:
        raise PlatformUnavailable(f"{url} does not answer: {error or type(error).__name__}") from None
    if answer.status_code != 200:
        raise NotFound(
            f"there is no agent card at {url}", hint="the host's owner must publish an agent on its gateway"
        )
    return data


def _open_gateway(home: Home, host: str, port: int, public: str = "") -> str:
    """Add this endpoint, and optionally a public agent type, to the gateway's deployment. Return the gateway's URL."""
    from aip.actors.serving import deployment as serving

    from .gateway.settings import APP, load
    from .gateway.transport.listen import Endpoint

    chosen, endpoint = load(home), Endpoint(host, port)
    former = serving.read(home) or serving.Deployment(APP, ())
    places = {(place["host"], place["port"]): place for place in (asdict(endpoint), *former.places)}
    types = tuple(dict.fromkeys((*former.public, *([public] if public else []))))
    url = chosen.url or (Endpoint(socket.gethostname(), port) if host == EVERY else endpoint).url
    wanted = serving.Deployment(APP, tuple(places.values()), former.replicas, former.serve_port, url, types)
    if wanted != former:
        serving.up(home, wanted)
    return url


def _check_endpoint(home: Home, host: str, port: int) -> None:
    """Raise `UsageError` if this endpoint would be a new one that takes plain HTTP from other machines."""
    require("ray", "the gateway")
    from aip.actors.serving import deployment as serving

    former = serving.read(home)
    if former is None or (host, port) not in [(place["host"], place["port"]) for place in former.places]:
        refuse_plain_http(host)
