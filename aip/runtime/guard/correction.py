"""Represents and validates an approver's correction of a call's arguments (semantics W17).

1. The run or the broker checks the correction against the call's schema, and journals it as the decision.
2. The caller repeats its original call, so its records and idempotency keys stay valid.
3. The recipient finds the correction among the message's approvals (grants), validates the corrected call, and applies the
   policy rules to it.

The correction travels in a `Grant` for the original request. That grant names no approver, so the original arguments stay
unapproved. The corrected call has digests of its own, so anyone who approved an earlier version is asked again.

The recipient may refuse a correction. It then requests approval of the original arguments again, under the digest
`Correction.reopened`. Only the last correction of a call counts.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from ...errors import AIPError, InvalidPayload, UsageError
from .. import codec
from ..marks import with_unset
from ..waits import ApprovalWait
from .approval import COMMENT_CHARS_MAX, CORRECTED, DIGEST_CHARS, Grant, Grants

CHANGES_BYTES_MAX = 16 * 2**10  # The size limit of a correction, which every message of the work carries.
STAYS_OPEN = "the approval is still open: correct it differently, approve it or deny it"


class Correction(msgspec.Struct, frozen=True):
    """An approver's changes to a call's arguments. Only the changes are stored as JSON, so other arguments keep their types."""

    digest: str  # This field and the next five are copied from the approval request (`ApprovalWait`).
    call: str
    key: str
    capability: str
    approvers: tuple[str, ...]
    excluded: str
    by: str
    comment: str
    changes: dict[str, Any]
    removed: tuple[str, ...]

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.changes, *self.removed)

    def mark(self, approvers: tuple[str, ...], excluded: str, is_refused: bool = False) -> str:
        """Return the digest that identifies an approval of the corrected call by `approvers`.

        `excluded` is a person who may not approve. With `is_refused`, the digest instead identifies a new approval of the
        original call, after the recipient refused the correction.
        """
        about = self.digest, self.changes, self.removed, approvers, excluded, is_refused
        return hashlib.sha256(json.dumps(about).encode()).hexdigest()[:DIGEST_CHARS]

    @property
    def reopened(self) -> str:
        return self.mark(self.approvers, self.excluded, is_refused=True)

    def grants(self, *approvers: str) -> list[Grant]:
        word = CORRECTED + base64.b64encode(msgspec.json.encode(self)).decode()
        mark = self.mark(self.approvers, self.excluded)
        return [
            Grant(self.digest, word),
            *(Grant(mark, approver) for approver in dict.fromkeys(approvers) if approver),
        ]

    def applied(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        return {
            name: value for name, value in {**arguments, **self.changes}.items() if name not in self.removed
        }

    def audited(self) -> dict[str, Any]:
        """Return the correction's details for the audit log, which encrypts them with the requester's key."""
        return {"is_corrected": True, "correction": self.in_words(), "reopened": self.reopened}

    def in_words(self) -> str:
        changes = [
            f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in self.changes.items()
        ]
        words = ", ".join([*changes, *(f"without {name}" for name in self.removed)])
        return f"{words} ({self.comment})" if self.comment else words


def correct(
    asked: ApprovalWait | None, arguments: Any, approves: bool, by: str, comment: str
) -> Correction | None:
    """Return the correction by which the approver `by` changes the arguments of the pending call `asked` to `arguments`.

    Return None if `arguments` is None or unchanged. Raise `UsageError` or `InvalidPayload` if the correction is invalid.
    """
    if arguments is None:
        return None
    if not approves:
        raise UsageError(
            "a denial takes no arguments", hint="approve with the arguments, or deny without them"
        )
    if asked is None or not asked.call or not isinstance(before := asked.arguments, dict):
        raise not_correctable()
    arguments = as_arguments(arguments)
    changed = {name for name in arguments if name not in before or not _same(arguments[name], before[name])}
    if not changed and before.keys() == arguments.keys():
        return None
    for path in asked.fixed:
        if not _same(_part(before, path), _part(arguments, path)):
            raise InvalidPayload(
                f"{path} cannot be corrected: the call happens once for that value",
                hint="the approval is still open: deny it, and say in the comment which value to ask for",
            )
    changes = {name: value for name, value in arguments.items() if name in changed or name in asked.corrected}
    if (size := len(msgspec.json.encode(changes))) > CHANGES_BYTES_MAX:
        raise InvalidPayload(f"the changes have {size} bytes, limit {CHANGES_BYTES_MAX}", hint=STAYS_OPEN)
    takes = asked.takes if isinstance(asked.takes, dict) else {}
    names = {*before, *(takes.get("properties") or ())}
    # Many tools ignore a misspelt argument name, and would then run with the uncorrected value.
    if (unknown := changed - names) and not takes.get("additionalProperties"):
        problem = f"invalid argument {min(unknown)!r:.80}: {asked.capability} takes {', '.join(sorted(names))[:400]}"
        raise InvalidPayload(problem, hint=STAYS_OPEN)
    check_schema(asked.takes, before, arguments)
    about = asked.digest, asked.call, asked.key, asked.capability, asked.approvers, asked.excluded
    removed = tuple(sorted({*before, *asked.corrected} - arguments.keys()))
    return Correction(*about, by, comment[:COMMENT_CHARS_MAX], changes, removed)


def _part(arguments: Any, path: str) -> Any:
    for name in path.split("."):
        arguments = arguments.get(name) if isinstance(arguments, dict) else None
    return arguments


def keeping_marks(sent: Any, shown: Any, corrected: Any) -> Any:
    """Return corrected arguments, in which each value that the approver has left as it was shown is the one that was sent.

    So a time keeps its zone, and a field that was shown with its default stays unset.
    """
    if (
        isinstance(sent, dict)
        and isinstance(shown, dict)
        and isinstance(corrected, dict)
        and corrected is not sent
    ):
        same = {key for key, part in corrected.items() if key in shown and _same(part, shown[key])}
        kept = {
            key: keeping_marks(sent[key], shown.get(key), part) if key in sent else part
            for key, part in corrected.items()
            if key in sent or key not in same
        }
        return with_unset(kept, [key for key in getattr(sent, "unset", ()) if key in same])
    if (
        type(sent) is type(shown) is type(corrected) is list
        and len(sent) == len(shown)
        and corrected is not sent
    ):
        # An approver may remove or add items. An item that is shown alike is the same one; the others keep their places.
        pairs = list(zip(sent, shown, strict=True))
        alike = {json.dumps(pair[1], sort_keys=True): pair for pair in reversed(pairs)}
        placed = pairs if len(pairs) == len(corrected) else [(None, None)] * len(corrected)
        items = []
        for pair, part in zip(placed, corrected, strict=True):
            item, seen = pair if _same(part, pair[1]) else alike.get(json.dumps(part, sort_keys=True), pair)
            items.append(keeping_marks(item, seen, part))
        return items
    # Bytes are not shown exactly, so `Review` refuses their correction.
    return sent if type(sent) is not bytes and _same(corrected, shown) else corrected


def as_arguments(value: Any) -> dict[str, Any]:
    """Convert a value to a JSON object that a message can carry. Raises `InvalidPayload`."""
    try:
        arguments = msgspec.json.decode(
            json.dumps(value, allow_nan=False, default=codec.as_json), type=dict[str, Any]
        )
    except (ValueError, TypeError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidPayload(f"the arguments are not a JSON object: {error}", hint=STAYS_OPEN) from None
    codec.encode(arguments)
    return arguments


def not_correctable() -> UsageError:
    return UsageError(
        "this request has no arguments that can be corrected",
        hint="deny it, and say in the comment what to change",
    )


def _same(first: Any, other: Any) -> bool:
    """Compare two values as JSON does: 80 equals 80.0, but 1 does not equal true."""
    if isinstance(first, dict) and first == other:
        return all(_same(first[name], other[name]) for name in first)
    if isinstance(first, list) and first == other:
        return all(map(_same, first, other, strict=False))
    return bool(first == other) and isinstance(first, bool) == isinstance(other, bool)


def check_schema(schema: Any, before: Any, after: Any) -> None:
    """Raise `InvalidPayload` for schema violations that a correction adds. Existing ones, as from a default, are ignored."""
    from ...base.formats.json_schema import UntrustedSchema

    problems: list[str] = []
    with suppress(AIPError):  # If the schema is unusable, the recipient validates instead.
        takes = UntrustedSchema(schema or {}, patterns=True)
        existing = takes.problems(before)
        problems = [problem for problem in takes.problems(after) if problem not in existing]
    if problems:
        raise InvalidPayload(f"the corrected arguments are invalid: {'; '.join(problems)}", hint=STAYS_OPEN)


def corrections(grants: Iterable[Grant]) -> Iterator[Correction]:
    """Yield all corrections in the grants, oldest first."""
    for grant in grants:
        if grant.by.startswith(CORRECTED):
            with suppress(ValueError, msgspec.DecodeError):  # A malformed correction approves nothing.
                yield msgspec.json.decode(base64.b64decode(grant.by.removeprefix(CORRECTED)), type=Correction)


def in_force(labels: Mapping[str, str]) -> list[Correction]:
    """Return the corrections that are in force: for each call, an approver's latest change to its arguments.

    The corrections are read from the approvals in `labels`. A call's recipient may have refused a correction. If the original
    arguments were then approved, that correction is omitted.
    """
    grants = Grants.in_labels(labels)
    last = {correction.call: correction for correction in corrections(grants)}
    return [correction for correction in last.values() if not grants.approvers(correction.reopened)]


def note_for_model(labels: Mapping[str, str], key: str, result: str = "") -> str:
    """Return a tool call's result with one line appended for each correction of that call or of a call nested in it."""
    return result + "".join(
        f"\n[{fix.by} corrected the arguments of {fix.capability} when approving it: {fix.in_words()}]"
        for fix in in_force(labels)
        if f"{fix.key}:".startswith(f"{key}:")
    )
