"""Writes a small journal of each kind, as this AIP writes them, where there is none of its version here yet.

    .venv-dev/bin/python tests/storage/journals/write.py

A journal that is here is never written again: `test_stored_journals.py` reads what was written then.
"""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from simulation.council import question, signers_of

from aip.actors.records import declarations, deployed_types
from aip.actors.records.declarations import Declarations, Kind, RunRecord
from aip.actors.records.pool import PoolSpec
from aip.consensus import member_store
from aip.consensus.council import log as council_log
from aip.consensus.council.agenda import Vote
from aip.consensus.council.members import CLERK
from aip.consensus.council.messages import Kind as CouncilKind
from aip.consensus.council.pbft import TIMEOUT_TICKS, Replica
from aip.consensus.file_table import Batch, Claim, Write, checksum_of
from aip.consensus.messages import Entry as RaftEntry, HardState
from aip.consensus.settings import GroupRecord
from aip.economy import bank
from aip.economy.bank import Books, Entry
from aip.errors import ApprovalNeeded, ErrorRecord, InputNeeded, MailboxFull, to_record
from aip.governance.policy import rule_memory
from aip.identity import outside_agents, reputation
from aip.identity.card import Card
from aip.identity.did import did_of
from aip.identity.outside_agents import OutsideAgents
from aip.identity.reputation import Beta, Evidence, Factor
from aip.memory import contents
from aip.memory.contents import Contents
from aip.memory.items import Item, Relation
from aip.messaging import Message, Messages, Webhook, approvals, messages, restored, timers
from aip.messaging.chats import Chat, Output, Turn, given_turns
from aip.messaging.topics import Subscription
from aip.messaging.turn_log import Event
from aip.models.input.chat_history import Exchange
from aip.orchestration import platform_ledger
from aip.orchestration.artifact import ArtifactRef
from aip.orchestration.machine import run_events as ev, run_messages as inp
from aip.orchestration.parse import parse
from aip.orchestration.parse.plan_file import added_source
from aip.orchestration.platform_ledger import Account, Change, Forget, Hold, Refused, Settle, Terms, Used
from aip.orchestration.schedules import Schedule, ScheduleState
from aip.runtime import ports
from aip.runtime.guard.approval import DIGEST_CHARS
from aip.runtime.guard.restore_record import Restore
from aip.runtime.guard.transitions import Decider, Decision
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.runtime.journal.records import Form, Record
from aip.runtime.journal.state_journal import JournaledState, replay
from aip.runtime.new_message import NewMessage, Timer
from aip.runtime.planned_times import Dropped
from aip.runtime.ports import Act, Attempted, EffectRequest, LeaveClaim, Logged, NoteAct, TakeClaim
from aip.runtime.spending import Charge
from aip.runtime.state import checkpoint, checkpoint_records, effect_table, passivated_agents
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.shared_keys import business_key
from aip.runtime.stranded import Stranded
from aip.runtime.transcripts import client_calls, step_log
from aip.runtime.waits import WaitRequest

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parents[1] / "orchestration"))

from run_kit import PERMANENT, World  # noqa: E402

encode = msgspec.msgpack.encode

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: letters}
limits: {budget: {tokens: 100}, dynamic_tasks: 5}
agents: {clerk: {use: "office:Clerk", replicas: 3}}
tasks:
  fetch: {agent: clerk, capability: fetch, output: {ttl: 1h}}
  read:
    agent: clerk
    capability: read
    for_each: "${{ ['a', 'b'] }}"
    with: {letter: "${{ item }}"}
    retry: {attempts: 2, backoff: {initial: 1s, jitter: 0}}
    needs: [fetch]
  judge: {agent: clerk, capability: judge, assign: {mode: vote, voters: 3}, needs: [read]}
  never: {agent: clerk, capability: read, if: "${{ false }}", with: {letter: x}, needs: [read]}
  ask: {gate: {question: "Send ${{ tasks.judge.output.decision }}?", approvers: ["user:ada"]}, needs: [judge]}
  send:
    agent: clerk
    capability: send
    compensate: {capability: recall}
    needs: [ask]
  file: {agent: clerk, capability: file, with: {size: "${{ 1 / (size(tasks.read.output) - 2) }}"}, needs: [send], when: always}
finally:
  sweep: {agent: clerk, capability: sweep}
"""


def run(journal: Journal) -> None:
    """A run to which everything happens that can: it is in its journal when each event has been."""
    world = World(parse(PLAN.encode(), "plan.yaml"), start=False, durable=("send",))
    world.take(world.machine.accept("r-01jd5x0000abcdefgh", PLAN, encode({}), "user:ada", world.now_s))
    fetched = world.open.pop(world.asked("fetch").lease)
    world.tell(inp.Succeeded(fetched.attempt, fetched.lease, ArtifactRef("b" * 64, 5_000), {}))
    asked = WaitRequest(
        digest="a" * DIGEST_CHARS, run="r-01jd5x0000abcdefgh", question="Open it?", approvers=("user:ada",)
    )
    wanted = {"approval": msgspec.to_builtins(asked)}
    world.fail("read", ErrorRecord("refused.approval", "a person must approve", details=wanted), unit=0)
    world.tell(
        inp.AddTasks(
            world.asked("read", 1).attempt,
            added_source({"more": {"agent": "clerk", "capability": "read", "with": {"letter": "c"}}}),
        )
    )
    world.fail("read", unit=1, tokens=3)
    world.tell(inp.Decide("read.approval-1", Decision(True), Decider("user:ada", is_owner=True)))
    world.crash()
    world.wait(5.0)
    for unit in (0, 1):
        world.succeed("read", f"letter {unit}", unit=unit)
    world.succeed("more", "letter c")
    for unit in range(3):
        world.succeed("judge", {"vote": "yes"}, unit=unit)
    world.wait(7_200.0)  # What was fetched is needed by nobody any more.
    world.machine.restore = Restore(world.now_s - 60.0, world.now_s - 1.0, world.now_s - 1.0)
    world.tell(inp.Release("user:ada"))
    world.tell(inp.Pause("user:ada", "lunch"))
    world.tell(inp.Resume("user:ada", {"tokens": 200}))
    world.tell(inp.Decide("ask", Decision(True, "fine"), Decider("user:ada", is_owner=True)))
    world.succeed("send", "sent")
    world.run_through()
    world.tell(inp.RetryFrom("send", "user:ada"))
    world.tell(inp.ResumeChild("run/r-01jd5x0000parent00", "r-01jd5x0000parent00/letters/0/1.2#0"))
    world.tell(inp.Reserve("cell-0#1+1", "r-01jd5x0000abcdefgh/send", {"tokens": 9}))
    world.tell(inp.Charge({"tokens": 5}, "send", "cell-0#1+1"))
    world.tell(inp.ChangeShare("r-01jd5x0000abcdefgh/send/member", {"tokens": 7}, {"tokens": 5}))
    world.tell(inp.CountCost("send", 0, {"tokens": 5}, "cell-0#1", 2))
    world.tell(inp.Cancel("user:ada", "enough"))
    world.run_through(lambda _: PERMANENT)
    for event in world.journal:
        journal.append(ev.RECORD, event)


def take_snapshot(journal: Journal, state: JournaledState) -> None:
    replay(journal, state)
    journal.snapshot(state.snapshot())


def root(journal: Journal) -> None:
    pool = PoolSpec("3f2a9c01d2e4", {"clerk@3f2a9c01d2e4": "office:Clerk"}, "/home/ada/.aip/code/3f2a")
    schedule = Schedule(
        "daily", "0 9 * * *", created_at=1_000.0, template="r-01jd5x0000template", plan="letters"
    )
    journal.append(Kind.TERM, (1).to_bytes(8, "big"))
    journal.append(Kind.POOL, encode(msgspec.structs.replace(pool, is_explicit=True)))
    journal.append(
        Kind.POOL,
        encode(PoolSpec("7c1e55b0a9d3", {}, pool.code_root, is_explicit=True, api_version="aip/v3")),
    )
    for name in ("r-1", "r-2", "r-3"):
        journal.append(Kind.RUN, encode(RunRecord(name, f"key of {name}", 1_000.0)))
    journal.append(Kind.RUN_ENDED, b"r-1")
    journal.append(Kind.RUN_RESTS, encode(("r-2", 2_000.0)))
    journal.append(Kind.SUCCESSOR, encode(("clerk@3f2a9c01d2e4", ["clerk@000000000000"])))
    for one in (schedule, msgspec.structs.replace(schedule, name="weekly")):
        journal.append(21, encode(one))
    journal.append(
        22,
        encode(
            (
                "daily",
                ScheduleState(
                    1_500.0,
                    last_run="r-2",
                    started=1,
                    dropped=Dropped(1_400.0, 1_400.0, 1, (1_300.0,), "overlap"),
                ),
            )
        ),
    )
    journal.append(23, b"weekly")
    journal.append(Kind.RUN, encode(RunRecord("r-0", "key of r-0", 900.0)))
    journal.append(Kind.RUN_ENDED, b"r-0")
    journal.append(Kind.KEYS_FILED, encode(["key of r-0"]))
    journal.append(Kind.TO_FORGET, encode(["r-4", "r-5"]))
    journal.append(Kind.REMOVAL, encode(declarations.Removal("user:ada", None, ("r-0",))))
    journal.append(
        Kind.RUN_FAILED, encode(Stranded("r-1", "failed_run", "", "letters", "agent", 1_100.0, run="r-1"))
    )
    take_snapshot(journal, Declarations())
    journal.append(
        Kind.RUN_FAILED, encode(Stranded("r-6", "failed_run", "", "letters", "agent", 1_200.0, run="r-6"))
    )
    journal.append(Kind.RUN_UNLISTED, b"r-6")
    journal.append(Kind.FORGOTTEN, encode(["r-5"]))
    journal.append(Kind.CODE_REMOVED, encode((["clerk@111111111111"], ["111111111111"])))
    journal.append(Kind.TERM, (2).to_bytes(8, "big"))


def types(journal: Journal) -> None:
    manifest = {"type": "clerk", "capabilities": {"read": {"input": {"type": "object"}, "output": {}}}}
    for kind in ("clerk@000000000000", "clerk@3f2a9c01d2e4"):
        journal.append(1, encode(deployed_types.TypeRecord(kind, kind.partition("@")[2], manifest, 1_000.0)))
    take_snapshot(journal, deployed_types.DeployedTypes())
    journal.append(2, b"clerk@000000000000")


def shard(journal: Journal) -> None:
    """A snapshot, and records behind it."""
    table = CheckpointTable()

    def keep(record: checkpoint_records.Record | None) -> None:
        if record is not None:
            journal.append(1, checkpoint_records.encode_record(record))
            table.apply(record)

    ada, bob = "clerk@000000000000/ada", "clerk@000000000000/bob"
    for agent in (ada, bob):
        keep(table.decide_activate(agent, "cell-0-0", 7, False)[1])
        keep(table.decide_save(agent, 1, b"whole " * 60))
    keep(table.decide_begin(ada, 1, "paid", False)[1])
    journal.snapshot(table.snapshot())
    keep(table.decide_end(ada, "paid", b"\x01"))
    keep(table.decide_begin(ada, 1, "open", False)[1])
    keep(table.decide_save(ada, 1, b"whole " * 60 + b"and more"))
    keep(table.decide_release(ada, 1))
    keep(table.upgrades.decide_succeed("clerk@3f2a9c01d2e4", ["clerk@000000000000"]))
    for final in table.upgrades.decide_final(1_000.0):
        keep(final)
    guide = "guide@000000000000/ada"
    keep(table.decide_activate(guide, "cell-0-0", 7, False)[1])
    keep(table.decide_save(guide, 1, b"before"))
    keep(table.decide_release(guide, 1))
    for number, share in enumerate((100, 50), start=1):
        keep(table.upgrades.decide_succeed(f"guide@{number:012}", ["guide@000000000000"], share))
        if share == 100:
            keep(table.upgrades.decide_return(f"guide@{number:012}", before=True))


def sleeping(journal: Journal) -> None:
    """The story of `shard`, then an agent that sleeps in a page, and the agent of a run that is forgotten."""
    shard(journal)
    state = checkpoint.ShardState()
    replay(journal, state)
    table = state.table

    def keep(record: checkpoint_records.Record | None) -> None:
        assert record is not None
        journal.append(1, checkpoint_records.encode_record(record))
        table.apply(record)

    for agent in ("bear@000000000000/winter", f"bear@000000000000/r-{'0' * 18}.bear.0"):
        keep(table.decide_activate(agent, "cell-0-0", 7, False)[1])
        keep(table.decide_save(agent, 1, b"honey " * 20))
        keep(table.decide_release(agent, 1))
    with mock.patch.object(passivated_agents, "PAGE_BYTES", 300):
        state.page_out()
    assert state.pages is not None
    state.pages.storing(state.named_pages(), lambda: journal.snapshot(state.snapshot()), is_alone=False)()
    keep(table.decide_forget([f"r-{'0' * 18}"], [])[0][0])


def archived(journal: Journal) -> None:
    """The story of `sleeping`, then effects in the archive: in a page, in the snapshot, and behind it."""
    sleeping(journal)
    state, agent = checkpoint.ShardState(), "till@000000000000/shop"
    replay(journal, state)
    table = state.table

    def keep(record: checkpoint_records.Record | None) -> None:
        assert record is not None
        journal.append(1, checkpoint_records.encode_record(record))
        table.apply(record)

    def sell(number: int, result: bytes) -> None:
        keep(table.decide_begin(agent, 1, f"sale-{number}", False)[1])
        keep(table.decide_end(agent, f"sale-{number}", result))

    keep(table.decide_activate(agent, "cell-0-0", 7, False)[1])
    with mock.patch.object(checkpoint, "EFFECTS_KEPT_MAX", 1):
        for number in range(4):
            sell(number, b"receipt %d" % number)
            if number == 2:
                with mock.patch.object(table.archive.map, "_touched", {0}):
                    state.page_out()
    assert state.pages is not None
    state.pages.storing(state.named_pages(), lambda: journal.snapshot(state.snapshot()), is_alone=False)()
    keep(table.decide_day(100_000.0))
    keep(table.decide_save(agent, 1, b"\xc1marks"))
    keep(table.decide_logged("scale@000000000000/shop", "sale-9", is_done=True))
    log = Attempted(agent, "aip.acts:sell:w-1", "first", 0)
    keep(*table.decide_acts(agent, 1, log, [Act("made", "one", what="update take", place=(0, 1))]))
    twin, own = "wallet@000000000000/bob", f"wallet@000000000000/r-{'1' * 18}.wallet:bob"
    keep(table.decide_activate(twin, "cell-0-0", 7, False)[1])
    keep(table.decide_save(twin, 1, b"coins"))
    keep(checkpoint_records.TakeOverRecord(own, [twin], twin))
    keep(checkpoint_records.HeirRecord("wallet@000000000000/eve", own.replace(":bob", ":eve")))
    keep(table.decide_activate(truck := "truck@000000000000/one", "cell-0-0", 7, False)[1])
    entries = [(Attempted(truck, "aip.acts:drive:w-2", "first", 0), [Act("result", "trip", b"\x01")])]
    keep(table.decide_save(truck, 1, b"one trip", Logged(entries, "aip.acts:drive plain:w-2")))
    request = EffectRequest(b"digest", True, False, "r-1", "pay/0", "ada", "")
    keep(table.decide_begin(truck, 1, "toll", False, "", request)[1])
    keep(table.decide_begin(truck, 1, "fuel", False, "", request)[1])
    keep(table.decide_end(truck, "fuel", effect_table.ended(request, effect_table.Outcome.RETURNED, b"\x07")))
    take = TakeClaim(
        "truck.deliver",
        "A17",
        ports.Claim(work="w-1", arguments=("a",), attempt="1"),
        ("w-1",),
        ports.Details("user:ada", truck),
    )
    claim, record = table.decide_claim(truck, 1, take)
    keep(record)
    keep(table.decide_claim(truck, 1, NoteAct(business_key("", claim.id, "w-1"), "act", False))[1])
    keep(table.decide_claim(truck, 1, LeaveClaim("truck.deliver", "A17", "1", b"\x09"))[1])
    keep(checkpoint_records.NamesRecord("", "one", (ports.KeyName("truck.deliver", "truck", by=("order",)),)))
    keep(table.business.names_of("").decide_retire("truck.deliver", "truck.bring"))


def steps(journal: Journal) -> None:
    """Work that is filed, and work with entries before and behind a snapshot. The journal reads no entry."""
    table = step_log.StepTable()

    def keep(*records: step_log.Record) -> None:
        for record in records:
            journal.append(step_log.RECORD_KIND, step_log.encode_record(record))
            table.apply(record)

    for id in ("w-1", "w-2"):
        work = step_log.Work(id=id, agent="clerk@000000000000/ada", capability="pay", person="user:ada")
        keep(table.decide_open(work, None, 1_000.0), step_log.EntryRecord(id, b"first", "running", 1_001.0))
    message = NewMessage("client/ada", work.agent, b"\x80", "pay", work="order-1")
    keep(
        client_calls.ClientCall(
            "c-1", "a-1", message, work.agent, "user:ada", "", "cell-a-0#1", 1_000.0, 1_060.0
        )
    )
    journal.snapshot(table.snapshot())
    keep(
        client_calls.CallActed("a-1"),
        client_calls.CallEnded("a-1", "undelivered", 1_005.0),
        client_calls.CallListed("a-1"),
    )
    keep(step_log.FiledRecord("w-1"), table.decide_open(work, None, 1_002.0))
    keep(step_log.PartRecord("w-2", "a" * 64), step_log.EntryRecord("w-2", b"second", "running", 1_003.0))


def memory(journal: Journal) -> None:
    """A snapshot, and records behind it: all that a memory can be told."""
    held = Contents()

    def keep(records: list[contents.Record]) -> None:
        for record in records:
            journal.append(contents.RECORD_KIND, contents.encode_record(record))
            held.fold(record)

    like = Item(0, "", 1_000.0, "ada", session="friday", run="r-1", labels=("secret",))
    (rome, dog), records = held.decide_remember(["Ada lives in Rome", "Ada has a dog"], like)
    keep(records)
    keep(held.decide_relations([Relation(0, "Ada", "has", "dog", 1_001.0, dog)])[1])
    journal.snapshot(held.snapshot())
    keep(held.decide_remember(["Ada moved to Oslo"], like, [rome])[1])
    keep(held.decide_relations([Relation(0, "Ada", "lives in", "Oslo", 1_002.0)])[1])
    keep(held.decide_forget([dog]))


def reputations(journal: Journal) -> None:
    def report(number: int, agent: str, bad: int) -> None:
        marks = {agent: {Factor.RELIABILITY: Beta(3, bad), Factor.QUALITY: Beta(0.75, 0.25)}}
        told = Evidence(f"r-{number}", "user:ada", 1_000.0 + number, marks, ["clerk@000000000000"])
        journal.append(reputation.REPORTED, encode(told))

    report(1, "clerk@000000000000", 0)
    report(2, "clerk@000000000000/ada", 1)
    take_snapshot(journal, reputation.Reputations())
    report(3, "clerk@3f2a9c01d2e4", 2)


def letters(journal: Journal) -> None:
    """A snapshot, and records behind it: a message in each state that a later broker has to go on with."""
    held, rng = Messages(), random.Random(0)

    def keep(*written: messages.Written) -> None:
        for kind, payload in written:
            held.apply(Record(1, journal.append(kind, payload), kind, payload))

    for number in range(1, 6):
        to, key = "clerk@000000000000/ada", f"key {number}"
        message = Message(
            f"m-{number}", "client/eve", to, "read", b"\x80", 1_000.0 + number, key, given_key=str(number)
        )
        keep(*held.accept(message))
    keep(held.begin("m-1", 1_010.0))
    keep(held.done("m-1", b"\x01", 1_011.0))
    keep(held.begin("m-2", 1_012.0))
    journal.snapshot(held.snapshot())
    keep(held.failed("m-2", MailboxFull("busy"), 1_013.0, rng))
    keep(held.begin("m-3", 1_014.0))
    keep(held.failed("m-3", InputNeeded("which one?"), 1_015.0, rng))
    keep(*held.cancel("m-4", 1_016.0))
    keep(held.say("m-5", b"\xa5hello"))
    keep(held.webhooks.add(Webhook("m-5", "w", "https://hooks.example.com/aip", "aip"), 1_017.0))
    keep(*held.topics.subscribe(Subscription("topic/news", "queue/orders")))
    for number in (6, 7):
        keep(*held.accept(Message(f"m-{number}", "client/eve", to, "read", b"\x80", 1_018.0)))
        keep(held.begin(f"m-{number}", 1_019.0))
        asked = WaitRequest(run="", digest="d" * 40, question="May it?", approvers=("role:editor",))
        error = to_record(ApprovalNeeded("ask", approval=msgspec.to_builtins(asked)))
        keep(approvals.hold(held, f"m-{number}", error, held.get(f"m-{number}")[1], 1_020.0))
    keep(
        approvals.decide(held, "m-7", asked.digest, Decision(True), Decider("user:ada", ["editor"]), 1_021.0)
    )
    keep(
        *held.accept(Message("m-8", to, to, "read", b"\x80", 1_022.0, timer=Timer("daily", every_s=86_400.0)))
    )
    chat = Chat(
        "client/eve",
        "c-1",
        "clerk",
        to,
        "Hello",
        1_023.0,
        1_023.0,
        turns=given_turns([Exchange("Hello", "Hi.", {})], 1_023.0),
    )
    keep(*held.accept(Message("m-9", "client/eve", to, "ask_stream", b"\x80", 1_023.0)))
    keep(*held.chats.send(chat, to, Turn("m-9", "A story", 1_023.0)))
    keep(held.chats.say("m-9", Output((Event("text", "Once"),), {"tokens": 3})))
    keep(*held.chats.act(held.chats.turn("m-9")[1], "e-1", "refund"))
    keep(*held.cancel("m-9", 1_024.0))
    keep(held.chats.rename(chat, "Stories"))
    held.may_be_durable = lambda _: True
    keep(*held.accept(Message("m-10", "client/eve", to, "book", b"\x80", 1_025.0)))
    keep(held.begin("m-10", 1_026.0))
    keep(*held.cancel("m-10", 1_027.0))
    keep(*held.accept(Message("m-11", "client/eve", "queue/aip.event.paid", "", b"\x80", 1_028.0)))
    keep(held.move("m-11", messages.State.WORKING, 1_028.0, lease="w0"))
    keep(held.done("m-11", b"", 1_028.0))
    keep(held.release_event("m-11", 1_028.0))
    keep(held.move("m-11", messages.State.WORKING, 1_029.0, lease="w1"))
    keep(held.done("m-11", b"", 1_029.0))
    for id in ("m-12", "m-13"):
        keep(*held.accept(Message(id, "client/bob", to, "read", b"\x80", 900.0, causes=("m-1",))))
    keep(*restored.hold(held, Restore(950.0, 960.0, 960.0), 1_030.0))
    keep(restored.release(held, "m-13", 1_031.0))
    of_chat = f"c-1 {to}"
    keep(*held.accept(Message("m-14", to, to, "ask", b"\x80", 1_032.0, chat=of_chat, opens_turn=True)))
    keep(*held.accept(Message("m-15", "client/eve", to, "ask_stream", b"\x80", 1_033.0, chat=of_chat)))
    keep(
        *held.chats.send(held.chats.get("client/eve", "c-1"), to, Turn("m-15", "Tea", 1_033.0, opened_by=to))
    )
    keep(held.begin("m-15", 1_034.0))
    keep(held.done("m-15", b"", 1_035.0))
    keep(
        *held.accept(Message("m-16", to, to, "collect", b"\x80", 90_000.0, timer=Timer("rent", every_s=10.0)))
    )
    keep(*timers.go_off(held, "m-16", 90_035.0, rng))
    keep(*held.accept(Message("m-17", "client/bob", to, "read", b"\xa3old", -3e6)))
    keep(held.move("m-17", messages.State.EXPIRED, -3e6))
    keep(*held.outdated(0.0))


def strangers(journal: Journal) -> None:
    """A snapshot with two agents, one of which leaves."""
    held, keys = OutsideAgents(), [Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2)]

    def keep(written: outside_agents.Written) -> None:
        journal.append(*written)
        held.fold(*written)

    for number, key in enumerate(keys, 1):
        did = did_of(key.public_key())
        card = json.dumps(Card(did, f"clerk/{number}", owner=did).signed(key, 1_000.0)).encode()
        for written in held.announce("acme" if number == 2 else "", card, "user:ada", 1_001.0)[1]:
            keep(written)
    journal.snapshot(held.snapshot())
    keep(held.withdraw("", did_of(keys[0].public_key())))


def payments(journal: Journal) -> None:
    """A snapshot with an amount that is held, and records behind it."""
    held = Books()

    def keep(written: list[bank.Written]) -> None:
        for kind, payload in written:
            journal.append(kind, payload)
            held.fold(kind, payload)

    keep(held.transfer(Entry("deposit", 1_000.0, "outside:owner", "project:acme", 1_000)))
    keep(held.hold(Entry("call 1", 1_001.0, "project:acme", "project:beta", 300, "acme/translate", 9_000.0)))
    journal.snapshot(held.snapshot())
    keep(held.post("call 1", 200, 1_002.0))
    keep(held.hold(Entry("call 2", 1_003.0, "project:acme", "project:beta", 100, "acme/translate", 9_000.0)))
    keep(held.allow("project:beta", 50))


def council(journal: Journal) -> None:
    """The replica of initech: a snapshot after one question, and records of each kind behind it."""
    signers = signers_of(4)
    clerk = signers.pop(CLERK)
    replicas = {
        name: Replica(signer, council_log.Log(clerk.council), lambda record: None)
        for name, signer in signers.items()
    }
    own = replicas["initech"] = Replica(
        signers["initech"], council_log.Log(clerk.council), lambda record: journal.append(*record)
    )

    def settle() -> None:
        for _ in range(2 * TIMEOUT_TICKS):
            for replica in replicas.values():
                replica.tick()
            while sent := [one for replica in replicas.values() for one in replica.take_outbox()]:
                for name, message in sent:
                    if name in replicas:
                        replicas[name].step(message)

    for number in (1, 2):
        own.step(clerk.message(CouncilKind.ASK, 0, number, msgspec.msgpack.encode(question(number))))
        settle()
        for name in ("globex", "initech", "umbrella"):
            replicas[name].vote(number, Vote(True, "user:ada", ""))
        settle()
        if replicas.pop("acme", None):
            journal.snapshot(own.log.snapshot())
    for digit in "01":
        own.step(signers["acme"].message(CouncilKind.COMMIT, 1, 9, digest=digit * 64))
    own.mark_reported(*own.unreported())


def service(journal: Journal) -> None:
    """The run of a service: the sum of what a day's calls spent in place of its records, and one behind it."""
    source = """
apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
limits: {budget: {tokens: 100}}
agents: {clerk: {use: "office:Clerk"}}
"""
    world = World(parse(source.encode(), "plan.yaml"), start=False)
    step = world.machine.accept("r-01jd5x0000abcdefgh", source, encode({}), "user:ada", world.now_s)
    for event in step.events:
        journal.append(ev.RECORD, ev.encode(event))
    for tokens in (10, 20, 30):
        journal.append(ev.RECORD, ev.encode(ev.CallsCharged(100.0 + tokens, {"tokens": tokens})))
    history = ev.ServiceHistory()
    replay(journal, history)
    journal.compact(history.snapshot())
    journal.append(ev.RECORD, ev.encode(ev.CallsCharged(140.0, {"tokens": 5})))
    source = source.replace("100", "300")
    step = world.machine.update(parse(source.encode(), "plan.yaml"), source, encode({}), "user:bob", 150.0)
    for event in step.events:
        journal.append(ev.RECORD, ev.encode(event))


def member(folder: Path) -> None:
    """The folder of a replica, with one file in its snapshot and an append to it in its log; and its home's record."""
    member_store.create(DiskStorage(folder / "journal", "a story"), member_store.FOUNDER, "node-0")
    store = member_store.MemberStore(
        DiskStorage(folder / "journal", "a story"), member_store.BlobFolder(folder / "blobs")
    )
    claim, path = Claim("token", ("",)), "audit/audit.jsonl"
    first = Batch(1, 1, (Write(path, 0, b"one\n", checksum_of(b"one\n")),))
    second = Batch(1, 2, (Write(path, 4, b"two\n", checksum_of(b"one\ntwo\n")),))
    entries = [
        RaftEntry(2, index, data=msgspec.msgpack.encode(one))
        for index, one in enumerate((claim, first, second), 2)
    ]
    store.write(HardState(2, 1, 3), entries[:2], None)
    store.table.claim(claim)
    store.table.write(first, store.write_blob)
    store.applied = 3
    store.compact(store.snapshot())
    store.write(HardState(2, 1, 4), entries[2:], None)
    store.journal.sync()
    store.journal.close()
    (folder / "journal" / "lock").unlink()
    (folder / "consensus.json").write_bytes(msgspec.json.encode(GroupRecord("g", 3, "/data", ("token",))))


def budgets(journal: Journal) -> None:
    """A snapshot with spending and an open hold, then each kind of change."""
    held = platform_ledger.PlatformLedger()
    key, command = Account("key:k1", {"tokens": 100}, "project:acme", 2_000.0), Account("guard.crew:0a")

    def keep(*changes: Change) -> None:
        for change in changes:
            journal.append(platform_ledger.CHANGE, msgspec.msgpack.encode((1_000.0, change)))
            held.change(change, 1_000.0)

    desk = platform_ledger.plan_account("acme", "desk", "r-1", {"per_person.per_day.tokens": 10})

    def call(number: int, person: str) -> None:
        hold = Hold(f"c+{number}", desk, {"tokens": 9}, person)
        used = Used(hold.name, "acme", person, Charge("large", 4, 5, 70), "r-1")
        keep(Terms(desk), hold, Settle(hold.name, hold.amounts), used, Refused(hold, *desk.limits))

    call(1, "ada")
    keep(Hold("a+1", key, {"tokens": 50}), Settle("a+1", {"tokens": 7}), Hold("a+2", key, {"tokens": 20}))
    journal.snapshot(held.snapshot())
    call(2, "bob")
    keep(Hold("a+3", key, {"tokens": 30}), Settle("a+3", {"tokens": 3}))
    keep(Hold("b+1", command, {"model_calls": 1}), Forget(command.name))


def remembered(journal: Journal) -> None:
    """A snapshot with a sum and an earlier call, then each kind of change."""
    held = rule_memory.RuleMemory()
    series = rule_memory.Series("acme", "shop", ("order",), "args.usd", "day", ("project",))

    def keep(*changes: rule_memory.Change) -> None:
        for change in changes:
            journal.append(rule_memory.CHANGE, rule_memory.encode((1_000.0, change)))
            held.change(change, 1_000.0)

    def reserve(name: str, amount: int, total: int) -> rule_memory.Reserve:
        sums = (rule_memory.Sum("s", amount, "per_day", "", series),)
        return rule_memory.Reserve(name, "1", False, sums, {"s": total}, {"rule": False})

    call = "earlier.order", "k", rule_memory.encode({"args": {"id": "A17"}})
    keep(reserve("a", 5, 5), rule_memory.Remember("acme   c", "ada", (call,)))
    journal.snapshot(held.snapshot())
    keep(reserve("b", 7, 12), rule_memory.Wait("b", "1"), reserve("c", 1, 13), rule_memory.Release("c", "1"))
    keep(rule_memory.Remember("acme   c", "ada", (("typed", "t", rule_memory.encode("to bob")),)))


STORIES: dict[str, tuple[Form, Callable[[Journal], None]]] = {
    "run": (ev.FORM, run),
    "service": (ev.FORM, service),
    "root": (declarations.FORM, root),
    "registry": (deployed_types.FORM, types),
    "checkpoint": (checkpoint_records.FORM, archived),
    "steps": (step_log.FORM, steps),
    "memory": (contents.FORM, memory),
    "reputation": (reputation.FORM, reputations),
    "broker": (messages.FORM, letters),
    "outside": (outside_agents.FORM, strangers),
    "bank": (bank.FORM, payments),
    "ledger": (platform_ledger.FORM, budgets),
    "rules": (rule_memory.FORM, remembered),
    "council": (council_log.FORM, council),
}


def main() -> None:
    if not (HERE / "member-1").exists():
        member(HERE / "member-1")
    for name, (form, story) in STORIES.items():
        folder = HERE / f"{name}-{form.version}"
        if not folder.exists():
            journal = Journal(DiskStorage(folder, "a story"), form=form)
            story(journal)
            journal.sync()
            journal.close()
            (folder / "lock").unlink(missing_ok=True)
            print(json.dumps({"written": folder.name, "records": journal.last_index}))


if __name__ == "__main__":
    main()
