"""Reviews a call in its recipient's turn: applies corrections, checks rules and approvals, and records the outcome."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

import msgspec

from ...agent.file_values import files_in
from ...agent.files import bytes_as_links
from ...errors import (
    AgentFailed,
    AIPError,
    ApprovalNeeded,
    EffectInDoubt,
    InvalidPayload,
    Refused,
    to_record,
)
from ...file import FILES_MAX, File, is_link, links_in
from ...redaction import REDACTED, redacted
from .. import codec
from ..agent_error import sendable
from ..envelope import Envelope, Kind
from ..guard import approval
from ..guard.checks import Recall, admit_and_count
from ..guard.correction import Correction, check_schema, corrections, keeping_marks
from ..guard.question import SCHEMA_BYTES_MAX, decode_answers
from ..guard.totals import covers_totals
from ..terms import Approval, Function, Terms
from ..unknown_outcome import was_never_sent
from ..waits import WAITS, ApprovalWait, RuleTotal, approval_needed
from . import once
from .effect_attempts import Tries
from .rules import acts_once, callee_of, judge_call, recall_call
from .turn import CellTurn, NoteRaised, PartTurn

if TYPE_CHECKING:
    from ...agent import Capability
    from ..state.effect_table import Record

GROWN = " (Asked again, since the total is higher than its approver saw)"


class Review:
    """Checks one call against rules and approvals, then runs it. `function` is set if it runs another framework's tool."""

    answer: Record | None = (
        None  # The record that answers the call, which then needs no approval and counts in no sum.
    )
    _effect_key = ""  # The idempotency key of the effect under review, if it is not a whole call.

    def __init__(
        self, turn: CellTurn, spec: Capability | None, terms: Terms, function: Function | None = None
    ) -> None:
        self._turn, self._spec, self._terms, self._function = turn, spec, terms, function
        self._sent = turn.envelope
        # Returns the person's reply if a call resumes an outside task that has asked back, and None for a new call.
        self.replies: Callable[[Envelope], list[Any] | None] = lambda _: None
        self._grants = approval.Grants.of(self._sent)
        self._correction: Correction | None = None
        self._recall: Recall | None = None
        self._refusal = ""  # The reason why the correction was refused, if it was.
        by_policy = approval.digest_of(self._sent) if self._grants else ""
        self._by_policy = [by_policy] if self._grants.approvers(by_policy) else []
        self._used = [*self._by_policy]
        self._tries: Tries | None = None  # The failed attempts of the effect or tool under review.
        self._raised_keys: set[str] = set()  # The effects within this call that have raised in this attempt.
        # Arguments cannot be edited after an approval that the policy required, since it was given for the exact payload.
        self._can_correct = not self._used and (function is None or function.schema is not None)

    async def run(self, handle: Callable[[], Awaitable[bytes]]) -> bytes:
        """Handle the call if it may start. The turn's envelope then has the arguments that were approved."""
        turn = self._turn
        await turn.load_rules()
        if self._counts_tries():
            self._tries = Tries(turn, self._sent, "", self._by_policy)
            await self._tries.read()
        try:
            await self._admit_and_count()
        except ApprovalNeeded:
            await self._keep_files()
            raise
        turn.review = self
        try:
            answer = await handle()
        except Exception as error:
            if self._is_tool and self._used and _is_tools_own(error):
                await self.note_raised()
            is_effect = self._terms.effect or self._terms.acts_once
            await self._failed(error, not is_effect or self._terms.durable or turn.keys.effects_begun > 0)
            raise
        finally:
            turn.review = None
        await self._record("succeeded")
        if self._recall is not None:
            await self._recall.succeeded(None if self._sent.kind == Kind.STREAM else answer)
        return answer

    def _counts_tries(self) -> bool:
        """Return whether a try that raises would use up an approval or an amount of this call."""
        judge, may_be_approved = self._turn.cell.guard.judge, bool(self._grants or self._terms.approval)
        if self._terms.effect:
            return may_be_approved or (judge is not None and judge.remembers(self._sent))
        return self._is_tool and may_be_approved

    async def run_effect(
        self, effect: Envelope, key: str, perform: Callable[[NoteRaised | None], Awaitable[Any]]
    ) -> Any:
        """Perform an effect inside the reviewed call, by awaiting `perform`.

        If an earlier try of the effect has raised, first check the call's rules and approvals again.

        `perform` receives a callback, or None. It must invoke the callback if the effect's function raises.
        """
        of_effect = approval.digest_of(effect) if self._grants else ""
        by_policy = [*self._by_policy, *([of_effect] if self._grants.approvers(of_effect) else [])]
        if not (by_policy or self._is_guarded):
            return await perform(None)
        # Count this effect's failures separately for each try of the enclosing call. A retry of that call then starts from
        # zero.
        outer = self._tries.repeat if self._tries else ""
        tries = Tries(self._turn, self._sent, f"{key} {outer}", by_policy)
        await tries.read()
        has_raised = False

        async def note_raised() -> None:
            nonlocal has_raised
            has_raised = True
            self._raised_keys.add(key)
            await tries.add()

        if not tries.any_raised:
            return await perform(note_raised)
        again = Review(PartTurn(self._turn, self._sent), self._spec, self._terms)
        again._tries = tries
        if not tries.repeat or not (acts_once(self._turn, self._terms) or key in self._raised_keys):
            # This call's amount is already counted in the rules' running totals and is still unused, so do not count it again.
            again._recall = self._recall
            await again._admit(recalls=False)
            again._recall = None
        else:
            await again._admit_and_count()
        try:
            result = await perform(note_raised)
        except Exception as error:
            await again._failed(error, has_raised or isinstance(error, EffectInDoubt))
            raise
        await again._record("succeeded")
        return result

    async def note_raised(self) -> None:
        """Count a failed try of this call, if the call depends on an approval or on a rule's running total."""
        if self._tries is not None and self._is_guarded:
            await self._tries.add()

    async def note_done_before(self) -> None:
        """Take back this attempt's amounts, since the effect was counted when it was performed, maybe by another replica."""
        if self._recall is not None:
            await self._recall.failed(waits=False, has_acted=False)

    def note_used(self, digest: str) -> None:
        """List a further approval in the call's audit entry."""
        self._used.append(digest)

    def approved_by(self) -> set[str]:
        """Return the persons and roles whose approvals this call has used."""
        return {name for digest in self._used for name in self._grants.approvers(digest)}

    def shown_arguments(self) -> Any:
        """Return the arguments as an approver sees them: with defaults, and without the values of secrets."""
        arguments = self._validated(codec.decode(self._turn.envelope.payload))
        return redacted(codec.as_json(arguments if self._spec else bytes_as_links(arguments)[0]))

    @property
    def _is_replay(self) -> bool:
        """Whether a record answers the call, and the call brings no reply that would go out."""
        return self.answer is not None and not self.replies(self._turn.envelope)

    @property
    def _is_guarded(self) -> bool:
        return bool(self._used) or (self._recall is not None and self._recall.has_sums)

    @property
    def _is_tool(self) -> bool:
        """Whether the call runs a framework's tool now, and that tool may have side effects that the guard does not see."""
        function = self._function
        return function is not None and not (function.only_admits or function.only_delegates)

    async def _failed(self, error: Exception, has_acted: bool) -> None:
        await self._record(to_record(error).code)
        if self._recall is not None:
            await self._recall.failed(
                waits=isinstance(self._turn.stopped or error, WAITS), has_acted=has_acted
            )

    async def _admit_and_count(self) -> None:
        """Check that the call may start, and then add its amounts to the running totals that rules limit.

        If a concurrent call changes those totals in between, check again.
        """
        used = self._used

        async def check() -> Recall | None:
            self._turn.envelope, self._used, self._refusal = self._sent, [*used], ""
            try:
                await self._admit()
            except Refused as refusal:
                if self._recall is not None:
                    await self._recall.refused(asks=isinstance(refusal, ApprovalNeeded))
                raise
            return self._recall

        await admit_and_count(check, self._sent.capability)

    async def _keep_files(self) -> None:
        """Make sure that the broker stores the files of a call that waits for approval, since approvers get them as links."""
        work = msgspec.structs.replace(self._turn.envelope, payload=b"")
        for file in self._files():
            with suppress(AIPError):  # If this fails, the approver is told that the file is missing.
                store = self._turn.cell.services.files
                if is_link(file):
                    await store.read_file(work, file.link, False)
                else:
                    await store.store_file(work, file.name, file.data, False)

    def _files(self) -> list[File]:
        payload = codec.decode(self._turn.envelope.payload)
        if self._spec is None:
            shown, sent = bytes_as_links(payload)
            linked = links_in(json.dumps(codec.as_json(shown)))[:FILES_MAX]
            by_digest = {file.sha256: file for file in sent}
            return [by_digest.get(file.sha256, file) for file in linked]
        arguments = self._spec.bind(payload)
        return files_in([arguments.get(name) for name in self._spec.file_parameters])

    async def _admit(self, recalls: bool = True) -> None:
        """Raise an error if the call may not start.

        Stateful rules depend on the history of earlier calls. If `recalls` is false, reuse the history from the previous check
        instead of fetching it again.
        """
        turn, function = self._turn, self._function
        matching = [
            correction for correction in corrections(self._grants) if self._is_this_call(correction.call)
        ]
        if matching:
            correction = self._correction = matching[-1]
            try:
                self._apply(correction)
                await self._check(recalls)
                return self._keep_denials()
            except ApprovalNeeded:
                raise
            except (InvalidPayload, Refused) as error:
                turn.envelope, self._refusal, self._used = self._sent, error.message[:400], []
            await self._check(recalls)
            # An approver corrected the arguments, but the corrected call was refused. That approver never accepted the original
            # arguments. So the original call needs approval, even if no rule requires that any more.
            self._demand(Approval(*correction.approvers, exclude_requester=bool(correction.excluded) or None))
        else:
            await self._check(recalls)
        self._keep_denials()
        if function and function.correction:
            raise InvalidPayload(
                f"{self._sent.capability} is refused: it would run with arguments that an approver corrected for another call"
            )
        return None

    def _keep_denials(self) -> None:
        """Stop the call if an approver has denied it before.

        The denial holds even if no rule requires approval any more, for example after a daily limit resets or a rule changes.
        """
        for digest, answer in (
            decode_answers(self._sent.answers).items() if approval.has_denied_calls(self._sent) else ()
        ):
            if isinstance(answer, dict) and self._is_this_call(answer.get(approval.DENIED_CALL)):
                asked = ApprovalWait(
                    run=self._sent.run, digest=digest, question="", approvers=("role:operator",)
                )
                raise approval_needed(asked, f"the approval of {self._sent.capability} was not given")

    def _apply(self, correction: Correction) -> None:
        function, given = self._function, codec.decode_exact(self._sent.payload)
        if self._grants.approvers(correction.reopened) or not self._can_correct:
            raise InvalidPayload(
                "the arguments cannot be corrected: the call is already approved as it was sent"
            )
        if function and (function.problem or function.correction != correction.digest):
            raise InvalidPayload(function.problem or "this tool cannot take a correction")
        before = self._validated(given)
        shown = codec.as_json(before)
        for name in correction.changes.keys() & given.keys() & shown.keys():
            has_placeholder = REDACTED in str(correction.changes[name]) and REDACTED not in str(shown[name])
            if has_placeholder or (
                self._validated({**given, name: keeping_marks(given[name], shown[name], shown[name])})[name]
                != before[name]
            ):
                raise InvalidPayload(
                    f"argument `{name}` cannot be corrected: it contains bytes or secrets, which JSON cannot show exactly"
                )
        for file in bytes_as_links(given)[1] if self._spec is None else ():
            # An approver sees a link in place of the file. If the correction contains that link, the tool would get the link
            # instead of the file's bytes.
            if file.sha256 in json.dumps(correction.changes):
                raise InvalidPayload(
                    f"an argument that has the file {file.name} cannot be changed by an approver"
                )
        after = keeping_marks(given, shown, correction.applied(given))
        values = (once.value_in(self._turn, self._spec, self._terms, sent) for sent in (given, after))
        if self._terms.once_per and len(set(values)) > 1:
            raise InvalidPayload(
                f"{', '.join(self._terms.once_per)} cannot be corrected: the call happens once for that value"
            )
        self._validated(after)
        check_schema(self._terms.schema, shown, codec.as_json(after))
        payload = codec.encode_exact(after, self._turn.cell.limits)
        self._turn.envelope = msgspec.structs.replace(self._sent, payload=payload)

    def _validated(self, given: Any) -> Any:
        return codec.unmarked(given) if self._spec is None else self._spec.with_defaults(given)

    async def _check(self, recalls: bool) -> None:
        if self._turn.has_rules():
            callee = callee_of(self._turn, self._spec, self._terms, self._function)._replace(
                is_replay=self._is_replay, is_resumed=self.replies(self._turn.envelope) is not None
            )
            if recalls:  # A resumed call was counted when it began.
                counted = callee._replace(
                    repeat=self._repeat, is_replay=callee.is_replay or callee.is_resumed
                )
                self._recall = await recall_call(self._turn, counted)
            judge_call(self._turn, callee._replace(demand=self._demand, recall=self._recall))
        if self._terms.approval is not None:
            self._demand(self._terms.approval)
        for digest, repeat in self._tries.policy_repeats().items() if self._tries else ():
            # A failed try has used up an approval that the policy required, so ask the same people for a new one.
            approvers = self._grants.approvers(digest)
            for approver in [name for name in approvers if name.startswith("user:")] or approvers:
                self._demand(Approval(approver), repeat=repeat)
        if (last := self._correction) and not self._refusal:  # The corrected values may need no approval.
            own = last.mark(last.approvers, last.excluded)
            self._used = [*(digest for digest in self._used if digest != own), last.digest]

    @property
    def _repeat(self) -> str:
        return self._tries.repeat if self._tries else ""

    def _demand(self, needed: Approval, rule: str = "", repeat: str = "") -> None:
        """Use an approval that the message carries, or else raise `ApprovalNeeded` unless a record answers the call."""
        with suppress(ApprovalNeeded) if self._is_replay else nullcontext():
            self._use_approval(needed, rule, repeat or self._repeat)

    def _use_approval(self, needed: Approval, rule: str, repeat: str) -> None:
        envelope, services, last = self._turn.envelope, self._turn.cell.services, self._correction
        excluded = services.acting_for(envelope) if needed.exclude_requester else ""
        mark = last.mark(needed.approvers, excluded, bool(self._refusal)) if last else ""
        note = f" (The correction was refused: {self._refusal})" if self._refusal else ""
        note = note or (f" (Corrected by {last.by})" if last else "")
        arguments = self._validated(codec.decode_exact(envelope.payload))
        replies = self.replies(envelope)
        shown = {"reply": replies[0], "to_call": arguments} if replies else arguments
        note += " (The agent has asked back, and would now get this reply)" if replies else ""
        show = None if self._spec else lambda: bytes_as_links(shown)[0]

        def complete(asked: ApprovalWait) -> ApprovalWait:
            if self._spec and not mark:
                self._refuse_changing_values()
            labels = self._turn.seen_labels(()) or services.seen_labels(envelope, ())
            asked = msgspec.structs.replace(
                asked,
                rule=rule,
                allows_requester=needed.exclude_requester is False,
                key=self._effect_key,
                address=self._sent.recipient,
                totals=self._totals(),
                ruled_call=self._call if rule else "",
                is_unlabelled=not labels,
                description=sendable((self._spec or self._terms).doc[: approval.DESCRIPTION_CHARS_MAX]),
                condition=needed.when or self._own_condition(needed, arguments),
            )
            return self._correctable(asked) if self._can_correct and not (repeat or replies) else asked

        corrected, grown = [last.digest] if last else [], ""
        while used := approval.demand(
            needed,
            envelope,
            arguments,
            services.holds,
            excluded,
            mark,
            grown + note,
            show,
            repeat,
            complete,
            self._turn.as_twin(),
        ):
            self._used.append(used)
            if self._covers_total(rule, used, *corrected):
                return
            mark, corrected, grown = approval.asked_again(used), [], GROWN

    def _totals(self) -> tuple[RuleTotal, ...]:
        totals = self._recall.totals() if self._recall else ()
        return tuple(total._replace(is_binding=True) for total in totals)

    def _covers_total(self, rule: str, *digests: str) -> bool:
        """Return whether the running total that `rule` limits is still at most the value that the approver accepted."""
        if (recall := self._recall) is None:
            return True
        return covers_totals(
            self._grants, digests, recall, [total for total in recall.totals() if total.rule == rule]
        )

    def _refuse_changing_values(self) -> None:
        """Raise `InvalidPayload` if an omitted argument has a default that differs each time, such as `uuid4()`.

        An approval covers exact values, so such a call could never match its approval.
        """
        envelope = self._turn.envelope
        first, second = (codec.as_json(self._validated(codec.decode(envelope.payload))) for _ in range(2))
        if names := [name for name in first if json.dumps(first[name]) != json.dumps(second[name])]:
            raise InvalidPayload(
                f"{envelope.capability} needs an approval of exact values, and {', '.join(names)} has a default "
                "that changes each time: pass the value explicitly"
            )

    def _own_condition(self, needed: Approval, arguments: Any) -> str:
        """Return the `when` condition of the capability's own `Approval`, if that is the approval `needed`.

        The two approvals count as the same if they name the same approvers. Return "" if they differ, or if the condition is
        false for `arguments`.
        """
        if (own := self._terms.approval) is None or not own.when or own.approvers != needed.approvers:
            return ""
        from ..guard.arguments import plain_values

        with suppress(AIPError):  # A condition that fails to evaluate requires approval too.
            if (holds := self._turn.cell.services.holds) and not holds(own.when, plain_values(arguments)):
                return ""
        return own.when

    def _correctable(self, asked: ApprovalWait) -> ApprovalWait:
        """Add to a request the fields that a correction of its arguments needs."""
        schema = self._spec.input_schema() if self._spec else self._terms.schema
        return msgspec.structs.replace(
            asked,
            call=self._call,
            key=self._sent.idempotency_key,
            takes=schema if len(json.dumps(schema, default=repr)) <= SCHEMA_BYTES_MAX else None,
            fixed=tuple(self._terms.once_per),
            corrected=self._correction.names if self._correction and not self._refusal else (),
        )

    @cached_property
    def _call(self) -> str:
        return approval.for_key(approval.call_digest(self._sent), self._sent)

    def _is_this_call(self, digest: object) -> bool:
        """A correction or denial from an earlier release names its call without the recipient's key."""
        return digest in (self._call, approval.call_digest(self._sent))

    async def _record(self, outcome: str) -> None:
        """Write an audit entry for the approvals that the call used, if any.

        The entry is on disk before the call's reply is sent, so finished work never lacks it.
        """
        if self._used:
            sent = self._sent
            detail = {"capability": sent.capability, "state": outcome, "run": sent.run, "id": sent.id}
            detail |= {"tenant": sent.tenant} if sent.tenant else {}
            # Do not fail a call that has already run. The audit log writes the entry later.
            with suppress(AIPError):
                await self._turn.cell.audit.record(
                    "approval.used", sent.recipient, detail | approval.used(sent.labels, *self._used)
                )


def _is_tools_own(error: Exception) -> bool:
    """Whether a tool's own code has raised this error, and may have acted before it. A sandbox reports it as `AgentFailed`."""
    return type(error) is AgentFailed if isinstance(error, AIPError) else not was_never_sent(error)
