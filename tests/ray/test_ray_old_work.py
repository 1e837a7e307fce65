"""Old messages finish on their release beside the new one, as a ledger outside the platform shows (semantics R14)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from deployed_kit import Deployed
from ray_kit import holding, pids, until

from aip.errors import Denied, UsageError
from aip.runtime.transcripts.transcript import StepsDiverged

pytestmark = [pytest.mark.ray, pytest.mark.apart]

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: office}
untrusted: allow
agents:
  clerk: {use: "office:Clerk"}
  desk: {use: "office:Desk"}
"""
# Each release reserves another amount, so no release fits the `settle` that another has begun.
OFFICE = """
import asyncio

@dataclasses.dataclass
class Books:
    settled: list[str] = dataclasses.field(default_factory=list)

    def add(self, order):
        self.settled.append(order)

class Clerk(aip.Agent):
    State = Books

    @aip.capability(durable=True)
    async def settle(self, order: str, ctx: aip.Context, invoice: str = "") -> int:
        await ctx.effect("reserve", note, "reserve", order, RELEASE)
        try:
            while (OUTSIDE / f"slow-{order}").exists():
                await asyncio.sleep(0.05)
            await ctx.wait_for_event(order)
            await ctx.update(Books.add, order)
            await ctx.effect("pay", pay, invoice or order, key=ctx.once(invoice or order))
            await ctx.call("desk/front", "stamp", {"order": order})
        finally:
            await ctx.effect("free", note, "free", order, RELEASE)
        return RELEASE

    @aip.capability(durable=True)
    async def remind(self, ctx: aip.Context) -> int:
        await ctx.wait_for_event("reminder")
        return RELEASE

    @aip.capability
    async def book(self, order: str, ctx: aip.Context) -> int:
        await ctx.update(Books.add, order)
        return RELEASE

    @aip.capability
    async def books(self, ctx: aip.Context) -> list[str]:
        return (await ctx.state()).settled

def pay(invoice):
    note("pay", invoice, RELEASE)

class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def forward(self, order: str, ctx: aip.Context) -> list[int]:
        return [await ctx.call("clerk/bob", "settle", {"order": order}), RELEASE]

    @aip.capability(effect=True)
    def stamp(self, order: str) -> None:
        note("stamp", order, RELEASE)
"""


class Office(Deployed):
    def begin(self, order: str, key: str = "ada", **more: str) -> str:
        id = self.platform.send(f"office.clerk/{key}", {"order": order, **more}, "settle")
        return self.waiting(id)

    def waiting(self, id: str) -> str:
        until(lambda: self.platform.message(id)["state"] not in ("accepted", "working"))
        return id

    def finish(self, id: str, order: str):
        self.platform.send_event(order)
        return self.platform.wait(id, timeout_s=120)

    def update(self, release: int, *options: str) -> None:
        self.write(release)
        self.aip("submit", self.plan, "--update", "--detach", *options)

    def kept_by(self) -> list[set[str]]:
        return [set(row["messages"]) for row in self.aip.json("deployment", "list")]

    def cells(self) -> set[str]:
        return {name for name in pids(self.platform) if name.startswith("cell-")}


@pytest.fixture
def office(request, tmp_path) -> Iterator[Office]:
    files, limits = {"plan.yaml": PLAN, "office.py": OFFICE}, {"code_grace_s": 1, "update_watch_s": 0}
    with ExitStack() as stack:
        yield Office(stack, tmp_path, getattr(request, "param", "ray"), files, limits=limits)


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_two_releases_share_one_key_across_a_restart_and_a_further_update(office):
    platform = office.platform
    old = {order: office.begin(order) for order in ("A", "B", "denied", "killed")}
    old["twice"] = office.begin("twice", invoice="N")
    old["nested"] = office.waiting(platform.send("office.desk/back", {"order": "nested"}, "forward"))
    fitting, first_cells = office.waiting(platform.send("office.clerk/ada", {}, "remind")), office.cells()
    office.write(2)
    with pytest.raises(StepsDiverged, match="would stop work that waits") as refusal:
        platform.submit(office.plan, {}, update=True)
    assert "--finish-old" in refusal.value.hint
    with holding(office.outside / "slow-running"):
        old["running"] = platform.send("office.clerk/eve", {"order": "running"}, "settle")
        until(lambda: ["running", 1] in office.noted("reserve"))
        office.update(2, "--finish-old")
    assert office.kept_by() == [set(old.values())]
    assert min(old.values()) in office.aip("deployment", "list")
    assert office.finish(fitting, "reminder") == 2
    assert office.finish(office.begin("N"), "N") == 2
    until(lambda: first_cells.isdisjoint(office.cells()))  # Waiting work needs no process.

    # New messages keep the key busy, while old ones take their turns.
    booked = [platform.send("office.clerk/ada", {"order": f"n{n}"}, "book") for n in range(20)]
    assert office.finish(old["A"], "A") == 1
    platform.send_event("twice")
    booked += [platform.send("office.clerk/ada", {"order": f"n{n}"}, "book") for n in range(20, 40)]
    assert platform.wait(old["twice"], timeout_s=120) == 1
    assert {platform.wait(id, timeout_s=120) for id in booked} == {2}
    assert office.finish(old["running"], "running") == 1

    office.aip("gc", "--older-than", "1s", "--yes")
    office.host.kill()
    office.host.start()
    assert office.finish(old["nested"], "nested") == [1, 1]
    second = office.begin("C")
    office.files["plan.yaml"] += (
        "rules: {runtime_tools: [pay], rules: [{capability: pay, when: effect.args.invoice == 'denied', then: deny}]}"
    )
    office.update(3, "--finish-old")
    until(lambda: office.kept_by() == [{second}, {old["B"], old["denied"], old["killed"]}])
    with pytest.raises(Denied):
        office.finish(old["denied"], "denied")
    platform.kill("office.clerk/ada", "a test")
    platform.send_event("killed")
    until(lambda: platform.message(old["killed"])["error"])
    assert ["killed", 1] not in office.noted("pay")
    platform.lift("office.clerk/ada")
    assert platform.wait(old["killed"], timeout_s=120) == 1
    assert [office.finish(old["B"], "B"), office.finish(second, "C")] == [1, 2]

    until(lambda: not office.kept_by())
    until(lambda: len(office.cells()) == 1)
    paid = [["N", 2], ["A", 1], ["running", 1], ["nested", 1], ["killed", 1], ["B", 1], ["C", 2]]
    assert office.noted("pay") == paid
    assert sorted(office.noted("reserve")) == sorted([*([order, 1] for order in old), ["N", 2], ["C", 2]])
    assert dict(office.noted("stamp"))["B"] == 3  # A new call of old work gets the new code.
    orders = ["A", "B", "C", "N", "denied", "killed", "twice", *(f"n{n}" for n in range(40))]
    books = platform.call("office.clerk/ada", "books")
    assert sorted(books) == sorted(orders)
    assert [order for order in books if order.startswith("n")] == orders[-40:]
    assert office.aip("audit", "query", "--kind", "run.old_release_ended").count("old_release_ended") == 2


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_old_work_is_held_beside_another_state_and_outlasts_a_rollback_and_a_cancellation(office):
    platform = office.platform
    held, alone, back = office.begin("held"), office.begin("alone", "bob"), office.begin("back", "eve")
    office.files["office.py"] = OFFICE.replace("class Books:\n", "class Books:\n    limit: int = 9\n")
    office.update(2, "--finish-old")
    assert platform.call("office.clerk/ada", "book", {"order": "new"}) == 2
    with pytest.raises(StepsDiverged, match="newer code has saved the state"):
        office.finish(held, "held")
    assert office.finish(alone, "alone") == 1
    assert platform.call("office.clerk/bob", "books") == ["alone"]
    assert platform.call("office.clerk/ada", "books") == ["new"]

    office.files["office.py"] = OFFICE
    later = office.begin("later", "eve")
    office.update(1, "--finish-old", "--force")  # The force is for the state that has a further field.
    assert office.kept_by() == [{later}]
    assert office.finish(back, "back") == 1

    withdrawn, dropped = office.begin("withdrawn", "joe"), office.begin("dropped", "joe")
    office.update(3, "--finish-old", "--force")
    until(lambda: office.kept_by()[0] >= {withdrawn, dropped})
    platform.cancel_message(withdrawn)
    until(lambda: ["withdrawn", 1] in office.noted("free"))
    assert platform.call("office.clerk/joe", "book", {"order": "kept"}) == 3
    platform.cancel(run := platform.runs()[0]["run"])
    until(lambda: platform.run(run)["finished_at_s"])
    assert ["dropped", 1] in office.noted("free")
    assert office.kept_by() == []
    office.update(3)
    assert platform.call("office.clerk/joe", "books") == ["kept"]
    assert {order for order, _ in office.noted("pay")} <= {"alone", "back", "held"}


@pytest.mark.parametrize("office", ["embedded"], indirect=True)
def test_an_embedded_platform_refuses_the_option(office):
    office.write(2)
    with pytest.raises(UsageError, match="runs inside an application"):
        office.platform.submit(office.plan, {}, update=True, finish_old=True)
    with pytest.raises(UsageError, match="option of an update"):
        office.platform.submit(office.plan, {}, finish_old=True)
