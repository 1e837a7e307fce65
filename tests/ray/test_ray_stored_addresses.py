"""A stored address reaches its agent after any number of releases and restarts, also once its code is removed (A6)."""

from contextlib import ExitStack

import pytest
from deployed_kit import FORMS, Deployed
from ray_kit import until

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: rents}
untrusted: allow
agents:
  account: {use: "stored_rents:Account"}
  office: {use: "stored_rents:Office"}
"""
AGENTS = """
@dataclasses.dataclass
class Known:
    addresses: list[str] = dataclasses.field(default_factory=list)

class Account(aip.Agent):
    @aip.capability
    async def open(self, ctx: aip.Context) -> str:
        await ctx.call("office/main", "register", {"address": ctx.agent})
        return ctx.agent

    @aip.capability
    async def set_timer(self, ctx: aip.Context) -> None:
        await ctx.send(ctx.agent, {"by": "timer"}, "hear", every="1s", key="rent")

    @aip.capability(durable=True)
    async def wait(self, ctx: aip.Context) -> None:
        await ctx.wait_for_event("woken")
        await ctx.effect("note", note, "sleeper", RELEASE)

    @aip.capability
    async def hear(self, by: str) -> int:
        note(by, RELEASE)
        return RELEASE

    @aip.capability
    async def tail(self):
        yield RELEASE

class Office(aip.Agent):
    State = Known

    @aip.capability
    async def register(self, address: str, ctx: aip.Context) -> None:
        await ctx.update(lambda known, address: known.addresses.append(address), address)

    @aip.capability
    async def greet(self, ctx: aip.Context) -> list[int]:
        first = (await ctx.state()).addresses[0]
        await ctx.tell(first, "hear", {"by": "tell"})
        await ctx.send(first, {"by": "message"}, "hear")
        return [await ctx.call(first, "hear", {"by": "call"}), *[part async for part in ctx.stream(first, "tail")]]
"""


@pytest.fixture
def deploy(tmp_path):
    with ExitStack() as stack:
        limits = {"code_grace_s": 1, "idle_pool_s": 1, "update_watch_s": 1}
        yield lambda form, files: Deployed(stack, tmp_path, form, files, limits=limits)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.matrix(first=1)
def test_stored_addresses_outlive_their_code(deploy, form):
    app = deploy(form, {"plan.yaml": PLAN, "stored_rents.py": AGENTS})
    platform = app.platform
    first = platform.call("rents.account/ada", "open")
    app.deploy(2)
    second = platform.call("rents.account/bob", "open")
    platform.call("rents.account/bob", "set_timer")
    platform.subscribe("topic/news", second, "hear")
    sleeper = platform.send(second, {}, "wait")
    until(lambda: platform.message(sleeper)["state"] == "scheduled")
    app.files["stored_rents.py"] = AGENTS.replace("class Account", "class Lease")
    app.files["plan.yaml"] = PLAN.replace(":Account", ":Lease")
    app.deploy(3)
    app.restart()

    def is_removed():
        app.aip("gc", "--older-than", "1s", "--yes")
        return first.partition("/")[0] not in {row["type"] for row in platform.get(platform.registry.types())}

    until(is_removed)
    assert platform.call("rents.office/main", "greet") == [3, 3]
    assert platform.call(first, "hear", {"by": "client"}) == 3
    platform.send(first, {"by": "client's message"}, "hear")
    platform.send("topic/news", {"by": "topic"})
    platform.send_event("woken")
    for carrier in ("timer", "tell", "message", "client's message", "topic", "sleeper"):
        until(lambda: [3] in app.noted(carrier))  # noqa: B023 - `until` returns before the next round
    assert platform.messages("failed") == platform.messages("refused") == []


def test_waiting_work_of_an_ended_run_goes_on_in_a_later_release_of_the_application(deploy):
    plan = PLAN + "tasks: {open: {agent: account, capability: later}}"
    later = """
    @aip.capability
    async def later(self, ctx: aip.Context) -> None:
        await ctx.send("account/ada", {}, "wait")

class Office"""
    app = deploy("embedded", {"plan.yaml": plan, "stored_rents.py": AGENTS.replace("\nclass Office", later)})
    app.host.evaluate(f"platform.result(platform.submit({str(app.plan)!r}, {{}}))")
    until(lambda: app.platform.messages("scheduled"))
    app.deploy(2)
    app.restart()
    app.platform.send_event("woken")
    until(lambda: app.noted("sleeper") or app.platform.messages("failed"))
    assert app.noted("sleeper") == [[2]]
