"""R3: a person's retry lists the effects that were made, and keeps or repeats them as that person chooses."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from ray_kit import until
from starlette.testclient import TestClient
from test_ray_outside_events import key_of

from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.client import Platform
from aip.errors import UsageError
from aip.gateway.app import application
from aip.governance.projects import Role

pytestmark = pytest.mark.ray

AGENTS = """
from pathlib import Path

import aip


def book(folder: str, line: str) -> None:
    with open(Path(folder, "ledger"), "a") as ledger:
        ledger.write(line + "\\n")


def check(folder: str, order: str) -> None:
    if order != "fine" and not Path(folder, "mended").exists():
        raise ValueError("the printer is broken")


class Till(aip.Agent):
    @aip.capability(effect=True)
    async def mail(self, folder: str, order: str) -> None:
        book(folder, f"order {order} mail")

    @aip.capability(durable=True)
    async def pay(self, folder: str, order: str, ctx: aip.Context) -> None:
        await ctx.effect("charge", book, folder, f"order {order}")
        await ctx.step("print", check, folder, order)
        await ctx.call("post", "mail", {"folder": folder, "order": order})

    @aip.capability
    async def plain(self, folder: str, order: str, ctx: aip.Context) -> None:
        await ctx.effect("charge", book, folder, f"order {order}")
        await ctx.call("post", "mail", {"folder": folder, "order": order}, idempotency_key=ctx.idempotency_key)
        check(folder, order)

    @aip.capability
    async def keyless(self, folder: str, order: str, ctx: aip.Context) -> None:
        await ctx.call("post", "mail", {"folder": folder, "order": order})
        check(folder, order)

    @aip.capability
    async def read(self, folder: str, order: str) -> None:
        check(folder, order)
"""
HEAD = """
apiVersion: aip/v3
kind: Plan
inputs: {folder: {type: string}}
agents: {till: {use: "tills:Till"}, post: {use: "tills:Till"}}
defaults: {retry: {attempts: 1}}
"""
GIVEN = 'with: {folder: "${{ inputs.folder }}", order: A}'
TASKS = {
    **{
        name: f"pay: {{agent: till, capability: {name}, {GIVEN}}}"
        for name in ("pay", "plain", "keyless", "read")
    },
    "items": "pay: {agent: till, capability: pay, for_each: [fine, A], max_parallel: 1, "
    + GIVEN.replace("A}", '"${{ item }}"}}'),
    "child": 'pay: {plan: ./pay.yaml, with: {folder: "${{ inputs.folder }}"}}',
    "dependent": f"pay: {{agent: till, capability: read, {GIVEN}}}\n"
    f"  tell: {{agent: post, capability: mail, needs: [pay], when: always, {GIVEN}}}",
}


class Till:
    """Runs whose task `pay` fails until it is mended, and their ledger."""

    def __init__(self, platform: Platform, folder: Path) -> None:
        self.platform, self._plans, self._data = platform, folder / "plans", folder
        self._plans.mkdir()
        (self._plans / "tills.py").write_text(AGENTS)
        for name, tasks in TASKS.items():
            (self._plans / f"{name}.yaml").write_text(
                f"{HEAD}metadata: {{name: till-{name}}}\ntasks:\n  {tasks}\n"
            )

    def failed(self, plan: str) -> str:
        run = self.platform.submit(self._plans / f"{plan}.yaml", {"folder": str(self._data)})
        until(lambda: self.platform.run(run)["state"] == "failed")

        def states() -> set[str]:
            return {effect["state"] for effect in self.platform.retry_effects(run, "pay")["effects"]}

        until(
            lambda: "unknown" not in states()
        )  # The end of an effect reaches the audit log with the next batch.
        return run

    def mend(self) -> None:
        (self._data / "mended").touch()

    def edit(self) -> None:
        (self._plans / "tills.py").write_text(AGENTS.replace('order != "fine" and', "False and"))

    def ledger_after(self, run: str) -> list[str]:
        until(lambda: self.platform.run(run)["state"] == "succeeded")
        return (self._data / "ledger").read_text().splitlines()

    def retry(self, run: str, *options: str, typed: str | None = None) -> Result:
        words = ["retry", f"{run}/pay", *options]
        return CliRunner().invoke(aip, words, input=typed, obj=Session(home=self.platform.home))


@pytest.fixture
def till(platform: Platform, tmp_path: Path) -> Till:
    return Till(platform, tmp_path)


def listed(made: Any) -> list[tuple[str, int | None, str]]:
    return [(effect["task"], effect["unit"], effect["effect"]) for effect in made["effects"]]


def test_a_task_without_effects_is_retried_without_a_warning(till: Till) -> None:
    run = till.failed("read")
    till.mend()
    done = till.retry(run)
    assert (done.exit_code, "effect" in done.output) == (0, False)
    until(lambda: till.platform.run(run)["state"] == "succeeded")


def test_a_fresh_retry_repeats_the_effects_and_lists_them(till: Till) -> None:
    run = till.failed("items")
    till.mend()
    everything = json.loads(till.retry(run, "--dry-run", "--all", "-o", "json").stdout)
    assert listed(everything) == [("pay", 0, "charge"), ("pay", 0, "mail"), ("pay", 1, "charge")]
    assert till.retry(run, "--keep", "--all").exit_code == till.retry(run, "--keep", "--fresh").exit_code == 2
    done = till.retry(run, "--fresh", "-o", "json")
    assert listed(json.loads(done.stdout)["repeated"]) == [("pay", 1, "charge")]
    assert till.ledger_after(run) == ["order fine", "order fine mail", "order A", "order A", "order A mail"]


@pytest.mark.parametrize("plan", ["pay", "plain", "child"])
def test_edited_code_goes_on_from_the_records(till: Till, plan: str) -> None:
    run = till.failed(plan)
    till.edit()
    done = till.retry(run, "--keep", "--code", "current")
    assert done.exit_code == 0, done.output
    assert till.ledger_after(run) == ["order A", "order A mail"]


def test_records_that_cannot_be_kept_are_refused(till: Till) -> None:
    run = till.failed("dependent")
    with pytest.raises(UsageError, match="tell has made effects"):
        till.platform.retry(run, "pay", keep=True)
    assert listed(till.platform.retry(run, "pay", fresh=True)) == [("tell", 0, "mail")]


def test_a_kept_retry_does_not_repeat_a_call_without_a_key(till: Till) -> None:
    run = till.failed("keyless")
    till.mend()
    till.platform.retry(run, "pay", keep=True)
    assert till.ledger_after(run) == ["order A mail"]


def test_the_gateway_lists_and_keeps_the_effects(till: Till) -> None:
    run = till.failed("pay")
    till.mend()
    operator, viewer = (key_of(till.platform, role) for role in (Role.OPERATOR, Role.VIEWER))
    with TestClient(application(till.platform.home, mounts=())) as gateway:
        path = f"/v1/runs/{run}/tasks/pay/effects"
        assert gateway.get(path, headers=viewer).status_code == 403
        assert gateway.get(path.replace("/pay/", "/none/"), headers=operator).status_code == 404
        assert listed(gateway.get(path, headers=operator).json()) == [("pay", 0, "charge")]
        answer = gateway.post(f"/v1/runs/{run}/retry", json={"task": "pay", "keep": True}, headers=operator)
    assert listed(answer.json()["kept"]) == [("pay", 0, "charge")]
    assert till.ledger_after(run) == ["order A", "order A mail"]
