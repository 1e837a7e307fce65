"""The inbox's indexes give what a scan of all records gives, in as many steps among 100 records as among 10,000."""

import gc
import random
import sys
from functools import partial
from itertools import product

import pytest
from msgspec.structs import replace

from aip.messaging.failures import Group, Groups, is_chosen
from aip.runtime.failure_selection import Selection
from aip.runtime.guard.approvers import approving_role
from aip.runtime.guard.conversations import owner_name
from aip.runtime.guard.credential import owner_digest
from aip.runtime.guard.row_index import merged
from aip.runtime.guard.stranded_index import StrandedIndex, may_decide, sees
from aip.runtime.guard.waiting import Reader, WaitQuery
from aip.runtime.ports import EffectRequest
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import DoubtRecord
from aip.runtime.state.doubt import Doubt, person_digest
from aip.runtime.state.doubt_index import DoubtIndex, may_resolve
from aip.runtime.state.open_doubts import MENTIONED_MAX, Call, warning
from aip.runtime.stranded import KINDS, Stranded
from aip.runtime.waits import arguments_digest

START, DAY_S, OWNER = (-1, 0.0, ""), 86_400.0, "user:root"
PEOPLE = [
    "",
    OWNER,
    "user:Ada@x.org",
    "user:ada@x.org",
    "user:app/shop/1",
    "user:app/shop/2",
    "user:app/bank/1",
]
READERS = [
    Reader(person, role, project, view)
    for person, project in product(PEOPLE[1:], (None, "acme"))
    for role, view in (("", "all"), ("admin", "shared"), ("operator", "shared"), ("approver", "none"))
]


def some_doubt(rng, number):
    def some_approvers():
        return tuple(rng.sample([*PEOPLE[1:], "role:approver", "role:finance"], rng.randrange(3)))

    return Doubt(
        f"e-{number}",
        f"{rng.choice(['shop.till', 'mail'])}/{number}",
        f"refund:{rng.randrange(4)}{rng.choice(['', '~try2'])}",
        rng.choice(["refund", "pay"]),
        rng.randrange(40) * DAY_S,
        "",
        project=rng.choice(["", "acme"]),
        person=rng.choice(PEOPLE),
        says=rng.choice(["", "POST", '{"usd": 1}', '{"usd": 2}']),
        approvers=some_approvers(),
        resolvers=some_approvers(),
        capability=rng.choice(["", "refund"]),
    )


def changing_doubts(seed):
    """Return an index and its doubts, after some were replaced, closed and dropped."""
    rng, index, doubts = random.Random(seed), DoubtIndex(), {}
    for _ in range(300):
        doubt = some_doubt(rng, rng.randrange(150))
        closed = replace(doubt, resolved_at=rng.choice([0.0, doubt.at + DAY_S])).closed()
        doubts[doubt.id] = rng.choice([doubt, doubt, closed, None])
        index.put(doubt.id, doubts[doubt.id])
    return index, list(filter(None, doubts.values()))


def all_pages(read):
    rows, totals = [], set()
    while (found := read(rows[-1][0] if rows else START, 7)).rows:
        rows += found.rows
        totals.add(found.total)
    assert totals | {found.total} == {len(rows)}
    return rows


@pytest.mark.parametrize("seed", range(3))
def test_each_reader_gets_the_doubts_that_a_scan_gives(seed):
    def is_approver(project, approvers, is_of_call):
        return approving_role(approvers, reader.person, ["approver"] if project else []) is not None

    index, doubts = changing_doubts(seed)
    for reader, query in product(
        READERS, (WaitQuery(), WaitQuery(all=True), WaitQuery(all=True, agent="till"))
    ):
        held = [roles for roles in index.roles(reader.project) if is_approver(*roles, True)]
        expected = sorted(
            ((int(not is_mine), doubt.at, doubt.id), doubt)
            for doubt in doubts
            if not doubt.is_closed and reader.project in (None, doubt.project) and query.agent in doubt.agent
            if (is_mine := may_resolve(OWNER, reader.person, reader.role, is_approver, doubt))
            or (query.all and reader.sees != "none")
        )
        assert all_pages(partial(index.page, reader, query, OWNER, held)) == expected
        for id in ("e-1", "e-2", "e-3"):
            one = all_pages(partial(index.page, reader, replace(query, id=id), OWNER, held))
            assert one == [row for row in expected if row[1].id == id]


@pytest.mark.parametrize("seed", range(3))
def test_each_approval_gets_the_warning_that_a_scan_gives(seed):
    index, doubts = changing_doubts(seed)
    doubts.sort(key=lambda doubt: (doubt.resolved_at or doubt.at, doubt.id))
    digests = "", arguments_digest({"usd": 1}), arguments_digest({"usd": 3})
    for *about, days in product(("", "acme"), ("refund", "pay"), ("", "refund:1"), digests, (0, 20, 45, 99)):
        call = Call(*about, days * DAY_S)
        for user in (None, "user:app/shop/1"):
            same = call.repeats(
                doubt for doubt in doubts if not user or doubt.person in (user, person_digest(user))
            )
            ids = [doubt.id for doubt in same[:MENTIONED_MAX]]
            assert index.caution(call, user) == (
                (ids, warning(same, len(same), names_staff=not user)) if same else None
            )


@pytest.mark.parametrize("seed", range(3))
def test_each_reader_gets_the_stranded_work_that_a_scan_gives(seed):
    rng, index, listed = random.Random(seed), StrandedIndex(), {}
    for id in (f"c-{rng.randrange(150)}" for _ in range(300)):
        owners = tuple(map(owner_name, rng.sample(PEOPLE[1:], rng.choice([0, 0, 1, 2]))))
        about = (
            rng.choice(KINDS),
            rng.choice(["", "acme"]),
            "",
            "",
            float(rng.randrange(40)),
            rng.choice(PEOPLE),
        )
        listed[id] = Stranded(id, *about, owners=owners) if rng.random() < 0.8 else None
        index.put(id, listed[id])
    without = {"c-1", "c-2", "c-3"}
    for reader, query in product(READERS, (WaitQuery(kinds=KINDS), WaitQuery(all=True, kinds=KINDS[:2]))):
        expected = sorted(
            ((2, work.since_s, work.id), work)
            for work in filter(None, listed.values())
            if work.id not in without and work.kind in query.kinds
            if sees(reader, work) and (query.all or may_decide(reader, work))
        )
        assert all_pages(partial(index.page, reader, query, without=without)) == expected


def steps_of(action):
    """Return how many lines of Python `action` runs."""
    lines = []

    def trace(frame, event, argument):
        lines.append(event)
        return trace

    before = sys.gettrace()
    gc.disable()  # A collection would run finalizers.
    sys.settrace(trace)
    try:
        assert action() is not None
    finally:
        sys.settrace(before)
        gc.enable()
    return len(lines)


def steps_among(count, monkeypatch):
    """Each record has a customer of its own, who has also confirmed it. All share a key and their arguments."""
    monkeypatch.setattr("aip.runtime.state.checkpoint.CLOSED_MAX", count)
    table, doubts, stranded = CheckpointTable(), DoubtIndex(), StrandedIndex()
    table.on_doubt = doubts.put
    for number in range(2 * count):
        person, at = f"user:app/shop/{number}", float(number)
        fields = {
            "person": person,
            "says": '{"usd": 5}',
            "resolvers": ("role:approver", person, "user:app/shop/mona"),
        }
        table.apply(
            DoubtRecord(
                doubt := Doubt(f"e-{number}", f"till/{number}", "refund:1", "refund", at, "", **fields)
            )
        )
        if number < count:
            table.apply(DoubtRecord(doubt, False))
            stranded.put(
                f"c-{number}",
                Stranded(
                    f"c-{number}",
                    "abandoned",
                    "",
                    "",
                    "",
                    at,
                    person,
                    owners=(owner_name(person),) * (number % 2),
                ),
            )
    steps, query, middle = [], WaitQuery(all=True, kinds=("doubt", "abandoned")), (0, 1.5 * count, "")
    for reader in (
        Reader(OWNER),
        Reader("user:app/shop/mona", "approver", sees="none"),
        Reader("user:bob", "operator", sees="shared"),
    ):
        page = partial(doubts.page, reader, owner=OWNER, held=doubts.roles(None), limit=21)
        steps += [
            steps_of(partial(page, query, start=START)),
            steps_of(partial(page, query, start=middle)),
            steps_of(partial(page, replace(query, id=doubt.id), start=START)),
            steps_of(partial(stranded.page, reader, query, START, 21)),
            steps_of(partial(stranded.page, reader, replace(query, id="c-2"), START, 21)),
        ]
    call = Call("", "refund", "refund:1", arguments_digest({"usd": 5}), 0.0)
    assert f"{2 * count - MENTIONED_MAX:,} more" in doubts.caution(call)[1]
    steps += [steps_of(partial(doubts.caution, call, user)) for user in (None, person)]
    return [
        *steps,
        steps_of(lambda: doubts.roles(None)),
        steps_of(lambda: [table.apply(DoubtRecord(doubt, False))]),
    ]


def test_pages_warnings_and_resolutions_take_as_many_steps_among_many_records(monkeypatch):
    steps_among(100, monkeypatch)  # This fills the caches. The large run pushes a few names out again.
    assert steps_among(10_000, monkeypatch) == pytest.approx(steps_among(100, monkeypatch), abs=50)


def test_a_requester_who_is_known_only_by_a_digest_may_not_resolve():
    doubt = Doubt(
        "e-1", "till/a", "pay:1", "pay", 1.0, "", asked=EffectRequest(owner=owner_digest("user:ada"))
    )
    may = [may_resolve(OWNER, by, "admin", lambda *_: True, doubt) for by in ("user:ada", "user:bob", OWNER)]
    assert may == [False, True, True]


def test_dead_letters_of_many_people_are_listed_in_few_parts():
    groups, rng = Groups(), random.Random(1)
    for number in range(3_000):
        person, owner = (rng.choice(["", "user:ada", f"user:{number}"]) for _ in range(2))
        groups.put(
            f"m-{number % 2_000}",
            Group("agent.failed", "till", person, (owner_name(owner),) if owner else ()),
            rng.random(),
        )
        groups.discard(f"m-{rng.randrange(9_000)}")
    for chosen in (Selection(), Selection(person="user:ada"), Selection(person="user:bob", is_admin=True)):
        parts = [ids for _, ids in groups.chosen(chosen)]
        expected = [id for group, ids in groups.members.items() if is_chosen(group, chosen) for id in ids]
        assert sorted(id for ids in parts for id in ids) == sorted(expected)
        assert 0 < len(parts) <= 4
        in_order = merged([groups.lanes[group] for group, _ in groups.chosen(chosen)], ())
        assert [id for _, id in in_order] == sorted(expected, key=lambda id: groups.filed(id)[1])
