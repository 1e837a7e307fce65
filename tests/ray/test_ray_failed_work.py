"""Acknowledged work is done, waits, or is before a person, on the real platform (Q2, Q4, Q17, Q19, Q20, K12, K14)."""

# ruff: noqa: F811

from __future__ import annotations

import json
import time
from contextlib import suppress

import pytest
from ray_kit import CommandLine, kill9, pids, until
from starlette.testclient import TestClient
from test_ray_approvals import folder, people  # noqa: F401
from test_ray_notifications import receiver  # noqa: F401
from test_ray_teams import Say, scripted

from aip import secret
from aip.errors import AIPError
from aip.gateway.app import application
from aip.governance.effects.webhook import signatures
from aip.governance.projects import Role

from scripted_server import Status  # isort: skip - `test_ray_teams` has put it on the path

pytestmark = pytest.mark.ray

SECRET = "whsec_YSBzZWNyZXQgb2YgdGhlc2UgdGVzdHMgb25seQ=="
AGENTS = """
import os

import aip


def note(what):
    with open("FOLDER/ledger", "a") as ledger:
        print(what, file=ledger)


class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def book(self, event: dict, ctx: aip.Context) -> None:
        id = event["id"]
        await ctx.step("quote", note, f"quote-{id}")
        await ctx.effect("deposit", note, f"deposit-{id}")
        await ctx.call("models.writer", "chat", {"messages": [{"role": "user", "content": id}]})
        if not os.path.exists("FOLDER/mended"):
            raise aip.errors.UsageError("not mended")
        await ctx.effect("rest", note, f"rest-{id}")
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: NAME}
untrusted: allow
limits: {budget: {per_day: {usd: 10}}}
models:
  writer: {base_url: "URL", model: NAME, retries: 0, prices: {input: 1, output: 2}, max_output_tokens: 100}
agents:
  clerk: {use: "clerks:Clerk"}
triggers:
  orders: {webhook: standard, secret: "secret:ORDERS", agent: clerk}
  queue: {webhook: standard, secret: "secret:ORDERS", agent: clerk, key: one}
  once: {webhook: standard, secret: "secret:ORDERS", agent: clerk, attempts: 1}
  soon: {webhook: standard, secret: "secret:ORDERS", agent: clerk, deadline: 3s}
"""


class Office:
    """A service whose model answers with `status`, and whose work fails until it is mended."""

    def __init__(self, platform, place, gateway=None):
        self.platform, self.place, self.gateway, self.status = platform, place, gateway, 200
        self.name = f"bursar-{abs(hash(place)) % 10**8}"

    def answer(self, request):
        return Say("Yes") if self.status == 200 else Status(self.status)

    def open(self, url):
        secret.keep_in_file("ORDERS", SECRET, self.platform.home)
        (self.place / "clerks.py").write_text(AGENTS.replace("FOLDER", str(self.place)))
        (self.place / "plan.yaml").write_text(PLAN.replace("NAME", self.name).replace("URL", url))
        self.submit()

    def submit(self):
        self.run = self.platform.submit(self.place / "plan.yaml", {}, update=True)
        list(self.platform.watch(self.run))

    def edit(self, file, old, new):
        (self.place / file).write_text((self.place / file).read_text().replace(old, new))
        self.submit()

    def mend(self):
        (self.place / "mended").touch()

    def event(self, id, trigger="orders"):
        at, path = int(time.time()), f"/hooks/{self.name}/{trigger}"
        headers = {
            "webhook-id": id,
            "webhook-timestamp": str(at),
            "webhook-signature": signatures(SECRET, id, at, b"{}"),
        }
        return until(lambda: self.gateway.post(path, content=b"{}", headers=headers).json().get("message"))

    def send(self, id, by=None):
        return (by or self.platform).send(f"{self.name}.clerk/{id}", {"event": {"id": id}})

    def reaches(self, id, *states):
        return until(lambda: (view := self.platform.message(id))["state"] in states and view)

    def meets(self, id, code):
        until(lambda: (self.platform.message(id)["error"] or {}).get("code") == code)

    def failed(self, by=None):
        return [
            (one["cause"], one["count"]) for one in (by or self.platform).failed_messages(agent=self.name)
        ]

    def has_booked_once(self, *ids):
        ledger = self.place / "ledger"
        until(lambda: ledger.exists() and {f"rest-{id}" for id in ids} <= set(ledger.read_text().split()))
        lines = ledger.read_text().split()
        for id in ids:
            assert [one for one in lines if one.endswith(f"-{id}")] == [
                f"{step}-{id}" for step in ("quote", "deposit", "rest")
            ]
        return [one.removeprefix("rest-") for one in lines if one.startswith("rest-")]


@pytest.fixture
def office(platform, tmp_path):
    with TestClient(application(platform.home, mounts=())) as gateway:
        office = Office(platform, tmp_path, gateway)
        with scripted(office.answer) as office.model:
            office.open(office.model.url)
            yield office
            with suppress(AIPError):
                platform.cancel(office.run)
            platform.dismiss_messages(agent=office.name)


def test_events_wait_for_a_key_in_their_order_and_across_a_crash(office):
    office.mend()
    office.status = 401
    first, *_ = [office.event(id, "queue") for id in "abc"]
    once, soon = office.event("x", "once"), office.event("y", "soon")
    office.meets(first, "model.rejected")
    office.reaches(once, "failed")
    office.reaches(soon, "expired")
    kill9(pids(office.platform)["broker"])
    assert office.platform.message(first)["failures"] == 0
    office.status = 200
    assert office.event("a", "queue") == first
    assert office.has_booked_once(*"abc") == list("abc")
    assert sum(count for _, count in office.failed()) == 2


@pytest.mark.nightly
def test_an_answer_before_an_outage_is_paid_for_once(office):
    def prompts():
        return [one["messages"][-1]["content"] for one in office.model.requests]

    ask = '        await ctx.call("models.writer"'
    first = ask + ', "chat", {"messages": [{"role": "user", "content": "draft"}]})\n'
    office.edit("clerks.py", ask, first + ask)
    office.mend()
    office.model.script = [Say("A draft"), Status(503), Status(401), Say("Yes")]
    office.reaches(office.send("a"), "done")
    assert prompts() == ["draft", "a", "a", "a"]


@pytest.mark.nightly
@pytest.mark.parametrize("cause", ["outage", "budget"])
def test_work_that_is_not_durable_does_not_start_again_while_its_cause_lasts(office, cause):
    def starts():
        return (office.place / "ledger").read_text().split().count("quote-a")

    office.mend()
    office.edit("clerks.py", "(durable=True)", "")
    office.edit("clerks.py", 'await ctx.step("quote", note, f"quote-{id}")', 'note(f"quote-{id}")')
    office.edit("clerks.py", 'note, f"rest-{id}"', 'note, f"rest-{id}", key=f"rest-{id}"')
    if cause == "budget":
        office.edit("plan.yaml", "usd: 10", "usd: 0.0001")
    office.status = 503
    id = office.send("a")
    office.reaches(id, "scheduled")
    until(lambda: office.platform.message(id)["error"]["details"].get("is_probe"))
    assert starts() == 2
    office.status = 200
    if cause == "budget":
        office.platform.resume(office.run, {"per_day.usd_micro": 10**7})
    office.reaches(id, "done")
    assert starts() == 3


@pytest.mark.nightly
def test_a_message_waits_for_a_raise_and_for_the_end_of_a_pause(office):
    platform = office.platform
    office.mend()
    office.edit("plan.yaml", "usd: 10", "usd: 0.0001")
    office.meets(poor := office.send("a"), "refused.budget")
    platform.pause(office.run)
    office.meets(office.send("b"), "user.unavailable")
    assert office.model.requests == []
    platform.resume(office.run, {"per_day.usd_micro": 10**7})
    office.has_booked_once(*"ab")
    office.reaches(poor, "done")


def test_failed_events_are_notified_listed_and_retried_with_fixed_code(office, receiver):
    platform, typed = office.platform, CommandLine(office.platform.home)
    settings = platform.home.root / "aip.yaml"
    settings.write_text(settings.read_text().replace('"doubt", "budget"', '"failed"'))
    receiver.status = 204
    ids = [office.reaches(office.event(id), "failed")["message"] for id in "abcd"]
    event = until(
        lambda: [one for one in receiver.heard.get(("/default", 204), ()) if office.name in one["subject"]]
    )[0]
    assert (event["type"], event["data"]["cause"]) == ("dev.aip.waiting.failed", "user.usage")
    assert "not mended" not in json.dumps(event)
    assert ids[3] in typed("approve")
    assert ids[3] in typed("messages", "failed")
    assert office.name not in str(platform.approvals(all=True))
    assert typed.json("messages", "dismiss", ids[3]) == {"dismissed": 1}
    assert office.event("d") == ids[3]
    again = office.reaches(office.event("a"), "failed")["message"]
    assert again != ids[0]

    kill9(pids(platform)["broker"])
    assert office.failed() == [("user.usage", 3)]
    office.edit("clerks.py", "if not os.path.exists", "if os.path.exists")
    done = office.reaches(office.event("a"), "done")["message"]
    typed("messages", "retry", code=2)
    assert typed.json("messages", "retry", "--agent", office.name, "--until", "1h")["retried"] == 0
    assert typed.json("messages", "retry", "--agent", office.name, "--cause", "user")["retried"] == 2
    assert typed.json("messages", "retry", "--agent", office.name)["retried"] == 0
    assert sorted(office.has_booked_once(*"abc")) == list("abc")
    assert (office.event("a"), office.failed()) == (done, [])
    office.reaches(office.event("b"), "done")
    office.has_booked_once(*"abc")


def test_a_member_lists_and_retries_only_their_own_messages(office, people):
    ada, bob = people("ada"), people("bob")
    viewer, admin, stranger = (
        people("val", Role.VIEWER),
        people("eve", Role.ADMIN),
        people("sam", project="apart"),
    )
    of_ada, of_bob = office.send("a", ada.sdk), office.send("b", bob.sdk)
    for id in (of_ada, of_bob):
        office.reaches(id, "failed")
    counts = [
        sum(count for _, count in office.failed(one.sdk)) for one in (ada, bob, viewer, admin, stranger)
    ]
    assert counts == [1, 1, 0, 2, 0]
    seen = bob.http.get("/v1/approvals?all=true&failed=true").text
    assert (of_bob in seen, of_ada in seen) == (True, False)
    assert office.name not in str(bob.sdk.approvals(all=True))
    office.mend()
    assert viewer.http.post("/v1/messages/retry", json={}).status_code == 403
    assert bob.http.post("/v1/messages/retry", json={"person": "user:ada"}).status_code == 400
    assert (bob.sdk.dismiss_messages(of_ada), stranger.sdk.retry_messages()["retried"]) == (0, 0)
    assert bob.sdk.retry_messages(agent=office.name)["retried"] == 1
    assert (office.has_booked_once("b"), office.failed(ada.sdk)) == (["b"], [("user.usage", 1)])
    assert admin.sdk.retry_messages(agent=office.name)["retried"] == 1
    office.has_booked_once(*"ab")
