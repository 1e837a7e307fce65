"""Stranded work in an application: which calls are listed, who learns of them, and what continuing does (Q27, Q28)."""

import itertools
import json
import logging
import runpy
import shutil
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from children_kit import until
from click.testing import CliRunner
from starlette.testclient import TestClient

import aip
from aip import secret
from aip.actors.base.host import EMBEDDED
from aip.actors.records.declarations import Declarations, Kind
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import AIPError, Denied, NotFound, Sleeping, UsageError
from aip.gateway.on_demand import OnDemand
from aip.runtime.guard.restore_record import record_path
from aip.storage.settings import Home

APP = Path(__file__).parent / "stranded_app"
ACTS = list(runpy.run_path(str(APP / "stranded_shop.py"))["ACTS"])
READS = ("read", "nothing")
AGENTS = {"clerk": {"use": "stranded_shop:Clerk"}, "bank": {"use": "stranded_shop:Bank"}}
NEVER = "0 2 29 2 *"
_numbers = itertools.count()


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.heard.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


class Shop(logging.Handler):
    def __init__(self, root):
        super().__init__(logging.WARNING)
        self.data, self.folder, self.home = root / "data", root / "app", Home(root / "home")
        self.warnings, self.heard = [], []

    def emit(self, record):
        self.warnings.append(record.getMessage())

    def plan(self, name, **keys):
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "agents": AGENTS}
        (path := self.folder / f"{name}.yaml").write_text(json.dumps(plan | keys))
        return path

    def ledger(self, order):
        path = self.data / order
        return path.read_text().splitlines() if path.exists() else []

    def open(self, order):
        (self.data / f"{order}.open").touch()

    def call(self, capability, act="effect", end="outage", order="", **options):
        order = order or f"order-{next(_numbers)}"
        with suppress(AIPError):
            self.platform.call(
                f"shop.clerk/{order}", capability, {"order": order, "act": act, "end": end}, **options
            )
        return order

    def calls(self):
        return {row["arguments"]["order"]: row for row in self.platform.stranded_work(kinds=["abandoned"])}

    def settled(self):
        """Return the listed calls once all that were cut off before now have been listed or deleted."""
        last = self.call("plain")
        return until(lambda: last in (calls := self.calls()) and calls)

    def done(self, ended):
        for id in ended["continues"]:
            until(lambda: self.platform.message(id)["ended_at"])  # noqa: B023 - `until` returns before the next round
            assert self.platform.message(id)["error"] is None

    def typed(self, *words, exit_code=0):
        done = CliRunner().invoke(command_line, [*map(str, words)], obj=Session(home=self.home))
        assert done.exit_code == exit_code, done.output
        return done.stderr if exit_code else done.stdout


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    shop = Shop(tmp_path_factory.mktemp("stranded"))
    shutil.copytree(APP, shop.folder)
    shop.data.mkdir()
    shop.home.make()
    server = HTTPServer(("127.0.0.1", 0), Receiver)
    server.heard = shop.heard
    threading.Thread(target=server.serve_forever, daemon=True).start()
    secret.keep_in_file("HOOK", "a shared secret of twenty-four bytes", shop.home)
    hook = {"webhook": {"url": f"http://127.0.0.1:{server.server_port}/", "secret": "secret:HOOK"}}
    receivers = {"staff": hook | {"events": ["failed"], "per_minute": 1_000}}
    (shop.home.root / "aip.yaml").write_text(json.dumps({"notify": {"receivers": receivers}}))
    stamp = {"agent": "clerk", "capability": "stamp", "with": {"order": "scheduled"}}
    shop.plan("inner", tasks={"stamp": stamp})
    shop.plan("nightly", tasks={"stamp": stamp, "inner": {"plan": "inner.yaml"}})
    times = {"cron": NEVER, "timezone": "Asia/Tokyo"}
    trigger = times | {"agent": "clerk", "capability": "stamp_and_pass_on", "with": {"order": "triggered"}}
    plan = shop.plan(
        "shop", schedules={"nightly": times | {"plan": "nightly.yaml"}}, triggers={"tick": trigger}
    )
    logging.getLogger("aip.stranded").addHandler(shop)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("STRANDED_DATA", str(shop.data))
        patch.setattr(sys, "path", [*sys.path])
        patch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
        with aip.embed(plan, home=shop.home.root) as shop.platform:
            yield shop
    logging.getLogger("aip.stranded").removeHandler(shop)
    sys.modules.pop("stranded_shop", None)
    server.shutdown()
    server.server_close()


def kill(shop, prefix):
    host = EMBEDDED[shop.platform.record.platform_id]
    for name in [name for name in host._hosted if name.startswith(prefix)]:
        host.kill_unadopted(name)


@pytest.mark.parametrize("end", ["crash", "outage", "raises"])
@pytest.mark.matrix(first=1)
def test_a_call_is_listed_if_it_has_acted_and_was_cut_off_and_then_goes_on_once(shop, end):
    kinds = (
        ("plain",) if end == "crash" else ("plain", "durable")
    )  # Durable work goes on by itself after a crash.
    cases = {f"{end}-{next(_numbers)}": case for case in itertools.product(kinds, ACTS)}
    with ThreadPoolExecutor(len(cases)) as clients:
        for order, (capability, act) in cases.items():
            clients.submit(shop.call, capability, act, end, order, timeout_s=300)
        # A message or a tell arrives on its own, and must not be cut off too.
        sent = [order for order, (_, act) in cases.items() if act in ("send", "tell")]
        until(lambda: all("reached" in shop.ledger(order) for order in cases))
        until(
            lambda: (
                all("first" in shop.ledger(order) for order in sent) and not shop.platform.messages("working")
            )
        )
        if end == "crash":
            kill(shop, "cell-")
    expected = {order for order, (_, act) in cases.items() if act not in READS and end != "raises"}
    until(lambda: expected <= shop.calls().keys())
    listed = shop.settled()
    assert {cases[order] for order in listed.keys() & cases.keys()} == {cases[order] for order in expected}

    for order in expected:
        shop.open(order)
        shop.done(shop.platform.continue_work(listed[order]["id"]))
        is_update = cases[order][1] == "update"
        paid = [line.split()[0] for line in shop.ledger(order) if line != "reached"]
        assert (cases[order], paid) == (cases[order], ["last"] if is_update else ["first", "last"])
        assert shop.platform.call(f"shop.clerk/{order}", "entries") == is_update
    assert not shop.calls().keys() & cases.keys()


@pytest.mark.parametrize("case", ["crash", "outage", "restored"])
@pytest.mark.matrix(first=1)
def test_under_v3_a_durable_call_goes_on_by_itself_after_a_crash_and_only_then(shop, case):
    name, end = f"newer-{next(_numbers)}", "outage" if case == "outage" else "crash"
    run = shop.platform.submit(shop.plan(name, apiVersion="aip/v3"), {})
    acts = ("effect", "callee", "update") if case == "crash" else ("effect",)
    cases = {f"{name}-{next(_numbers)}": each for each in itertools.product(("plain", "durable"), acts)}

    def call(order):
        capability, act = cases[order]
        arguments = {"order": order, "act": act, "end": end}
        with suppress(AIPError):
            shop.platform.call(f"{name}.clerk/{order}", capability, arguments, timeout_s=300)

    restored = record_path(shop.home)
    try:
        with ThreadPoolExecutor(len(cases)) as clients:
            clients.map(call, cases)
            until(lambda: all("reached" in shop.ledger(order) for order in cases))
            for order in cases:
                shop.open(order)
            if case == "restored":
                restored.write_text(json.dumps({"held_before_s": time.time()}))
            if end == "crash":
                kill(shop, "cell-")
        continued = {order for order, (kind, _) in cases.items() if kind == "durable" and case == "crash"}
        until(lambda: cases.keys() - continued <= shop.calls().keys())
    finally:
        restored.unlink(missing_ok=True)
    until(lambda: all(shop.ledger(order)[-1].startswith("last") for order in continued))
    assert not shop.calls().keys() & continued
    for order, (_, act) in cases.items():
        paid = [line.split()[0] for line in shop.ledger(order) if line != "reached"]
        assert paid == ["first"] * (act != "update") + ["last"] * (order in continued)
    for order in cases.keys() - continued:
        shop.platform.dismiss_work(shop.calls()[order]["id"])
    shop.platform.cancel(run)


@pytest.mark.nightly
def test_a_call_that_has_ended_waits_or_is_repeated_is_not_listed(shop):
    shop.open(ended := "ended")
    shop.call("durable", order=ended)
    with pytest.raises(Sleeping):
        shop.platform.call("shop.clerk/waits", "sleep", {"order": "waits"})
    repeated = {kind: shop.call(kind, idempotency_key=kind) for kind in ("plain", "durable")}
    timed_out = shop.call("durable", end="hangs", timeout_s=5)
    listed = shop.settled()
    assert {ended, "waits"}.isdisjoint(listed)
    assert listed[timed_out]["cause"].startswith("undelivered.")

    for kind, order in repeated.items():
        assert listed[order]["key"] == kind
        shop.open(order)
        shop.call(kind, order=order, idempotency_key=kind)
        assert order not in shop.calls()
        with pytest.raises(NotFound, match="no stranded work"):
            shop.platform.continue_work(listed[order]["id"])


def test_a_failed_run_is_listed_until_it_goes_on_and_its_child_is_not(shop):
    task = {"agent": "clerk", "capability": "settle", "with": {"order": "batch"}, "retry": {"attempts": 1}}
    shop.plan("child", tasks={"settle": task})
    run = shop.platform.submit(shop.plan("parent", tasks={"child": {"plan": "child.yaml"}}), {})
    (row,) = until(lambda: shop.platform.stranded_work(kinds=["failed_run"]))
    assert (row["id"], row["plan"], row["task"]) == (run, "parent", "child")
    assert run in shop.typed("approve")

    shop.platform.continue_work(run)
    until(
        lambda: (
            (rows := shop.platform.stranded_work(kinds=["failed_run"]))
            and rows[0]["since_s"] > row["since_s"]
        )
    )
    shop.open("batch")
    shop.platform.continue_work(run)
    assert shop.platform.stranded_work(kinds=["failed_run"]) == []
    shop.platform.result(run)
    assert shop.ledger("batch") == ["first", "last"]


def test_a_run_that_is_dismissed_or_has_failed_under_an_earlier_release_stays_unlisted(shop, monkeypatch):
    task = {"agent": "clerk", "capability": "settle", "with": {"order": "old"}, "retry": {"attempts": 1}}
    plan, platform = shop.plan("old", tasks={"settle": task}), shop.platform
    dismissed = platform.submit(plan, {})
    until(lambda: platform.stranded_work(kinds=["failed_run"]))
    assert json.loads(shop.typed("stranded", "dismiss", dismissed, "-o", "json"))[0]["action"] == "dismiss"
    with monkeypatch.context() as earlier_release:
        apply = Declarations.apply
        earlier_release.setattr(
            Declarations, "apply", lambda *both: both[1].kind == Kind.RUN_FAILED or apply(*both)
        )
        old = platform.submit(plan, {})
        until(lambda: any(old in text for text in shop.warnings))

    def is_active(run):
        return run in platform.get(platform.orchestrator.status())["active_runs"]

    for run in (dismissed, old):
        until(lambda: not is_active(run))  # noqa: B023 - `until` returns before the next round
        with pytest.raises(AIPError):
            platform._act(
                run, "retry", "ada", task="no-such-task"
            )  # This wakes the run, which then reports its end again.
        until(lambda: not is_active(run))  # noqa: B023
    assert platform.stranded_work(kinds=["failed_run"]) == []


@pytest.mark.parametrize("where", ["run", "child"])
def test_a_run_is_not_continued_if_a_finally_task_would_pay_again(shop, where):
    task = {"agent": "clerk", "capability": "settle", "with": {"order": where}, "retry": {"attempts": 1}}
    fee = {"agent": "bank", "capability": "pay", "with": {"order": f"{where} fee"}}
    plan = shop.plan("closing", tasks={"settle": task}, **{"finally": {"fee": fee}})
    if where == "child":
        plan = shop.plan("outer", tasks={"inner": {"plan": "closing.yaml", "retry": {"attempts": 1}}})
    run = shop.platform.submit(plan, {})
    until(lambda: shop.platform.approvals(all=True, kinds=["failed_run"], id=run))
    with pytest.raises(UsageError, match="`finally` task fee would run again"):
        shop.platform.continue_work(run)
    shop.platform.dismiss_work(run)
    assert shop.ledger(f"{where} fee") == ["first"]


def test_a_run_is_not_continued_if_its_child_is_half_undone(shop):
    fails = {"agent": "clerk", "capability": "settle", "with": {"order": "half"}, "retry": {"attempts": 1}}
    book = {"agent": "bank", "capability": "pay", "with": {"order": "half booked"}, "compensate": fails}
    shop.plan("half", tasks={"book": book, "pay": fails | {"needs": ["book"]}})
    run = shop.platform.submit(shop.plan("whole", tasks={"half": {"plan": "half.yaml"}}), {})
    until(lambda: shop.platform.approvals(all=True, kinds=["failed_run"], id=run))
    with pytest.raises(UsageError, match="could not undo book"):
        shop.platform.continue_work(run)
    shop.platform.dismiss_work(run)


def test_a_compensation_that_fails_is_named_and_the_run_is_not_continued(shop):
    undo = {"agent": "clerk", "capability": "settle", "with": {"order": "undo"}, "retry": {"attempts": 1}}
    book = {"agent": "bank", "capability": "pay", "with": {"order": "booked"}, "compensate": undo}
    plan = shop.plan("saga", tasks={"book": book, "ask": {"needs": ["book"], "gate": {"question": "Go on?"}}})
    run = shop.platform.submit(plan, {})
    until(lambda: shop.platform.run(run)["gates"])
    shop.platform.cancel(run)
    (row,) = until(lambda: shop.platform.stranded_work(kinds=["failed_run"]))
    assert (row["not_undone"], "undo that by hand" in row["question"]) == (["book"], True)
    with pytest.raises(UsageError, match="cannot continue"):
        shop.platform.continue_work(run)
    shop.platform.dismiss_work(run)
    assert shop.ledger("booked") == ["first"]


def test_each_kind_reaches_the_log_the_receivers_the_metric_and_staff(shop):
    platform, order = shop.platform, shop.call("durable", order="told")
    task = {"agent": "clerk", "capability": "settle", "with": {"order": "told-run"}, "retry": {"attempts": 1}}
    run = platform.submit(shop.plan("told", tasks={"settle": task}), {})
    timer = platform.call("shop.clerk/tenant", "set_timer", {"order": "told-timer"})
    (dropped,) = until(lambda: platform.stranded_work(kinds=["dropped"]))
    platform.cancel_message(timer)
    assert (dropped["agent"], dropped["name"], dropped["cause"]) == ("clerk/tenant", "told-timer", "overlap")
    ids = {"abandoned": until(lambda: shop.calls().get(order))["id"], "failed_run": run}
    ids["dropped"] = dropped["id"]

    def heard():
        return {event["data"].get("id"): event["type"].rpartition(".")[2] for event in shop.heard}

    until(lambda: all(heard().get(id) == kind for kind, id in ids.items()))
    assert all(
        sum(f"aip stranded continue {id}" in text for text in shop.warnings) == 1
        for id in (run, ids["abandoned"])
    )
    assert any(dropped["id"] in text for text in shop.warnings)
    assert not any(
        word in json.dumps([shop.heard, shop.warnings]) for word in ("tenant", "told-timer", "outage")
    )
    assert {*ids.values()} <= {row["id"] for row in platform.approvals(failed=True)}
    assert {*ids.values()}.isdisjoint(row["id"] for row in platform.approvals(all=True))
    processes = EMBEDDED[platform.record.platform_id]._hosted.values()
    measures = [measure for hosted in [*processes] for measure in hosted.process.measures()]
    assert {
        measure.label for measure in measures if measure.name == "aip_work_stranded" and measure.value
    } == {*ids}

    staff, customer = platform.as_user(1, app="shop", role="approver"), platform.as_user(2, app="shop")
    assert {*ids.values()} <= {row["id"] for row in staff.stranded_work()}
    assert customer.stranded_work() == []
    for id in ids.values():
        with pytest.raises(Denied):
            customer.dismiss_work(id)
        staff.dismiss_work(id)
    assert {*ids.values()}.isdisjoint(row["id"] for row in platform.stranded_work())
    until(
        lambda: (
            shop.typed("audit", "query", "--kind", "stranded.decided", "-o", "ndjson").count(staff.person)
            >= 3
        )
    )


def test_through_the_gateway_a_call_goes_on_for_its_person_and_others_do_not_see_it(shop):
    def client(person, role):
        made = shop.typed(
            "project", "key", "default", "--for", f"user:{person}", "--role", role, "-o", "json"
        )
        return {"Authorization": f"Bearer {json.loads(made)['key']}"}

    ada, bob, admin, viewer = map(
        client, ("ada", "bob", "cy", "dan"), ("operator", "operator", "admin", "viewer"), strict=False
    )
    with TestClient(OnDemand(shop.home)) as gateway:
        body = {"order": "of-ada", "act": "effect", "end": "outage"}
        assert gateway.post("/v1/agents/shop.clerk/of-ada/durable", json=body, headers=ada).status_code >= 500
        id = until(lambda: shop.calls().get("of-ada"))["id"]

        def sees(headers):
            return bool(gateway.get(f"/v1/approvals?all=true&failed=true&id={id}", headers=headers).json())

        def continues(headers):
            return gateway.post(f"/v1/stranded/{id}", json={"action": "continue"}, headers=headers)

        assert [sees(headers) for headers in (ada, bob, admin, viewer)] == [True, False, True, False]
        assert [continues(headers).status_code for headers in (bob, viewer)] == [404, 403]
        shop.open("of-ada")
        shop.done(continues(admin).json())
    assert shop.ledger("of-ada") == ["first", "reached", "last user:ada"]


def test_a_call_whose_service_has_ended_is_not_continued_in_the_next(shop):
    plan = shop.plan("stall")
    service = shop.platform.submit(plan, {})
    arguments = {"order": "stall", "act": "effect", "end": "outage"}
    with suppress(AIPError):
        shop.platform.call("stall.clerk/a", "plain", arguments, idempotency_key="stall")
    id = until(lambda: shop.calls().get("stall"))["id"]
    shop.platform.cancel(service)
    until(lambda: shop.platform.run(service)["finished_at_s"])
    shop.platform.submit(plan, {})
    assert "has ended" in shop.typed("stranded", "continue", id, exit_code=2)
    assert shop.ledger("stall") == ["first", "reached"]
    shop.open("stall")
    shop.platform.call("stall.clerk/a", "plain", arguments, idempotency_key="stall")
    assert "has ended" in shop.typed("stranded", "continue", shop.calls()["stall"]["id"], exit_code=2)


def test_tasks_child_plans_and_callees_know_the_planned_time_and_messages_do_not(shop):
    before = time.time()
    shop.platform.result(shop.platform.run_schedule("shop.nightly"))
    shop.platform.run_schedule("shop.tick")
    until(lambda: len(shop.ledger("triggered")) == 2)
    (task, child), (callee, message) = shop.ledger("scheduled"), shop.ledger("triggered")
    assert (task, message) == (child, "none")
    for text in (task, callee):
        assert text.endswith("+09:00")
        assert before - 1 <= datetime.fromisoformat(text).timestamp() <= time.time()


@pytest.mark.nightly
@pytest.mark.parametrize("key", ["A17", "ada.lovelace@example.com"])
def test_a_row_is_found_by_each_name_of_its_agent_and_is_in_its_history(shop, key):
    shop.call("plain", order=key)
    row = until(lambda: shop.calls().get(key))
    assert row["agent"] == f"shop.clerk/{key}"
    for agent in ("shop", "clerk", "shop.clerk", f"clerk/{key}", f"shop/{key}", row["agent"]):
        assert row["id"] in [found["id"] for found in shop.platform.stranded_work(agent=agent)], agent
    for agent in ("shop.bank", "other.clerk", "clerk/another", f"bank/{key}"):
        assert row["id"] not in [found["id"] for found in shop.platform.stranded_work(agent=agent)], agent
    history = json.loads(shop.typed("agents", "history", row["agent"], "-o", "json"))
    assert [(found["id"], found["state"]) for found in history] == [(row["id"], "abandoned")]
    assert json.loads(shop.typed("agents", "history", row["agent"], "--until", "1h", "-o", "json")) == []
    shop.platform.dismiss_work(row["id"])


def test_an_erasure_removes_the_calls_of_its_person(shop):
    key = json.loads(shop.typed("project", "key", "default", "--for", "user:eve", "-o", "json"))["key"]
    with TestClient(OnDemand(shop.home), headers={"Authorization": f"Bearer {key}"}) as gateway:
        gateway.post(
            "/v1/agents/shop.clerk/a/plain", json={"order": "of-eve", "act": "update", "end": "outage"}
        )
    until(lambda: "of-eve" in shop.calls())
    shop.typed("erase", "user:eve", "--yes", exit_code=4)  # The person's key is kept.
    assert "of-eve" not in shop.calls()
    assert not any(b"of-eve" in path.read_bytes() for path in (shop.home.state / "steps").iterdir())


def test_gc_keeps_a_half_paid_run_until_it_is_decided(shop):
    platform, order = shop.platform, "half-paid"
    task = {"agent": "clerk", "capability": "settle", "with": {"order": order}}
    shop.plan("payment", tasks={"settle": task})
    run = platform.submit(shop.plan("payroll", tasks={"payment": {"plan": "payment.yaml"}}), {})

    def is_kept():
        platform.get(platform.orchestrator.gc("user:ada", False, 0.001))
        return run in {row["run"] for row in platform.runs()}

    until(lambda: run in {row["id"] for row in platform.stranded_work()})
    assert is_kept()
    shop.open(order)
    platform.continue_work(run)
    until(lambda: not is_kept())
    assert shop.ledger(order) == ["first", "last"]
