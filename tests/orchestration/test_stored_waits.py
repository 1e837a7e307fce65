"""Each kind of wait, and each decision on it, is stored and listed exactly as `stored_waits.json` has it.

After an intended change of a format, run this file as a program to write the JSON file again.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st
from test_wait_transitions import EXPIRES_S, WAITS, InMessage, InTask, no, result, yes

from aip.errors import AIPError, ApprovalNeeded, EffectInDoubt, Sleeping, to_record
from aip.messaging import restored, views
from aip.orchestration.views.run_view import view
from aip.runtime.guard.restore_record import Restore
from aip.runtime.guard.transitions import Decision
from aip.runtime.guard.waiting import of_gate, waits_in
from aip.runtime.waits import (
    LOGIN_FIELD,
    AnyWait,
    ApprovalWait,
    DoubtWait,
    ExternalEventWait,
    LoginWait,
    QuestionWait,
    RestoredWait,
    RuleTotal,
    WaitRequest,
    approval_needed,
    combined,
    wait_in,
)

STORED = Path(__file__).with_name("stored_waits.json")
EVERY_FIELD = WaitRequest(
    run="r-1",
    digest="b" * 40,
    question='May it? clerk.pay with {"usd": 80}',
    approvers=("role:finance",),
    expires_s=EXPIRES_S,
    scope="run",
    agent="clerk/1",
    capability="pay",
    pieces=('{"usd"', ": 80}"),
    goes_on=True,
    rule="rules.daily",
    is_unlabelled=True,
    excluded="user:eve",
    call="c",
    key="k",
    address="clerk@000000000000/1",
    takes={"properties": {"usd": {"type": "integer"}}},
    corrected=("usd",),
    description="Pay an invoice.",
    condition="usd > 50",
    totals=(RuleTotal("rules.daily", "d" * 20, "per_day", 80 * 10**6, 700 * 10**6, True),),
    ruled_call="c",
    fixed=("invoice.number",),
)
ERRORS = {**WAITS, "approval, with every field": approval_needed(EVERY_FIELD, "needs an approval")}
SEEN = [{"rule": "rules.daily", "total": 900.5}]
ACTS: dict[str, dict[str, list[Any]]] = {
    "approval": {"denied": [no(comment="Dear.")], "expired": [EXPIRES_S, "ring"]},
    "approval, with every field": {
        "approved": [yes(comment="Fine.")],
        "approved at a total": [yes(totals=SEEN)],
        "corrected at a total": [yes(arguments={"usd": 8}, totals=SEEN, comment="Less.")],
        "denied": [no(comment="Dear.", totals=SEEN)],
    },
    "question": {"answered": [yes(answer={"row": 1})], "declined": [no()]},
    "login": {"answered": [yes(answer="done")]},
    "event": {"delivered": ["settle"]},
    "doubt": {"resolved": ["settle"]},
}


def of_task(place: InTask) -> dict[str, Any]:
    tags = ("attempt_failed", "approval_asked", "gate_decided")
    gates = view(place.world.machine)["gates"]
    return {
        "journal": [data.hex() for data in place.world.journal if msgspec.msgpack.decode(data)[0] in tags],
        "gates": gates,
        "rows": [of_gate("r-1", gate) for gate in gates],
    }


def of_message(place: InMessage) -> dict[str, Any]:
    return {
        "progress": msgspec.msgpack.encode(place.progress).hex(),
        "waiting": views.waiting(*place.messages.get("m-1")),
        "rows": place._waits()["rows"],
    }


def while_waiting(error: AIPError) -> dict[str, Any]:
    return {
        "error": to_record(error),
        "task": of_task(InTask(error)),
        "message": of_message(InMessage(error)),
    }


def after(error: AIPError, acts: list[Any]) -> dict[str, Any]:
    task, message = InTask(error), InMessage(error)
    assert (result(task, acts)[0], result(message, acts)[0]) == ("", "")
    sent = [(attempt.approved, attempt.answers) for attempt in task.world.open.values()]
    return {"event": of_task(task)["journal"][-1], "attempt": sent, "message": of_message(message)}


def after_a_restore() -> dict[str, Any]:
    place = InMessage(ERRORS["approval, with every field"])
    restore = Restore(taken_at_s=150.0, restored_at_s=200.0, held_before_s=200.0)
    place.write(*restored.hold(place.messages, restore, 200.0))
    return of_message(place)


def observed() -> dict[str, str]:
    """Return each case as JSON text, so that the order of keys counts too."""
    cases = {name: while_waiting(ERRORS[name]) for name in ACTS}
    cases |= {f"{name}: {act}": after(ERRORS[name], ACTS[name][act]) for name in ACTS for act in ACTS[name]}
    cases |= {"all at once": while_waiting(combined([ERRORS[name] for name in ACTS]))}
    cases |= {"restored": after_a_restore()}
    return {name: json.dumps(msgspec.to_builtins(case)) for name, case in cases.items()}


@pytest.fixture(scope="module")
def today() -> dict[str, str]:
    return observed()


@pytest.mark.parametrize("case", json.loads(STORED.read_text()))
def test_a_wait_is_stored_and_listed_as_before(today: dict[str, str], case: str) -> None:
    assert today[case] == json.dumps(json.loads(STORED.read_text())[case])


TEXT = st.text(max_size=8)
DIGESTS = st.text("0123456789abcdef", min_size=1, max_size=8)
NAMES = st.lists(TEXT, max_size=2).map(tuple)
SCHEMAS = st.dictionaries(st.sampled_from(["type", "title"]), TEXT)
COMMON: dict[str, Any] = {"run": TEXT, "digest": DIGESTS, "question": TEXT, "approvers": NAMES}
AMOUNTS = st.integers(0, 10**18)
APPROVALS = st.builds(
    ApprovalWait,
    **COMMON,
    **dict.fromkeys(
        ("agent", "capability", "rule", "excluded", "call", "key", "condition", "ruled_call"), TEXT
    ),
    expires_s=st.none() | st.floats(1, 1e6),
    scope=st.sampled_from(["once", "run"]),
    pieces=NAMES,
    goes_on=st.booleans(),
    takes=st.none() | SCHEMAS,
    totals=st.tuples(st.builds(RuleTotal, TEXT, TEXT, st.just("per_day"), AMOUNTS, AMOUNTS, st.booleans())),
)
ANY_WAIT = (
    APPROVALS
    | st.builds(QuestionWait, **COMMON, schema=SCHEMAS)
    | st.builds(LoginWait, **COMMON, schema=st.fixed_dictionaries({LOGIN_FIELD: TEXT}))
    | st.builds(ExternalEventWait, **COMMON, event=DIGESTS)
    | st.builds(DoubtWait, **COMMON | {"digest": DIGESTS.map("e-{}".format)})
    | st.builds(RestoredWait, **COMMON | {"digest": st.just("restored")})
)


@given(ANY_WAIT)
def test_a_wait_comes_back_from_its_stored_form(wait: AnyWait) -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(wait.stored()), type=WaitRequest).typed() == wait


@given(APPROVALS)
def test_an_approval_comes_back_from_its_error(wait: ApprovalWait) -> None:
    error = to_record(approval_needed(wait, "it waits"))
    assert wait_in(error) == wait
    assert msgspec.msgpack.encode(wait) == msgspec.msgpack.encode(wait.stored())


def requested(**fields: Any) -> ApprovalNeeded:
    return ApprovalNeeded("it waits", approval=msgspec.to_builtins(EVERY_FIELD) | fields)


@pytest.mark.parametrize(
    "error",
    [
        ApprovalNeeded("it waits"),
        ApprovalNeeded("it waits", approval="yes"),
        ApprovalNeeded("it waits", doubt="e-1"),
        requested(approvers=None),
        requested(scope="for ever"),
        requested(schema={}),
        requested(event="paid"),
        requested(digest="e-1"),
        requested(digest="restored"),
        EffectInDoubt("it waits", doubt="b" * 40),
        EffectInDoubt("it waits", **requested().details),
        Sleeping("it waits", event="", wait="w1"),
        Sleeping("it waits", event="paid", wait="w/1"),
    ],
)
def test_malformed_details_are_no_wait(error: AIPError) -> None:
    assert list(waits_in(to_record(error))) == []


def test_a_request_has_only_the_values_that_a_decision_sets() -> None:
    assert Decision.given(False, totals=[]).fields() == {"approve": False}
    assert Decision.given(True, answer=False).fields() == {"approve": True, "answer": False}
    assert Decision.given(True, comment="Less.", arguments={}, totals=SEEN).fields() == {
        "approve": True,
        "comment": "Less.",
        "arguments": {},
        "totals": {"rules.daily": 900_500_000},
    }


if __name__ == "__main__":
    lines = (f"{json.dumps(name)}: {case}" for name, case in observed().items())
    STORED.write_text("{\n" + ",\n".join(lines) + "\n}\n")
