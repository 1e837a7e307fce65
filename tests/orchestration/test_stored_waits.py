"""Each kind of wait, and each decision on it, is stored and listed exactly as `stored_waits.json` has it.

After an intended change of a format, run this file as a program to write the JSON file again.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from test_wait_transitions import EXPIRES_S, WAITS, InMessage, InTask, no, result, yes

from aip.errors import AIPError, to_record
from aip.messaging import restored, views
from aip.orchestration.views.run_view import view
from aip.runtime.guard.restore_record import Restore
from aip.runtime.guard.waiting import of_gate
from aip.runtime.waits import RuleTotal, WaitRequest, approval_needed, combined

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


if __name__ == "__main__":
    lines = (f"{json.dumps(name)}: {case}" for name, case in observed().items())
    STORED.write_text("{\n" + ",\n".join(lines) + "\n}\n")
