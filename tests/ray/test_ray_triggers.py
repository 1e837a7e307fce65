"""Triggers of a service on the real platform: signed webhooks at the gateway, and cron."""

import hmac
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import datetime
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import pytest
from ray_kit import CommandLine, kill9, pids, until
from starlette.testclient import TestClient
from test_ray_payables import EXAMPLE, INVOICE, edit
from test_ray_teams import Say, scripted

from aip import secret
from aip.errors import AIPError
from aip.gateway.app import application
from aip.governance.effects.webhook import signatures

pytestmark = pytest.mark.ray

SECRET = "whsec_YSBzZWNyZXQgb2YgdGhlc2UgdGVzdHMgb25seQ=="
AGENTS = """
import aip

class Desk(aip.Agent):
    @aip.capability
    async def ask(self, prompt: str, ctx: aip.Context) -> list:
        return [prompt, ctx.principal.id, list(await ctx.data_labels())]

    @aip.capability(effect=True)
    def book(self, event: dict, ledger: str) -> None:
        with open(ledger, "a") as file:
            print(event["id"], file=file)

    @aip.capability
    async def spend(self, event: dict, ctx: aip.Context) -> list:
        await ctx.spend(stamps=2)
        return [ctx.principal.kind, *ctx.principal.roles]

    @aip.capability
    async def notes(self, ctx: aip.Context) -> dict:
        offered = (await ctx.call("tools.notes", "aip.describe"))["capabilities"]
        try:
            return await ctx.call("tools.notes", "read")
        except aip.errors.Denied as denied:
            return {"offered": offered, "refusal": denied.message}

    @aip.capability
    async def remind(self, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, "Hi", cron="0 9 * * *", timezone="Asia/Tokyo")
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: hooked}
untrusted: {approvers: [role:approver]}
limits: {budget: {per_person: {per_day: {stamps: 2}}}}
agents:
  desk: {use: "hooked:Desk"}
triggers:
  news: {webhook: standard, secret: "secret:HOOKED", agent: desk, prompt: Read this., events: [news.*]}
  orders: {webhook: standard, secret: "secret:HOOKED", agent: desk, capability: book, with: {ledger: LEDGER}}
  slack: {webhook: slack, secret: "secret:HOOKED", agent: desk, prompt: Reply.}
  stripe: {webhook: stripe, secret: "secret:HOOKED", agent: desk, prompt: Enter this., mode: live}
  mail: {webhook: standard, secret: "secret:HOOKED", agent: desk, capability: spend, role: user, budget: {per_day: {stamps: 4}}}
  post: {cron: "0 9 29 2 *", agent: desk, capability: spend}
  morning: {cron: "0 9 29 2 *", timezone: Asia/Tokyo, agent: desk, prompt: Good morning.}
"""
NOTED = """
apiVersion: aip/v3
kind: Plan
metadata: {name: noted}
tools:
  notes: {url: "NOTES", login: personal, allow: [read]}
agents:
  desk: {use: "hooked:Desk"}
triggers:
  digest: {cron: "0 9 29 2 *", agent: desk, capability: notes}
"""


def serve(platform, folder, plan=PLAN):
    (folder / "hooked.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(plan.replace("LEDGER", str(folder / "ledger")))
    list(platform.watch(run := platform.submit(folder / "plan.yaml", {}, update=True)))
    return run


def deliver(gateway, path, id, data, age_s=0, key=SECRET):
    body, at = json.dumps(data).encode(), int(time.time() - age_s)
    headers = {
        "webhook-id": id,
        "webhook-timestamp": str(at),
        "webhook-signature": signatures(key, id, at, body),
    }
    return gateway.post(f"/hooks/{path}", content=body, headers=headers)


def reached(platform, id, state="done"):
    until(lambda: platform.message(id)["state"] not in {"accepted", "working", "held"} - {state})
    found = platform.message(id)
    assert found["state"] == state, found["error"] or found["answer"]
    return found


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("hooked")


@pytest.fixture(scope="module")
def gateway(running, folder):
    kept, run = secret.keep_in_file("HOOKED", SECRET, running.home), serve(running, folder)
    with TestClient(application(running.home, mounts=())) as client:
        yield client
        running.cancel(run)
        until(lambda: client.post("/hooks/hooked/news").status_code == 404)
    kept.unlink()


def test_an_event_is_one_untrusted_message_however_often_it_comes(running, gateway):
    with ThreadPoolExecutor(8) as threads:
        sent = threads.map(
            lambda n: deliver(gateway, "hooked/news", "e1", {"type": "news.a", "try": n}), range(8)
        )
        (id,) = {one.raise_for_status().json()["message"] for one in sent}
    prompt, person, labels = reached(running, id)["answer"]
    assert (prompt[:10], "news.a" in prompt, person, labels) == (
        "Read this.",
        True,
        "user:webhook/hooked.news",
        ["untrusted"],
    )


def test_a_wrong_old_large_or_unwanted_event_starts_nothing(running, gateway):
    before, data = len(running.messages()), {"type": "news.b"}
    answers = [
        deliver(gateway, "hooked/news", "e2", data, key="another secret, long enough"),
        deliver(gateway, "hooked/news", "e2", data, age_s=400),
        deliver(gateway, "hooked/news", "e2", {**data, "text": "x" * 5 * 2**20}),
        deliver(gateway, "hooked/morning", "e2", data),
        deliver(gateway, "other/hooked/news", "e2", data),
        deliver(gateway, "hooked/news", "e2", {"type": "gossip"}),
    ]
    assert [one.status_code for one in answers] == [403, 403, 413, 404, 404, 200]
    assert len(running.messages()) == before


def test_slack_gets_an_empty_answer_to_a_form_and_its_echo_starts_nothing(running, gateway):
    def post(body):
        at = str(int(time.time()))
        signature = "v0=" + hmac.digest(SECRET.encode(), f"v0:{at}:{body}".encode(), "sha256").hex()
        headers, before = (
            {"x-slack-request-timestamp": at, "x-slack-signature": signature},
            running.messages(),
        )
        answer = gateway.post("/hooks/hooked/slack", content=body, headers=headers).raise_for_status()
        return answer.text and answer.json(), len(running.messages()) - len(before)

    own = {"api_app_id": "A1", "event": {"type": "message", "bot_id": "B1", "app_id": "A1"}}
    assert post(json.dumps(own)) == ({"message": None}, 0)
    assert post("ssl_check=1") == ("", 0)
    assert post(urlencode({"payload": json.dumps({"type": "view_submission"})})) == ("", 1)
    assert post("command=%2Fask&text=Hi") == ("", 1)
    edit = {"type": "message", "subtype": "message_changed", "message": {"user": "UADA", "text": "Hi!"}}
    assert post(json.dumps({"event_id": "Ev2", "event": edit})) == ({"message": None}, 0)


def test_stripe_s_two_events_for_one_change_are_one_message_and_a_test_event_is_none(running, gateway):
    def event(id, invoice="in_1", livemode=True):
        return {"id": id, "type": "invoice.paid", "livemode": livemode, "data": {"object": {"id": invoice}}}

    def post(sent):
        body, at = json.dumps(sent), int(time.time())
        signature = hmac.digest(SECRET.encode(), f"{at}.{body}".encode(), "sha256").hex()
        headers = {"stripe-signature": f"t={at},v1={signature}"}
        answer = gateway.post("/hooks/hooked/stripe", content=body, headers=headers).raise_for_status()
        return answer.json()["message"] or answer.headers["aip-dropped"]

    assert post(event("evt_1")) == post(event("evt_2")) != post(event("evt_3", "in_2"))
    assert post(event("evt_4", livemode=False)) == "mode"
    # Without an object it is kept under its id, as earlier versions kept every event.
    assert post(event("evt_5", invoice="")) == post(event("evt_5", "in_3"))


def test_a_write_for_an_event_waits_for_a_person_and_happens_once_across_a_crash(running, gateway, folder):
    id = deliver(gateway, "hooked/orders", "o1", {}).json()["message"]
    kill9(pids(running)["broker"])
    assert deliver(gateway, "hooked/orders", "o1", {}).json()["message"] == id
    reached(running, id, "held")
    (row,) = [one for one in running.approvals() if id in one["id"]]
    assert row["approvers"] == ["role:approver"]
    running.decide_approval(row["id"])
    reached(running, id)
    assert (folder / "ledger").read_text() == "o1\n"


def test_a_trigger_has_the_role_and_the_budget_of_its_plan(running, gateway):
    def mail(id):
        return deliver(gateway, "hooked/mail", id, {}).json()["message"]

    assert [reached(running, mail(id))["answer"] for id in ("m1", "m2")] == [["trigger", "user"]] * 2
    third = mail("m3")
    assert "the trigger mail has 0 of 4 stamps" in until(lambda: running.message(third)["error"])["message"]
    assert reached(running, running.run_schedule("hooked.post"))["answer"] == ["trigger", "user"]
    second = running.run_schedule("hooked.post")
    assert until(lambda: running.message(second)["error"])["details"]["budget"] == "per_person.per_day.stamps"
    running.cancel_message(second)
    (run,) = [one["run"] for one in running.runs() if one["plan"] == "hooked"]
    CommandLine(running.home)("resume", run, "--budget", "triggers.mail.per_day.stamps=6")
    assert mail("m3") == third
    until(lambda: running.message(third)["state"] == "done")


def test_a_trigger_does_not_wait_for_a_personal_login(running, tmp_path):
    with scripted(lambda request: Say("")) as server:
        run = serve(running, tmp_path, NOTED.replace("NOTES", server.url))
        answer = reached(running, running.run_schedule("noted.digest"))["answer"]
        until(lambda: "works without notes" in CommandLine(running.home)("logs", run))
        running.cancel(run)
    assert (answer["offered"], "cannot log in" in answer["refusal"], server.requests) == ({}, True, [])


def test_cron_sends_a_message_and_an_update_removes_its_schedule(running, gateway, folder):
    id = running.run_schedule("hooked.morning")
    assert reached(running, id)["answer"] == ["Good morning.", "user:cron/hooked.morning", []]
    serve(running, folder, PLAN.partition("  morning")[0].replace("orders:", "sales:"))
    assert "hooked.morning" not in str(running.schedules())
    until(
        lambda: (
            [gateway.post(f"/hooks/hooked/{one}").status_code for one in ("orders", "sales")] == [404, 403]
        )
    )


def test_a_timer_with_cron_is_due_at_its_local_time(running, gateway):
    id = running.call("hooked.desk/a", "remind", {})
    assert datetime.fromtimestamp(running.message(id)["due_at"], ZoneInfo("Asia/Tokyo")).hour == 9
    running.cancel_message(id)


@pytest.mark.nightly
def test_payables_goes_from_a_webhook_delivered_twice_to_one_corrected_payment(running, gateway, tmp_path):
    folder, ledger = shutil.copytree(EXAMPLE, tmp_path / "payables"), tmp_path / "ledger"
    invoice, pays = {**INVOICE, "usd": "800"}, '    """Pay an invoice in full."""\n'
    edit(
        folder / "src/payables/agent.py",
        pays,
        f"{pays}    print(usd, file=open('{ledger}', 'a'), flush=True)\n",
    )
    calls = [("add_invoice", {"invoice": invoice}), ("pay", {"number": "A17", "usd": 8000})]

    def clerk(request):
        results = [one["content"] for one in request["messages"] if one["role"] == "tool"]
        return Say(results[-1]) if len(results) == 2 else Say(calls=(calls[len(results)],))

    with scripted(clerk) as model:
        changes = {
            "http://127.0.0.1:8080/v1": model.url,
            "INVOICES_WEBHOOK": "HOOKED",
            "data: books": "data: hooked",
        }
        for change in changes.items():
            edit(folder / "plan.yaml", *change)
        list(running.watch(run := running.submit(folder / "plan.yaml", {})))
        id = until(lambda: deliver(gateway, "payables/invoices", "i1", invoice).json().get("message"))
        reached(running, id, "held")
        for name, pid in pids(running).items():
            if name == "broker" or name.startswith("cell-"):
                kill9(pid)
        assert deliver(gateway, "payables/invoices", "i1", invoice).json()["message"] == id
        (approval,) = [one["id"] for one in running.approvals() if id in one["id"]]
        running.decide_approval(approval, arguments={"number": "A17", "usd": 800})
        answer = reached(running, id)["answer"]
        running.cancel(run)
    assert (ledger.read_text(), "800" in answer, "paid" in answer) == ("800\n", True, True)


@pytest.mark.nightly
def test_payables_works_under_the_strict_policy_with_its_rules(running, gateway, tmp_path):
    folder, aip = shutil.copytree(EXAMPLE, tmp_path / "payables"), CommandLine(running.home)
    calls = [
        ("search_knowledge", {"query": "discount"}),
        ("load_skill", {"name": "reminders"}),
        # Other tests on this platform spend the business key of A17.
        ("add_invoice", {"invoice": {**INVOICE, "number": "S17"}}),
        ("pay", {"number": "S17", "usd": 80}),
    ]

    def clerk(request):
        results = [one["content"] for one in request["messages"] if one["role"] == "tool"]
        return Say(" ".join(results)) if len(results) == len(calls) else Say(calls=(calls[len(results)],))

    with scripted(clerk) as model, ExitStack() as undo:
        edit(folder / "plan.yaml", "http://127.0.0.1:8080/v1", model.url)
        edit(folder / "plan.yaml", "INVOICES_WEBHOOK", "HOOKED")
        edit(folder / "plan.yaml", "data: books", "data: strict")
        aip("policy", "reload", folder / "rules.yaml")
        undo.callback(aip, "policy", "rollback")
        list(running.watch(run := running.submit(folder / "plan.yaml", {})))
        undo.callback(running.cancel, run)
        until(lambda: deliver(gateway, "payables/invoices", "s1", INVOICE).status_code != 404)
        sent = deliver(gateway, "payables/invoices", "s1", INVOICE)
        assert sent.is_success, sent.text
        id = sent.json()["message"]
        reached(running, id, "held")
        (approval,) = running.approvals(id=id)
        assert approval["approvers"] == ["role:approver", "role:admin"]
        running.decide_approval(approval["id"])
        answer = reached(running, id)["answer"]
        assert ("error" in answer, answer.endswith(" paid")) == (False, True)
        report = aip("schedule", "run", "payables.daily").split()[0]
        assert list(running.watch(report))[-1]["state"] == "succeeded"


@pytest.mark.nightly
def test_cron_trigger_fires_on_schedule(running, gateway, folder):
    before = {one["message"] for one in running.messages()}
    serve(running, folder, PLAN.replace('morning: {cron: "0 9 29 2 *"', 'morning: {cron: "* * * * *"'))
    (id,) = until(lambda: {one["message"] for one in running.messages()} - before)
    assert reached(running, id)["answer"][0] == "Good morning."


@pytest.mark.parametrize(
    ("right", "wrong", "named"),
    [
        ("agent: desk", "agent: dusk", "desk"),
        ("capability: book", "capability: cook", "triggers.orders"),
        (", with: {ledger: LEDGER}", "", "ledger"),
        ('secret: "secret:HOOKED", ', "", "secret"),
        ("Asia/Tokyo", "Tokio", "timezone"),
        ("role: user", "role: admin", "role"),
        ("mode: live", "events: [invoice.payed]", "invoice.paid"),
        ("{per_day: {stamps: 4}}", "{stamps: 4}", "triggers.mail.budget"),
        ("[role:approver]", "[]", "untrusted.approvers"),
        ("timezone: Asia/Tokyo", "events: [a]", "does not go with"),
    ],
)
def test_invalid_trigger_is_refused_at_submission(running, tmp_path, right, wrong, named):
    with pytest.raises(AIPError) as refused:
        serve(running, tmp_path, PLAN.replace(right, wrong, 1))
    assert named in f"{refused.value} {refused.value.details}"
