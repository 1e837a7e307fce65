"""`aip.network`: what a program learns of agents and registries on other machines."""

from __future__ import annotations

from pathlib import Path

import pytest
from processes_kit import Echo, processes

from aip.actors.launch.ray_head import free_port
from aip.errors import NotFound, PlatformUnavailable, UsageError
from aip.identity.did import ProofRefused
from aip.network import A2AProtocol, ANPProtocol
from aip.storage.settings import Home


async def test_a_public_agent_is_discovered_and_its_owner_is_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with processes(tmp_path, 1, monkeypatch) as made:
        port, anp = free_port(), ANPProtocol()
        url = f"http://127.0.0.1:{port}"
        async with made.gateway_app(monkeypatch, port) as (app, _):
            with pytest.raises(NotFound, match="no agent card"):
                await anp.discover_agent(url)
            owner = app.state.service.issuer.did
        async with made.gateway_app(monkeypatch, port, public=["echo"]):
            card = await anp.discover_agent(url, owner)
            assert (card["name"], card["supportedInterfaces"][0]["url"]) == ("echo", f"{url}/a2a/echo")
            assert await anp.discover_agent(f"{url}/a2a/echo/") == card
            with pytest.raises(ProofRefused):
                await anp.discover_agent(url, "did:key:z6MkjPuSPgpbpB1iKBFpSSGYWzHd1W8mEAczQadvnDEFYB8k")


async def test_plain_http_on_every_address_is_refused_before_a_platform_starts(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    for start in ANPProtocol(home=home).start_registry, A2AProtocol(Echo().agent_card, home).start_server:
        with pytest.raises(UsageError, match="refuses plain HTTP"):
            await start()
    assert not home.root.exists()


async def test_a_registry_that_does_not_answer_is_an_error_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.client.remote.AGAIN_S", 0.0)
    url = f"http://127.0.0.1:{free_port()}"
    with pytest.raises(PlatformUnavailable, match="no registry answers"):
        async with ANPProtocol(registry_url=url):
            pass
    with pytest.raises(PlatformUnavailable):
        await ANPProtocol().discover_agent(url)
    with pytest.raises(UsageError, match="no registry is named"):
        await ANPProtocol().find_agents("anything")


def test_an_agent_describes_its_class() -> None:
    card = Echo().agent_card
    assert (card.agent, card.name, card.capabilities) == (Echo, "echo", ("echo",))
