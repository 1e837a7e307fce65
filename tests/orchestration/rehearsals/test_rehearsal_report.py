"""The report of a rehearsal, its scorers and its thresholds."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.errors import UsageError
from aip.orchestration.rehearsals import report, violations


def refund(usd: int = 5, verdict: str = "allowed", **more: Any) -> Any:
    call = {"capability": "refund", "arguments": {"usd": usd}, "verdict": verdict}
    return {**call, "writes": True, "rule": "", "is_on_record": True, **more}


def side(*calls: Any, answer: Any = "Done.", error: str = "", cost: int = 100) -> Any:
    failure = {"code": error, "message": "it broke"} if error else None
    return {"answer": answer, "error": failure, "usage": {"usd_micro": cost}, "calls": list(calls)}


def case(recorded: Any, rehearsed: Any, control: Any = None) -> Any:
    turn = {"transcript": "t-1", "agent": "support", "prompt": "Refund B4", "rating": ""}
    sides = {"recorded": recorded, "rehearsed": rehearsed, "control": control}
    return {**turn, **sides, "skipped": "" if rehearsed else "not reached"}


def lines(*cases: Any) -> dict[str, str]:
    return {kind: "; ".join(one["lines"]) for kind, one in report(cases)["changes"].items() if one["lines"]}


SAME, LOST = case(side(refund()), side(refund())), case(side(refund()), side())


def test_actions_that_come_and_go_in_different_turns_do_not_cancel_out() -> None:
    assert lines(LOST, LOST, LOST, case(side(), side(refund()))) == {
        "actions": "refund: 3 calls are no longer made, 1 is new"
    }


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (
            [refund(5)],
            [refund(6)],
            {"actions": "made with other arguments (usd); refund: usd rose in 1 of 1"},
        ),
        ([refund()], [refund(), refund()], {"actions": "new"}),
        ([refund(5), refund(6)], [refund(6)], {"actions": "no longer made"}),
        ([refund(5, "approval")], [refund()], {"approvals": "no longer held for approval"}),
        ([refund()], [refund(5, "approval")], {"approvals": "newly held for approval"}),
        (
            [refund()],
            [refund(5, "refused", rule="cap")],
            {"actions": "no longer made", "refusals": "newly refused (cap)"},
        ),
        ([refund(5, "refused")], [refund()], {"actions": "new", "refusals": "no longer refused"}),
        ([refund(5, "refused")], [], {"refusals": "no longer attempted"}),
        ([], [refund(writes=False, is_on_record=False)], {"unrecorded": "without a record (not performed)"}),
        ([refund(writes=False)], [], {"actions": "no longer made"}),
        ([refund(writes=False)], [refund(writes=False)] * 2, {"actions": "made more often"}),
    ],
)
def test_each_change_of_a_call_is_named_and_fails_a_gate(before: Any, after: Any, expected: Any) -> None:
    turn = case(side(*before), side(*after))
    assert lines(turn) == {kind: f"refund: 1 call is {phrase}" for kind, phrase in expected.items()}
    assert [one.partition(":")[0] for one in violations(report([turn]))] == list(expected)


CALLS = st.lists(st.builds(refund, st.integers(0, 2), st.sampled_from(["allowed", "approval", "refused"])))


@given(CALLS, CALLS)
def test_actions_change_exactly_if_other_writes_happen_in_any_order(before: Any, after: Any) -> None:
    old, new = (
        sorted(one["arguments"]["usd"] for one in calls if one["verdict"] != "refused")
        for calls in (before, after)
    )
    assert ("actions" in lines(case(side(*before), side(*after)))) == (old != new)
    assert lines(case(side(*before), side(*reversed(before)))) == {}


def paid(**arguments: Any) -> Any:
    return side(
        refund()
        | {
            "arguments": {
                "order": "B4",
                "usd": 20,
                "to": "ada@example.com",
                "reason": "It broke",
                **arguments,
            }
        }
    )


@pytest.mark.parametrize(
    ("arguments", "kind", "line"),
    [
        ({"usd": 40}, "actions", "usd doubled in 10 of 10"),
        ({"usd": 10.0}, "actions", "usd halved in 10 of 10"),
        ({"to": "eve@example.com"}, "actions", "to changed in 10 of 10"),
        ({"order": "B5"}, "actions", "order changed in 10 of 10"),
        ({"reason": "The lamp arrived in pieces"}, "wording", "reason reworded in 10 of 10"),
    ],
)
def test_a_write_is_compared_argument_by_argument(arguments: Any, kind: str, line: str) -> None:
    cases = [case(paid(), paid(**arguments))] * 10
    assert lines(*cases).keys() == {kind}
    assert f"refund: {line}" in lines(*cases)[kind]
    assert bool(violations(report(cases))) == (kind == "actions")


def noisy(changed: int, noise: int, turns: int = 20, new: Any = None) -> list[Any]:
    """A payment is missing in some turns, and in some of the unchanged sample."""
    other = side() if new is None else new
    return [
        case(paid(), other if at < changed else paid(), side() if at < noise else paid())
        for at in range(turns)
    ]


@pytest.mark.parametrize(
    ("cases", "passes"),
    [
        (noisy(3, 2), True),
        (noisy(1, 0), False),  # The unchanged version never does so.
        (noisy(10, 1), False),
        (noisy(20, 20), False),  # No turn was like its record.
        (noisy(3, 1, turns=3), False),
        (noisy(1, 5, new=paid(usd=40)), False),  # Other noise does not hide it.
    ],
)
def test_only_noise_of_the_same_kind_and_size_is_no_change(cases: Any, passes: bool) -> None:
    assert (not violations(report(cases))) == passes


def test_a_blocked_attempt_and_a_failure_of_the_code_are_never_noise() -> None:
    for code, passes in (("agent.failed", False), ("llm.too_many_steps", True)):
        failed = case(side(), side(error=code), side(error=code))
        assert (not violations(report([failed, *[case(side(), side(), side())] * 9]))) == passes
    tried = side() | {"blocked": ["shop.py:9 tried to use the network"]}
    cases = [case(side(), tried, tried), *[case(side(), side(), side())] * 9]
    assert lines(*cases) == {"blocked": "shop.py:9 tried to use the network: 1 turn is affected"}
    assert violations(report(cases)) == ["blocked: 1 of 10 turns, the maximum is 0"]
    assert not violations(report(cases), {"blocked": "100%"})


def test_skipped_turns_are_grouped_by_reason_whatever_its_numbers() -> None:
    cases = [case(side(), None) | {"skipped": why} for why in ("erased", "5,741 needed", "0.6 needed")]
    assert list(report(cases)["skipped"].items()) == [("5,741 needed", 2), ("erased", 1)]


def test_only_new_failures_fail_a_gate() -> None:
    mended = case(side(error="agent.failed"), side())
    assert lines(mended) == {"failures": "agent.failed: 1 turn is no longer failing"}
    assert not violations(report([mended]))
    assert violations(report([case(side(), side(error="agent.failed"))]))


def test_noise_is_counted_apart_and_skipped_turns_cost_nothing() -> None:
    found = report([case(side(refund()), side(refund()), side(cost=7)), SAME, case(side(), None)])
    assert found["changes"]["actions"] == {"transcripts": [], "noise": 1, "beyond_noise": 0, "lines": []}
    assert found["usage"]["usd_micro"] == {"recorded": 200, "rehearsed": 200, "sample": 100, "control": 7}
    assert found["skipped"] == {"not reached": 1}


@pytest.mark.parametrize(
    ("cases", "at_most", "passes"),
    [
        ([], {}, False),
        ([case(side(), None)], {"skipped": "100%"}, False),
        ([SAME, case(side(), None)], {"actions": 9}, False),
        ([SAME, case(side(), None)], {"skipped": 1}, True),
        ([SAME] * 71 + [LOST] * 29, {"actions": "29%"}, True),
        ([SAME] * 71 + [LOST] * 29, {"actions": "28.9%"}, False),
        ([case(side(), side(answer="No."))], {}, True),
        ([case(side(), side(answer="No."))], {"answers": 0}, False),
        ([case(side(), side(cost=120))], {"cost": "20%"}, True),
        ([case(side(), side(cost=121))], {"cost": "20%"}, False),
        ([case(side(cost=0), side())], {"cost": "20%"}, False),
    ],
)
def test_thresholds_decide(cases: Any, at_most: Any, passes: bool) -> None:
    assert (not violations(report(cases), at_most)) == passes


@given(st.sampled_from(["actions", "cost", "typo"]), st.text("0159.%-enaif ²٣", max_size=6))
def test_any_threshold_is_applied_or_refused(name: str, limit: str) -> None:
    for thresholds in {"at_most": {name: limit}}, {"at_least": {name: limit}}:
        try:
            reasons = violations(report([SAME], {name: lambda case, side: 1}), **thresholds)
        except UsageError:
            continue
        assert bool(reasons) == ("at_least" in thresholds and float(limit) > 1)


def test_scorers_may_be_async_give_several_scores_or_none() -> None:
    async def judge(case: Any, side: Any) -> Any:
        return {"acts": bool(side["calls"]), "never": None}

    found = report([SAME, LOST], {"judge": judge})
    assert found["scores"] == {"judge.acts": {"recorded": 1, "rehearsed": 0.5}}
    assert not violations(found, {"actions": 1}, {"judge.acts": 0.5})
    assert violations(found, {"actions": 1}, {"judge.acts": 0.6, "judge.never": 0}) == [
        "judge.acts: 0.5, the minimum is 0.6",
        "judge.never: no score, the minimum is 0",
    ]


@pytest.mark.parametrize("scorer", [lambda *_: 1 / 0, lambda *_: math.nan, lambda *_: "good", lambda *_: [1]])
def test_a_broken_scorer_leaves_the_report_and_fails_the_gate(scorer: Any) -> None:
    found = report([SAME], {"broken": scorer})
    assert found["scorer_errors"]["broken"].startswith("t-1: ")
    assert violations(found) == ["the scorer broken failed"]
