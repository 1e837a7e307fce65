"""Pages of the waits of messages: they agree with a scan of all, and cost the same however many wait."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import pytest
from counted_steps import steps_of

from aip.errors import ApprovalNeeded, InputNeeded, Sleeping, UsageError, to_record
from aip.messaging import Message, Messages, approvals, timers, views
from aip.messaging.wait_index import Audience, WaitIndex
from aip.runtime.guard.conversations import conversation_key, is_of, is_of_another
from aip.runtime.guard.waiting import KINDS, Reader, WaitQuery, agent_of, cursor, kind_of, place_of
from aip.runtime.journal.records import Record
from aip.runtime.waits import WaitRequest

PEOPLE = ("user:ada", "user:bob", "user:eve")
ROLES = {"user:ada": "role:operator", "user:bob": "role:finance", "user:eve": ""}


class Inbox:
    def __init__(self) -> None:
        self.messages = Messages()
        self.index = WaitIndex(self.messages)

    def write(self, *written: Any) -> None:
        for kind, payload in written:
            self.messages.apply(Record(0, 0, kind, payload))

    def wait(
        self, number: int, error: Any, by: str = "user:ada", agent: str = "clerk", in_chat: bool = False
    ) -> None:
        id, now, key = f"m-{number:06}", float(number // 2), conversation_key(by, "1") if in_chat else number
        self.write(
            *self.messages.accept(
                Message(id, f"client/{by}", f"{agent}@000000000000/{key}", "do", b"\x80", now)
            )
        )
        self.write(self.messages.begin(id, now))
        held = approvals.hold(self.messages, id, to_record(error), self.messages.get(id)[1], now)
        self.write(held or timers.sleep(self.messages, id, to_record(error), now))

    def page(self, reader: Reader, query: WaitQuery) -> tuple[list[Any], int]:
        def decides(one: Audience) -> bool:
            own = [f"client/{reader.person}"] if one.is_question else [reader.person, ROLES[reader.person]]
            return any(name in own for name in one.names)

        found = self.index.find(reader, query, f"client/{reader.person}", decides)
        rows = [views.row(*self.messages.get(id.partition("/")[0]), id, mine) for id, mine in found.rows]
        return rows[: query.limit], found.total


def approval(*approvers: str, excluded: str = "") -> ApprovalNeeded:
    asked = WaitRequest(run="", digest="a" * 40, question="May it?", approvers=approvers, excluded=excluded)
    return ApprovalNeeded("needed", approval=msgspec.to_builtins(asked))


def generated(seed: int) -> tuple[Inbox, dict[str, Any]]:
    chance, inbox, facts = random.Random(seed), Inbox(), {}
    for number in range(60):
        by, approvers = chance.choice(PEOPLE), chance.sample([*PEOPLE, "role:operator", "role:finance"], 2)
        excluded, schema = (
            chance.choice(["", by]),
            chance.choice([{"type": "string"}, {"x-aip-login": "notes"}]),
        )
        error, deciders = chance.choice(
            [
                (
                    approval(*approvers, excluded=excluded),
                    {one for one in PEOPLE if {one, ROLES[one]} & {*approvers}} - {excluded},
                ),
                (
                    InputNeeded(
                        "asks", questions=[{"id": one, "text": "?", "schema": schema} for one in "xy"]
                    ),
                    {by},
                ),
                (Sleeping("waits", until_s=9e3, event="paid", wait="w1"), set()),
            ]
        )
        inbox.wait(number, error, by, chance.choice(["clerk", "shop.desk"]), chance.random() < 0.5)
        facts[f"m-{number:06}"] = deciders
    for id in chance.sample(sorted(facts), 15):
        inbox.write(*inbox.messages.cancel(id, 99.0))
    return inbox, facts


@pytest.mark.parametrize("seed", range(20))
def test_pages_agree_with_a_scan(seed: int) -> None:
    (inbox, facts), chance = generated(seed), random.Random(seed)
    everything, _ = inbox.page(Reader("user:eve", may_decide=False), WaitQuery(True, KINDS))
    assert len({row["message"] for row in everything}) == 45
    for _ in range(30):
        person, sees = chance.choice(PEOPLE), chance.choice(["all", "shared", "conversations", "none"])
        reader = Reader(person, sees=sees, may_decide=chance.random() < 0.8)
        named = chance.choice(
            ["", "", "", chance.choice(everything)["id"], chance.choice(everything)["message"]]
        )
        query = WaitQuery(
            chance.random() < 0.6, tuple(chance.sample(KINDS[:4], 3)), chance.choice(["", "desk"]), named
        )
        expected = []
        for row in everything:
            recipient = inbox.messages.get(row["message"])[0].recipient
            row = {**row, "mine": reader.may_decide and person in facts[row["message"]]}
            is_read = {"all": True, "shared": not is_of_another(recipient, person)}.get(sees, False)
            if query.fits(row) and (
                is_of(recipient, person) if sees == "conversations" else is_read or row["mine"]
            ):
                expected.append(row)
        listed = []
        while True:
            after = cursor(listed[-1]) if listed else ""
            rows, total = inbox.page(reader, msgspec.structs.replace(query, after=after, limit=4))
            assert total == len(expected)
            if not rows:
                break
            listed += rows
        assert listed == sorted(expected, key=place_of)
    assert {(kind_of(row), agent_of(row)) for row in everything} >= {
        ("login", "clerk"),
        ("event", "shop.desk"),
    }


def test_ended_waits_leave_the_index_and_a_snapshot_keeps_open_ones() -> None:
    inbox, facts = generated(0)
    again, query = Inbox(), WaitQuery(True, KINDS)
    again.messages.restore(inbox.messages.snapshot())
    assert again.page(Reader("user:ada"), query) == inbox.page(Reader("user:ada"), query)
    for id in facts:
        inbox.write(*inbox.messages.cancel(id, 100.0))
    assert not any(one for one in vars(inbox.index).values() if isinstance(one, dict))
    assert inbox.messages.pending_bytes == 0


@pytest.mark.parametrize("person", PEOPLE)
@pytest.mark.parametrize("sees", ["all", "shared", "none"])
def test_a_page_costs_the_same_with_ten_times_as_many(person: str, sees: Any) -> None:
    def steps(count: int) -> int:
        inbox = Inbox()
        for number in range(count):
            by = f"user:customer-{number}"
            inbox.wait(number, approval("role:operator", excluded=by), by, in_chat=number % 2 == 0)
        query = WaitQuery(True, after=f"{int(person != 'user:ada')}~{count // 4}.0~", limit=10)
        return steps_of(lambda: inbox.page(Reader(person, sees=sees), query))

    steps(100)  # The first page of a process also resolves the decoders' type hints.
    assert steps(1_000) <= 1.1 * steps(100)


def test_waits_take_no_room_from_other_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.messaging.message_limits.SIZE_BYTES_MAX", 5_000)
    monkeypatch.setattr(approvals, "HELD_BYTES_MAX", 50_000)
    inbox = Inbox()
    with pytest.raises(approvals.TooManyApprovals, match="MiB of pending"):
        [inbox.wait(number, approval("role:operator")) for number in range(100)]
    assert len(inbox.messages.held) > 10


@pytest.mark.parametrize("given", [{"after": "x"}, {"after": "0~nan~a"}, {"kinds": ["gate"]}, {"limit": -1}])
def test_a_query_that_cannot_be_read_is_refused(given: Any) -> None:
    with pytest.raises(UsageError):
        WaitQuery.of(**given)
