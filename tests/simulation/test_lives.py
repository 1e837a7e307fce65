"""Each piece of generated work is accounted for through releases, restarts and kills (`scripts/simulate plans --lives`)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from simulation.plans.lives import batches
from simulation.plans.lives.accounts import Listed, books_of, faults_of, planned
from simulation.plans.lives.generate import EVENT_KINDS, PIECE_KINDS, Piece, life_of, pieces_of

LIFE = 50  # This life is short, and restarts three times after a release.
CALL = Piece("s1p0", 1, "call", (0.0,))
RENT = Piece("s1p0", 1, "repeating timer", (0.0,), every_s=10)
ASKED, CALLED, TIMES = ["asked", "s1p0", 0], ["called", "s1p0", 0], ["times", "s1p0", 100]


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


def test_a_rollback_returns_to_earlier_code_and_a_release_brings_new_code() -> None:
    for life in map(life_of, range(200)):
        versions = [1]
        for event in life.events:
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
