"""A person's approval of one message: requested by an error, granted in a label of the message that is sent again.

    a guard     refuses with `ApprovalNeeded`, whose details have an `Asked`: the question and its approvers
    the run     opens a gate and lets the attempt wait, and sends it again when the gate is granted
    a guard     finds the digest of the message in the label `approved`, and gives its policy the names of the approvers

The digest covers run, sender, recipient, capability and payload, byte for byte: another recipient or another amount needs another
approval. Sender and recipient are agents of the plan, in any replica or incarnation; an agent that they spawned counts as them.

A capability with an `Approval` of its own is refused in the same way, by the cell that hosts it, after the guard has admitted the
message (`demand`). Its digest also covers the approvers, and the idempotency key that an agent gave the call.

Durable work goes on after a denial (`Asked.goes_on`): its message is sent again, with a `denial` among its answers under the
digest, and the step that asked fails with `ApprovalDenied`. Any caller can write answers, and so deny, but not approve.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from ...base.ids import name_in_plan, name_of, plain_type
from ...errors import AIPError, ApprovalDenied, ApprovalNeeded, ErrorRecord, InvalidPayload
from .. import codec
from ..envelope import OWN, Envelope
from ..waits import DOUBT, combined, each

if TYPE_CHECKING:
    from ..terms import Approval

APPROVED = "approved"  # The label. Only a run and the broker write it, as the last one.
CORRECTED = "corrected:"  # Begins the `by` of a grant that carries a correction (`correction.py`).
DIGEST_CHARS = 40  # 160 bits in hex: an attempt may carry dozens.
QUESTION_CHARS_MAX = 2_000  # What a person reads before they answer.
SHOWN_CHARS_MAX = 1_200  # Of the arguments in a question. `Asked.arguments` has them all.
ARGUMENTS_CHARS_MAX = 128 * 2**10  # Of a call that a person is asked to approve.
PIECE_CHARS = 4_000  # Errors cut longer texts.
COMMENT_CHARS_MAX = 500
DESCRIPTION_CHARS_MAX = 1_000
LOGIN_FIELD = "x-aip-login"  # In the schema of a question: the id of the login that answers it.

_encode = msgspec.msgpack.Encoder().encode


class Asked(msgspec.Struct, frozen=True, kw_only=True):
    """One wait of a task or a message (`waiting.py`). `scope`: an approval covers this piece of work, or the whole run.

    With a `schema` an agent asks for an answer (`question.py`), and `digest` is its question's id.
    """

    run: str
    digest: str
    question: str
    approvers: tuple[str, ...]
    expires_s: float | None = None
    scope: Literal["once", "run"] = "once"
    schema: dict[str, Any] | None = None
    # With `capability` and `pieces`: the call, where a capability demands the approval itself.
    agent: str = ""
    capability: str = ""
    pieces: tuple[str, ...] = ()  # Of the arguments as JSON.
    goes_on: bool = False
    rule: str = ""  # The rule that demands it.
    is_unlabelled: bool = False  # Its work is known to have seen no labelled data.
    excluded: str = ""  # The requester, if they may not decide.
    # Where the arguments can be corrected: `call_digest`, the idempotency key, the recipient, and the JSON Schema.
    call: str = ""
    key: str = ""
    address: str = ""
    takes: Any = None
    corrected: tuple[str, ...] = ()  # The arguments that another approver has changed.
    description: str = ""  # Of the capability or tool.
    condition: str = ""  # The `when` of its own approval.
    event: str = ""  # The name of an outside event, which ends this wait in place of a person.

    @property
    def kind(self) -> Literal["approval", "question", "login", "event", "doubt"]:
        if self.schema is not None:
            return "login" if LOGIN_FIELD in self.schema else "question"
        return "event" if self.event else "doubt" if self.is_doubt else "approval"

    @property
    def size_chars(self) -> int:
        return sum(map(len, self.pieces))

    @property
    def is_doubt(self) -> bool:
        """Whether it asks for the outcome of an effect, whose id is `digest`."""
        return self.digest.startswith(DOUBT)

    @property
    def arguments(self) -> Any:
        """The exact arguments of the call; None if only the question has them."""
        return json.loads("".join(self.pieces)) if self.pieces else None


class Grant(msgspec.Struct, frozen=True, array_like=True):
    digest: str
    by: str


def digest(run: str, sender: str, recipient: str, capability: str, payload: bytes) -> str:
    """Of an effect the recipient is its connector, which has no `/`, and the capability empty."""
    parties = party(sender, run), party(recipient, run)
    return hashlib.sha256(_encode((run, *parties, capability, payload))).hexdigest()[:DIGEST_CHARS]


def digest_of(envelope: Envelope) -> str:
    payload = envelope.payload
    if envelope.recipient == OWN:  # One piece of work may do several of a name, under keys of their own.
        payload = _encode((envelope.idempotency_key, payload))
    return digest(envelope.run, envelope.sender, envelope.recipient, envelope.capability, payload)


def party(address: str, run: str) -> str:
    """An address without its run: type and code, and the plan's name for the agent."""
    kind, slash, key = address.partition("/")
    # The broker repeats the call of a client. An approval is part of one person's message.
    if kind == "client":
        return "client/"
    return f"{kind}{slash}{name_of(key, run) or key}"


def label(grants: Iterable[Grant]) -> str:
    """The value of the label `approved`. Neither a digest nor a person has a space."""
    return " ".join(f"{grant.digest}={grant.by}" for grant in grants)


def claimed(envelope: Envelope) -> str:
    """The value of `approved`; "" for nearly every message."""
    labels = envelope.labels
    return labels[-1][1] if labels and labels[-1][0] == APPROVED else ""


def given(value: str, digest: str) -> tuple[str, ...]:
    """The persons that have approved this digest, by a value of `approved`."""
    found = {word[DIGEST_CHARS + 1 :] for word in value.split() if word.startswith(f"{digest}=")}
    return tuple(sorted(one for one in found if not one.startswith(CORRECTED)))


def audit_name(work: str, digest: str) -> str:
    """The name of an approval of a message or of a task's item. The audit log salts its 24 digits (`envelope.masked`)."""
    return f"{work} {digest[:24]}"


def used(labels: Iterable[tuple[str, str]], *digests: str) -> dict[str, Any]:
    """The details of an audit entry that tie an action to its approvals."""
    known = dict(labels)
    found = [one for one in dict.fromkeys(digests) if f"{one}=" in known.get(APPROVED, "")]
    return {"approvals": [audit_name(work_of(known.items()), one) for one in found]} if found else {}


def work_of(labels: Iterable[tuple[str, str]]) -> str:
    """The message, or the item of a task, whose attempts carry the same approvals."""
    known = dict(labels)
    return known.get("attempt", "").rpartition(".")[0] or known.get("message", "")


def asked(error: ErrorRecord, run: str | None = None) -> Asked | None:
    """The question for a person, where an attempt (of this run, if one is named) ended for lack of an approval."""
    if error.code != ApprovalNeeded.code:
        return None
    try:
        found = msgspec.convert(error.details.get("approval"), Asked)
    except msgspec.ValidationError:
        return None  # The error is not from a guard.
    return found if run in (None, found.run) else None


def _callee(envelope: Envelope) -> str:
    address = envelope.recipient
    return name_in_plan(address) or f"{plain_type(address)}/{address.partition('/')[2]}"


def call_digest(envelope: Envelope, text: str = "", *terms: Any) -> str:
    """The digest of a call; with its arguments as shown and its approvers, that of one approval."""
    # The key of a client's own call is the same for the repetition, if the client gave one at all.
    key = envelope.idempotency_key if envelope.chain else ""
    call = (envelope.run, _callee(envelope), envelope.capability, envelope.payload, text, key, *terms)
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
) -> str:
    """The digest under which this call is approved; "" if it needs no approval. Raises `ApprovalNeeded`.

    A corrected call brings its digest as `mark`, and a `note` for the approver. `show` gives their form of the arguments.
    `repeat` names a further try of an effect that has raised, which no earlier approval covers.
    """
    if approval.when and holds is not None:
        from .arguments import plain_values  # As JSON, a decimal would be a text.

        try:
            if not holds(approval.when, plain_values(arguments)):
                return ""
        except AIPError as error:
            note += f" (Asked since `{approval.when}` could not be evaluated: {error.message[:200]})"
    whom, capability = _callee(envelope), envelope.capability
    agent = whom.partition("/")[0]
    arguments = codec.as_json(arguments)
    text = json.dumps(arguments, ensure_ascii=False)
    mark = mark or call_digest(envelope, text, approval.approvers, *([excluded] if excluded else []))
    if repeat:
        mark = hashlib.sha256(_encode((mark, repeat))).hexdigest()[:DIGEST_CHARS]
        note += " (An earlier try raised an exception, and may have had its effect: check that first)"
    if not set(given(claimed(envelope), mark)).isdisjoint(approval.approvers):
        return mark
    if show is not None:
        text = json.dumps(codec.as_json(show()), ensure_ascii=False)
    if len(text) > ARGUMENTS_CHARS_MAX:
        raise InvalidPayload(
            f"{capability} needs an approval, and its arguments have {len(text)} characters: "
            f"a person is shown {ARGUMENTS_CHARS_MAX} at most"
        )
    # The note stands before the arguments, where these cannot push it off the screen.
    cut = f"{len(text)} characters, of which these are the first: " if len(text) > SHOWN_CHARS_MAX else ""
    question = f"{approval.question[:400] or 'May this be done?'}{note} {agent}.{capability} with {cut}"
    needed = Asked(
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
    raise ApprovalNeeded(
        f"{agent}.{capability} needs the approval of {', '.join(approval.approvers)}",
        approval=msgspec.to_builtins(needed),
    )


def denial(by: str, comment: str) -> dict[str, str]:
    """The answer that tells durable work of a denial. `by` is "" for an approval that has expired."""
    return {"denied_by": by, "comment": comment[:COMMENT_CHARS_MAX]}


def in_durable_work(needed: ApprovalNeeded, answers: Mapping[str, Any]) -> AIPError:
    """The error for a step of durable work that needs an approval: its denial, if that is among the answers."""
    if len(several := each(needed)) > 1:
        found = [in_durable_work(one, answers) if isinstance(one, ApprovalNeeded) else one for one in several]
        return next((one for one in found if isinstance(one, ApprovalDenied)), None) or combined(found)
    told = needed.details.get("approval")
    if not isinstance(told, dict):
        return needed
    answer = answers.get(str(told.get("digest")))
    if not isinstance(answer, dict) or "denied_by" not in answer:
        told["goes_on"] = True
        return needed
    return denied(str(answer["denied_by"]), str(answer.get("comment", ""))[:COMMENT_CHARS_MAX])


def denied(by: str, comment: str) -> ApprovalDenied:
    what = f"{by} denied this" if by else "nobody approved this in time"
    return ApprovalDenied(f"{what}: {comment}" if comment else what, by=by, comment=comment)
