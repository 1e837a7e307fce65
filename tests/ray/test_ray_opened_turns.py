"""Q26: reminders appear once and are notified, though every process is killed while they are answered."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from hosts_kit import hosting
from ray_kit import until

import aip
from aip import secret
from aip.base.ids import sender_of
from aip.runtime.partitions import partition_of
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

AGENTS = """
import asyncio
from pathlib import Path

import aip

FOLDER = Path(PLACE)

def ring(name):
    with (FOLDER / "bell").open("a") as bell:
        bell.write(name + "\\n")

class Waker(aip.Agent):
    @aip.capability(durable=True)
    async def ask_stream(self, prompt: str, ctx: aip.Context):
        if prompt == "Wake me":
            await ctx.send(ctx.agent, "Morning", "ask_stream", after=1)
            yield "I will."
            return
        await ctx.effect("ring", lambda: ring(ctx.principal.id))
        (FOLDER / f"rung-{ctx.principal.id[-1]}").touch()
        while not (FOLDER / "go").exists():
            await asyncio.sleep(0.05)
        yield "Get up!"
"""
PLAN = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: inn}\nagents: {waker: {use: 'wakers:Waker'}}\n"
# One person of each of two partitions.
PEOPLE = list({partition_of(sender_of(f"user:app/inn/{n}"), 2): str(n) for n in range(10)}.values())


@pytest.fixture
def receiver() -> Iterator[tuple[str, list[Any]]]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            heard.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(204)
            self.end_headers()

    heard: list[Any] = []
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/", heard
        server.shutdown()


@pytest.mark.parametrize("form", ["ray", pytest.param("embedded", marks=pytest.mark.nightly)])
def test_reminders_appear_once_across_a_kill(tmp_path: Path, form: str, receiver: Any) -> None:
    (url, heard), home, plan = receiver, Home(tmp_path / "home"), tmp_path / "inn" / "plan.yaml"
    plan.parent.mkdir()
    plan.write_text(PLAN)
    plan.with_name("wakers.py").write_text(AGENTS.replace("PLACE", repr(str(tmp_path))))
    home.make()
    secret.keep_in_file("HOOK", "a shared secret of twenty-four bytes", home)
    pusher = {"webhook": {"url": url, "secret": "secret:HOOK"}, "events": ["chat"]}
    settings = {
        "notify": {"receivers": {"pusher": pusher}},
        "limits": {"broker_partitions": 2 if form == "ray" else 1},
    }
    (home.root / "aip.yaml").write_text(json.dumps(settings))
    with hosting(form, home, plan) as host:
        host.start()
        with aip.connect(home) as platform:
            turns = {
                name: platform.as_user(name, app="inn").chat.send("Wake me", agent="inn.waker")
                for name in PEOPLE
            }
            until(lambda: len(list(tmp_path.glob("rung-*"))) == 2)
        host.kill()
        (tmp_path / "go").touch()
        host.start()
        with aip.connect(home) as platform:
            expected = set()
            for name, turn in turns.items():
                chat, conversation = platform.as_user(name, app="inn").chat, turn["conversation"]
                *_, end = chat.events(conversation, f"after:{turn['turn']}")
                expected.add((end["turn"], f"user:app/inn/{name}", conversation))
            until(lambda: all(row["state"] == "done" for row in platform.messages()))
            for name, turn in turns.items():
                shown = platform.as_user(name, app="inn").chat.conversation(turn["conversation"])["messages"]
                assert [message["text"] for message in shown] == ["Wake me", "I will.", "Get up!"]
            until(lambda: len(heard) >= 2)
    assert sorted((tmp_path / "bell").read_text().split()) == sorted(person for _, person, _ in expected)
    assert sorted((e["data"]["id"], e["data"]["person"], e["data"]["conversation"]) for e in heard) == sorted(
        expected
    )
    assert {event["type"] for event in heard} == {"dev.aip.waiting.chat"}
