"""Requests and verifies a person's approval of one message.

The request is an `ApprovalWait`. The decision comes back as `Grants`, each of which pairs a message's digest with an approver.

1. A guard refuses the message with `approval_needed(asked)`, an error that carries the question and its approvers.
2. The run reads the request with `approval_in`, waits for the decision, and resends the message with the approver's grants.
3. The guard finds the message's digest in `Grants.of(envelope)`, and passes the approvers' names to its policy.

In transit and in journals, the request is encoded in the error's details. The grants are encoded in the envelope label
`approved`. Code accesses these encodings only through `ApprovalWait` and `Grants`. docs/internals/chat-turn.md follows one
approval through all processes.

The digest covers the run, sender, recipient, capability and payload, byte for byte, so a different recipient or amount needs a
new approval. Sender and recipient are identified as agents of the plan, regardless of replica or incarnation. A spawned agent
counts as its parent. Recipients with different keys are different agents (`for_key`).

A capability can also declare an `Approval` itself. The hosting cell then refuses an unapproved call in the same way, after the
guard has admitted it (`demand`). The digest of such a call also covers the approvers. If the caller is an agent, the digest
covers the call's idempotency key too.

Durable work continues after a denial (`ApprovalWait.goes_on`). The work's message is sent again, with a `denial` stored under
the digest in `Envelope.answers`. The step that needed approval then fails with `ApprovalDenied`. Any caller can write
`Envelope.answers`, so any caller can deny a request. That field cannot approve a request.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from textwrap import shorten
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.ids import levels_below, name_in_plan, name_of, plain_type, served_parts
from ...errors import AIPError, ApprovalDenied, ApprovalNeeded, InvalidPayload
from ...redaction import redacted
from .. import codec
from ..envelope import OWN, Envelope
from ..marks import Fields, noting_unset
from ..waits import ApprovalWait, approval_in, approval_needed, combined, each

if TYPE_CHECKING:
    from ..terms import Approval

# The envelope label that carries people's approvals of a message. Only a run or the broker writes it, always as the last label.
APPROVED = "approved"
# The label of redone work, which names its latest redo. The digest of a `ctx.effect` has its key but may lack its arguments,
# which a redo can change. So it includes this label, and no earlier approval covers the effect.
REDONE = "aip:redone"
CORRECTED = "corrected:"  # The prefix of `by` in a grant that carries a correction (`correction.py`).
TOTAL = "total:"  # The prefix of `by` in a grant that carries an approved total (`totals.py`).
DIGEST_CHARS = 40  # 160 bits in hex. Kept short because an attempt may carry dozens.
# The key under which a denial stores the denied call's digest (`ApprovalWait.ruled_call`).
DENIED_CALL = "denied_call"
QUESTION_CHARS_MAX = 2_000  # The length limit of the question that an approver reads.
SHOWN_CHARS_MAX = (
    1_200  # How much of the arguments a question shows. `ApprovalWait.arguments` has all of them.
)
ARGUMENTS_CHARS_MAX = 128 * 2**10  # The size limit for the arguments of a call that needs approval.
PIECE_CHARS = 4_000  # Arguments are split into pieces of this size, because errors truncate longer texts.
COMMENT_CHARS_MAX = 500
DESCRIPTION_CHARS_MAX = 1_000
NULLS_CHARS_MAX = 200

_encode = msgspec.msgpack.Encoder().encode


class Grant(msgspec.Struct, frozen=True, array_like=True):
    digest: str
    by: str


class Grants(tuple[Grant, ...]):
    """The approvals that a message carries, the oldest first."""

    __slots__ = ()

    @staticmethod
    def of(envelope: Envelope) -> Grants:
        """Return the approvals that the message carries.

        The label `approved` is trusted only if it is the envelope's last label.
        """
        labels = envelope.labels
        return Grants._parse(labels[-1][1]) if labels and labels[-1][0] == APPROVED else NO_GRANTS

    @staticmethod
    def in_labels(labels: Mapping[str, str]) -> Grants:
        """Return the grants in the labels of work that the guard has admitted, as found in its context or transcript."""
        return Grants._parse(labels.get(APPROVED, ""))

    @staticmethod
    def _parse(text: str) -> Grants:
        return Grants(Grant(digest, by) for digest, _, by in (word.partition("=") for word in text.split()))

    def as_labels(self) -> tuple[tuple[str, str], ...]:
        """Return these approvals as envelope labels: a tuple of one (name, value) pair, or () if there are no approvals."""
        return ((APPROVED, label(self)),) if self else ()

    def approvers(self, digest: str) -> tuple[str, ...]:
        """Return the persons and roles that have approved this digest."""
        names = {grant.by for grant in self if grant.digest == digest}
        return tuple(sorted(name for name in names if name and not name.startswith((CORRECTED, TOTAL))))


NO_GRANTS = Grants()


def label(grants: Iterable[Grant]) -> str:
    """Encode grants as the value of the label `approved`. Digests and person ids contain no spaces."""
    return " ".join(f"{grant.digest}={grant.by}" for grant in grants)


def with_label(envelope: Envelope, name: str, value: str) -> Envelope:
    """Return the envelope with this label set, or removed if `value` is empty. The label of its approvals stays the last one."""
    labels = [label for label in envelope.labels if label[0] != name]
    if value:
        labels.insert(len(labels) - bool(Grants.of(envelope)), (name, value))
    return msgspec.structs.replace(envelope, labels=tuple(labels))


def digest(run: str, sender: str, recipient: str, capability: str, payload: bytes) -> str:
    """Return the digest that identifies a message for approval.

    For an effect, `recipient` is the connector and `capability` is empty.
    """
    parties = party(sender, run), party(recipient, run)
    return hashlib.sha256(_encode((run, *parties, capability, payload))).hexdigest()[:DIGEST_CHARS]


def digest_of(envelope: Envelope) -> str:
    payload = codec.identity(envelope.payload)
    # Include an effect's idempotency key, so that an approval does not cover other effects of the same name.
    if envelope.recipient == OWN:
        redone = (value for name, value in envelope.labels if name == REDONE)
        payload = _encode((envelope.idempotency_key, payload, *redone))
    return for_key(
        digest(envelope.run, envelope.sender, envelope.recipient, envelope.capability, payload), envelope
    )


def for_key(mark: str, envelope: Envelope) -> str:
    """Bind the digest `mark` to the key of a plan's agent, so that it covers `employee/ada` and not `employee/bob`.

    An earlier release has asked for `mark` itself, and a decision on it stays valid for every key. An agent without a key
    therefore gets a bound digest too.
    """
    recipient = envelope.recipient
    if not envelope.chain or not (
        name_in_plan(recipient) or name_of(recipient.partition("/")[2], envelope.run)
    ):
        return mark
    if Grants.of(envelope).approvers(mark) or mark.encode() in envelope.answers:
        return mark
    keys = served_parts(recipient)[2] if levels_below(recipient) is None else ()
    return hashlib.sha256(_encode((mark, keys[0] if keys else ""))).hexdigest()[:DIGEST_CHARS]


def party(address: str, run: str) -> str:
    """Return a run-independent form of an address: the agent's type and code digest, and its name in the plan."""
    kind, slash, key = address.partition("/")
    # Drop a client's name, since the broker resends a client's call under its own name. An approval still applies to only one
    # person's message.
    if kind == "client":
        return "client/"
    return f"{kind}{slash}{name_of(key, run) or key}"


def audit_name(work: str, digest: str) -> str:
    """Return an approval's name in the audit log: the id `work`, and the first 24 hex digits of `digest`.

    The log replaces those digits with a salted hash (`envelope.masked`).
    """
    return f"{work} {digest[:24]}"


def used(labels: Iterable[tuple[str, str]], *digests: str) -> dict[str, Any]:
    """Return the audit entry details that list the approvals used by an action, or {} if it used none.

    Each of `digests` identifies a request for approval. A digest is listed if the envelope `labels` carry an approval for it.
    """
    by_name = dict(labels)
    granted = {grant.digest for grant in Grants.in_labels(by_name)}
    approved = [digest for digest in dict.fromkeys(digests) if digest in granted]
    return (
        {"approvals": [audit_name(work_of(by_name.items()), mark) for mark in approved]} if approved else {}
    )


def work_of(labels: Iterable[tuple[str, str]]) -> str:
    """Return the id of the message or task item whose attempts share the same approvals."""
    by_name = dict(labels)
    return by_name.get("attempt", "").rpartition(".")[0] or by_name.get("message", "")


def _callee(envelope: Envelope) -> str:
    address = envelope.recipient
    return name_in_plan(address) or f"{plain_type(address)}/{address.partition('/')[2]}"


def call_digest(envelope: Envelope, text: str = "", *terms: Any) -> str:
    """Return the digest of a call. If the displayed arguments and the approvers are passed too, it identifies one approval."""
    # Include the idempotency key only if an agent makes the call. A client's key is optional. If a client has one, it repeats
    # the call with the same key.
    key = envelope.idempotency_key if envelope.chain else ""
    call = (
        envelope.run,
        _callee(envelope),
        envelope.capability,
        codec.identity(envelope.payload),
        text,
        key,
        *terms,
    )
    return hashlib.sha256(_encode(call)).hexdigest()[:DIGEST_CHARS]


def demand(
    approval: Approval,
    envelope: Envelope,
    arguments: Any,
    holds: Callable[[str, Any], bool] | None,
    excluded: str = "",
    mark: str = "",
    note: str = "",
    show: Callable[[], Any] | None = None,
    repeat: str = "",
    complete: Callable[[ApprovalWait], ApprovalWait] | None = None,
    former: Sequence[Envelope] = (),
) -> str:
    """Require `approval` for this call: raise `ApprovalNeeded` unless the call is already approved.

    Return the digest that identifies the approval, or "" if the call needs none.

    `holds` evaluates the condition `approval.when`. `excluded` is a person who may not approve. If an approver has corrected
    the arguments, `mark` is the corrected call's digest, and `note` is a remark for the next approver. `show` returns the
    arguments as the approver should see them. `repeat` identifies the retry of a failed effect; earlier approvals do not cover
    such a retry. `complete` lets the caller add fields to the `ApprovalWait`. `former` holds other forms of the same call, whose
    approvals count too.
    """
    if approval.when and holds is not None:
        from .arguments import plain_values  # Unlike JSON encoding, this keeps decimals as numbers.

        try:
            if not holds(approval.when, plain_values(arguments)):
                return ""
        except AIPError as error:
            note += f" (Asked since `{approval.when}` could not be evaluated: {error.message[:200]})"
    whom, capability = _callee(envelope), envelope.capability
    agent = whom.partition("/")[0]
    text = json.dumps(codec.as_json(arguments), ensure_ascii=False)
    mark = mark or _mark_of(approval, envelope, text, excluded, former)
    if repeat:
        mark = hashlib.sha256(_encode((mark, repeat))).hexdigest()[:DIGEST_CHARS]
        note += " (An earlier try raised an exception, and may have had its effect: check that first)"
    if not set(Grants.of(envelope).approvers(mark)).isdisjoint(approval.approvers):
        return mark
    text = json.dumps(redacted(codec.as_json(arguments if show is None else show())), ensure_ascii=False)
    if len(text) > ARGUMENTS_CHARS_MAX:
        raise InvalidPayload(
            f"{capability} needs an approval, and its arguments have {len(text)} characters: "
            f"an approver can be shown {ARGUMENTS_CHARS_MAX} at most"
        )
    note += _nulls_given(arguments)
    # The question puts `note` before the arguments, so that long arguments cannot push it off the approver's screen.
    cut = f"{len(text)} characters, of which these are the first: " if len(text) > SHOWN_CHARS_MAX else ""
    question = f"{approval.question[:400] or 'May this be done?'}{note} {agent}.{capability} with {cut}"
    needed = ApprovalWait(
        run=envelope.run,
        digest=mark,
        question=(question + text[:SHOWN_CHARS_MAX])[:QUESTION_CHARS_MAX],
        approvers=approval.approvers,
        expires_s=approval.expires_s,
        excluded=excluded,
        agent=whom,
        capability=capability,
        pieces=tuple(text[start : start + PIECE_CHARS] for start in range(0, len(text), PIECE_CHARS)),
    )
    raise approval_needed(
        complete(needed) if complete else needed,
        f"{agent}.{capability} needs the approval of {', '.join(approval.approvers)}",
    )


def _nulls_given(arguments: Any) -> str:
    """Return a note that names the fields which a partly set model sets to null, since its unset fields are shown as null too."""

    def places(value: Any, path: str) -> Iterator[str]:
        parts = value.items() if isinstance(value, dict) else enumerate(value) if type(value) is list else ()
        for key, part in parts:
            if part is None and type(value) is Fields and key not in value.unset:
                yield f"{path}{key}"
            yield from places(part, f"{path}{key}.")

    names = ", ".join(places(noting_unset(codec.as_json(arguments), arguments), ""))
    return names and f" (Sets to null: {shorten(names, NULLS_CHARS_MAX)})"


def _mark_of(
    approval: Approval, envelope: Envelope, text: str, excluded: str, former: Sequence[Envelope]
) -> str:
    """Return the digest of a call's approval, or that of a `former` form of the call if that one has been approved."""
    terms = approval.approvers, *([excluded] if excluded else [])
    marks = (for_key(call_digest(form, text, *terms), form) for form in former)
    granted = (earlier for earlier in marks if Grants.of(envelope).approvers(earlier))
    return next(granted, "") or for_key(call_digest(envelope, text, *terms), envelope)


def asked_again(digest: str) -> str:
    """Return the digest that identifies a second approval of the call `digest`.

    A rule may limit a running total, such as the money paid. If that total grows after an approval, the approver is asked
    again.
    """
    return hashlib.sha256(_encode((digest, TOTAL))).hexdigest()[:DIGEST_CHARS]


def denial(by: str, comment: str, call: str = "") -> dict[str, str]:
    """Build the answer that reports a denial to durable work. `by` is "" if the approval request expired."""
    return {"denied_by": by, "comment": comment[:COMMENT_CHARS_MAX], **({DENIED_CALL: call} if call else {})}


def has_denied_calls(envelope: Envelope) -> bool:
    """Return whether `envelope.answers` may say that an approver denied a call, where a policy rule required the approval.

    This is a quick search of the encoded bytes, so it can give a false positive.
    """
    return DENIED_CALL.encode() in envelope.answers


def in_durable_work(needed: ApprovalNeeded, answers: Mapping[str, Any]) -> AIPError:
    """Return the error for a durable step that needs approval: `ApprovalDenied` if `answers` has a denial, else `needed`."""
    if len(waits := each(needed)) > 1:
        errors = [
            in_durable_work(error, answers) if isinstance(error, ApprovalNeeded) else error for error in waits
        ]
        return next((error for error in errors if isinstance(error, ApprovalDenied)), None) or combined(
            errors
        )
    if (asked := approval_in(needed)) is None:
        return needed
    if refusal := denial_in(answers, asked.digest):
        return refusal
    # Modify `needed` instead of copying it, since a caller that caught it may re-raise the same object.
    needed.details |= approval_needed(msgspec.structs.replace(asked, goes_on=True), "").details
    return needed


def denial_in(answers: Mapping[str, Any], digest: str) -> ApprovalDenied | None:
    """Return the error for the denial of the approval `digest`, if `answers` has one."""
    if isinstance(answer := answers.get(digest), dict) and "denied_by" in answer:
        return denied(str(answer["denied_by"]), str(answer.get("comment", ""))[:COMMENT_CHARS_MAX])
    return None


def denied(by: str, comment: str) -> ApprovalDenied:
    what = f"{by} denied this" if by else "nobody approved this in time"
    return ApprovalDenied(f"{what}: {comment}" if comment else what, by=by, comment=comment)
