"""Passes a turn's call, tells and effects to the guard's `Judge` for rule checks, and audits the refusals."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from ...base.ids import PLAN_RULES, plain_type, served_parts
from ...base.principals import is_outside_event
from ...errors import AIPError, ApprovalNeeded, Denied, Refused
from .. import codec
from ..envelope import Envelope
from ..guard.approval import with_label
from ..guard.checks import Callee, Recall
from ..guard.sessions import agent_name, plan_rules, sessions_of
from ..terms import PLAIN, Function, Terms

if TYPE_CHECKING:
    from ...agent import Capability
    from .turn import CellTurn


def under_own_rules(turn: CellTurn) -> Envelope:
    """Return the turn's message, labelled so that the guard applies the rules of the receiving agent's plan.

    An agent outside any run has no such plan. Its message must already have a label for some plan's rules, or this raises
    `Denied`.
    """
    envelope, run = turn.envelope, served_parts(turn.agent)[0] or turn.activation.run
    label = plan_rules(envelope)
    if label and (not run or label.startswith(f"{run} ")):
        return envelope
    if not run:
        raise Denied(
            f"{plain_type(turn.agent)} is an agent of a plan with rules, and a call to this address would bypass them",
            hint="call it by the name that its service gives it, PLAN.AGENT: see `aip agents list`",
        )
    # The new label names the run but no version of its rules, so the run's current rules apply.
    return with_label(envelope, PLAN_RULES, f"{run} ")


def judge_call(turn: CellTurn, callee: Callee) -> None:
    """Raise an error if a rule refuses the message that this turn handles."""
    if is_outside_event(turn.labels):
        label_untrusted(turn, "a webhook")
    if _judged(turn, turn.envelope, callee):
        _label(turn, f"{agent_name(turn.agent)}.{turn.envelope.capability}")


async def recall_call(turn: CellTurn, callee: Callee) -> Recall | None:
    """Fetch the history that stateful rules need for the turn's message. Return None if no such rule applies."""
    if (judge := turn.cell.guard.judge) is None or not judge.remembers(turn.envelope):
        return None
    return await judge.recall(turn.envelope, callee, sessions_of(turn.as_call(turn.agent, "")).own[0])


def acts_once(turn: CellTurn, terms: Terms) -> bool:
    """Return whether the turn's call takes effect at most once, however often it is retried.

    A rule's running total counts such a call once. For any other call, it counts each retry too.
    """
    return terms.effect or terms.acts_once or (terms.durable and turn.cell.steps is not None)


def callee_of(turn: CellTurn, spec: Capability | None, terms: Terms, function: Function | None) -> Callee:
    """Describe the turn's call to the rules."""
    arguments = partial(_arguments, turn.envelope, spec)
    only_admits = bool(function and function.only_admits)
    # With `is_continued`, a rule's running total does not count a retry again. This is also safe for a framework's tool in
    # durable work. Once such a tool call has passed the check, no later attempt checks it again (`repeated_tools.py`).
    is_continued = acts_once(turn, terms) or (only_admits and turn.recording is not None)
    return Callee(
        arguments,
        spec is not None,
        terms.schema,
        terms.effect,
        function is not None,
        is_call=True,
        acts_once=is_continued,
        only_admits=only_admits,
        only_delegates=bool(function and function.only_delegates),
    )


def judge_tell(turn: CellTurn, tell: Envelope) -> None:
    """Check the one-way message `tell` against the rules before it is sent. Raise if a refusal is already certain."""
    _judged(turn, tell, Callee(partial(_arguments, tell, None), is_preview=True))


def judge_effect(turn: CellTurn, effect: Envelope, is_replay: bool) -> AIPError | None:
    """Check the rules for an effect that the agent performs itself. Return the refusal, or None.

    The rules see the arguments of the call that the turn handles. `effect_review.py` serves those that read the effect's own.
    """
    is_whole_call = effect.capability == turn.envelope.capability and capability_of(turn)[1].effect
    if is_whole_call or effect.capability in turn.keys.functions:
        return None  # The effect was already checked as a call.
    try:
        judge_as_effect(turn, effect, effect_callee(turn, effect)._replace(is_replay=is_replay))
    except AIPError as refusal:
        return refusal
    return None


def effect_callee(turn: CellTurn, effect: Envelope) -> Callee:
    """Describe an effect to the rules. Its `arguments` are those of the call that the turn handles."""
    spec, terms = capability_of(turn)
    is_of_tool = effect.capability in turn.keys.functions
    is_part_of_call = effect.capability == turn.envelope.capability and not is_of_tool
    arguments = partial(_arguments, turn.envelope, spec)
    return Callee(
        arguments,
        spec is not None,
        terms.schema,
        True,
        has_passed_rules=is_of_tool or is_part_of_call,
        is_part_of_call=is_part_of_call,
        acts_once=True,
    )


def judge_as_effect(turn: CellTurn, effect: Envelope, callee: Callee) -> None:
    """Raise an error if a rule refuses the effect. The caller writes the audit entry."""
    assert turn.cell.guard.judge is not None
    if turn.cell.guard.judge.judge(effect, callee):
        _label(turn, f"{agent_name(turn.agent)}.{effect.capability}")


def capability_of(turn: CellTurn) -> tuple[Capability | None, Terms]:
    """Return the declaration of the capability that the turn handles, if it has one, and its terms."""
    capability, instance = turn.envelope.capability, turn.activation.instance
    if instance is None or capability == "aip.lifecycle":
        return None, PLAIN
    spec = type(instance).capabilities.get(capability)
    return spec, instance.terms_of(capability) if spec is None else spec.terms


def _judged(turn: CellTurn, envelope: Envelope, callee: Callee) -> bool:
    assert turn.cell.guard.judge is not None
    try:
        return turn.cell.guard.judge.judge(envelope, callee)
    except Refused as refusal:
        if not isinstance(refusal, ApprovalNeeded):
            turn.cell.note_refusal(envelope, refusal)
        raise


def label_untrusted(turn: CellTurn, origin: str) -> None:
    """Give the turn's work the data label `untrusted`, if the policy tracks that label for this work."""
    if (judge := turn.cell.guard.judge) is not None and judge.tracks(turn.envelope):
        _label(turn, origin)


def _label(turn: CellTurn, origin: str) -> None:
    assert turn.cell.guard.judge is not None
    for reader in turn.readers():
        turn.cell.guard.judge.label(reader, origin)


def _arguments(envelope: Envelope, spec: Capability | None) -> Any:
    arguments = codec.decode(envelope.payload) if spec is None else codec.decode_exact(envelope.payload)
    return arguments if spec is None else spec.with_defaults(arguments)
