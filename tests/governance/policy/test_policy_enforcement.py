"""The guard's policy check: allowed messages pass, denied ones are refused with reasons, and a reload loses no decision."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from open_fence import OpenFence
from policies_for_tests import bundle, document

from aip.errors import Denied, InvalidPayload, from_record, to_record
from aip.governance.policy import enforcement as checks
from aip.governance.policy.decision import Decision
from aip.governance.policy.enforcement import ActivePolicy, PolicyCheck, PolicyDenied
from aip.governance.policy.engine import RegoCppEngine
from aip.governance.policy.input import (
    SCHEMA,
    Input,
    Principal,
    Subject,
    Target,
    from_envelope,
    plain,
    read_input,
)
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Check, Guard

CALL = Envelope(
    "m-1", Kind.CALL, "plan/r-1", "greeter@0123456789ab/ada", "greet", b"", run="r-1", tenant="acme",
    labels=(("team", "blue"), ("data", "secret,pii")),
)  # fmt: skip


def serving() -> ActivePolicy:
    engine, place = RegoCppEngine(), ActivePolicy()
    engine.load(bundle(tests=None))
    place.activate(engine)
    return place


class Describer:
    """Tells of each message what it says itself, and these facts; `known` is how it is known again."""

    def __init__(self, known: Any = None, **facts: Any) -> None:
        self._known = known
        self._facts = facts

    def facts(self, envelope: Envelope, now: float) -> Any:
        return self._known

    def input(self, envelope: Envelope, facts: Any) -> Input:
        return from_envelope(envelope, **self._facts)


def check(owed: list[Any] | None = None, **facts: Any) -> PolicyCheck:
    taken = [] if owed is None else owed

    def oblige(envelope: Envelope, decision: Decision) -> bool:
        taken.append((envelope.id, decision.obligations))
        return False

    return PolicyCheck(serving(), Describer(**facts), oblige)


GUEST = Principal(id="user:ada", roles=("guest",))


def test_policy_check_plugs_into_the_guard() -> None:
    one: Check = check(principal=GUEST)
    guard = Guard(OpenFence(), [one])
    assert guard.names == ("kill", "policy")
    assert guard.admit(CALL, 0.0) is None


def test_obligations_of_an_allowed_message_are_passed_on() -> None:
    owed: list[Any] = []
    assert check(owed, principal=GUEST).peek(CALL, 0.0) is None
    assert owed == [("m-1", ({"kind": "record"},))]


def test_a_refusal_carries_its_reasons_with_their_place() -> None:
    owed: list[Any] = []
    refusal = check(owed, principal=GUEST, budget={"usd": 1.0}).peek(CALL, 0.0)
    assert isinstance(refusal, PolicyDenied)
    assert isinstance(refusal, Denied)
    assert (refusal.code, owed) == ("refused.policy", [])
    (reason,) = refusal.details["reasons"]
    assert (reason["rule"], reason["file"]) == ("budget.small", "aip/rules.rego")
    assert refusal.details["revision"] == "r1"
    assert refusal.details["decision"] == "m-1"
    assert "less than 10 left" in refusal.message
    again = from_record(to_record(refusal))
    assert isinstance(again, PolicyDenied)
    assert again.details == refusal.details


def test_an_obligation_that_cannot_be_met_refuses() -> None:
    def cannot(envelope: Envelope, decision: Decision) -> bool:
        raise InvalidPayload("no audit log")

    refusal = PolicyCheck(serving(), Describer(principal=GUEST), cannot).peek(CALL, 0.0)
    assert isinstance(refusal, PolicyDenied)
    assert "no audit log" in refusal.message


@pytest.mark.parametrize("error", [KeyError("x"), ValueError("y"), OSError("disk"), InvalidPayload("z")])
@pytest.mark.parametrize("step", ["facts", "input"])
def test_a_message_that_cannot_be_described_is_refused(step: str, error: Exception) -> None:
    def fails(*_: Any) -> Any:
        raise error

    describer = Describer()
    setattr(describer, step, fails)
    assert isinstance(PolicyCheck(serving(), describer, lambda *_: True).peek(CALL, 0.0), PolicyDenied)


class Counting:
    """A decider that says yes, or no, and how often it was asked."""

    revision = "r1"

    def __init__(self, allow: bool = True, owed: bool = True) -> None:
        self.allow = allow
        self.owed = owed
        self.asked = 0

    def decide(self, input: Input, *, id: str) -> Decision:
        self.asked += 1
        return Decision(self.allow, obligations=({"kind": "notice"},) if self.owed else ())


@pytest.mark.parametrize(
    ("known", "allow", "owed", "owes_nothing", "asked"),
    [
        ("same", True, False, False, 1),
        ("same", True, True, True, 1),
        ("same", True, True, False, 3),  # What is owed is owed for each of them.
        ("same", False, False, True, 3),  # Refusals are told with their own reasons.
        (None, True, False, True, 3),
    ],
)
def test_allowed_message_without_obligations_is_cached(
    known: Any, allow: bool, owed: bool, owes_nothing: bool, asked: int
) -> None:
    decider = Counting(allow, owed)
    one = PolicyCheck(decider, Describer(known), lambda *_: owes_nothing)
    assert {one.peek(CALL, 0.0) is None for _ in range(3)} == {allow}
    assert decider.asked == asked


def test_allow_cache_is_cleared_with_its_policy() -> None:
    decider = Counting()
    one = PolicyCheck(decider, Describer("same"), lambda *_: True)
    assert one.peek(CALL, 0.0) is None
    decider.allow = False
    assert one.peek(CALL, 0.0) is None
    one.forget()
    assert isinstance(one.peek(CALL, 0.0), PolicyDenied)


def test_decision_made_during_a_policy_swap_is_not_cached() -> None:
    class Replaced(Counting):
        """Another policy comes into force while this one decides."""

        def decide(self, input: Input, *, id: str) -> Decision:
            one.forget()
            return super().decide(input, id=id)

    decider = Replaced()
    one = PolicyCheck(decider, Describer("same"), lambda *_: True)
    assert one.peek(CALL, 0.0) is None
    assert one.peek(CALL, 0.0) is None
    assert decider.asked == 2


def test_allow_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "PASSED_MAX", 10)
    decider = Counting()
    one = PolicyCheck(decider, describer := Describer(0), lambda *_: True)
    for known in [*range(11), 10, 0]:
        describer.facts = lambda *_, known=known: known  # type: ignore[method-assign]
        assert one.peek(CALL, 0.0) is None
    assert decider.asked == 12  # 10 was among those kept, 0 was not any more.


def test_envelope_converts_to_an_input_document() -> None:
    document = plain(from_envelope(CALL))
    assert document["kind"] == "call"
    assert document["subject"]["type"] == "plan"
    assert document["target"] == {
        "address": "greeter@0123456789ab/ada", "type": "greeter", "names": (), "tenant": "acme", "outside": False,
        "foreign": False,
    }  # fmt: skip
    assert list(document["labels"]) == ["secret", "pii"]
    assert document["tags"] == {"team": "blue"}
    assert read_input(document) == from_envelope(CALL)


WRONG_INPUTS = {
    "no kind": {"subject": {}, "target": {}},
    "an unknown kind": {"kind": "whisper", "subject": {}, "target": {}},
    "a field that is not there": {"kind": "call", "subject": {}, "target": {}, "roles": []},
    "a limit spelt as a text": {"kind": "call", "subject": {}, "target": {}, "budget": {"usd": "10"}},
    "standing above one": {"kind": "call", "subject": {}, "target": {}, "reputation": 1.5},
    "too many labels": {"kind": "call", "subject": {}, "target": {}, "labels": ["x"] * 65},
}


@pytest.mark.parametrize("document", WRONG_INPUTS.values(), ids=WRONG_INPUTS)
def test_invalid_input_document_is_refused(document: dict[str, Any]) -> None:
    with pytest.raises(InvalidPayload, match=r"not an input document"):
        read_input(document)


def test_input_schema_agrees_with_the_parser() -> None:
    import jsonschema

    validator = jsonschema.Draft202012Validator(SCHEMA)
    validator.validate(json.loads(json.dumps(plain(from_envelope(CALL)))))
    for wrong in WRONG_INPUTS.values():
        assert not validator.is_valid(wrong)


# Reload under load -----------------------------------------------------------------------------------------------------

ASKED = 300


def engine(allow: bool) -> RegoCppEngine:
    """Revision `open` allows, revision `closed` does not, and each says so in its reasons."""
    name = "open" if allow else "closed"
    allowed, reasons = str(allow).lower(), f'[{{"rule": "{name}", "text": input.kind}}]'
    rules = f'package aip\n\ndecision := {{"allow": {allowed}, "reasons": {reasons}}}\n'
    made = RegoCppEngine()
    made.load(bundle(rules=rules, tests=None, manifest=f'{{"revision": "{name}"}}'))
    return made


MESSAGE = Input(kind="call", subject=Subject(), target=Target(), principal=Principal())


def test_no_decision_mixes_two_revisions_while_they_are_swapped() -> None:
    serving = ActivePolicy()
    serving.activate(engine(True))
    begun = threading.Barrier(3)

    def ask(worker: int) -> list[Decision]:
        begun.wait()
        return [serving.decide(MESSAGE, id=f"{worker}-{number}") for number in range(ASKED)]

    def swap() -> None:
        begun.wait()
        for number in range(20):
            serving.activate(engine(number % 2 == 0))

    with ThreadPoolExecutor(3) as pool:
        swapping = pool.submit(swap)
        answers = [
            decision for asking in [pool.submit(ask, n) for n in range(2)] for decision in asking.result()
        ]
        swapping.result()
    assert len(answers) == 2 * ASKED
    for decision in answers:
        (reason,) = decision.reasons
        assert (decision.revision, reason.rule, decision.allow) in {
            ("open", "open", True),
            ("closed", "closed", False),
        }


def test_an_engine_without_a_bundle_is_not_activated() -> None:
    serving = ActivePolicy()
    with pytest.raises(ValueError, match="no bundle"):
        serving.activate(RegoCppEngine())
    assert not serving.decide(document(), id="").allow


def test_active_policy_reports_its_bundle_and_engine() -> None:
    serving = ActivePolicy()
    assert serving.bundle is None
    serving.activate(engine(True))
    assert serving.bundle is not None
    assert serving.bundle.revision == "open"
