"""The same acts on each kind of wait, against a task and a message, have the same results."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import msgspec
import pytest
from run_kit import ONCE, World, plan, task

from aip.client import approvals as client
from aip.errors import AIPError, ApprovalNeeded, EffectInDoubt, Sleeping, from_record, to_record
from aip.messaging import Message, Messages, State, approvals, timers, views
from aip.messaging.message_limits import KEPT_S
from aip.messaging.wait_index import asks, open_waits
from aip.orchestration.machine import run_messages as msg
from aip.runtime.guard.approval import DIGEST_CHARS, Grants
from aip.runtime.guard.approvers import may_decide
from aip.runtime.guard.correction import corrections
from aip.runtime.guard.question import Question, decode_answers, encode_answers, input_needed
from aip.runtime.guard.transitions import TRANSITIONS, Decider, Decision
from aip.runtime.journal.records import Record
from aip.runtime.waits import LOGIN_FIELD, WaitRequest

START_S, EXPIRES_S = 100.0, 60.0
DIGEST, DOUBT = "a" * DIGEST_CHARS, "e-1"
ADA, BOB, EVE = "user:ada@example.com", "user:bob", "user:eve"  # Ada has requested the work.
ROLES = {ADA: {"finance"}, "user:Ada@Example.com": {"finance"}, BOB: {"finance", "audit"}}
SEAT = {
    "type": "object",
    "properties": {"row": {"type": "integer"}, "side": {"type": "string", "default": "left"}},
    "required": ["row", "side"],
}


def approval(**fields: Any) -> AIPError:
    call = {"agent": "clerk", "capability": "pay", "pieces": (json.dumps({"usd": 80}),), "call": "c"}
    call |= {"takes": {"properties": {"usd": {"type": "integer"}}}, "expires_s": EXPIRES_S, "excluded": ADA}
    asked = WaitRequest(
        run="r-1",
        digest=DIGEST,
        question="May it?",
        approvers=("role:finance", "role:audit"),
        **call | fields,
    )
    return ApprovalNeeded("needs an approval", approval=msgspec.to_builtins(asked))


def question(schema: dict[str, Any]) -> AIPError:
    return input_needed({"q": Question(id="q", text="Which?", schema=schema)}, "clerk")


WAITS = {
    "approval": approval(),
    "approval, durable": approval(goes_on=True),
    "approval, of no call": approval(call=""),
    "question": question(SEAT),
    "login": question({"type": "string", LOGIN_FIELD: "notes"}),
    "event": Sleeping("waits", event="paid", wait="w1", until_s=START_S + EXPIRES_S),
    "doubt": EffectInDoubt("in doubt", doubt=DOUBT),
}


def carried(approved: Grants, answers: Mapping[str, Any]) -> dict[str, Any]:
    """The parts of a repeated attempt that the ending has given it."""
    found = {
        "granted": approved.approvers(DIGEST),
        "corrected": [
            (one.changes, approved.approvers(one.mark(one.approvers, ADA))) for one in corrections(approved)
        ],
        "answers": {id: one for id, one in answers.items() if id != DOUBT},
    }
    return {name: one for name, one in found.items() if one}


class InTask:
    """A run's machine behind the methods of a platform that `client.decide` uses."""

    def __init__(self, error: AIPError) -> None:
        self.world = World(plan(task("work", retry=ONCE)))
        self.world.fail("work", to_record(error))
        self.id = f"r-1/{self.world.machine.run.order[-1].name}"

    def _act(self, run: str, verb: str, by: str, *, task: str, role: str, **decision: Any) -> None:
        act = msg.Decide(task, Decision(**decision), Decider(by, ROLES.get(by, ())))
        for refusal in self.world.tell(act).refusals:
            raise from_record(refusal.error)

    def pass_time(self, duration_s: float) -> None:
        self.world.now_s += duration_s

    def ring(self) -> None:
        self.world.wait(0.0)

    def settle(self) -> None:
        self.world.tell(msg.Resolved(DOUBT), msg.Resolved("w1"))

    def restart(self) -> None:
        self.world.crash()

    def work(self) -> Any:
        if self.world.open:
            return carried(self.world.asked("work").approved, self.world.asked("work").answers)
        return "ended" if self.world.machine.run.has_ended else "waits"

    def code(self) -> str:
        return self.world.error("work").code


class InMessage:
    """A project's messages behind the methods of a platform that `client.decide` uses."""

    def __init__(self, error: AIPError) -> None:
        self.messages, self.now, record = Messages(), START_S, to_record(error)
        self.write(
            *self.messages.accept(
                Message("m-1", f"client/{ADA}", "clerk@000000000000/1", "pay", b"\x80", self.now)
            )
        )
        self.write(self.messages.begin("m-1", self.now))
        held = approvals.hold(self.messages, "m-1", record, self.progress, self.now)
        self.write(held or timers.sleep(self.messages, "m-1", record, self.now))
        self.id = self.ids()[0]

    @property
    def progress(self) -> Any:
        return self.messages.get("m-1")[1]

    def write(self, *written: Any) -> None:
        for kind, payload in written:
            self.messages.apply(Record(0, 0, kind, payload))

    def ids(self) -> list[str]:
        message, progress = self.messages.get("m-1")
        return [id for wait in open_waits(message, progress) for id, _ in asks(message, wait)]

    def _waits(self, *_: Any) -> dict[str, Any]:
        return {"rows": [views.row(*self.messages.get("m-1"), id, True) for id in self.ids()]}

    @property
    def broker(self) -> InMessage:
        return self

    def get(self, answer: None) -> None:
        """The broker's `decide` has run already."""

    def decide(self, id: str, digest: str, by: str, role: str, **decision: Any) -> None:
        decider = Decider(by, ROLES.get(by, ()))
        self.write(approvals.decide(self.messages, id, digest, Decision(**decision), decider, self.now))

    def _answer_as(self, by: str, id: str, answers: Mapping[str, Any]) -> None:
        self.write(self.messages.answer(id, encode_answers(answers), self.now))

    def pass_time(self, duration_s: float) -> None:
        self.now += duration_s

    def ring(self) -> None:
        for wait in open_waits(*self.messages.get("m-1")):
            if wait.due_at <= self.now:
                self.write(approvals.expire(self.messages, "m-1", wait, self.now))

    def settle(self) -> None:
        is_event = self.progress.state is State.SCHEDULED
        self.write(
            self.messages.resume("m-1", self.now)
            if is_event
            else approvals.resolved(self.messages, "m-1", DOUBT, self.now)
        )

    def restart(self) -> None:
        snapshot, self.messages = self.messages.snapshot(), Messages()
        self.messages.restore(snapshot)

    def work(self) -> Any:
        if self.progress.state is State.ACCEPTED:
            return carried(Grants(self.progress.approved), decode_answers(self.progress.answers))
        return "ended" if self.progress.state in (State.REFUSED, State.EXPIRED) else "waits"

    def code(self) -> str:
        return str(self.progress.error.code)


def yes(by: str = BOB, **more: Any) -> dict[str, Any]:
    return {"approve": True, "by": by, "comment": "", "answer": None, **more}


def no(by: str = BOB, **more: Any) -> dict[str, Any]:
    return {**yes(by, **more), "approve": False}


def result(place: InTask | InMessage, acts: list[Any]) -> tuple[str, Any]:
    """The class of the last refusal, and the fate of the work. A number passes so many seconds; no alarm rings by itself."""
    refusal = ""
    for act in acts:
        try:
            if isinstance(act, dict):
                given = {name: value for name, value in act.items() if name != "by"}
                client.decide(place, place.id, Decision.given(**given), act["by"])
            elif isinstance(act, str):
                getattr(place, act)()
            else:
                place.pass_time(act)
        except AIPError as error:
            refusal = type(error).__name__
    before = place.work()
    place.restart()
    assert place.work() == before
    return refusal, before


GRANTED = {"granted": ("role:finance", BOB)}
USAGE, DENIED, INVALID = ("UsageError", "waits"), ("Denied", "waits"), ("InvalidPayload", "waits")
ALIKE: list[tuple[str, list[Any], tuple[str, Any]]] = [
    ("approval", [yes()], ("", GRANTED)),
    ("approval", [no()], ("", "ended")),
    ("approval", [EXPIRES_S - 1, "ring", yes()], ("", GRANTED)),
    ("approval", [EXPIRES_S, "ring"], ("", "ended")),
    ("approval", [EXPIRES_S, yes()], USAGE),
    ("approval", [EXPIRES_S, yes(), "ring"], ("UsageError", "ended")),
    ("approval", [EXPIRES_S, "restart", yes(), "ring"], ("UsageError", "ended")),
    ("approval", [yes(EVE)], DENIED),
    ("approval", [no(EVE)], DENIED),
    ("approval", [yes(ADA)], DENIED),
    ("approval", [yes("user:Ada@Example.com")], DENIED),
    ("approval", [no("user:Ada@Example.com")], ("", "ended")),
    ("approval", [yes(EVE), yes()], ("Denied", GRANTED)),
    ("approval", [yes(answer="sure")], USAGE),
    ("approval", [yes(arguments={"usd": 80})], ("", GRANTED)),
    ("approval", [yes(arguments={"usd": 8})], ("", {"corrected": [({"usd": 8}, GRANTED["granted"])]})),
    ("approval", [yes(arguments={"usd": "eight"})], INVALID),
    ("approval", [yes(arguments={"usd": 80, "uds": 8})], INVALID),
    ("approval", [yes(EVE, arguments={"usd": 8})], DENIED),
    ("approval", [no(arguments={"usd": 8})], USAGE),
    ("approval, of no call", [yes(arguments={"usd": 8})], USAGE),
    ("approval, durable", [yes()], ("", GRANTED)),
    (
        "approval, durable",
        [no(comment="Dear.")],
        ("", {"answers": {DIGEST: {"denied_by": BOB, "comment": "Dear."}}}),
    ),
    ("approval, durable", [EXPIRES_S, "ring"], ("", {"answers": {DIGEST: {"denied_by": "", "comment": ""}}})),
    (
        "question",
        [yes(answer={"row": 1, "side": "right"})],
        ("", {"answers": {"q": {"row": 1, "side": "right"}}}),
    ),
    ("question", [yes(answer={"row": 1})], ("", {"answers": {"q": {"row": 1}}})),
    ("login", [yes(answer="done")], ("", {"answers": {"q": "done"}})),
    *((kind, [no()], ("", {"answers": {"q": None}})) for kind in ("question", "login")),
    *(
        (kind, [act], USAGE)
        for kind in ("question", "login")
        for act in (yes(), no(answer="done"), yes(answer="done", arguments={}))
    ),
    *(
        (kind, [act], USAGE)
        for kind in ("event", "doubt")
        for act in (yes(), no(), yes(answer=1), yes(arguments={}))
    ),
    *((kind, ["settle"], ("", {})) for kind in ("event", "doubt")),
    ("event", [EXPIRES_S, "ring"], ("", {})),
    ("doubt", [KEPT_S, "ring"], ("", "waits")),
]
# Programs rely on these. A message forgets a wait that has ended, and a run keeps its gate.
ANSWERED = {"answers": {"q": "done"}}
UNLIKE: list[tuple[str, list[Any], tuple[str, Any], tuple[str, Any]]] = [
    ("approval", [yes(), no()], ("UsageError", GRANTED), ("NotFound", GRANTED)),
    ("approval", [no(), yes()], ("UsageError", "ended"), ("NotFound", "ended")),
    ("login", [yes(answer="done"), no()], ("UsageError", ANSWERED), ("NotFound", ANSWERED)),
    ("login", [KEPT_S, "ring"], ("", "waits"), ("", "ended")),
    ("login", [KEPT_S, yes(answer="done")], ("", ANSWERED), USAGE),
    ("question", [yes(answer="done")], INVALID, ("", ANSWERED)),
]


@pytest.mark.parametrize(
    ("wait", "acts", "of_task", "of_message"), [*((*one, one[2]) for one in ALIKE), *UNLIKE]
)
def test_a_task_and_a_message_take_the_same_decisions(
    wait: str, acts: list[Any], of_task: Any, of_message: Any
) -> None:
    assert (result(InTask(WAITS[wait]), acts), result(InMessage(WAITS[wait]), acts)) == (of_task, of_message)


def test_the_table_has_each_kind_that_a_verdict_ends() -> None:
    assert {wait.partition(",")[0] for wait, *_ in ALIKE} == {
        kind for kind, takes in TRANSITIONS.items() if takes
    }


def test_denial_has_different_error_codes_for_tasks_and_messages() -> None:
    places = InTask(WAITS["approval"]), InMessage(WAITS["approval"])
    assert [result(one, [no()])[1] for one in places] == ["ended", "ended"]
    assert [one.code() for one in places] == ["gate.denied", "refused.denied.approval"]


@pytest.mark.parametrize(
    ("by", "may"), [(BOB, True), (EVE, False), (ADA, False), ("user:Ada@Example.com", False)]
)
def test_approval_is_offered_only_to_people_who_may_decide(by: str, may: bool) -> None:
    assert may_decide(("role:finance",), ADA, by, ROLES.get(by, ())) is may
