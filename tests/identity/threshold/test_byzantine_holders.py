"""Up to t of n holders lie, keep silent, say two things, replay or use old shares, and processes die."""

from __future__ import annotations

import itertools
from contextlib import suppress

import pytest
from msgspec.structs import replace
from threshold_kit import ID, World, honest, silent

from aip.errors import Corrupt
from aip.identity.threshold import bls, frost, recovery, requests
from aip.identity.threshold.coordinator import TooFewHolders
from aip.identity.threshold.dealing import Check, Deal
from aip.identity.threshold.groups import ED25519
from aip.identity.threshold.holder import Holder
from aip.identity.threshold.records import Signed, decoded, digest_of, encode, name_of, need_of
from aip.identity.threshold.requests import (
    AnswerComplaints,
    CheckDeals,
    Commit,
    DealShares,
    Offer,
    Request,
    Sign,
    SumShares,
)
from aip.storage.crypto import sealed_box

STEPS = (Offer, DealShares, CheckDeals, AnswerComplaints, SumShares, Commit, Sign)
LIES = [
    *itertools.product(("silence", "noise", "replay"), STEPS),
    ("invalid_key", Offer),
    *itertools.product(
        ("wrong_share", "outside_group", "higher_degree", "wrong_proof", "old_share"), [DealShares]
    ),
    ("two_versions", DealShares),
    ("false_complaint", CheckDeals),
    ("forged_receipt", CheckDeals),
    ("bad_commitment", Commit),
    ("old_share", Sign),
]


class Liar:
    """Behaves until it gets a `plan`, and remembers what it could misuse later."""

    def __init__(self, world: World, node: str) -> None:
        self.world, self.store = world, world.stores[node]
        self.plan: tuple[str, type] | None = None
        self.said: dict[type, bytes] = {}
        self.first_share: bytes | None = None
        self.has_lied = False
        world.behaviours[node] = self

    def __call__(self, holder: Holder, request: Request) -> bytes:
        self.holder, self.request = holder, request
        self.first_share = self.first_share or self.store.read(ID).share
        if isinstance(request, DealShares):
            self.terms = request.terms
        if self.plan is None or not isinstance(request, self.plan[1]):
            self.said[type(request)] = honest(holder, request)
            return self.said[type(request)]
        self.has_lied = True
        return getattr(self, self.plan[0])()

    def _changed(self, kind: type, change) -> bytes:
        body = decoded(decoded(honest(self.holder, self.request), Signed).body, kind)
        body = replace(body, **change(body))
        return encode(self.holder.identity.sign(kind.__name__.lower(), digest_of(self.terms), encode(body)))

    def silence(self) -> bytes:
        return silent(self.holder, self.request)

    def noise(self) -> bytes:
        return encode(self.world.rng.randbytes(self.world.rng.choice((0, 31, 32, 200))))

    def replay(self) -> bytes:
        return self.said[type(self.request)]

    def invalid_key(self) -> bytes:
        return encode(self.holder.identity.sign("offer", self.request.session, bytes(32)))

    def bad_commitment(self) -> bytes:
        return encode((ED25519.identity, bytes(32)))

    def wrong_share(self) -> bytes:
        offers = map(self.terms.offered, self.terms.committee.holders)
        wrong = [sealed_box.seal(one, self.terms.group.scalar(7), bytes(32)) for one in offers]
        victim = self.terms.committee.holders.index(self._victim())
        return self._changed(
            Deal, lambda deal: {"boxes": (*deal.boxes[:victim], wrong[victim], *deal.boxes[victim + 1 :])}
        )

    def outside_group(self) -> bytes:
        return self._changed(Deal, lambda deal: {"commitments": (*deal.commitments[:-1], bytes(32))})

    def higher_degree(self) -> bytes:
        return self._changed(Deal, lambda deal: {"commitments": (*deal.commitments, deal.commitments[0])})

    def wrong_proof(self) -> bytes:
        return self._changed(Deal, lambda deal: {"proof": (deal.proof[0], self.terms.group.scalar(1))})

    def old_share(self) -> bytes:
        if isinstance(self.request, DealShares) and self.terms.source is None:
            return self.replay()
        holding = self.store.read(ID)
        self.store.write(ID, replace(holding, share=self.first_share))
        try:
            return honest(self.holder, self.request)
        finally:
            self.store.write(ID, holding)

    def two_versions(self) -> bytes:
        """Deal twice, well each time, and have the transport show one holder the other version."""
        other = decoded(honest(self.holder, self.request), Signed)
        self.holder._participant._steps.insert(0, "deal")
        node, session = self.world.node_of[self._victim()], self.request.session
        before = self.world.behaviours.get(node, honest)

        def deceived(holder: Holder, request: Request) -> bytes:
            if isinstance(request, CheckDeals) and request.session == session:
                request = replace(request, deals=(*request.deals, other))
            return before(holder, request)

        self.world.behaviours[node] = deceived
        return encode(self.holder._participant.deal(self.terms, self.store.read(ID).share))

    def false_complaint(self) -> bytes:
        return self._changed(Check, lambda _: {"complaints": (self._victim(),)})

    def forged_receipt(self) -> bytes:
        return self._changed(
            Check, lambda check: {"receipts": [replace(one, digest=b"x") for one in check.receipts]}
        )

    def _victim(self) -> bytes:
        world, both = (
            self.world,
            [one for one in self.terms.committee.holders if one in self.terms.dealers.holders],
        )
        return world.rng.choice(
            [one for one in both if not isinstance(world.behaviours.get(world.node_of[one]), Liar)]
        )


async def with_liars(size: int, seed: int, *, is_new: bool) -> None:
    faulty = size - need_of(size)
    world = World(size, spares=faulty, seed=seed)
    liars = {node: Liar(world, node) for node in world.rng.sample(list(world.stores)[:size], faulty)}
    secret = ED25519.random(world.rng.randbytes)
    await world.deal(secret)
    assert await world.signs()
    await world.deal()
    for number, liar in enumerate(liars.values()):
        liar.plan = world.rng.choice(LIES) if number else LIES[seed % len(LIES)]
    case = seed, [liar.plan for liar in liars.values()]

    assert await world.signs(), case
    record = await world.deal(is_new=is_new)
    assert await world.signs(), case
    assert (record.key.public == ED25519.public(secret)) is not is_new, case
    assert ED25519.public(recovery.recover(record, world.shares[:2])) == record.key.public, case
    assert all(liar.has_lied for liar in liars.values()), case
    assert world.named == liars.keys(), (case, world.faults)


@pytest.mark.parametrize("is_new", [False, True], ids=["refresh", "new key"])
@pytest.mark.parametrize(("size", "seeds"), [(4, 6), (7, 1), pytest.param(10, 1, marks=pytest.mark.nightly)])
async def test_key_survives_faulty_holders_and_exactly_those_are_named(
    size: int, seeds: int, is_new: bool, thorough: bool
) -> None:
    """T2, T5."""
    for seed in range(3 * seeds if thorough else seeds):
        await with_liars(size, 5 * seed + size + 1_000 * is_new, is_new=is_new)


@pytest.mark.parametrize(
    ("lie", "step", "reason"),
    [
        ("wrong_share", DealShares, "dealt a wrong share to h-"),
        ("outside_group", DealShares, "outside the group"),
        ("old_share", DealShares, "another epoch"),
        ("two_versions", DealShares, "two versions"),
        ("wrong_proof", DealShares, "did not prove"),
        ("false_complaint", CheckDeals, "complained about a good share"),
    ],
)
async def test_without_a_spare_a_dealing_ends_without_the_liars_deal(
    lie: str, step: type, reason: str
) -> None:
    world = World()
    liar = Liar(world, "node-2")
    public = (await world.deal()).key.public
    await world.deal()
    liar.plan = lie, step
    assert (await world.deal()).key.public == public
    ((node, fault),) = world.faults
    assert (node, fault.is_lie, reason in fault.reason) == ("node-2", True, True)
    assert await world.signs()


@pytest.mark.parametrize("step", STEPS[:5])
async def test_without_a_spare_a_silent_holder_leaves_the_old_epoch(step: type) -> None:
    world = World()
    before, liar = await world.deal(), Liar(world, "node-1")
    liar.plan = "silence", step
    with pytest.raises(TooFewHolders, match=name_of(before.committee.holders[1])):
        await world.deal()
    assert world.record == before
    assert await world.signs()


async def test_a_holder_that_stalls_a_signature_is_used_again_only_if_it_is_needed() -> None:
    world = World()
    await world.deal()
    Liar(world, "node-0").plan = "silence", Sign
    assert [await world.signs() for _ in range(3)] == [True] * 3
    assert len(world.faults) == 1
    world.behaviours = {"node-1": silent}
    assert await world.signs()


async def test_a_liar_that_spoils_its_recovery_share_does_not_prevent_a_recovery() -> None:
    world = World()
    record = await world.deal()
    spoilt = [replace(one, body=b"") for one in record.confirmations]
    one, two = (replace(record, confirmations=(*spoilt[:n], *record.confirmations[n:])) for n in (1, 2))
    assert ED25519.public(recovery.recover(one, world.shares[1:])) == record.key.public
    with pytest.raises(Corrupt, match=name_of(spoilt[1].author)):
        recovery.recover(two, world.shares[1:])


def sign_with(world: World, shares: dict[int, bytes]) -> bool:
    rounds = {index: frost.commit(share, world.rng.randbytes) for index, share in shares.items()}
    signing = frost.Signing(world.record.key.public, b"m", {index: one[1] for index, one in rounds.items()})
    parts = (signing.sign(index, share, rounds[index][0]) for index, share in shares.items())
    return frost.verifies(world.record.key.public, b"m", signing.aggregate(parts))


@pytest.mark.parametrize("size", [4, 7, 10])
async def test_too_few_shares_sign_nothing_and_neither_do_those_of_two_epochs(size: int) -> None:
    world, need = World(size), need_of(size)
    await world.deal(ED25519.scalar(12_345))
    old = list(world.held().items())
    await world.deal()
    new = list(world.held().items())
    assert sign_with(world, dict(new[-need:]))
    for count in range(1, need):
        assert not sign_with(world, dict(new[:count]))
        assert not sign_with(world, dict(old[:count] + new[count:need]))
    world.behaviours = dict.fromkeys(list(world.stores)[need - 1 :], silent)
    with pytest.raises(TooFewHolders, match=f"takes {need} of {size}"):
        await world.signs()


class PowerCut(Exception):
    pass


@pytest.mark.parametrize("victim", ["all", "holder"])
async def test_a_kill_after_any_request_leaves_one_valid_epoch(victim: str, thorough: bool) -> None:
    """T3. A holder writes its file at most once for each request, atomically: so these are all states that a kill can leave."""
    world, epochs = World(spares=1), set()
    public = (await world.deal()).key.public
    for count in itertools.count(1, 1 if thorough else 3):
        left, before = [count], world.record.committee.epoch

        def mortal(holder: Holder, request: Request, left: list[int] = left) -> bytes:
            left[0] -= 1
            if left[0] < 0 and victim == "all":
                raise PowerCut
            answer = honest(holder, request)
            if left[0] == 0:
                node = world.node_of[holder.identity.public]
                world.holders[node] = world.holder(node)
                return silent(holder, request)
            return answer

        world.behaviours = dict.fromkeys(world.stores, mortal)
        with suppress(PowerCut, TooFewHolders):
            await world.deal(first=before % 2)
        world.behaviours = {}
        world.restart()
        await world.find()
        in_use = [one.record for store in world.stores.values() if (one := store.read(ID)).share]
        assert in_use == [world.record] * 4, count
        assert world.record.key.public == public
        assert await world.signs(), count
        epochs.add(world.record.committee.epoch - before)
        if left[0] > 0:
            break
    assert epochs == {0, 1}
    assert not any(fault.is_lie for _, fault in world.faults)


@pytest.mark.nightly
@pytest.mark.parametrize("size", [4, 7, 10])
async def test_bls_holders_give_the_same_secret_in_every_epoch_whoever_lies(size: int) -> None:
    world = World(size, group="bls12-381")
    liars = {node: Liar(world, node) for node in list(world.stores)[: size - need_of(size)]}
    first = await world.deal()
    secret = bls.sign(recovery.recover(first, world.shares[:2]), requests.UNSEALING)
    for liar, lie in zip(liars.values(), ("wrong_share", "two_versions", "outside_group"), strict=False):
        liar.plan = lie, DealShares
    second = await world.deal()
    assert world.named == liars.keys()
    world.faults.clear()
    for liar, lie in zip(liars.values(), ("old_share", "noise", "silence"), strict=False):
        liar.plan = lie, requests.Unseal
    assert await world.coordinator.unseal(second.key) == secret
    assert world.named == liars.keys()
