"""K14: what waits for people reaches a receiver that was down, across kill -9."""

# ruff: noqa: F811

from __future__ import annotations

import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from ray_kit import kill9, pids, until
from test_ray_approvals import people  # noqa: F401

from aip import secret
from aip.errors import AIPError

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

AGENTS = """
import aip

class Bursar(aip.Agent):
    @aip.capability(approval=aip.Approval("role:operator"))
    def grant(self, to: str) -> None: ...

    @aip.capability(durable=True)
    async def confide(self, ctx: aip.Context) -> None:
        await ctx.data_labels("pii")
        await ctx.call_own("grant", {"to": "PRIVATE"})

    @aip.capability(effect=True)
    def lose(self, to: str) -> None:
        raise TimeoutError(to)

    @aip.capability(cost={"tokens": 8})
    def spend(self) -> None: ...
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    (folder := tmp_path_factory.mktemp("bursars")).joinpath("bursars.py").write_text(AGENTS)
    return folder


@pytest.fixture
def receiver(home):
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            event, status = json.loads(self.rfile.read(int(self.headers["content-length"]))), server.status
            if "bursar" in event["subject"]:
                server.heard.setdefault((self.path, status), []).append(event)
            server.asked += 1
            self.send_response(status)
            self.end_headers()

    server = HTTPServer(("127.0.0.1", 0), Handler)
    server.heard, server.status, server.asked = {}, 503, 0
    threading.Thread(target=server.serve_forever, daemon=True).start()
    secret.keep_in_file("NOTIFY_HOOK", "a shared secret of twenty-four bytes", home)
    receivers = {
        name: {
            "webhook": {
                "url": f"http://127.0.0.1:{server.server_port}/{name}",
                "secret": "secret:NOTIFY_HOOK",
            },
            "events": ["approval", "doubt", "budget"],
            "project": name,
            "per_minute": 1_000,
            "arguments": True,
        }
        for name in ("default", "elsewhere")
    }
    file = home.root / "aip.yaml"
    before = file.read_text() if file.exists() else ""
    file.write_text(f"{before}\nnotify: {json.dumps({'receivers': receivers})}\n")
    yield server
    file.write_text(before)
    server.shutdown()
    server.server_close()


def test_approvals_doubts_and_budgets_are_notified_once(running, folder, receiver, people):
    def submit(name, **more):
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, **more}
        (folder / "plan.yaml").write_text(
            json.dumps({**plan, "agents": {"bursar": {"use": "bursars:Bursar"}}})
        )
        list(running.watch(run := running.submit(folder / "plan.yaml", {})))
        return run

    def call(key, capability, **arguments):
        with suppress(AIPError):
            ada.call(f"bursary.bursar/{key}", capability, arguments)

    def heard():
        return receiver.heard.get(("/default", 204), [])

    ada, task = people("ada@example.org").sdk, {"agent": "bursar", "capability": "grant"}
    tasks = {
        "open": {**task, "with": {"to": "run"}},
        "closed": {**task, "with": {"to": "PRIVATE"}, "labels": {"data": "pii"}},
        "gate": {"gate": {"question": "PRIVATE?"}},
    }
    runs = [
        submit("bursary", limits={"budget": {"tokens": 5}}),
        submit("bursar-run", tasks=tasks),
        submit("bursar-poor", limits={"budget": {"tokens": 5}}, tasks={"a": {**task, "capability": "spend"}}),
    ]
    call("a", "grant", to="message")
    call("b", "lose", to="PRIVATE")
    call("c", "confide")
    call("d", "spend")
    until(lambda: receiver.asked)
    kill9(pids(running)["broker"])
    kill9(sender := pids(running)["kill"])
    until(
        lambda: pids(running).get("kill") not in (None, sender)
    )  # Its last request has been refused by then.
    receiver.status = 204
    until(lambda: len(heard()) >= 8)
    call("e", "grant", to="later")
    until(lambda: len(heard()) >= 9)
    kill9(pids(running)["kill"])
    call("f", "grant", to="last")
    until(lambda: "last" in heard()[-1]["data"].get("arguments", ""))
    events = [one for one in heard() if "later" not in one["data"].get("arguments", "")]  # It may come twice.
    assert sorted(one["type"].rpartition(".")[2] for one in events) == ["approval"] * 6 + ["budget"] * 2 + [
        "doubt"
    ]
    assert sum("arguments" in one["data"] for one in events) == 3
    assert events[-1]["data"]["requested_by"] == "user:ada@example.org"
    assert "PRIVATE" not in json.dumps(events)
    assert {path for path, _ in receiver.heard} == {"/default"}
    for run in runs:
        running.cancel(run)
