"""Each piece of generated work is accounted for through edits, kills and endings (`scripts/simulate plans --lives`)."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from simulation.plans.lives import batches
from simulation.plans.lives.accounts import Listed, books_of, faults_of, planned
from simulation.plans.lives.application import Application
from simulation.plans.lives.case_accounts import CUT_OFF, Carrier, History, faults_of_lists, read_into
from simulation.plans.lives.cases import CASE_KINDS, EDITS, Case, Revision, case_of
from simulation.plans.lives.generate import EVENT_KINDS, PIECE_KINDS, Piece, life_of, pieces_of

LIFE = (
    13  # This life is short: two releases, `aip gc` and a kill. It leaves the operator all pieces to finish.
)
CALL = Piece("s1p0", 1, "call", (0.0,))
RENT = Piece("s1p0", 1, "repeating timer", (0.0,), every_s=10)
ASKED, CALLED, TIMES = ["asked", "s1p0", 0], ["called", "s1p0", 0], ["times", "s1p0", 100]
ENDING, ENDED = ["ending", "s1p0"], ["ended", "s1p0"]


def paid(n: int, *parts: str, payer: str = "s1p0") -> list[list[Any]]:
    return [["act", f"s1p0.{n}.{part}", payer, "shop", 1] for part in parts]


def message(state: str, **fields: Any) -> dict[str, Any]:
    usual = {"message": "m-1", "recipient": "s1p0", "capability": "work", "timer": "", "due_at": None}
    return usual | {"state": state} | fields


def row(kind: str, **fields: Any) -> dict[str, Any]:
    return {"kind": kind, "message": "", "run": ""} | fields


def causes(piece: Piece, lines: list[list[Any]], listed: Listed) -> list[str]:
    return [cause for cause, _ in faults_of(piece, books_of(lines)[piece.id], listed, 125.0, 125.0)]


def wrong_lines(outcomes: list[batches.Outcome]) -> list[str]:
    return [line for outcome in outcomes if outcome.wrong for line in outcome.summary(None)]


@pytest.mark.timeout(900)
def test_all_work_is_accounted_for_in_a_life_of_an_embedded_application() -> None:
    outcomes = list(batches.simulate("embedded", range(50, 90), life=LIFE))
    assert wrong_lines(outcomes) == []
    counts = batches.row_of(outcomes)
    assert counts["pieces"].keys() == PIECE_KINDS.keys()
    assert {"resolve", "retry message"} <= counts["operator"].keys()


def test_the_seeds_draw_each_kind_of_piece_and_event() -> None:
    assert {piece.kind for seed in range(100) for piece in pieces_of(seed)} == PIECE_KINDS.keys()
    assert {event.kind for seed in range(20) for event in life_of(seed).events} == EVENT_KINDS.keys()
    assert {case_of(seed).kind for seed in range(100)} == CASE_KINDS.keys()
    assert {case_of(seed).edit_of(2) for seed in range(100)} == set(EDITS)


def test_a_batch_has_only_the_chosen_kinds() -> None:
    batch = Application("embedded", Path(), 0, 50, 0, ("release", "renamed effect"))
    assert {event.kind for event in batch.life.events} == {"release"}
    assert {(case.kind, case.edit_of(2)) for case in batch.cases.values()} == {("invoice", "renamed effect")}
    batch = replace(batch, only=("order", "timer"))
    assert {work.kind for work in (*batch.cases.values(), *batch.pieces.values())} == {"order", "timer"}


def test_equal_versions_have_equal_files_and_each_edit_changes_them(tmp_path: Path) -> None:
    for seed in range(40):
        batch, files = Application("embedded", tmp_path, seed, 1, seed), dict[tuple[Any, ...], str]()
        for phase in range(len(batch.life.events) + 1):
            batch.write(1, revisions := batch.revisions_in(phase))
            text = batch.plan.read_text() + (tmp_path / "code/lives_shop/lives/case_agents.py").read_text()
            assert files.setdefault(tuple(revisions.values()), text) == text
        assert len(set(files.values())) == len(files)


def test_a_rollback_returns_to_earlier_code_and_a_release_brings_new_code() -> None:
    for life in map(life_of, range(200)):
        versions = [1]
        for event in life.events:
            if event.kind != "cancellation":  # The next start may bring new code or the same.
                assert (event.version not in versions) == (event.kind == "release")
                assert (event.version != versions[-1]) == (event.kind in ("release", "rollback"))
            versions.append(event.version)


@pytest.mark.parametrize(
    ("lines", "listed", "expected"),
    [
        ([ASKED, *paid(0, "a", "b")], Listed(), []),
        ([ASKED, *paid(0, "a", "a", "b")], Listed(), ["paid twice"]),
        ([ASKED, *paid(0, "a", "b", payer="")], Listed(), ["wrong payment"]),
        (paid(0, "a", "b"), Listed(), ["wrong payment"]),
        ([ASKED, ENDING, *paid(0, "a"), ENDED], Listed(), []),
        ([ASKED, ENDING, *paid(0, "a"), ENDED, *paid(0, "b")], Listed(), ["paid after cancellation"]),
        ([ASKED], Listed([message("working")]), []),
        ([ASKED], Listed([message("done")]), ["lost work"]),
        ([ASKED], Listed([message("scheduled", due_at=200.0)]), []),
        ([ASKED], Listed([message("held")]), ["unlisted wait"]),
        ([ASKED], Listed([message("held")], inbox=[row("doubt", message="m-1")]), []),
        ([ASKED], Listed([message("failed", error="user.unavailable")]), ["dead letter"]),
        ([CALLED], Listed(), []),
        ([CALLED, *paid(0, "a")], Listed(), ["abandoned call"]),
        ([CALLED, *paid(0, "a")], Listed(inbox=[row("abandoned")]), []),
        ([CALLED, *paid(0, "a"), ["told", "s1p0", 0, "effect.failed"]], Listed(), []),
        (
            [ASKED],
            Listed(runs=[{"run": "r-1", "state": "failed", "error": "planted fault"}]),
            ["unlisted run"],
        ),
        ([ASKED], Listed(runs=[{"run": "r-1", "state": "failed", "error": "no code"}]), ["failed run"]),
    ],
)
def test_unfinished_work_must_be_in_a_list(
    lines: list[list[Any]], listed: Listed, expected: list[str]
) -> None:
    assert causes(CALL, lines, listed) == expected


@pytest.mark.parametrize(
    ("piece", "ran", "dropped", "expected"),
    [
        (RENT, [100, 110, 120], [], []),
        (RENT, [100, 120], [110], []),
        (RENT, [100, 120], [], ["dropped time"]),
        (replace(RENT, overlap="skip"), [100, 120], [], []),
        (RENT, [100, 110], [110], ["miscounted time"]),
        (RENT, [100, 111, 120], [], ["wrong payment"]),
    ],
)
def test_a_planned_time_runs_once_or_is_listed(
    piece: Piece, ran: list[int], dropped: list[int], expected: list[str]
) -> None:
    timer = message("scheduled", capability="tick", timer="s1p0", due_at=130.0)
    listed = Listed([timer], inbox=[row("dropped", count=len(dropped), times=dropped)])
    assert causes(piece, [TIMES, *(line for n in ran for line in paid(n, "a", "b"))], listed) == expected


def test_a_timer_that_is_gone_is_lost_work() -> None:
    assert causes(RENT, [TIMES], Listed()) == ["lost work"]


@pytest.mark.parametrize(
    ("cron", "times"),
    [("* * * * *", [120, 180, 240]), ("*/2 * * * *", [120, 240]), ("1-59/2 * * * *", [180])],
)
def test_the_reference_knows_the_times_of_its_cron_expressions(cron: str, times: list[int]) -> None:
    assert list(planned(Piece("s1p0", 1, "trigger", (0.0,), cron=cron), 60.0, 240.0)) == times


# Cases


def release(checked_s: float = 0.0, **edits: Any) -> list[list[Any]]:
    return [
        [kind, "s1c0", Revision(limit=2)._replace(**edits), checked_s] for kind in ("releasing", "released")
    ]


def requested(n: str = "0", due_s: float | None = 0.0, fails: bool = False) -> list[Any]:
    return ["requested", "s1c0", n, due_s, fails]


def act(n: str = "0", usd: int = 100) -> list[Any]:
    return ["act", f"s1c0.{n}.x", "s1c0", "shop", usd]


def history_of(lines: list[list[Any]]) -> History:
    history = History(Case("s1c0", 1, "allowance"))
    read_into({"s1c0": history}, [*release(), *lines])
    return history


WITHDRAWN, SUCCEEDED = ["withdrawn", "s1c0", ["0"]], ["succeeded", "s1c0"]
TWO_PAID = [requested("1"), act("1"), requested("2"), act("2")]
HELD, DEAD = Carrier("m-1", "held", "doubt"), Carrier("m-1", "failed", "failed", is_open=False)


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([requested(), act()], []),
        ([act()], ["wrong payment"]),
        ([requested(), act(), *release(effect="transfer"), requested(), act()], ["paid twice"]),
        ([requested(), act(), WITHDRAWN], []),
        ([requested(), WITHDRAWN, *release(), act()], ["paid after cancellation"]),
        ([*release(usd=93), requested(), act(usd=93)], []),
        ([*release(usd=93), requested(), act()], ["wrong amount"]),
        ([requested(), *release(usd=93), act()], []),
        ([requested(), *release(usd=93), act(usd=93)], []),
        ([*TWO_PAID, *release(prefix="teller."), requested(), act()], ["over the limit"]),
        ([*TWO_PAID, *release(limit=3), requested(), act()], []),
        ([requested("1"), act("1"), requested(), *release(limit=1), act()], ["over the limit"]),
        ([*TWO_PAID, requested("q0n0"), act("q0n0")], []),
        ([requested(due_s=None), *release(50.0, parameter="ref")], ["unchecked release"]),
        ([requested(due_s=60.0), *release(50.0, parameter="ref")], ["unchecked release"]),
        ([requested(due_s=None), *release(parameter="ref")], []),
        ([requested(due_s=None), WITHDRAWN, *release(50.0, parameter="ref")], []),
    ],
)
def test_the_ledger_shows_each_wrong_payment_of_a_case(lines: list[list[Any]], expected: list[str]) -> None:
    assert [cause for cause, _ in history_of(lines).final] == expected


@pytest.mark.parametrize(
    ("lines", "row", "expected"),
    [
        ([requested()], None, ["lost work"]),
        ([requested(fails=True)], None, ["lost work"]),
        ([requested(fails=True)], DEAD, []),
        ([requested(fails=True)], DEAD._replace(listed_as=""), ["unlisted wait"]),
        ([requested()], Carrier("m-1", "accepted"), ["stuck"]),
        ([requested(due_s=200.0)], Carrier("m-1", "scheduled"), []),
        ([requested(due_s=None)], Carrier("m-1", "scheduled"), []),
        ([requested(due_s=None), ["due", "s1c0", "0"]], Carrier("m-1", "scheduled"), ["unlisted wait"]),
        ([requested(), WITHDRAWN], None, []),
        ([requested(), WITHDRAWN], Carrier("m-1", "scheduled"), ["not withdrawn"]),
        ([requested()], HELD, ["needless hold"]),
        ([requested()], HELD._replace(listed_as=CUT_OFF), []),
        ([requested(), *release(parameter="ref")], HELD, []),
        ([requested(), *release(parameter="ref"), *release()], HELD, ["not resumed"]),
        ([*release(effect="transfer"), requested()], HELD, []),
        ([*release(effect="transfer"), requested(), SUCCEEDED], HELD, ["not resumed"]),
        ([*release(rule="ceiling"), requested()], HELD, []),
        ([*TWO_PAID, requested()], DEAD, []),
    ],
)
def test_unpaid_work_of_a_case_waits_or_is_listed_for_a_reason(
    lines: list[list[Any]], row: Carrier | None, expected: list[str]
) -> None:
    history = history_of(lines)
    faults = faults_of_lists(history, {"0": [row] if row else []}, history.paid, 100.0)
    assert [cause for cause, _ in faults] == expected


@pytest.mark.parametrize(
    ("lines", "books", "differ"),
    [
        ([requested(), act()], {"0": 100}, False),
        ([requested(), act()], {}, True),
        ([requested(), act()], {"0": 93}, True),
        ([requested(), act(), WITHDRAWN], {}, False),
        ([requested(), WITHDRAWN], {"0": 100}, True),
    ],
)
def test_the_books_must_equal_the_ledger(lines: list[list[Any]], books: dict[str, int], differ: bool) -> None:
    faults = faults_of_lists(history_of(lines), {}, books, 100.0)
    assert [cause for cause, _ in faults] == ["books differ"] * differ
