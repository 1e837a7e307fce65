"""The platform inside the test's own process: its manners as a guest, its refusals, its routes, and tests on top of it."""

import asyncio
import base64
import gc
import hmac
import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
import weakref
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
from click.testing import CliRunner
from fastapi import FastAPI
from fastapi.testclient import TestClient

import aip
from aip.actors.base.host import EMBEDDED
from aip.actors.ipc import peers
from aip.actors.nodes import agent as node_agent
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.compute.imported_code import ImportedCode
from aip.errors import AgentFailed, Killed, PlanInvalid, Unavailable, UsageError
from aip.gateway import application_routes
from aip.gateway.on_demand import OnDemand
from aip.orchestration.schedules import Schedule
from aip.storage.settings import Home
from aip.testing import ScriptedModel, application, tool_call

sys.path.append(str(Path(__file__).parent / "embedded_app"))
import kiosk

MODEL = {"base_url": "http://127.0.0.1:9/v1", "model": "never-called"}
PLAN = {
    "metadata": {"name": "kiosk"},
    "models": {"writer": MODEL, "twin": MODEL},
    "agents": {"support": kiosk.Support, "clerk": kiosk.Clerk},
}
CLERK = "kiosk.clerk/a"


@pytest.fixture(autouse=True)
def fresh_module(monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])  # Other tests have made some.
    for shared in (kiosk.paid, kiosk.has_begun, kiosk.may_end, kiosk.loops):
        shared.clear()
    yield
    kiosk.may_end.set()


def typed(home, *words, code=0):
    done = CliRunner().invoke(command_line, [*map(str, words)], obj=Session(home=Home.find(home)))
    assert (done.exit_code != 0) == bool(code), done.output
    return done.output if code else done.stdout


def until(condition):
    while not (value := condition()):
        time.sleep(0.05)
    return value


async def test_a_tools_thread_runs_in_a_process_that_has_had_both_kinds_of_test_platform():
    class Starter(aip.Agent):
        @aip.capability
        def start(self) -> None:
            (thread := threading.Thread(target=kiosk.has_begun.set)).start()
            thread.join()

    with application(plan=PLAN):
        async with aip.testing.platform(Starter) as p:
            await p.call("starter/a", "start")
    assert kiosk.has_begun.is_set()


def test_importing_aip_and_calling_embed_start_nothing(tmp_path):
    program = "import aip, sys, threading; aip.embed('plan.yaml'); aip.routes(); "
    program += "print(threading.active_count(), 'ray' in sys.modules)"
    printed = subprocess.check_output(
        [sys.executable, "-c", program], env={**os.environ, "AIP_HOME": str(tmp_path / "home")}
    )
    assert printed.split() == [b"1", b"False"]
    assert not (tmp_path / "home").exists()


async def test_embedding_keeps_process_settings_and_shares_the_applications_objects(tmp_path, caplog):
    def settings():
        loop, root = asyncio.get_running_loop(), logging.getLogger()
        return (
            (loop.get_task_factory(), loop.get_exception_handler(), "call_later" in vars(loop)),
            [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)],
            (
                sys.stdout,
                sys.stderr,
                sys.breakpointhook,
                [*root.handlers],
                root.level,
                logging.Logger.callHandlers,
            ),
            (os.getcwd(), dict(os.environ), gc.get_threshold(), psutil.Process().children()),
        )

    before = settings()
    async with aip.embed(PLAN, home=tmp_path) as platform:
        await platform.call(CLERK, "note", {"text": "hello"})
        with pytest.raises(AgentFailed, match="a bug"):
            await platform.call(CLERK, "fail")
        assert settings() == before
        for log in (caplog.text, typed(tmp_path, "logs", "last")):
            assert "hello" in log
            assert 'raise KeyError("a bug")' in log

        blocked = asyncio.ensure_future(platform.call(CLERK, "block", timeout_s=240))
        await asyncio.to_thread(kiosk.has_begun.wait)
        assert await platform.send("queue/orders", "The broker answers while an agent blocks.")
        kiosk.may_end.set()
        await blocked
    assert kiosk.paid == ["hello"]


@pytest.fixture
def plan_with_endpoint():
    """Yield the plan with a model that keeps its connections open."""
    script = Path(__file__).parents[2] / "scripts" / "src" / "bench_peers" / "loop_endpoint.py"
    with subprocess.Popen(
        [sys.executable, script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as endpoint:
        yield {**PLAN, "models": {"writer": {**MODEL, "base_url": endpoint.stdout.readline().strip()}}}


def use_both_agents(platform):
    platform.call(CLERK, "note", {"text": "hello"}, timeout_s=240)
    assert "done" in platform.call("kiosk.support/a", "ask", {"prompt": "Go."}, timeout_s=240)


def assert_collected(leftovers):
    deadline_s = time.monotonic() + 30
    while leftovers() and time.monotonic() < deadline_s:
        gc.collect()
        time.sleep(0.1)
    assert not leftovers()


def open_files(folder):
    return sorted(file.path for file in psutil.Process().open_files() if file.path.startswith(str(folder)))


def test_a_closed_platform_leaves_no_threads_or_files_behind(tmp_path, plan_with_endpoint):
    threads = set(threading.enumerate())
    for _ in range(2):
        with aip.embed(plan_with_endpoint, home=tmp_path) as platform:
            use_both_agents(platform)
            id = platform.send(CLERK, {}, "subscribe")
            until(lambda: platform.message(id)["state"] == "scheduled")  # noqa: B023
    platform = None  # A client that has called an agent maps the kill fence.
    assert_collected(lambda: [*open_files(tmp_path), *set(threading.enumerate()) - threads])


@pytest.mark.nightly
def test_cells_and_runs_that_end_leave_nothing_behind_and_start_again_without_ray(
    tmp_path, plan_with_endpoint, monkeypatch
):
    def workers():
        return [hosted for name, hosted in host._hosted.copy().items() if name.startswith(("cell-", "run"))]

    def kept():
        return [process.name for reference in processes if (process := reference())]

    searches = []
    monkeypatch.setattr(peers, "by_name", lambda name, *_: searches.append(name))
    (tmp_path / "aip.yaml").write_text("limits: {idle_passivate_s: 1, idle_pool_s: 1, idle_run_s: 1}")
    with aip.embed(plan_with_endpoint, home=tmp_path) as platform:
        (host,) = EMBEDDED.values()
        use_both_agents(platform)
        processes = [weakref.ref(hosted.process) for hosted in workers()]
        assert [host.kill_unadopted(name) for name in kept() if name.startswith("cell-")]
        assert_collected(lambda: [name for name in kept() if name.startswith("cell-")])

        until(lambda: not workers())
        use_both_agents(platform)
        processes += [weakref.ref(hosted.process) for hosted in workers()]
        until(lambda: not workers())
        assert_collected(kept)
        assert not [path for path in open_files(tmp_path) if Path(path).name.startswith("cell-")]
        use_both_agents(platform)
    assert not searches


def test_a_child_process_ends_with_its_cell(tmp_path):
    with aip.embed(PLAN, home=tmp_path) as platform:
        pid = platform.call(CLERK, "start_server", timeout_s=240)
        assert psutil.pid_exists(pid)
        (host,) = EMBEDDED.values()
        assert [host.kill_unadopted(name) for name in host._hosted.copy() if name.startswith("cell-")]
        assert_collected(lambda: psutil.pid_exists(pid))


async def test_a_kill_order_that_a_thread_outlives_is_reported_and_spares_the_application(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(node_agent, "END_GRACE_S", 0.0)
    async with aip.embed(PLAN, home=tmp_path) as platform:
        blocked = asyncio.ensure_future(platform.call(CLERK, "block_a_thread", timeout_s=240))
        await asyncio.to_thread(kiosk.has_begun.wait)
        await asyncio.to_thread(typed, tmp_path, "kill", "platform")
        with pytest.raises(Killed):
            await blocked
        until(lambda: "still runs after a kill order" in caplog.text)
        kiosk.may_end.set()
    assert "cell.outlived_order" in typed(tmp_path, "audit", "query", "--kind", "cell.outlived_order")


@pytest.mark.parametrize(
    ("plan", "error", "text"),
    [
        (kiosk.Clerk, UsageError, "takes a plan"),
        ("missing.yaml", UsageError, "cannot read"),
        ({**PLAN, "agents": {"clerk": object()}}, UsageError, "not plain data"),
        ({**PLAN, "limit": {}}, PlanInvalid, "limit"),
        *(
            (
                {**PLAN, "agents": {"clerk": {"use": kiosk.Clerk, key: value}}},
                Unavailable,
                f"clerk has `{key}",
            )
            for key, value in {"node": "gpu", "resources": {"cpu": 1}}.items()
        ),
    ],
)
def test_a_plan_that_cannot_run_here_is_refused_before_anything_starts(tmp_path, plan, error, text):
    with pytest.raises(error, match=text):
        aip.embed(plan, home=tmp_path).open()
    assert not (tmp_path / "platform").exists()
    assert Home.embedded is None


def test_embed_needs_its_own_data_directory_and_warns_of_a_renamed_service(tmp_path, monkeypatch, caplog):
    monkeypatch.delenv("AIP_HOME", raising=False)
    with pytest.raises(UsageError, match="data directory of this application's own"):
        aip.embed(PLAN).open()
    for name in ("kiosk", "stall"):
        with aip.embed({**PLAN, "metadata": {"name": name}}, home=tmp_path):
            assert ("the service kiosk also runs here" in caplog.text) == (name == "stall")


def test_the_work_of_another_program_is_neither_run_nor_failed(tmp_path):
    (folder := tmp_path / "other").mkdir()
    plan = {
        "apiVersion": "aip/v3",
        "kind": "Plan",
        "metadata": {"name": "other"},
        "agents": {"clerk": {"use": "kiosk:Clerk"}},
    }
    (folder / "plan.yaml").write_text(json.dumps(plan))
    with aip.embed(PLAN, home=tmp_path / "home"), pytest.raises(UsageError, match="already"):
        aip.embed(PLAN, home=tmp_path / "second").open()
    with pytest.raises(Unavailable, match="unfinished work of other code: the plan kiosk"):
        aip.embed(folder / "plan.yaml", home=tmp_path / "home").open()
    for words in (["submit", folder / "plan.yaml"], ["erase", "user:7", "--yes"]):
        assert "is not running" in typed(tmp_path / "home", *words, code=1)


def test_a_schedule_runs_after_releases_in_other_folders(tmp_path):
    head = {"apiVersion": "aip/v3", "kind": "Plan", "agents": {"clerk": {"use": "kiosk:Clerk"}}}
    tasks = {"note": {"agent": "clerk", "capability": "note", "with": {"text": "report"}}}
    for release in range(3):
        (folder := tmp_path / f"release-{release}").mkdir()
        (folder / "version.txt").write_text(str(release))
        (folder / "plan.yaml").write_text(json.dumps({**head, "metadata": {"name": "kiosk"}}))
        (folder / "job.yaml").write_text(json.dumps({**head, "metadata": {"name": "job"}, "tasks": tasks}))
        with aip.embed(folder / "plan.yaml", home=tmp_path / "home") as platform:
            if not release:
                platform.create_schedule(folder / "job.yaml", {}, Schedule("job", "0 9 29 2 *", time.time()))
            platform.result(platform.run_schedule("job"))
    assert kiosk.paid == ["report"] * 3


def test_commands_and_the_console_reach_an_embedded_platform(tmp_path):
    with application(ScriptedModel("writer", tool_call("refund"), "Paid."), plan=PLAN) as app:
        home = app.platform.home
        turn = app.platform.as_user(7, app="shop").chat.send("Refund", agent="kiosk.support")["turn"]
        app.wait_for(turn, "held")
        assert f"embedded:{os.getpid()}" in typed(home, "status")
        key = json.loads(typed(home, "project", "key", "default", "--role", "admin", "-o", "json"))["key"]
        with TestClient(OnDemand(home), headers={"Authorization": f"Bearer {key}"}) as console:
            assert console.get("/v1/status").is_success
            (row,) = console.get("/v1/approvals").json()
        typed(home, "backup", tmp_path / "backup")
        typed(home, "approve", row["id"])
        assert app.wait_for(turn)["answer"]
        typed(home, "audit", "verify")
        for words in ("up", "down", "gateway up"):
            assert "inside an application" in typed(home, *words.split(), code=1)
    assert kiosk.paid == ["7"]


def test_an_application_mounts_chat_and_webhooks(monkeypatch):
    monkeypatch.setenv("HOOK", "whsec_" + base64.b64encode(secret := b"s" * 24).decode())
    trigger = {"webhook": "standard", "secret": "secret:HOOK", "agent": "support", "prompt": "Handle this."}
    model, web = ScriptedModel("writer", "Hello.", "Handled."), FastAPI()
    web.mount("/aip", aip.routes())
    with (
        application(model, plan={**PLAN, "triggers": {"orders": trigger}}) as app,
        TestClient(web) as browser,
    ):
        key = json.loads(typed(app.platform.home, "project", "key", "default", "-o", "json"))["key"]
        bearer, body = {"Authorization": f"Bearer {key}"}, {"text": "Hi", "agent": "kiosk.support"}
        assert browser.post("/aip/v1/chat/turns", json=body).status_code == 401
        assert browser.get("/aip/v1/runs", headers=bearer).status_code == 404
        turn = browser.post("/aip/v1/chat/turns", json=body, headers=bearer).json()
        events = f"/aip/v1/chat/conversations/{turn['conversation']}/turns/{turn['turn']}/events"
        assert "Hello." in browser.get(events, headers=bearer).text

        at = str(int(time.time()))
        signature = base64.b64encode(hmac.digest(secret, f"e1.{at}.{{}}".encode(), "sha256")).decode()
        signed = {"webhook-id": "e1", "webhook-timestamp": at, "webhook-signature": f"v1,{signature}"}
        assert not browser.post("/aip/hooks/kiosk/orders", content="[]", headers=signed).is_success
        assert browser.post("/aip/hooks/kiosk/orders", content="{}", headers=signed).is_success
        until(lambda: len(model.requests) == 2)


def test_mounted_routes_leave_the_applications_logging_alone(tmp_path, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "uvicorn.access")
    access, own = logging.getLogger("uvicorn.access"), logging.FileHandler(tmp_path / "app.log", "w")
    monkeypatch.setattr(access, "handlers", [own])
    (web := FastAPI()).mount("/aip", aip.routes())
    with application(ScriptedModel("writer"), plan=PLAN), TestClient(web) as browser:
        assert browser.post("/aip/v1/chat/turns", json={}).status_code == 401
    access.info("a request of the application")
    own.close()
    assert (tmp_path / "app.log").read_text() == "a request of the application\n"


def test_a_module_that_hides_the_one_beside_the_plan_is_refused(tmp_path, monkeypatch):
    text = "import aip\nclass Clerk(aip.Agent):\n    @aip.capability\n    def file(self) -> None: ...\n"
    for folder in "application", "plan":
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "hidden_clerks.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path / "application")
    code, own = ImportedCode(tmp_path / "plan", "", tmp_path), tmp_path / "plan" / "hidden_clerks.py"
    code.load("hidden_clerks:Clerk")  # An installed copy of the same code is no mistake.
    own.write_text(f"{text}class Teller(aip.Agent): ...\n")
    with pytest.raises(aip.errors.PlanInvalid, match="beside the plan; rename one"):
        code.load("hidden_clerks:Teller")
    plan = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: office}\nagents: {clerk: {use: 'hidden_clerks:Clerk'}}"
    own.with_name("plan.yaml").write_text(plan)
    with pytest.raises(aip.errors.PlanInvalid, match="beside the plan; rename one"):
        aip.embed(own.with_name("plan.yaml"), home=tmp_path / "home").__enter__()


def test_mounted_routes_look_for_the_applications_own_platform_once(tmp_path, monkeypatch):
    monkeypatch.setattr(application_routes, "find", find := Mock(wraps=application_routes.find))
    with TestClient(web := FastAPI()) as browser:
        web.mount("", aip.routes(tmp_path))
        for _ in range(2):  # The second platform must not be taken for the first.
            find.reset_mock()
            with aip.embed(PLAN, home=tmp_path):
                key = json.loads(typed(tmp_path, "project", "key", "default", "-o", "json"))["key"]
                bearer = {"Authorization": f"Bearer {key}"}
                for _ in range(3):
                    assert browser.get("/v1/chat/conversations", headers=bearer).status_code == 200
            assert find.call_count == 1
        away = browser.get("/v1/chat/conversations", headers=bearer)
        assert (away.status_code, away.json()["detail"]) == (503, "the agents are not available")


def test_a_test_skips_time_and_takes_over_the_applications_clients(tmp_path):
    own_client, began_s = aip.connect(tmp_path / "real", lazy=True), time.time()
    model = ScriptedModel("writer", tool_call("refund"), "It was not approved.")
    with own_client, application(model, plan=PLAN) as app, aip.embed("its own.yaml", home=tmp_path / "real"):
        timer, subscription = (
            own_client.call(CLERK, "remind"),
            own_client.send("kiosk.clerk/b", {}, "subscribe"),
        )
        turn = own_client.chat.send("Refund", agent="kiosk.support")["turn"]
        app.wait_for(subscription, "scheduled")
        app.wait_for(turn, "held")
        app.skip("3d")
        app.wait_for(timer)
        assert kiosk.paid == ["month 0", "reminder"]
        app.skip("5d")
        assert "not approved" in str(app.wait_for(turn)["answer"])
        app.skip("22d")
        until(lambda: "month 1" in kiosk.paid)
        app.wait_for(subscription, "scheduled")
        app.skip("30d")
        app.wait_for(subscription)
    assert kiosk.paid == ["month 0", "reminder", "month 1"]
    assert time.time() < began_s + 86_400
    assert not (tmp_path / "real").exists()
