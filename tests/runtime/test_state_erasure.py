"""U5: the shard erases a person's states and results wherever they lie, and leaves each key its protection."""

import msgspec
import pytest
from test_effect_archive import few  # noqa: F401
from test_sleeping_agents import CLERK, RUNS, TYPES, Shard, content, new_disk, small  # noqa: F401

from aip.actors.shard.erasure import StateErasure
from aip.runtime import codec
from aip.runtime.guard.credential import Claims, Credentials, owner_digest
from aip.runtime.ports import WRITERS_MAX, Act, Attempted, EffectGrant, EffectRequest, Logged
from aip.runtime.state import effect_table
from aip.runtime.state.act_log import log_key
from aip.runtime.state.checkpoint_records import EffectRecord
from aip.runtime.state.effect_table import Outcome, State, Step
from aip.runtime.state.owners import OwnedAgents
from aip.runtime.transcripts.step_log import StepsErased

ADA, BOB = "user:app/shop/4711", "user:app/shop/8"
TILL = f"{CLERK}/till"


def activate(shard, agent):
    answer, record = shard.table.decide_activate(agent, "cell", 0, False)
    shard.keep(record)
    return answer.incarnation


def write(shard, agent, state, *people, owner=""):
    incarnation = activate(shard, agent)
    for person in people:
        logged = Logged([], writers=(owner_digest(person),), owner=owner_digest(owner))
        shard.keep(
            shard.table.decide_save(agent, incarnation, codec.encode(state), logged if person else None)
        )
    shard.keep(shard.table.decide_release(agent, incarnation))


async def erased(shard, disk, *, named=(), patterns=(), **options):
    """Erase Ada while snapshots move the agents, and return the outcome and the shard after a restart."""
    await shard.fill(20)
    erasure = StateErasure(shard.table, OwnedAgents(ADA, dict(patterns), [*named]), **options)
    for number, _ in enumerate(erasure.steps()):
        if number < 3:
            await shard.fill(20)
            await shard.journal.compact()
    await shard.journal.compact()
    return erasure.found, Shard(disk.power_cut())


STATES = {
    "written alone": ("cart", [ADA, ADA], "", "erased"),
    "written with another": ("stock", [BOB, ADA], "", "written"),
    "written after unknown people": ("stock", ["", ADA], "", "written"),
    "written before unknown people": ("stock", [ADA, ""], "", "written"),
    "written by too many to list": ("stock", [f"user:{n}" for n in range(WRITERS_MAX + 2)], "", "written"),
    "declared as hers": ("profile", [BOB], ADA, "erased"),
    "declared as another's": ("profile", [ADA], BOB, "written"),
    "an order with her number": ("4711", [BOB], "", "keyed"),
    "another's": ("cart", [BOB], "", None),
}


@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize(("key", "people", "owner", "outcome"), STATES.values(), ids=STATES)
async def test_a_state_is_erased_only_if_it_is_hers_alone(key, people, owner, outcome, is_upgraded):
    shard, agent = Shard(disk := new_disk()), f"{CLERK}/{key}"
    write(shard, agent, "1 Elm Road", *people, owner=owner)
    await shard.fill(20)
    if is_upgraded:
        shard.keep(shard.table.upgrades.decide_succeed(TYPES[1], [CLERK]))
        write(shard, agent := f"{TYPES[1]}/{key}", None)
        shard.fill = lambda _: shard.settle()
    found, shard = await erased(shard, disk)
    assert (found.states, found.kept) == (
        ([agent], {}) if outcome == "erased" else ([], {agent: outcome} if outcome else {})
    )
    assert (b"Elm Road" in content(disk), shard.table.state(agent) is not None) == (outcome != "erased",) * 2


@pytest.mark.parametrize("options", [{"dry_run": True}, {"spared_runs": RUNS}], ids=str)
async def test_a_dry_run_and_an_unfinished_run_keep_their_states(options):
    shard, agent = Shard(disk := new_disk()), f"{CLERK}/{RUNS[0]}.clerk.0"
    write(shard, agent, "1 Elm Road", ADA)
    found, shard = await erased(shard, disk, **options)
    assert shard.table.state(agent)
    assert found.states == [agent] * ("dry_run" in options)


async def test_a_state_that_names_her_is_listed_until_an_operator_has_it_erased():
    shard = Shard(disk := new_disk())
    write(shard, TILL, {"customer": ADA}, BOB)
    found, shard = await erased(shard, disk)
    assert found.kept == {TILL: "named"}
    found, _ = await erased(shard, disk, named=[TILL])
    assert (found.states, found.kept) == ([TILL], {})


@pytest.mark.parametrize(("key", "writer", "is_erased"), [("4711", BOB, True), ("bob", ADA, False)])
async def test_a_declaration_counts_for_a_state_that_was_saved_before_it(key, writer, is_erased):
    shard, agent = Shard(disk := new_disk()), f"{CLERK}/{key}"
    write(shard, agent, "1 Elm Road", writer)
    found, _ = await erased(shard, disk, patterns={CLERK: "user:app/shop/{key}"})
    assert (found.states, found.kept) == (([agent], {}) if is_erased else ([], {agent: "written"}))
    assert (b"Elm Road" in content(disk)) != is_erased


@pytest.mark.parametrize(("people", "count"), [([""], 1), (["", BOB], 1), ([BOB], 0), (["", ADA], 0)])
async def test_a_state_of_an_earlier_release_is_counted_unless_it_is_listed(people, count):
    shard = Shard(disk := new_disk())
    shard.fill = lambda _: shard.settle()
    write(shard, TILL, "1 Elm Road", *people)
    found, _ = await erased(shard, disk)
    assert (found.anonymous, found.some_anonymous) == (count, [TILL] * count)


async def test_a_result_that_names_no_person_is_counted_and_a_counter_is_not():
    shard = Shard(disk := new_disk())
    shard.fill = lambda _: shard.settle()
    shard.keep(
        EffectRecord(TILL, "pay:1", "done", codec.encode({b"given": bytes(16), b"result": "Elm Road"}))
    )
    shard.keep(EffectRecord(f"{CLERK}/counter", "aip.raised:1", "done", codec.encode(3)))
    found, _ = await erased(shard, disk)
    assert found.some_anonymous == [TILL]


def request_of(person, key):
    credential = Credentials(bytes(32), "user:owner").issue(Claims(person))
    return effect_table.asked_by(EffectRequest(b"arguments"), key, credential, "")


@pytest.mark.parametrize("is_earlier", [False, True], ids=["this release", "an earlier release"])
async def test_her_results_leave_a_shared_agent_and_its_archive_and_their_keys_stay(is_earlier):
    shard, keys = Shard(disk := new_disk()), {f"m-{n}:pay": (ADA, BOB)[n % 2] for n in range(40)}
    activate(shard, TILL)
    for key, person in keys.items():
        request = request_of(person, key)
        request = msgspec.structs.replace(request, owner="") if is_earlier else request
        result = codec.encode("Elm Road" if person == ADA else "Oak Lane")
        shard.keep(
            EffectRecord(
                TILL, f"bank:pay:{key}", "done", effect_table.ended(request, Outcome.RETURNED, result)
            )
        )
        await shard.journal.compact()
    found, shard = await erased(shard, disk)
    assert (found.results, b"Elm Road" in content(disk)) == (20, False)
    for key, person in keys.items():
        record = effect_table.read(EffectGrant(*shard.table.effect(TILL, f"bank:pay:{key}")))
        assert codec.decode(record.result) == (None if person == ADA else "Oak Lane")
        assert effect_table.decide(record, request_of(person, key)).step is Step.REPLAY
        assert effect_table.decide(record, EffectRequest(b"other arguments")).step is Step.REFUSE


async def test_the_error_text_of_an_earlier_release_is_cut_and_its_try_stays_suspect():
    shard = Shard(disk := new_disk())
    activate(shard, TILL)
    shard.keep(EffectRecord(TILL, "pay:1", "done", codec.encode({b"raised": "ValueError: no Elm Road"})))
    _, shard = await erased(shard, disk)
    record = effect_table.read(EffectGrant(*shard.table.effect(TILL, "pay:1")))
    assert (record.state, record.why, b"Elm Road" in content(disk)) == (State.SUSPECT, "ValueError", False)


async def test_work_whose_log_of_acts_is_erased_does_not_begin_anew():
    shard = Shard(disk := new_disk())
    incarnation, logs = activate(shard, TILL), {}
    for person, words in ((ADA, b"Elm Road"), (BOB, b"Oak Lane")):
        log = logs[person] = Attempted(
            TILL, log_key("move", owner_digest(person)), "1", 0, owner_digest(person)
        )
        for number in map(str, range(5)):
            acts = [Act("made", number), Act("result", number, codec.encode(words.decode() * 100))]
            for record in shard.table.decide_acts(TILL, incarnation, log, acts):
                shard.keep(record)
    _, shard = await erased(shard, disk)
    assert b"Elm Road" not in content(disk)
    assert len(shard.table.acts(TILL, incarnation, logs[BOB].key)) == 10
    with pytest.raises(StepsErased):
        shard.table.acts(TILL, incarnation, logs[ADA].key)
    with pytest.raises(StepsErased):
        shard.table.decide_acts(TILL, incarnation, logs[ADA], [Act("made", "6")])
