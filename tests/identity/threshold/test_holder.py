"""A holder against a coordinator that asks for more than it can prove, and its folder."""

from __future__ import annotations

import asyncio
import copy
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace
from threshold_kit import DOCUMENT, ID, LOG_KEY, NOW, MemoryLog, World, honest

from aip.errors import AIPError, Corrupt
from aip.governance.audit import signed_note
from aip.governance.audit.merkle_tree import consistency_proof
from aip.governance.audit.signed_note import COSIGNATURE, Signer, Verifier
from aip.identity.threshold import frost
from aip.identity.threshold.coordinator import DISPUTE, TooFewHolders
from aip.identity.threshold.groups import ED25519
from aip.identity.threshold.holder import Holder, HolderFolder
from aip.identity.threshold.records import HolderRefused, decoded, encode
from aip.identity.threshold.requests import Commit, DealShares, Entry, Hello, Sign, Unseal, signing_entry

OTHER = Entry("other", "", {})


@pytest.fixture
async def world() -> World:
    made = World(spares=4)
    await made.deal()
    return made


async def commit(world: World) -> Commit:
    proof = await world.log.prove(signing_entry(DOCUMENT))
    return Commit(
        b"s", ID, 1, DOCUMENT, replace(proof, old_size=1, consistency=consistency_proof(world.log.tree, 1))
    )


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda one: {"subject": replace(DOCUMENT, head=b'{"a":1}')}, "about something else"),
        (lambda one: {"subject": replace(DOCUMENT, form="jws", body=b"{}")}, "this short"),
        (lambda one: {"proof": replace(one.proof, line=one.proof.line + b" ")}, "inclusion"),
        (lambda one: {"proof": replace(one.proof, consistency=(bytes(32),))}, "consisten"),
        (lambda one: {"epoch": 2}, "epoch 1, not of epoch 2"),
        (lambda one: {"id": "f" * 16}, "no share of that key"),
        (lambda one: {"id": "../" + ID}, "not a request"),
        (lambda one: {"subject": NOW + 3_600}, "another time"),
    ],
)
async def test_holder_refuses_to_sign_an_unverifiable_request(world: World, change, says: str) -> None:
    request = await commit(world)
    with pytest.raises(AIPError, match=says):
        honest(world.holders["node-0"], replace(request, **change(request)))


async def test_an_entry_cannot_call_a_credential_a_card(world: World) -> None:
    prove = world.log.prove
    world.log.prove = lambda entry: prove(replace(entry, detail=entry.detail | {"type": "card"}))
    with pytest.raises(TooFewHolders, match="about something else"):
        await world.signs()


@pytest.mark.parametrize(
    "change",
    [
        lambda one: {"proof": None},
        lambda one: {"terms": replace(one.terms, committee=replace(one.terms.committee, since_s=1))},
        lambda one: {"terms": replace(one.terms, committee=replace(one.terms.committee, log=""))},
    ],
)
async def test_no_share_is_dealt_under_terms_that_the_log_does_not_have(world: World, change) -> None:
    """T4."""

    def bent(holder, request):
        if isinstance(request, DealShares):
            honest(holder, replace(request, **change(request)))
            pytest.fail("it has dealt")
        return honest(holder, request)

    world.behaviours = dict.fromkeys(list(world.stores)[:4], bent)
    with pytest.raises(TooFewHolders):
        await world.deal()


@pytest.mark.parametrize("places", [(0, 1, 2), (0, 1, 2, 2)], ids=["too few", "one twice"])
async def test_a_committee_has_four_different_holders(world: World, places: tuple[int, ...]) -> None:
    old = world.record.committee
    with pytest.raises(TooFewHolders, match="terms of the dealing are malformed"):
        await world.coordinator.deal(
            replace(old, epoch=2, holders=tuple(old.holders[i] for i in places)), world.record.key
        )


@pytest.mark.parametrize(
    ("entries", "name", "says"),
    [(0, LOG_KEY.name, DISPUTE), (9, LOG_KEY.name, DISPUTE), (9, "x", "no checkpoint")],
)
async def test_another_history_or_log_gets_no_signature(
    world: World, entries: int, name: str, says: str
) -> None:
    """T4."""
    await world.deal()
    world.log = MemoryLog(Signer(name, bytes(32)))
    for _ in range(entries):
        await world.log.prove(OTHER)
    world.restart()
    await world.find()
    with pytest.raises(TooFewHolders, match=says):
        await world.signs()


async def test_a_cosigned_checkpoint_verifies_as_that_of_any_witness(world: World) -> None:
    proof, witness = await world.log.prove(OTHER), Verifier("w", world.record.key.public, COSIGNATURE)
    line = witness.line(NOW.to_bytes(8) + await world.coordinator.cosign(world.record.key, proof, NOW))
    assert signed_note.verify(proof.note + line, [LOG_KEY.verifier, witness], witnesses_min=1).size == 2


async def test_nonces_sign_once_and_a_holder_from_a_backup_makes_new_ones(world: World) -> None:
    request, backup = await commit(world), copy.deepcopy(world.stores["node-0"])
    pairs = {one + 1: decoded(honest(world.holders[f"node-{one}"], request), frost.Pair) for one in range(3)}
    honest(world.holders["node-0"], Sign(b"s", pairs))
    with pytest.raises(HolderRefused, match="outside the group"):
        honest(world.holders["node-1"], Sign(b"s", pairs | {3: (bytes(32), bytes(32))}))
    for holder in (world.holders["node-0"], world.holders["node-1"], world.holder("node-2")):
        with pytest.raises(HolderRefused, match="were used, or lost"):
            honest(holder, Sign(b"s", pairs))
    world.stores["node-0"] = backup
    restored = world.holder("node-0")
    assert decoded(honest(restored, request), frost.Pair) != pairs[1]
    with pytest.raises(HolderRefused, match="lack this holder's"):
        honest(restored, Sign(b"s", pairs))


async def test_the_issuing_key_unseals_nothing_and_a_running_platform_gets_no_part(world: World) -> None:
    request = Unseal(b"", ID, 1, world.recovery.public)
    with pytest.raises(HolderRefused, match="no share"):
        honest(world.holders["node-0"], request)
    with pytest.raises(HolderRefused, match="only at a start"):
        honest(Holder(world.stores["node-0"], lambda: NOW, world.rng.randbytes), request)


async def test_a_share_is_not_erased_for_a_record_of_strangers_or_without_all_confirmations(
    world: World,
) -> None:
    strangers, held = World(seed=1), world.held()
    await strangers.deal()
    dealt = await world.coordinator.deal(replace(world.record.committee, epoch=2), world.record.key)
    for record in (await strangers.deal(), replace(dealt, confirmations=dealt.confirmations[:3])):
        honest(world.holders["node-0"], Hello(b"", (record,)))
    assert world.held() == held


async def test_former_holders_erase_their_shares(world: World) -> None:
    await world.deal(first=4)
    assert [store.read(ID).share is not None for store in world.stores.values()] == [False] * 4 + [True] * 4
    assert await world.signs()


async def test_a_holder_that_lost_its_share_gets_a_new_one() -> None:
    world = World()
    await world.deal()
    world.stores["node-3"].remove(ID)
    await world.deal()
    assert all(world.held().values())


async def test_spreading_a_key_again_erases_its_earlier_shares_only(world: World) -> None:
    for id in ("a" * 16, "b" * 16):
        world.record = None
        await world.deal(ED25519.scalar(77), id=id)
    assert world.stores["node-0"].ids() == [ID, "b" * 16]


async def test_an_old_record_is_brought_up_to_date_by_more_holders_than_may_lie(world: World) -> None:
    old, new = world.record, await world.deal()
    for nodes, expected in ((["node-0"], old), (["node-0", "node-1"], new)):
        await world.coordinator.find(nodes, [old])
        assert world.coordinator.newest(old) == expected


async def test_a_folder_keeps_identity_and_share_for_its_owner_alone(world: World, tmp_path: Path) -> None:
    folder, holding, path = (
        HolderFolder(tmp_path / "a"),
        world.stores["node-0"].read(ID),
        tmp_path / "a" / ID / "share.json",
    )
    folder.write(ID, holding)
    with path.open("rb") as old:
        folder.write(ID, holding)
        assert not any(old.read())
    again = HolderFolder(tmp_path / "a")
    assert (again.seed, again.read(ID)) == (folder.seed, holding)
    assert not path.stat().st_mode & 0o077
    path.write_bytes(path.read_bytes()[:-9])
    with pytest.raises(Corrupt, match=r"share\.json is damaged"):
        again.read(ID)


@cache
def conversation() -> list[tuple[object, bytes]]:
    """Each request that one holder got, with the state of the world's randomness at that time."""
    world, seen = World(), []

    def listen(holder, request):
        seen.append((world.rng.getstate(), encode(request)))
        return honest(holder, request)

    async def talk() -> None:
        await world.deal(ED25519.scalar(5))
        await world.signs()

    world.behaviours["node-0"] = listen
    asyncio.run(talk())
    return seen


@given(st.data())
def test_a_changed_request_is_answered_or_refused_with_a_typed_error(data: st.DataObject) -> None:
    world, requests = World(), conversation()
    last = data.draw(st.integers(0, len(requests) - 1))
    for state, payload in requests[:last]:
        world.rng.setstate(state)
        with suppress(AIPError):
            world.holders["node-0"].answer(payload)
    changed = bytearray(requests[last][1])
    changed[data.draw(st.integers(0, len(changed) - 1))] = data.draw(st.integers(0, 255))
    with suppress(AIPError):
        world.holders["node-0"].answer(bytes(changed))
