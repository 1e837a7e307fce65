"""Work whose code has changed pays the total of its new code, and nothing twice (semantics W30)."""

import asyncio

import pytest
from replay_kit import NEW, OLD, attempt, desks, wait

from aip.errors import InputNeeded
from aip.runtime.ports import Act
from aip.runtime.turns.acts import Acts


def paying(*fees, how="spend"):
    """Return a program that pays the fees, waits twice, and pays 7 more."""

    async def pay(ctx, fee):
        if how == "reserve":
            async with ctx.reserve(labels=fee):
                return
        await ctx.spend(labels=fee)

    async def program(ctx):
        if how == "concurrently":
            await asyncio.gather(*(pay(ctx, fee) for fee in fees))
        else:
            for fee in fees:
                await pay(ctx, fee)
        await wait(ctx), await wait(ctx, "end")
        await ctx.spend(labels=7)

    return program


async def spent_by(old, new, capability="work", version=NEW):
    async with desks(budget={"labels": 110}) as p:
        for program, at, answer in (old, OLD, "go"), (new, version, "end"):
            with pytest.raises(InputNeeded):
                await attempt(p, program, at, capability)
            p.answers[answer] = True
        await attempt(p, new, version, capability)
        return p.spent["labels"] - 7


@pytest.fixture(autouse=True)
def _one_log_for_both_versions(monkeypatch):
    """A platform carries the log over to the new version, whereas `desks` has two agents."""
    from aip.runtime.state.memory_checkpoints import MemoryCheckpoints

    logs: dict[str, list[Act]] = {}

    async def read_acts(self, agent, incarnation, key, attempt=""):
        return [*logs.get(key, ())]

    async def add_acts(self, agent, incarnation, to, acts, syncs):
        logs.setdefault(to.key, []).extend(acts)

    async def on_start(self, ctx):
        ctx._turn.turn.activation.logging = ("work", "plain")

    monkeypatch.setattr(MemoryCheckpoints, "read_acts", read_acts)
    monkeypatch.setattr(MemoryCheckpoints, "add_acts", add_acts)
    monkeypatch.setattr("replay_kit.Desk.on_start", on_start)


@pytest.mark.parametrize("capability", ["work", "plain"])
@pytest.mark.parametrize("how", ["spend", "concurrently"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ((60,), (61,)),
        ((60,), (55,)),
        ((60,), (5, 60)),
        ((60, 30), (31, 61)),
        ((60,), (30, 30)),
        ((30, 30), (60,)),
    ],
)
async def test_changed_spends_cost_the_total_of_the_new_code(old, new, how, capability):
    assert await spent_by(paying(*old, how=how), paying(*new, how=how), capability) == sum(new)


async def test_a_reservation_that_has_ended_keeps_its_charge():
    assert await spent_by(paying(60, how="reserve"), paying(90, how="reserve")) == 60


async def test_unchanged_code_that_is_not_durable_pays_for_what_it_does_again():
    assert await spent_by(paying(40), paying(41), "plain", OLD) == 81


async def test_a_spend_of_an_earlier_release_counts_once(monkeypatch):
    write = Acts.write

    async def without_data(acts, *entries, **options):
        old = [Act("result", act.id) if "('labels', 60)" in act.id else act for act in entries[:1]]
        await write(acts, *(old if len(entries) == 1 else entries), **options)

    monkeypatch.setattr(Acts, "write", without_data)
    assert await spent_by(paying(60), paying(61)) == 61
