"""Under `aip/v3`, a call of an outside agent is an effect, so neither a crash nor a retry sends it again."""

import asyncio
import json
import subprocess
from contextlib import contextmanager

import pytest
from sdk_server import serving
from starlette.responses import Response
from warm_python import WARM_PYTHON

import aip
from aip.errors import AIPError, EffectInDoubt
from aip.testing import application

HOST = """
import aip, json, sys
with aip.embed(json.loads(sys.argv[1]), home=sys.argv[2]):
    print("up", flush=True)
    sys.stdin.read()
"""
ONCE = {"capability": "historian.*", "total": {"by": "project"}, "when": "total > 1", "then": "deny"}


@pytest.fixture(autouse=True)
def fresh_application(monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])


def plan_of(url, rules=(), **config):
    return {
        "apiVersion": "aip/v3",
        "metadata": {"name": "help"},
        "agents": {"historian": {"use": url.replace("http", "a2a"), "config": config}},
        "untrusted": "allow",
        "rules": [*rules],
    }


def ask(platform, text):
    return platform.call("help.historian/any", "find_book", {"text": text}, idempotency_key=text)


@contextmanager
def killed_afterwards(plan, home):
    command = [WARM_PYTHON, "-c", HOST, json.dumps(plan), str(home)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as host:
        try:
            assert host.stdout.readline()
            yield aip.connect(home, lazy=True)
        finally:
            host.kill()


async def test_a_call_follows_its_task_after_a_kill_and_counts_once(tmp_path):
    async with serving() as outside:
        plan = plan_of(outside.url, rules=[ONCE])
        with killed_afterwards(plan, tmp_path) as platform:
            id = await asyncio.to_thread(platform.send, "help.historian/any", "hold")
            while not outside.heard:
                await asyncio.sleep(0.02)
            requests = len(outside.headers)
            while len(outside.headers) == requests:  # A poll proves that the task's id is on record.
                await asyncio.sleep(0.02)
        outside.released.set()
        with killed_afterwards(plan, tmp_path) as platform:
            while (sent := await asyncio.to_thread(platform.message, id))["state"] in ("accepted", "working"):
                await asyncio.sleep(0.05)
    assert sent["answer"] == "heard hold"
    assert outside.heard == [("hold", [])]


@pytest.mark.parametrize(("settings", "sent"), [({}, 1), ({"safe": ["find_book"]}, 2)], ids=str)
async def test_a_repeated_call_is_sent_again_only_if_it_is_safe(settings, sent):
    def use():
        with application(plan=plan_of(outside.url, **settings)) as app:
            assert [ask(app.platform, "Emma") for _ in range(2)] == ["heard Emma"] * 2

    async with serving() as outside:
        await asyncio.to_thread(use)
    assert len(outside.heard) == sent


async def test_a_retry_is_in_doubt_unless_the_error_proves_that_nothing_has_begun():
    def use():
        with application(plan=plan_of(outside.url)) as app:
            with pytest.raises(AIPError, match="no such book"):
                ask(app.platform, "fail")
            with pytest.raises(EffectInDoubt):
                ask(app.platform, "fail")
            outside.lost, outside.refusal = 1, Response(status_code=502)
            for _ in range(2):
                with pytest.raises(EffectInDoubt):
                    ask(app.platform, "lost")
            outside.lost, outside.refusal = 1, Response(status_code=401)
            with pytest.raises(AIPError, match="HTTP 401"):
                ask(app.platform, "Emma")
            assert ask(app.platform, "Emma") == "heard Emma"
            outside.lost = 1  # The record answers, also if the agent is gone.
            assert ask(app.platform, "Emma") == "heard Emma"

    async with serving() as outside:
        await asyncio.to_thread(use)
    assert [text for text, _ in outside.heard] == ["fail", "Emma"]
