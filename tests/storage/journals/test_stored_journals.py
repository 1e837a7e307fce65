"""Journals that earlier versions of AIP wrote are read for ever, as what they were then.

The folders are written by `write.py`, one for each kind and version. Older than that, and written by the code of their time:

    checkpoint-1-before-upgrades    b926879, whose snapshots have no successors
    root-1-schedules-below-20       82c32d1, whose schedules had numbers that the root took for its own half an hour later
    steps-1, steps-2, steps-3       the parent of 144b3441, b1c29a8d and 84fc0344, by the story of `write.py`
"""

from __future__ import annotations

import random
import shutil
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest
from simulation.council import signers_of

from aip.actors.records import declarations, deployed_types
from aip.actors.records.declarations import Declarations
from aip.consensus.council import log as council_log
from aip.consensus.council.messages import digest_of
from aip.consensus.member_store import BlobFolder, MemberStore
from aip.consensus.messages import HardState
from aip.consensus.requests import decode_request
from aip.consensus.settings import GroupRecord
from aip.economy import bank
from aip.economy.bank import Books, Entry
from aip.errors import FromLater
from aip.governance.policy import rule_memory
from aip.identity import outside_agents, reputation
from aip.identity.outside_agents import OutsideAgents
from aip.identity.reputation import Factor
from aip.memory import contents
from aip.memory.contents import Contents
from aip.messaging import Messages, messages
from aip.migrations.plans import stored_plan
from aip.migrations.stored_code import stated_version
from aip.orchestration import platform_ledger
from aip.orchestration.machine import run_events as ev
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.stored_runs import ShortView
from aip.orchestration.views.run_view import short_view, view
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal, open_copy
from aip.runtime.journal.records import Form, Lift
from aip.runtime.journal.state_journal import replay
from aip.runtime.ports import Activated
from aip.runtime.state import checkpoint, checkpoint_records, effect_table
from aip.runtime.state.upgrades import RETURN_S
from aip.runtime.state.version_routing import Upgrade
from aip.runtime.transcripts import step_log
from aip.storage import stores
from aip.storage.stores.store import Encryption

HERE = Path(__file__).parent
FORMS = {
    "run": ev.FORM,
    "root": declarations.FORM,
    "registry": deployed_types.FORM,
    "checkpoint": checkpoint_records.FORM,
    "steps": step_log.FORM,
    "memory": contents.FORM,
    "reputation": reputation.FORM,
    "broker": messages.FORM,
    "outside": outside_agents.FORM,
    "bank": bank.FORM,
    "ledger": platform_ledger.FORM,
    "rules": rule_memory.FORM,
    "council": council_log.FORM,
}
STORES = {
    **{one.name: one for one in stores.ALL},
    "run": stores.RUNS,
    "root": stores.ORCHESTRATOR,
    "checkpoint": stores.CHECKPOINTS,
    "broker": stores.MESSAGES,
    "outside": stores.OUTSIDE,
    "rules": stores.RULE_MEMORY,
    "council": stores.COUNCILS,
}


def test_each_declared_journal_has_samples() -> None:
    journals = {one for one in stores.ALL if one.files[0].encryption is Encryption.JOURNAL}
    without_a_form = {stores.KILL, stores.CREDENTIALS, stores.FORMER_CALLS, stores.FORMER_PROXY}
    assert journals - {STORES[kind] for kind in FORMS} == {*without_a_form, stores.PARTITIONS}
    assert stores.PARTITIONS.version == stores.MESSAGES.version
    assert {one.version for one in without_a_form} == {1}


def of(kind: str) -> list[Any]:
    return [pytest.param(path, id=path.name) for path in sorted(HERE.glob(f"{kind}-*"))]


@pytest.mark.parametrize("kind", FORMS)
def test_each_kind_has_a_journal_of_each_version(kind: str) -> None:
    """A changed format needs a new sample, which `python tests/storage/journals/write.py` writes."""
    assert FORMS[kind].version == STORES[kind].version, "raise the version in aip/storage/stores too"
    for version in range(1, FORMS[kind].version + 1):
        assert (HERE / f"{kind}-{version}").is_dir()


@pytest.mark.parametrize("folder", of("run"))
def test_stored_run_journal_is_read(folder: Path) -> None:
    events = [event for _, event in ev.recorded(open_copy(folder, ev.FORM))]
    if folder.name == f"run-{ev.FORM.version}":
        kinds = {*map(type, events), ev.ServiceUpdated}  # That one is in the journal of a service.
        assert kinds == set(get_args(ev.AnyEvent)), "each kind of event is in it"
    accepted = events[0]
    assert isinstance(accepted, ev.RunAccepted)
    plan = stored_plan(accepted.plan_source.encode(), "plan.yaml")
    machine, step = RunMachine.recover(plan, events, 10_000.0, load=lambda _: None, rng=random.Random(0))
    assert step.events == [], "what has ended begins nothing"
    shown = view(machine)
    assert msgspec.convert(short_view(machine.run), ShortView) == msgspec.convert(shown, ShortView)
    assert (shown["state"], shown["spend"]["limits"]) == ("cancelled", {"tokens": 200})
    states = {name: task["state"] for name, task in shown["tasks"].items()}
    if int(folder.name.partition("-")[2]) >= 6:
        assert states.pop("send.clean-up") == "failed"
    assert states == {
        "fetch": "succeeded",
        "read": "succeeded",
        "judge": "succeeded",
        "never": "skipped",
        "ask": "succeeded",
        "send": "failed",
        "file": "cancelled",
        "read.approval-1": "succeeded",
        "more": "succeeded",
        "sweep": "failed",
    }


@pytest.mark.parametrize("folder", of("council"))
def test_stored_council_journal_is_read(folder: Path) -> None:
    log, journal = council_log.Log(signers_of(4)["acme"].council), open_copy(folder, council_log.FORM)
    replay(journal, log)
    assert {record.kind for record in journal.replay()} == set(council_log.Entry)
    assert (log.view, log.stable.sequence, log.reported) == (1, 8, ["acme commit"])
    assert [item.state for item in log.agenda.items.values()] == ["approved", "approved"]
    assert log.stable.matching[0].digest == digest_of(log.agenda.snapshot())
    log.equivocations["acme commit"].verify(log.council)


@pytest.mark.parametrize("folder", of("member"))
def test_stored_replica_journal_is_read(folder: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(folder, tmp_path / "copy")
    store = MemberStore(DiskStorage(copy / "journal", "a newer member"), BlobFolder(copy / "blobs"))
    assert (store.id, store.initial()[0], store.table.nodes) == (1, HardState(2, 1, 4), {1: "node-0"})
    for entry in store.entries(store.applied + 1, store.last + 1):
        store.table.write(decode_request(entry.data), store.write_blob)
    store.journal.close()
    file = store.table.files["audit/audit.jsonl"]
    assert store.blobs.read(file.blob, 0, file.size_bytes) == b"one\ntwo\n"
    record = msgspec.json.decode((folder / "consensus.json").read_bytes(), type=GroupRecord)
    assert (record.replicas, record.folder, record.tokens) == (3, "/data", (store.table.token,))


@pytest.mark.parametrize("folder", of("service"))
def test_stored_compacted_service_journal_is_read(folder: Path) -> None:
    events = list(ev.recorded(open_copy(folder, ev.FORM)))
    assert [index for index, event in events if isinstance(event, ev.CallsCharged)] == [6, 7]
    found = [event for _, event in events]
    last = ev.last_plan(found)
    assert last is not None
    plan = stored_plan(last.plan_source.encode(), "plan.yaml")
    machine, _ = RunMachine.recover(plan, found, 10_000.0, load=lambda _: None, rng=random.Random(0))
    shown = view(machine)
    assert (shown["state"], shown["spend"]["spent"]) == ("serving", {"tokens": 65})
    assert shown["spend"]["limits"] == {"tokens": 100 if folder.name in ("service-2", "service-3") else 300}


@pytest.mark.parametrize("folder", of("root"))
def test_stored_orchestrator_declarations_are_read(folder: Path) -> None:
    journal = open_copy(folder, declarations.FORM)
    told = Declarations()
    replay(journal, told)
    assert told.term == 2
    assert told.pools["3f2a9c01d2e4"].types == {"clerk@3f2a9c01d2e4": "office:Clerk"}
    versions = [stated_version(pool, {}) for pool in told.pools.values()]
    assert versions == ["aip/v2" if folder.name >= "root-5" else "aip/v1"] + ["aip/v3"] * (
        folder.name >= "root-7"
    )
    assert told.keys["key of r-3"] == "r-3"
    assert list(told.schedules) == ["daily"]
    assert told.schedules["daily"].progress.last_run == "r-2"
    if folder.name == "root-1-schedules-below-20":
        assert (list(told.active), told.alarms) == (["r-2", "r-3"], {}), "runs did not rest yet"
    else:
        assert (list(told.active), told.alarms) == (["r-3"], {"r-2": 2_000.0})
        assert told.predecessors == {"clerk@3f2a9c01d2e4": ("clerk@000000000000",)}
    if told.has_filed_keys:
        assert (told.removal, told.to_forget) == (declarations.Removal("user:ada", None, ("r-0",)), {"r-4"})
    assert told.has_filed_keys == (folder.name >= "root-4")
    assert list(told.failed) == ["r-1"] * (folder.name >= "root-6")
    assert bool(told.schedules["daily"].progress.dropped) == (folder.name >= "root-6")


@pytest.mark.parametrize("folder", of("registry"))
def test_stored_deployed_types_are_read(folder: Path) -> None:
    types = deployed_types.deployed_types(folder)
    assert list(types) == ["clerk@3f2a9c01d2e4"]
    assert list(types["clerk@3f2a9c01d2e4"].manifest["capabilities"]) == ["read"]


@pytest.mark.parametrize("folder", of("checkpoint"))
def test_stored_checkpoints_are_read(folder: Path) -> None:
    shard = checkpoint.ShardState()
    assert replay(open_copy(folder, checkpoint_records.FORM), shard)[0], "it has a snapshot"
    table = shard.table
    ada, state = "clerk@000000000000/ada", b"whole " * 60 + b"and more"
    assert (table.state(ada), table.incarnation(ada)) == (state, 1)
    assert table.holder("clerk@000000000000/bob") == "cell-0-0"
    answer, granted = table.decide_activate(ada, "cell-0-1", 8, False)
    if folder.name == "checkpoint-1-before-upgrades":
        assert answer == Activated(2, state)
    else:
        ada = "clerk@3f2a9c01d2e4/ada"
        assert answer == Activated(successor=ada)
        answer, granted = table.decide_activate(ada, "cell-0-1", 8, False)
        assert answer == Activated(2, state, written_by="clerk@000000000000")
    assert granted is not None
    table.apply(granted)
    found = [table.decide_begin(ada, 2, key, False)[0].status for key in ("paid", "open", "new")]
    assert found == ["done", "doubt", "go"]
    version = int(folder.name.split("-")[1])
    if version >= 13:
        claim = table.business.get("", id := table.business.id_of("", "truck.deliver", "A17"))
        assert (claim.status, claim.arguments) == ("done", ("a",))
        assert table.business.details("", id, claim).person == "user:ada"
        assert effect_table.opened(claim.record).result == b"\x09"
    if version >= 12:
        toll, fuel = (
            effect_table.read(table.decide_find("truck@000000000000/one", 1, key)[0])
            for key in ("toll", "fuel")
        )
        assert (toll.state.name, toll.request.task) == ("OPEN", "pay/0")
        assert (fuel.state.name, fuel.request.arguments, fuel.result) == ("DONE", b"digest", b"\x07")
    if version >= 11:
        assert table.state(truck := "truck@000000000000/one") == b"one trip"
        assert [act.data for act in table.acts(truck, 1, "aip.acts:drive:w-2")] == [b"\x01"]
        assert table.decide_count(truck, 1, "aip.acts:drive plain:w-2", 0) == (1, None)
    if version >= 9:
        assert [act.what for act in table.acts("till@000000000000/shop", 1, "aip.acts:sell:w-1")] == [
            "update take"
        ]
        assert table.state(f"wallet@000000000000/r-{'1' * 18}.wallet:bob") == b"coins"
        assert table.store.get("wallet@000000000000/eve").heir.endswith(".wallet:eve")
    if version >= 7:
        till = "till@000000000000/shop"
        sales = [table.decide_begin(till, 1, f"sale-{number}", False)[0].result for number in range(4)]
        assert sales == [b"receipt %d" % number for number in range(4)]
        assert table.archive.map.named_pages()
        assert (table.state(till), table.decide_day(100_001.0)) == (b"\xc1marks", None)
    if version >= 4:
        assert shard.named_pages()
        assert table.state("bear@000000000000/winter") == b"honey " * 20
        forgotten = f"bear@000000000000/r-{'0' * 18}.bear.0"
        assert table.decide_activate(forgotten, "cell-0-1", 8, False)[0] == Activated(2)
    if version >= 3:
        assert table.succession.upgrades == {
            "clerk@3f2a9c01d2e4": Upgrade("clerk@000000000000", 100, 1_000.0 + RETURN_S),
            "guide@000000000002": Upgrade("guide@000000000000", 50),
        }


@pytest.mark.parametrize("folder", of("steps"))
def test_stored_step_log_is_read(folder: Path) -> None:
    table = step_log.StepTable()
    assert replay(open_copy(folder, step_log.FORM), table)[0], "it has a snapshot"
    (log,) = table.logs.values()
    assert (log.work.id, log.work.person, log.attempt, log.started_s) == ("w-2", "user:ada", 2, 1_000.0)
    assert (log.entries, log.parts) == ([b"first", b"second"], ["a" * 64])
    calls = [(call.message.work, call.has_acted, call.is_listed) for call in table.calls.by_id.values()]
    assert calls == [("order-1", True, True)] * (int(folder.name.split("-")[1]) >= 9)


@pytest.mark.parametrize("folder", of("memory"))
def test_stored_memory_journal_is_read(folder: Path) -> None:
    held = Contents()
    replay(open_copy(folder, contents.FORM), held)
    old, new = held.items.values()
    assert (old.text, old.replaced_by) == ("Ada lives in Rome", new.id)
    assert (new.text, new.person, new.session, new.run) == ("Ada moved to Oslo", "ada", "friday", "r-1")
    assert new.labels == ("secret",)
    assert [relation.object for relation in held.relations.values()] == ["Oslo"]
    assert held.last_id == 5


@pytest.mark.parametrize("folder", of("reputation"))
def test_stored_reputation_journal_is_read(folder: Path) -> None:
    known = reputation.Reputations()
    replay(open_copy(folder, reputation.FORM), known)
    marks = known.marks("clerk@3f2a9c01d2e4", 1_003.0, "user:ada")
    assert marks[Factor.RELIABILITY] == pytest.approx((6, 2), abs=0.01)
    assert marks[Factor.QUALITY] == pytest.approx((1.5, 0.5), abs=0.01)
    assert known.marks("clerk@3f2a9c01d2e4", 1_003.0) == {}, "who brought an agent speaks for themselves"
    assert [one["run"] for one in known.against("clerk@000000000000/ada", 1_003.0, "user:ada")] == ["r-2"]


@pytest.mark.parametrize("folder", of("outside"))
def test_outside_agents_of_earlier_journals_are_known(folder: Path) -> None:
    known = OutsideAgents()
    replay(open_copy(folder, outside_agents.FORM), known)
    assert [one.card.address for one in known.of("acme").values()] == ["clerk/2"]
    assert not known.of("")


@pytest.mark.parametrize("folder", of("bank"))
def test_stored_bank_journal_is_read(folder: Path) -> None:
    books = Books()
    replay(open_copy(folder, bank.FORM), books)
    acme, beta = books.balance("project:acme"), books.balance("project:beta")
    assert (acme.usd_micro, acme.held) == (800, 100)
    assert (beta.usd_micro, beta.credit) == (200, 50)
    assert books.transfer(Entry("deposit", 0.0, "outside:owner", "project:acme", 1_000)) == []


@pytest.mark.parametrize("folder", of("ledger"))
def test_stored_ledger_journal_is_read(folder: Path) -> None:
    held = platform_ledger.PlatformLedger()
    assert replay(open_copy(folder, platform_ledger.FORM), held)[0], "it has a snapshot"
    (key,) = held.accounts.values()
    assert (key.payer, key.kept_until_s, list(held.holds)) == ("project:acme", 2_000.0, ["a+2"])
    assert (held.used(key.name), held.left(key)) == ({"tokens": 30}, {"tokens": 90})
    assert [(one["state"], one["people"]) for one in held.budgets(1_000.0)] == [("spent", 2)]
    assert held.spending.report("acme", 1_000.0, 1)["total"]["usd_micro"] == 140


@pytest.mark.parametrize("folder", of("rules"))
def test_stored_rule_memory_is_read(folder: Path) -> None:
    held = rule_memory.RuleMemory()
    assert replay(open_copy(folder, rule_memory.FORM), held)[0], "it has a snapshot"
    asked = (
        (rule_memory.Sum("s", 1, "per_day"),),
        (rule_memory.Lookup("earlier.order"),),
        (rule_memory.Wanted("bob", ()),),
    )
    new, waiting = (
        held.recall(rule_memory.Query("acme   c", "", name, False, *asked), 1_000.0) for name in "db"
    )
    assert (new.totals, waiting.totals, waiting.verdicts, new.vouched) == (
        {"s": 13},
        {"s": 12},
        {"rule": False},
        [True],
    )
    assert [*map(msgspec.msgpack.decode, new.found[0].calls)] == [{"args": {"id": "A17"}}]


@pytest.mark.parametrize("folder", of("broker"))
def test_stored_message_journal_is_read(folder: Path) -> None:
    held = Messages()
    replay(open_copy(folder, messages.FORM), held)
    states = {message.id: str(progress.state) for message, progress in held.listed()}
    assert list(held.asking) == ["m-3"]
    if folder.name not in ("broker-1", "broker-2"):
        assert [states.pop(id) for id in ("m-6", "m-7", "m-8")] == ["held", "accepted", "scheduled"]
        assert [grant.by for grant in held.get("m-7")[1].approved] == ["user:ada", "role:editor"]
        assert held.next_due() == (87_422.0, "m-8")
    assert states.pop("m-17", "expired") == "expired"
    if states.pop("m-16", None):
        timer = held.get("m-16")[1]
        assert (list(held.dropping), timer.dropped.times) == (["m-16"], (90_010.0, 90_020.0))
        assert (states.pop(timer.last), held.get(timer.last)[0].planned) == (
            "accepted",
            "1970-01-02T01:00:30+00:00",
        )
    if states.pop("m-14", None):
        assert held.get("m-14")[0].opens_turn
        assert (states.pop("m-15"), list(held.spoken)) == ("done", ["m-15"])
        assert held.chats.turn("m-15")[1].opened_by == "clerk@000000000000/ada"
    if states.pop("m-11", None):
        assert held.claims == {("queue/aip.event.paid", "w1"): "m-11"}
        assert held.chats.get("client/eve", "c-1").turns[1].effects == {"e-1": "refund"}
    if states.pop("m-10", None):
        clean_up = held.clean_up_of("m-10")
        assert clean_up is not None
        assert (states.pop(clean_up[0].id), clean_up[0].work) == ("accepted", "m-10")
    if states.pop("m-9", None):
        (chat,) = (held.chats.get(one.sender, one.id) for one in held.chats.of("client/eve"))
        assert (chat.title, chat.turns[1].output.usage) == ("Stories", {"tokens": 3})
        assert [(one.state, one.said) for one in chat.turns[:2]] == [("done", "Hi."), ("cancelled", "Once")]
    if "m-12" in states:
        assert (states.pop("m-12"), states.pop("m-13")) == ("held", "accepted")
    assert states == {
        "m-1": "done",
        "m-2": "accepted",
        "m-3": "asking",
        "m-4": "cancelled",
        "m-5": "accepted",
    }
    (line,) = (line for line in held.lines() if line[0] == "client/eve")
    following = held.head(line)
    assert following is not None
    assert (following[0].id, following[1].failures + following[1].stalls) == ("m-2", 1)
    if folder.name != "broker-1":
        assert [one.url for one in held.webhooks.of("m-5")] == ["https://hooks.example.com/aip"]
        assert [one.to for one in held.topics.of("topic/news")] == ["queue/orders"]


def test_a_journal_goes_on_in_the_version_of_its_writer_and_is_read_as_one(tmp_path: Path) -> None:
    folder = tmp_path / "root"
    shutil.copytree(HERE / "root-1-schedules-below-20", folder)
    older = list(open_copy(folder, declarations.FORM).replay())
    assert [record.kind for record in older[6:10]] == [21, 21, 22, 23]
    journal = Journal(DiskStorage(folder, "a newer root"), form=declarations.FORM)
    journal.append(5, b"a run rests")
    journal.close()
    journal = Journal(DiskStorage(folder, "a newer root"), form=declarations.FORM)
    journal.append(5, b"another one")
    assert list(journal.replay())[:-2] == older
    assert [record.payload for record in journal.replay(len(older))] == [b"a run rests", b"another one"]
    with pytest.raises(FromLater, match=f"version {declarations.FORM.version}"):
        open_copy(folder)


def test_each_version_is_migrated_through_all_later_ones(tmp_path: Path) -> None:
    """Three AIPs write one journal, one after the other, and snapshot it."""

    def lift(number: int) -> Lift:
        def record(kind: int, payload: bytes) -> tuple[int, bytes]:
            return kind + 1, payload + b">%d" % number

        return Lift(record, lambda state: state + b">%d" % number)

    forms = [Form(tuple(lift(number) for number in range(2, last + 1))) for last in (1, 2, 3)]
    for form in forms:
        journal = Journal(DiskStorage(tmp_path, "one"), form=form)
        journal.append(0, b"of %d" % form.version)
        journal.close()
    read = open_copy(tmp_path, forms[-1])
    assert [(record.kind, record.payload) for record in read.replay()] == [
        (2, b"of 1>2>3"),
        (1, b"of 2>3"),
        (0, b"of 3"),
    ]
    journal = Journal(DiskStorage(tmp_path, "one"), form=forms[-1])
    journal.snapshot(b"all")
    journal.close()
    newest = Form((*forms[-1].lifts, lift(4)))
    found = open_copy(tmp_path, newest).newest_snapshot()
    assert found is not None
    assert (found.index, found.state) == (3, b"all>4")
