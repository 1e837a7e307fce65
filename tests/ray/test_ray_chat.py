"""Chat with an agent of a service on the real platform, while gateways are killed and the service gets new code."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from ray_kit import CommandLine, kill9, pids, until
from scripted_server import Say, Stall, scripted

from aip import connect
from aip.actors.clients.registry import RegistryClient
from aip.actors.launch.ray_head import free_port
from aip.actors.records.processes import process_costs
from aip.actors.serving import deployment as serving
from aip.client import Place, Platform, RemotePlatform, remote
from aip.client.chat import error_of
from aip.errors import Killed, NotFound
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

CROWD = 20
HALF, WHOLE = (
    "".join(f"{number} " for number in range(count)) for count in (50, 100)
)  # Of the teller's answer.
AGENTS = """
import asyncio, pathlib
import aip

class Support(aip.LLMAgent):
    instructions = "Version 1"
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, usd: float) -> str:
        return f"paid {usd}"

class Teller(aip.Agent):
    @aip.capability
    async def ask_stream(self, prompt: str):
        for number in range(100):
            while number == 50 and not pathlib.Path(prompt).exists():
                await asyncio.sleep(0.05)
            yield f"{number} "
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: NAME}
chat_approvals: blocking
models:
  writer: {base_url: "URL", model: small}
agents:
  support: {use: "chatters:Support"}
  teller: {use: "chatters:Teller"}
"""


def serve(platform: Platform, folder: Path, name: str, url: str, code: str = AGENTS) -> str:
    (folder / "chatters.py").write_text(code)
    (folder / "plan.yaml").write_text(PLAN.replace("NAME", name).replace("URL", url))
    run = platform.submit(folder / "plan.yaml", {}, update=True)
    list(platform.watch(run))
    return run


def read(platform: Platform, turn: dict[str, Any], after: str = "") -> list[dict[str, Any]]:
    return list(platform.chat.events(turn["conversation"], turn["turn"], after=after))


def text_of(events: list[dict[str, Any]]) -> str:
    return "".join(one.get("text", "") for one in events)


def read_until(events: Iterator[dict[str, Any]], text: str) -> list[dict[str, Any]]:
    heard: list[dict[str, Any]] = []
    while text_of(heard) != text:
        heard.append(next(events))
    return heard


def test_a_conversation_goes_on_across_an_approval_and_new_code_until_it_is_killed(
    platform: Platform, tmp_path: Path
) -> None:
    script = Say("One moment. ", calls=(("refund", {"usd": 80}),)), Say("It is paid."), Stall("Well ")
    with scripted(*script) as model:
        run, chat = serve(platform, tmp_path, "chatting", model.url), platform.chat
        try:
            first = chat.send("Refund it", agent="chatting.support")
            conversation, before = first["conversation"], read(platform, first)
            second = chat.send("Thanks", conversation=conversation)
            serve(platform, tmp_path, "chatting", model.url, AGENTS.replace("Version 1", "Version 2"))
            chat.resume(conversation, [{"id": before[-1]["interrupts"][0]["id"], "approve": True}])
            after = read(platform, first, before[-1]["cursor"])
            assert (text_of(before + after), after[0]["result"]) == ("One moment. It is paid.", "paid 80.0")
            cursor = next(chat.events(conversation, second["turn"]))["cursor"]
            said = [one["content"] for one in model.requests[2]["messages"]]
            assert said == ["Version 2", "Refund it", "One moment. ", "paid 80.0", "It is paid.", "Thanks"]
            platform.kill(f"run/{run}", "a test")
            assert isinstance(error_of(read(platform, second, cursor)[-1]), Killed)
            assert platform.transcripts(run=run)["transcripts"]
            chat.delete(conversation)
            assert not platform.transcripts(run=run)["transcripts"]
            with pytest.raises(NotFound):
                chat.conversation(conversation)
        finally:
            if any(run in order["target"] for order in platform.orders()):
                platform.lift(f"run/{run}")
            platform.cancel(run)


def test_chat_turn_continues_after_the_broker_dies_before_a_tool_call(
    platform: Platform, tmp_path: Path
) -> None:
    """D8, Q2."""
    with scripted(Say("", calls=(("refund", {"usd": 80}),), after_s=2)) as model:
        run = serve(platform, tmp_path, "orphaned", model.url)
        try:
            turn = platform.chat.send("Refund it", agent="orphaned.support")
            broker = pids(platform)["broker"]
            until(lambda: model.requests)
            kill9(broker)
            until(lambda: platform.message(turn["turn"])["state"] == "held")
            platform.chat.delete(turn["conversation"])
        finally:
            platform.cancel(run)


@pytest.mark.nightly
def test_the_owner_chats_though_logname_names_another_account(
    platform: Platform, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with scripted(Say("Good morning.")) as model:
        run = serve(platform, tmp_path, "renamed", model.url)
        try:
            with monkeypatch.context() as changed:
                changed.setenv("LOGNAME", "somebody-else")
                assert "Good morning." in CommandLine(platform.home)("chat", "renamed.support", "Hello")
            (conversation,) = platform.chat.conversations(agent="renamed.support")
            assert conversation["state"] == "done"
        finally:
            platform.cancel(run)


def test_chat_works_with_a_platform_that_cannot_name_its_owner(
    platform: Platform, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def earlier_version(_: RegistryClient) -> str:
        raise NotFound("registry has no method 'owner'")

    monkeypatch.setattr(RegistryClient, "owner", earlier_version)
    with connect(platform.home) as client:
        assert client.chat.conversations() == platform.chat.conversations()


@pytest.mark.apart  # Ray Serve would stay for all later tests.
@pytest.mark.nightly
def test_a_client_has_each_word_once_though_the_gateway_is_killed(
    platform: Platform, home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "AGAIN_S", 240.0)  # Serve replaces a replica slowly on a busy machine.
    run, port = serve(platform, tmp_path, "telling", "http://127.0.0.1:9/v1"), free_port()
    record, key = mint(DEFAULT, Role.OPERATOR, "user:ada", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    serving.up(home, serving.Deployment("aip.gateway.app:replica", ({"host": "127.0.0.1", "port": port},)))
    try:
        with RemotePlatform(Place(f"http://127.0.0.1:{port}", key)) as ada:
            turns = [ada.chat.send(str(tmp_path / "go on"), agent="telling.teller") for _ in range(CROWD)]
            streams = [ada.chat.events(one["conversation"], one["turn"]) for one in turns]
            heard = [read_until(one, HALF) for one in streams]
            (replica,) = until(lambda: [one for one in process_costs(home) if one.role == "serve replica"])
            kill9(replica.pid)
            (tmp_path / "go on").touch()
            for turn, events, rest in zip(turns, heard, streams, strict=True):
                events.extend(rest)
                assert text_of(events) == WHOLE
                assert {one["type"] for one in events} == {"text", "end"}
                assert ada.chat.rename(turn["conversation"], "Numbers")["state"] == "done"
                ada.chat.delete(turn["conversation"])
            assert ada.chat.conversations() == []
    finally:
        serving.down(home)
        platform.cancel(run)


def test_concurrent_turns_are_each_answered_once_whichever_process_is_killed(
    platform: Platform, tmp_path: Path
) -> None:
    """Q14: the kill comes when each reader has text that only the agent's cell holds."""
    run = serve(platform, tmp_path, "crowded", "http://127.0.0.1:9/v1")

    def cells() -> list[int]:
        return [pid for name, pid in pids(platform).items() if name.startswith(f"cell-{pool}-")]

    try:
        for victim in ("cell", f"run-{run}", "broker"):
            go_on = tmp_path / victim
            turns = [platform.chat.send(str(go_on), agent="crowded.teller") for _ in range(CROWD)]
            streams = [platform.chat.events(one["conversation"], one["turn"]) for one in turns]
            heard = [read_until(one, HALF) for one in streams]
            (pool,) = {
                one["address"].partition("@")[2].partition("/")[0]
                for one in platform.agents(run=run)
                if one["address"].startswith("teller@")
            }
            for pid in cells() if victim == "cell" else [pids(platform)[victim]]:
                kill9(pid)
            go_on.touch()
            for turn, events, rest in zip(turns, heard, streams, strict=True):
                events.extend(rest)
                assert (text_of(events), events[-1]["answer"]) == (WHOLE, WHOLE), victim
                assert "reset" not in {one["type"] for one in events}, victim
                (kept,) = platform.chat.conversation(turn["conversation"])["turns"]
                assert (kept["state"], kept["text"]) == ("done", WHOLE), victim
    finally:
        platform.cancel(run)


@pytest.mark.nightly
def test_a_turn_keeps_its_text_when_a_kill_order_ends_it(platform: Platform, tmp_path: Path) -> None:
    run = serve(platform, tmp_path, "silenced", "http://127.0.0.1:9/v1")
    try:
        turn = platform.chat.send(str(tmp_path / "never"), agent="silenced.teller")
        events = platform.chat.events(turn["conversation"], turn["turn"])
        read_until(events, HALF)
        platform.kill(f"run/{run}", "a test")
        (end,) = events
        assert isinstance(error_of(end), Killed)
        assert text_of(read(platform, turn)) == HALF
    finally:
        if any(run in order["target"] for order in platform.orders()):
            platform.lift(f"run/{run}")
        platform.cancel(run)
