"""Two releases take turns with one record of an agent, and each message goes to its release (semantics R14)."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace
from test_upgrade import NEW, NEWER, OLD, RUN, Shard

from aip.actors.records.old_releases import OldRelease
from aip.actors.records.old_work import carried, in_force, leaving
from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec
from aip.actors.records.services import with_old_work
from aip.actors.shard.old_work import RESERVED_S, OldWork
from aip.client.deployment import old_work
from aip.errors import Fenced
from aip.runtime.addresses import AddressBook, Service
from aip.runtime.delivery.placement import Membership
from aip.runtime.ports import Activated
from aip.runtime.transcripts.transcript import Work

KEY = f"{RUN}.book:ada"
PLAN = b"{apiVersion: aip/v3, kind: Plan, metadata: {name: shop}, agents: {book: {use: 'shop:Book'}}}"


def release(kind: str, shape: str = "same", once_per: tuple[str, ...] = (), **manifest) -> RunSpec:
    manifests = {kind: {"capabilities": {"pay": {"once_per": once_per}}, **manifest}}
    pools = [PoolUse(PoolSpec(kind[-12:], {kind: "shop:Book"}, ""), manifests)]
    spec = RunSpec(RUN, PLAN, "plan.yaml", b"", {"book": kind}, pools, "ada", 0.0, serves=("book",))
    return replace(spec, state_shapes={"book": shape} if shape else {})


def work(message: str, agent: str = f"{OLD}/{KEY}") -> Work:
    return Work(id="w", agent=agent, capability="pay", labels={"message": message} if message else {})


def left(spec: RunSpec, message: str = "m-old") -> OldRelease:
    return replace(leaving(spec, 0.0).with_work([work(message)]), state_shapes=spec.state_shapes)


def updated(known: RunSpec, fresh: RunSpec, *more: OldRelease) -> RunSpec:
    return replace(fresh, old_releases=carried([*in_force(known), *more], known, fresh))


def members(spec: RunSpec) -> Membership:
    service = with_old_work(Service("shop", spec.types, RUN), in_force(spec))
    return Membership(1, types={kind: kind[-12:] for kind in (OLD, NEW, NEWER)}, services=(service,))


class Releases(Shard):
    """A service whose first release has the message `m-old`."""

    def __init__(self, shape: str = "same") -> None:
        super().__init__()
        self.spec, self.old_work, self.now = release(OLD), OldWork(self.table), 0.0
        self.live(f"{OLD}/{KEY}", b"")
        self.update(release(NEW, shape), left(self.spec))

    def update(self, fresh: RunSpec, *more: OldRelease) -> None:
        self.succeed(f"{fresh.types['book']}/{RUN}.book", f"{self.spec.types['book']}/{RUN}.book")
        self.spec = updated(self.spec, fresh, *more)

    def start(self, kind: str, key: str = KEY, epoch: int = 1) -> Activated:
        asked = f"{kind}/{key}", f"cell-{kind[-12:]}-0", epoch, False
        answer, record = self.old_work.decide(
            *asked, members(self.spec), self.now
        ) or self.table.decide_activate(*asked)
        self.keep(record)
        return answer

    def crash(self, snapshot: bool) -> None:
        super().crash(snapshot)
        self.old_work = OldWork(self.table)


@pytest.mark.parametrize("seed", range(40))
def test_no_order_of_starts_and_crashes_forks_a_state_or_repeats_an_effect(seed: int) -> None:
    shard, rng = Releases(), random.Random(seed)
    running: dict[str, Activated] = {}
    ended: list[tuple[str, int]] = []
    state, begun, done = b"", dict[str, str](), set[str]()
    for step in range(150):
        shard.now += rng.random()
        if step == 75:
            shard.update(release(NEWER), left(shard.spec, "m-second"))
        kind, key = rng.choice([OLD, NEW, shard.spec.types["book"]]), f"order-{rng.randrange(12)}"
        agent, event = f"{kind}/{KEY}", rng.choice(["save", "begin", "end", "stop", "crash"])
        if event == "crash":
            shard.crash(snapshot=rng.random() < 0.5)
        elif event == "end" and key in begun:  # The outcome may arrive while another release has the record.
            shard.keep(shard.table.decide_end(begun.pop(key), key, b"paid"))
            done.add(key)
        elif kind not in running:
            if (answer := shard.start(kind)).incarnation:
                assert (running, answer.state) == ({}, state)
                running[kind] = answer
            else:
                assert answer.predecessor
        elif event == "save":
            shard.save(agent, running[kind].incarnation, state := state + bytes([step]))
        elif event == "begin":
            grant, record = shard.table.decide_begin(agent, running[kind].incarnation, key, False)
            assert grant.status == ("done" if key in done else "doubt" if key in begun else "go")
            shard.keep(record)
            begun |= {key: agent} if record else {}
        elif event == "stop":
            ended.append((agent, running.pop(kind).incarnation))
            shard.release(*ended[-1])
        assert len(shard.table) == 1
        for agent, incarnation in ended if running else ():
            with pytest.raises(Fenced):
                shard.save(agent, incarnation, b"late")
    assert len(ended) > 1


def test_a_busy_new_release_gives_way_once_and_not_for_ever() -> None:
    shard = Releases()
    first = shard.start(NEW).incarnation
    assert shard.start(OLD).predecessor == f"{NEW}/{KEY}"
    shard.release(f"{NEW}/{KEY}", first)
    assert shard.start(NEW).predecessor == f"{OLD}/{KEY}"
    shard.now += RESERVED_S
    assert shard.start(NEW).incarnation


def test_an_old_release_starts_only_for_its_work_and_in_a_cell_that_knows_of_that() -> None:
    shard = Releases()
    assert shard.start(OLD, f"{RUN}.book:bob").successor == f"{NEW}/{RUN}.book:bob"
    assert not shard.start(OLD, epoch=0).incarnation
    assert shard.old_work.decide(f"{OLD}/{KEY}", "cell-other-0", 1, True, members(shard.spec), 0.0) is None


@pytest.mark.parametrize("shape", ["other", ""])
def test_an_old_release_never_gets_a_state_that_other_code_has_saved(shape: str) -> None:
    shard = Releases(shape)
    for kind in (NEW, OLD):  # The new release has only read the state.
        shard.release(f"{kind}/{KEY}", (answer := shard.start(kind)).incarnation)
        assert answer.state == b""
    shard.live(f"{NEW}/{KEY}", b"converted")
    assert shard.start(OLD).refusal.code == "steps.diverged"
    shard.update(release(NEWER))  # Its shape is the first one again, but its meaning may not be.
    shard.live(f"{NEWER}/{KEY}", b"kept")
    assert shard.start(OLD).refusal
    assert shard.start(NEWER).state == b"kept"


@pytest.mark.parametrize(
    ("named", "run", "message", "gets"),
    [
        (NEW, RUN, "m-old", OLD),
        (OLD, RUN, "m-old", OLD),
        (NEW, RUN, "m-new", NEW),
        (OLD, RUN, "m-new", NEW),
        (OLD, RUN, "", NEW),
        (OLD, "", "m-old", NEW),
    ],
)
def test_each_call_goes_to_its_release(named: str, run: str, message: str, gets: str) -> None:
    book, address = AddressBook(members(Releases().spec)), f"{named}/{KEY}"
    assert (book.release_for(address, run, message) or address) == f"{gets}/{KEY}"


def test_an_agent_that_was_started_for_old_work_takes_no_new_message_after_that_has_ended() -> None:
    book = AddressBook(members(release(NEW)))
    assert book.release_for(f"{OLD}/{KEY}", RUN, "m-new", is_finishing=True) == f"{NEW}/{KEY}"


@pytest.mark.parametrize(
    ("new", "why"),
    [
        (release(NEWER, once_per=("order",)), "business key book.pay by order"),
        (release(NEWER, reentrant=True), "reentrant"),
        (release("ledger@cccccccccccc"), "class of another name"),
        (replace(release(NEWER), serves=()), "removes its agent"),
        (release(OLD), "does not change"),
    ],
)
def test_work_that_cannot_stay_safely_is_not_left_and_a_later_update_ends_its_stay(
    new, why, tmp_path
) -> None:
    assert why in old_work.OldWork(tmp_path, release(OLD), new, finish_old=True).take(work("m-old"))
    assert updated(Releases().spec, new).old_releases == ()


def test_only_so_many_messages_stay_and_no_calls(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(old_work, "MESSAGES_MAX", 1)
    chosen = old_work.OldWork(tmp_path, release(OLD), release(NEW), finish_old=True)
    assert "not to a message" in chosen.take(work(""))
    assert [chosen.take(work(id)) for id in ("m-1", "m-1", "m-2")] == [None, None, "at most 1 messages may"]


def test_code_that_no_update_has_compared_ends_the_stay() -> None:
    recoded = replace(Releases().spec, types={"book": NEWER})
    assert members(recoded).services[0].old_work == {}
