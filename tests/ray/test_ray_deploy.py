"""Deployment through a gateway with a deploy key: code, dependencies, schedules and secrets (semantics R14)."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from ray_kit import kill9, pids, until

from aip.actors.launch.ray_head import free_port
from aip.actors.serving import deployment as serving
from aip.cli import main
from aip.cli.framework.session import Session
from aip.client import Place, Platform, RemotePlatform
from aip.client.deployment.build import prepare
from aip.errors import AIPError, Denied, PlanInvalid
from aip.governance.audit import log_path, read
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

AGENT = """import os
import aip
{top}
class Clerk(aip.Agent):
    async def on_start(self, ctx):
        ctx.log.info("in %s", ctx.data_dir)
        {start}
        await ctx.checkpoint(1)

    @aip.capability
    async def version(self) -> str:
        return str({version})

    @aip.capability(durable=True)
    async def ask(self, prompt: str, ctx: aip.Context) -> str:
        return await ctx.step("echo", str, prompt) + await self.version()
"""
HEAD = "apiVersion: aip/v3\nkind: Plan\nagents: {clerk: {use: 'books.agent:Clerk', data: books}}\n"
JOB = "metadata: {name: job}\ntasks: {v: {agent: clerk, capability: version}}\noutputs: {v: '${{ tasks.v.output }}'}"
YEARLY = "schedules: {yearly: {plan: job.yaml, cron: '0 0 1 1 *'}}"

Connect = Callable[..., RemotePlatform]


def project(
    folder: Path,
    name: str,
    version: str,
    *,
    start: str = "",
    top: str = "",
    more: str = "",
    needs: str = "click",
) -> Path:
    (folder / "src/books").mkdir(parents=True, exist_ok=True)
    (folder / "src/books/agent.py").write_text(AGENT.format(version=version, start=start, top=top))
    (folder / "pyproject.toml").write_text(f"[project]\ndependencies = [{needs!r}]")
    (folder / "job.yaml").write_text(HEAD + JOB)
    (folder / "plan.yaml").write_text(f"{HEAD}metadata: {{name: {name}}}\n{more}")
    return folder / "plan.yaml"


@pytest.fixture(scope="module")
def connect(running: Platform, home: Home) -> Iterator[Connect]:
    def owner(*words: str) -> dict[str, str]:
        done = CliRunner().invoke(
            main.aip, ["project", *words, "-o", "json"], obj=Session(), env={"AIP_HOME": str(home.root)}
        )
        return json.loads(done.stdout)

    def client(*words: str) -> RemotePlatform:
        place = Place(f"http://127.0.0.1:{port}", owner("key", *words)["key"])
        return stack.enter_context(closing(RemotePlatform(place)))

    owner("create", "shop")
    port = free_port()
    serving.up(home, serving.Deployment("aip.gateway.app:replica", ({"host": "127.0.0.1", "port": port},)))
    with ExitStack() as stack:
        yield client
    serving.down(home)


def test_no_role_deploys_trusted_code_or_schedules(connect: Connect, tmp_path: Path) -> None:
    with pytest.raises(PlanInvalid) as refused:
        connect("default", "--role", "admin").submit(
            project(tmp_path, "no", "1", more=YEARLY), {}, update=True
        )
    assert [one["code"] for one in refused.value.details["problems"]] == ["plan.guest"] * 2


@pytest.mark.nightly
def test_the_code_of_a_denied_update_is_not_tried(running: Platform, home: Home, tmp_path: Path) -> None:
    mark = home.data("", "books") / "started"

    def update(person: str, version: str) -> str:
        start = f"(ctx.data_dir / 'started').write_text({version!r})"
        plan = project(tmp_path, "owned", version, start=start)
        spec = prepare(home, plan.read_bytes(), str(plan), tmp_path, {}, by=person)
        # No client sends both options yet: only a deploy key has its code tried, and it may update any service.
        return running.get(running.orchestrator.update(spec, of_others=False, preflight=True))

    run = update("user:ada", "1")
    with pytest.raises(Denied, match="belongs to user:ada"):
        update("user:bob", "2")
    assert mark.read_text() == "1"
    assert update("user:ada", "3") == run
    assert mark.read_text() == "3"
    running.cancel(run)


def test_a_broken_version_leaves_the_old_one_serving(
    connect: Connect, home: Home, tmp_path: Path, thorough: bool
) -> None:
    ci = connect("shop", "--deploy")
    with pytest.raises(PlanInvalid, match=r"src/books/agent.py:7.*ZeroDivisionError"):
        ci.submit(project(tmp_path, "desk", "0", start="1 / 0"), {}, update=True)
    assert not [run for run in ci.runs() if run["plan"] == "desk"]
    run = ci.submit(project(tmp_path, "desk", "1"), {}, update=True)
    model = "models: {m: {base_url: 'http://127.0.0.1:1/v1', model: m, api_key: 'secret:UNSET_KEY'}}"
    faults = (
        ({"start": "os._exit(1)"}, "died"),
        ({"top": "import not_there"}, "not_there"),
        ({"start": "os.environ['NOT_SET']"}, "NOT_SET"),
        ({"needs": "a b c"}, "pyproject.toml"),
        ({"more": model}, "UNSET_KEY"),
        ({"more": YEARLY.replace("job", "plan")}, "no tasks"),
    )
    for fault, cause in faults if thorough else faults[:2]:
        with pytest.raises(AIPError) as failed:
            ci.submit(project(tmp_path, "desk", "2", **fault), {}, update=True)
        assert cause in f"{failed.value} {failed.value.details}"
        assert ci.call("desk.clerk/a", "version") == "1"
    assert (
        ci.submit(project(tmp_path, "desk", "3", start="assert 'clerk' in ctx.agent"), {}, update=True) == run
    )
    assert ci.call("desk.clerk/a", "version") == "3"
    assert any(entry["kind"] == "code.trusted" for entry in read(log_path(home.audit)))
    ci.cancel(run)


def test_schedules_follow_their_service(connect: Connect, running: Platform, tmp_path: Path) -> None:
    ci, name = connect("shop", "--deploy"), "shop.timed.yearly"
    run = ci.submit(project(tmp_path, "timed", "1", more=YEARLY), {}, update=True)
    running.pause_schedule(name)
    ci.submit(project(tmp_path, "timed", "2", more=YEARLY), {}, update=True)
    kill9(pids(running)["orchestrator"])
    assert [(one["name"], one["state"]) for one in ci.schedules()] == [(name, "paused")]
    assert connect("default").schedules() == []
    *_, view = ci.watch(running.run_schedule(name))
    assert view["outputs"] == {"v": "2"}
    for more in ("", YEARLY):
        ci.submit(project(tmp_path, "timed", "2", more=more), {}, update=True)
        assert len(ci.schedules()) == bool(more)
    ci.cancel(run)
    until(lambda: not ci.schedules())


@pytest.mark.nightly  # It makes two environments with pip.
def test_dependencies_are_installed(connect: Connect, tmp_path: Path) -> None:
    ci, wheel = connect("shop", "--deploy"), tmp_path / "rates-7-py3-none-any.whl"
    plan = project(
        tmp_path / "p", "rated", "rates.VAT", top="import rates", needs=f"rates @ {wheel.as_uri()}"
    )
    with pytest.raises(PlanInvalid, match=r"ERROR.*rates-7"):
        ci.submit(plan, {}, update=True)
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("rates.py", "VAT = 19")
        archive.writestr("rates-7.dist-info/METADATA", "Metadata-Version: 2.1\nName: rates\nVersion: 7\n")
        archive.writestr("rates-7.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr("rates-7.dist-info/RECORD", "")
    run = ci.submit(plan, {}, update=True)
    assert ci.call("rated.clerk/a", "version") == "19"
    assert ci.call("rated.clerk/a", "ask", {"prompt": "VAT "}) == "VAT 19"
    ci.result(rehearsal := ci.rehearse(plan))  # Its sandbox has them too.
    (case,) = ci.rehearsal_cases(rehearsal)
    assert case["rehearsed"] == case["control"] == case["recorded"]
    ci.cancel(run)


@pytest.mark.nightly
def test_a_deploy_key_declares_variables_but_no_file_of_the_platform(
    connect: Connect, home: Home, tmp_path: Path
) -> None:
    ci, top = connect("shop", "--deploy"), "REGION = os.environ['REGION']"
    before = set(home.code.glob("*/"))
    for setting in ("env_file: .env", "workdir: ."):
        with pytest.raises(PlanInvalid, match="a gateway"):
            ci.submit(project(tmp_path, "settings", "1", more=setting), {})
    assert set(home.code.glob("*/")) == before
    plan = project(tmp_path, "settings", "REGION", top=top, more=f"env: {{REGION: eu}}\n{YEARLY}")
    plan.write_text(plan.read_text().replace("data: books", "data: books, runtime_env: {env_vars: {A: b}}"))
    with pytest.raises(PlanInvalid) as refused:
        connect("shop", "--role", "admin").submit(plan, {})
    assert "are for trusted code" in str(refused.value.details)
    run = ci.submit(plan, {}, update=True)
    assert ci.call("settings.clerk/a", "version", {}) == "eu"
    ci.cancel(run)
