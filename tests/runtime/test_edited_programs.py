"""Generated programs that wait, and are then edited. Each gives the right ledger, or stops (semantics W32, W35)."""

import asyncio
import itertools
import random
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest

import aip
from aip.errors import InputNeeded, Sleeping
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import configured, platform

READS = ("state", "state", "uuid", "load", "load", "balance")
KINDS = (*READS, "update", "update", "pay", "pay", "charge", "sleep", "gather")
NAMED = ("load", "pay", "charge")
EDITS = ("delete", "insert", "move", "rename", "promote")


@dataclass(frozen=True)
class Op:
    """A line of a program. Its `id` stays the same across edits, and AIP never sees that of a read."""

    id: int
    kind: str
    name: str = ""
    branches: tuple[tuple[Op, ...], ...] = ()


@dataclass
class World:
    program: tuple[Op, ...] = ()
    acts: list[int] = field(default_factory=list)
    read: dict[int, object] = field(default_factory=dict)
    numbers: itertools.count = field(default_factory=itertools.count)


world = World()


@dataclass
class Books:
    updates: list[int] = field(default_factory=list)

    def enter(self, id):
        self.updates.append(id)


async def load():
    return f"value {next(world.numbers)}"


async def act(id):
    world.acts.append(id)


class Bank(aip.Agent):
    @aip.capability
    async def balance(self) -> str:
        return await load()


async def run(ctx, block):
    for op in block:
        match op.kind:
            case "state":
                world.read[op.id] = (await ctx.state()).updates
            case "uuid":
                world.read[op.id] = await ctx.uuid()
            case "load":
                world.read[op.id] = await ctx.step(op.name, load)
            case "balance":
                world.read[op.id] = await ctx.call("bank/a", "balance")
            case "update":
                await ctx.update(Books.enter, op.id)
            case "pay":
                await ctx.effect(op.name, act, op.id)
            case "charge":  # This step should have been an effect.
                await ctx.step(op.name, act, op.id)
            case "sleep":
                await ctx.sleep(3_600)
            case "gather":
                await asyncio.gather(*[run(ctx, branch) for branch in op.branches])
            case "patched":
                await run(ctx, op.branches[await ctx.patched(op.name)])
            case "event":
                await ctx.wait_for_event("go", timeout="300d")
            case "question":
                await ctx.question("Go?", bool, name="go")


class Desk(aip.Agent):
    State = Books

    @aip.capability(durable=True)
    async def work(self, ctx: aip.Context) -> list[int]:
        world.read.clear()
        await run(ctx, world.program)
        return (await ctx.state()).updates


def drawn(rng, ids, kinds=KINDS):
    kind = rng.choice(kinds)
    if kind == "gather":
        inner = ("uuid", "load", "load", "pay")
        branches = (
            tuple(drawn(rng, ids, inner) for _ in range(rng.randint(1, 2))) for _ in range(rng.randint(2, 3))
        )
        return Op(next(ids), kind, branches=tuple(branches))
    return Op(next(ids), kind, rng.choice(("a", "b")) if kind == "load" else f"{kind}-name")


def generated(rng, ids):
    before, after = ([drawn(rng, ids) for _ in range(rng.randint(least, 6))] for least in (2, 0))
    after = [op for op in after if op.kind != "sleep"]
    return (*before, Op(next(ids), rng.choice(("event", "question"))), *after)


def edited(items, rng, ids, how, new):
    """Return `items` after one edit. They are lines, or the branches of a `gather`."""
    items, at = list(items), rng.randrange(len(items))
    if how == "insert":
        items.insert(at, new())
    elif how == "delete":
        del items[at]
    elif how == "move":
        items.insert(rng.randrange(len(items)), items.pop(at))
    elif isinstance(op := items[at], Op):
        is_promoted = how == "promote" and op.kind == "charge"
        name = op.name if is_promoted and rng.random() < 0.5 else rng.choice(("a", "b", "other"))
        items[at] = replace(op, kind="pay" if is_promoted else op.kind, name=name)
    return tuple(items)


def updated(program, rng, ids):
    how, gathers = rng.choice(EDITS), [at for at, op in enumerate(program) if op.branches]
    if not gathers or rng.random() < 0.5:
        return edited(program, rng, ids, how, lambda: drawn(rng, ids, KINDS[:-2]))

    def line():
        return drawn(rng, ids, ("uuid", "load", "pay"))

    branches = list(program[at := rng.choice(gathers)].branches)
    if rng.random() < 0.5:
        branches = edited(branches, rng, ids, how, lambda: (line(), line()))
    else:
        branches[number] = edited(branches[(number := rng.randrange(len(branches)))], rng, ids, how, line)
    return (*program[:at], replace(program[at], branches=tuple(branches)), *program[at + 1 :])


def lines(block):
    for op in block:
        if op.kind == "patched":
            yield from lines(op.branches[0])
        else:
            yield from (op, *(inner for branch in op.branches for inner in lines(branch)))


def requests(block):
    """Return all that AIP can see of a program."""
    return [
        (op.kind, op.name * (op.kind in NAMED), op.kind not in READS and op.id, *map(requests, op.branches))
        for op in block
    ]


async def attempt(p, version, program):
    """Run the work past its sleeps. Return its answer, or None if it waits for its event or its question."""
    world.program = program
    while True:
        try:
            return await p.call(f"desk@00000000000{version}/a", "work", fields={"idempotency_key": "work"})
        except InputNeeded:
            return None
        except Sleeping as sleeping:
            if "event" in sleeping.details:
                return None
            await p.clock.reach(sleeping.details["until_s"])


async def across_the_update(old, new, version=2):
    """Return what the old code has read, and the new code's answer, which is None if the work has stopped."""
    world.acts.clear()
    versions = (configured(Desk, f"desk@00000000000{number}") for number in (1, 2))
    async with platform(*versions, Bank, untrusted="allow") as p:
        assert await attempt(p, 1, old) is None
        recorded = dict(world.read)
        table = p.checkpoints.table
        if version == 2:
            table.apply(table.decide_release("desk@000000000001/a", 1))
            table.apply(table.upgrades.decide_succeed("desk@000000000002", ["desk@000000000001"]))
        for _ in range(2):  # A retry must stop too.
            try:
                await attempt(p, version, new)
                p.send_event("go")
                p.answers["go"] = True
                return recorded, await attempt(p, version, new)
            except StepsDiverged:
                pass
    return recorded, None


def check_ledger(new, recorded, updates):
    program = list(lines(new))
    assert Counter(world.acts) >= Counter(op.id for op in program if op.kind in ("pay", "charge"))
    assert updates == [op.id for op in program if op.kind == "update"]
    for at, op in enumerate(program):
        if op.kind == "state":
            assert world.read[op.id] == [other.id for other in program[:at] if other.kind == "update"]
        elif op.kind in READS:
            assert world.read[op.id] not in [value for id, value in recorded.items() if id != op.id]


async def check(seed):
    """Return whether the edit of this seed has let the work continue."""
    rng, ids = random.Random(seed), itertools.count(1)
    old = generated(rng, ids)
    new = updated(old, rng, ids)
    recorded, updates = await across_the_update(old, new)
    paid = [id for id in world.acts if id in {op.id for op in lines(new) if op.kind == "pay"}]
    assert len(paid) == len(set(paid)), (seed, old, new)
    if requests(old) == requests(new):
        assert updates is not None, (seed, old, new)
    elif updates is not None:
        try:
            check_ledger(new, recorded, updates)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}:\n{requests(old)}\n{requests(new)}") from error
    return updates is not None


@pytest.mark.sampled
async def test_an_edit_of_waiting_work_gives_the_right_ledger_or_a_stop(thorough):
    outcomes = Counter([await check(seed) for seed in range(1_000 if thorough else 150)])
    assert outcomes[True] > outcomes[False] > 0


@pytest.mark.sampled
async def test_work_continues_on_its_old_branch_after_any_declared_edit(thorough):
    for seed in range(200 if thorough else 40):
        rng, ids = random.Random(seed), itertools.count(1)
        old = generated(rng, ids)
        at = rng.randrange(next(at for at, op in enumerate(old) if op.kind in ("event", "question")) + 1)
        new = (*old[:at], Op(next(ids), "patched", "change", (old[at:], updated(old[at:], rng, ids))))
        recorded, updates = await across_the_update(old, new)
        assert updates is not None, seed
        check_ledger(new, recorded, updates)
        assert len(world.acts) == len(set(world.acts))
        assert {id: world.read[id] for id in recorded} == recorded


@pytest.mark.parametrize(
    "version", [1, 2], ids=["in code that the version does not cover", "in a new version"]
)
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Op(1, "charge", "pay"), Op(1, "pay", "pay")),
        (Op(1, "charge", "pay"), Op(1, "pay", "settle")),
        (Op(1, "pay", "pay"), Op(1, "charge", "pay")),
        (Op(1, "charge", "pay"), Op(1, "charge", "settle")),
    ],
    ids=["step to effect", "step to renamed effect", "effect to step", "renamed step"],
)
async def test_work_stops_at_a_step_or_an_effect_that_has_become_another(old, new, version):
    rest = Op(2, "event"), Op(3, "pay", "ship")
    _, answer = await across_the_update((old, *rest), (new, *rest), version)
    assert answer is None
    # A step is taken for a read, so its renamed form runs before AIP can see that the old one is gone.
    assert world.acts == [1] * (1 + (old.kind == new.kind))
