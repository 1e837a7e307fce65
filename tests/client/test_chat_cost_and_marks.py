"""A chat on the whole platform: its cost is the ledger's, a cut says so, and its workspace takes any file."""

import json
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from fastapi import FastAPI
from fastapi.testclient import TestClient

sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("models", "compute/sandbox")]
from sandbox_kit import needs_container
from scripted_server import Say, Stall, scripted

import aip
from aip.actors.records.stored_ledger import stored_ledger
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.models.input.chat_history import CUT_MARK
from aip.models.input.window import GAP
from aip.storage.settings import Home
from aip.testing import ScriptedModel, application, tool_call

OUTPUT_TOKENS = 1_000_000


@pytest.fixture(autouse=True)
def no_earlier_tools(monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])


def plan(url, **configs):
    writer = {
        "base_url": url,
        "model": "m",
        "prices": {"input": 1, "output": 2},
        "max_output_tokens": OUTPUT_TOKENS,
    }
    agents = {
        name: {"use": "aip.models:LLMAgent", "config": {"model": "writer", **config}}
        for name, config in configs.items()
    }
    return {"metadata": {"name": "shop"}, "models": {"writer": writer}, "agents": agents}


def say(chat, text, **options):
    turn = chat.send(text, **options)
    return {**turn, **list(chat.events(turn["conversation"], turn["turn"]))[-1]}


def think(request):
    last = request["messages"][-1]
    if last["role"] == "tool":
        return Say(last["content"])
    if tools := request.get("tools"):
        return Say(calls=tuple((tool["function"]["name"], {"prompt": "Sum?"}) for tool in tools))
    return Stall("Once upon") if last["content"] == "Essay" else Say("It is 1", finish="length")


def test_costs_and_truncation_marks_reach_the_clients(tmp_path, monkeypatch):
    def typed(*words):
        return CliRunner().invoke(command_line, words, obj=Session(home=Home.find(tmp_path))).stdout

    lead = {"team": ["member"], "tools": ["clerk.ask"]}
    with (
        scripted(think) as server,
        aip.embed(plan(server.url, lead=lead, member={}, clerk={}), home=tmp_path) as platform,
    ):
        chat = platform.chat
        led = say(chat, "Sum?", agent="shop.lead")
        assert led["answer"].endswith(CUT_MARK)
        assert (led["usage"]["requests"], led["usage"]["usd_micro"]) == (4, 4 * 22)

        turn = chat.send("Essay", agent="shop.clerk")
        for event in chat.events(turn["conversation"], turn["turn"]):
            if event["type"] == "text":
                chat.stop(turn["conversation"])
        while not (stopped := chat.conversation(turn["conversation"])["usage"])["requests"]:
            time.sleep(0.02)
        assert stopped["estimated_requests"] == 1
        assert 0 < stopped["output_tokens"] < OUTPUT_TOKENS
        while not (total := stored_ledger(platform.home).spending.report("", time.time(), 2)["total"])[
            "estimated_usd_micro"
        ]:
            time.sleep(0.02)
        assert total["estimated_usd_micro"] == stopped["usd_micro"]
        assert typed("conversations", "list").count("about $") == 1

        (web := FastAPI()).mount("/aip", aip.routes(home=tmp_path))
        key = json.loads(typed("project", "key", "default", "-o", "json"))["key"]
        with TestClient(web, "http://localhost", headers={"Authorization": f"Bearer {key}"}) as browser:
            for stream in (False, True):
                body = {
                    "model": "shop.clerk",
                    "messages": [{"role": "user", "content": "Sum?"}],
                    "stream": stream,
                }
                assert (
                    '"finish_reason":"length"'
                    in browser.post("/aip/openai/v1/chat/completions", json=body).text
                )

        monkeypatch.setattr("aip.messaging.chat_context.HISTORY_BYTES_MAX", 50)
        say(chat, "And?", conversation=say(chat, "Sum?", agent="shop.clerk")["conversation"])
        assert server.requests[-1]["messages"] == [{"role": "user", "content": GAP + "And?"}]


def test_a_workspace_takes_any_file_and_its_model_the_head_of_a_table():
    needs_container()
    table = "order,usd\n" + "A1,5\n" * 50_000
    files = [
        aip.File("jan.csv", table),
        aip.File("feb.csv", table),
        aip.File("sales.db", bytes(100)),
        aip.File("empty", ""),
    ]
    model = ScriptedModel("writer", *[tool_call("run", command="cd /attachments; echo *"), "Done."] * 3)
    with application(model, plan=plan("http://127.0.0.1:9/v1", analyst={"workspace": True})) as app:
        first = say(app.platform.chat, "Sum?", agent="shop.analyst", files=files)
        say(app.platform.chat, "Newer.", conversation=first["conversation"], files=[aip.File("jan.csv", "1")])
        app.platform.call("shop.analyst/a", "ask", {"prompt": "Sum?", "files": files[2:3]})
    prompt = model.requests[0]["messages"][0]["content"]
    assert len(prompt) < 4_000
    assert "left_out" not in first
    for words in ("order,usd\nA1,5", "50,001 lines", "feb.csv has the same content as jan.csv"):
        assert words in prompt
    listed = [
        json.loads(request["messages"][-1]["content"])["output"].strip() for request in model.requests[1::2]
    ]
    assert listed == [
        "empty feb.csv jan.csv sales.db",
        "empty feb.csv jan (2).csv jan.csv sales.db",
        "sales.db",
    ]
