"""An approver's correction of a call's arguments (semantics W17). Pure.

    the run or broker   checks it against the call's schema, and journals it as the decision
    the caller          repeats its original call, so its records and idempotency keys stay valid
    the recipient       finds the correction among the grants, and validates and judges the corrected call

The digest that was asked for gets no approver, only the correction, so the original arguments stay unapproved. The corrected call
has digests of its own: whoever approved an earlier version is asked again. If the recipient refuses a correction, it asks again
with the original arguments, under the digest `reopened`. Only the last correction of a call counts.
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
from ..waits import Asked
from .approval import COMMENT_CHARS_MAX, CORRECTED, DIGEST_CHARS, Grant, Grants

CHANGES_BYTES_MAX = 16 * 2**10  # Every message of the work carries them.
STAYS_OPEN = "the approval is still open: correct it differently, approve it or deny it"


class Correction(msgspec.Struct, frozen=True):
    """The difference to the caller's arguments. Unchanged ones never pass through JSON, so bytes and secrets stay whole."""

    digest: str  # With the next five, as in the `Asked` that it answers.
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
        """The digest of an approval of the call after this correction."""
        about = self.digest, self.changes, self.removed, approvers, excluded, is_refused
        return hashlib.sha256(json.dumps(about).encode()).hexdigest()[:DIGEST_CHARS]

    @property
    def reopened(self) -> str:
        return self.mark(self.approvers, self.excluded, is_refused=True)

    def grants(self, *approvers: str) -> list[Grant]:
        word = CORRECTED + base64.b64encode(msgspec.json.encode(self)).decode()
        mark = self.mark(self.approvers, self.excluded)
        return [Grant(self.digest, word), *(Grant(mark, one) for one in dict.fromkeys(approvers) if one)]

    def applied(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        return {name: one for name, one in {**arguments, **self.changes}.items() if name not in self.removed}

    def audited(self) -> dict[str, Any]:
        """The log encrypts the values under the requester's key."""
        return {"is_corrected": True, "correction": self.in_words()}

    def in_words(self) -> str:
        said = [f"{name} = {json.dumps(one, ensure_ascii=False)}" for name, one in self.changes.items()]
        words = ", ".join([*said, *(f"without {name}" for name in self.removed)])
        return f"{words} ({self.comment})" if self.comment else words


def correct(asked: Asked | None, arguments: Any, approves: bool, by: str, comment: str) -> Correction | None:
    """The correction that turns the asked call into one with these arguments; None if they are None or the same.

    Raises `UsageError`, `InvalidPayload`.
    """
    if arguments is None:
        return None
    if not approves:
        raise UsageError("a denial takes no arguments", hint="approve with them, or deny without")
    if asked is None or not asked.call or not isinstance(before := asked.arguments, dict):
        raise not_correctable()
    arguments = as_arguments(arguments)
    changed = {name for name in arguments if name not in before or not _same(arguments[name], before[name])}
    if not changed and before.keys() == arguments.keys():
        return None
    changes = {name: one for name, one in arguments.items() if name in changed or name in asked.corrected}
    if (size := len(msgspec.json.encode(changes))) > CHANGES_BYTES_MAX:
        raise InvalidPayload(f"the changes have {size} bytes, limit {CHANGES_BYTES_MAX}", hint=STAYS_OPEN)
    takes = asked.takes if isinstance(asked.takes, dict) else {}
    known = {*before, *(takes.get("properties") or ())}
    # Many tools ignore a misspelt name, and would run with the value that it was to replace.
    if (unknown := changed - known) and not takes.get("additionalProperties"):
        problem = f"invalid argument {min(unknown)!r:.80}: {asked.capability} takes {', '.join(sorted(known))[:400]}"
        raise InvalidPayload(problem, hint=STAYS_OPEN)
    check_schema(asked.takes, before, arguments)
    about = asked.digest, asked.call, asked.key, asked.capability, asked.approvers, asked.excluded
    removed = tuple(sorted({*before, *asked.corrected} - arguments.keys()))
    return Correction(*about, by, comment[:COMMENT_CHARS_MAX], changes, removed)


def as_arguments(value: Any) -> dict[str, Any]:
    """The value as a JSON object that a message can carry. Raises `InvalidPayload`."""
    try:
        found = msgspec.json.decode(
            json.dumps(value, allow_nan=False, default=codec.as_json), type=dict[str, Any]
        )
    except (ValueError, TypeError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidPayload(f"the arguments are no JSON object: {error}", hint=STAYS_OPEN) from None
    codec.encode(found)
    return found


def not_correctable() -> UsageError:
    return UsageError(
        "this request has no arguments that can be corrected",
        hint="deny it, and say in the comment what to change",
    )


def _same(one: Any, other: Any) -> bool:
    """As JSON has it: 80 is 80.0, but 1 is not true."""
    if isinstance(one, dict) and one == other:
        return all(_same(one[name], other[name]) for name in one)
    if isinstance(one, list) and one == other:
        return all(map(_same, one, other))
    return bool(one == other) and isinstance(one, bool) == isinstance(other, bool)


def check_schema(schema: Any, before: Any, after: Any) -> None:
    """Raise `InvalidPayload` for the violations that a correction adds. A default need not fit its own schema."""
    from ...base.formats.json_schema import UntrustedSchema

    problems: list[str] = []
    with suppress(AIPError):  # An unusable schema leaves it to the recipient.
        takes = UntrustedSchema(schema or {}, patterns=True)
        known = takes.problems(before)
        problems = [one for one in takes.problems(after) if one not in known]
    if problems:
        raise InvalidPayload(f"the corrected arguments are invalid: {'; '.join(problems)}", hint=STAYS_OPEN)


def corrections(grants: Iterable[Grant]) -> Iterator[Correction]:
    """All corrections among the grants, the oldest first."""
    for grant in grants:
        if grant.by.startswith(CORRECTED):
            with suppress(ValueError, msgspec.DecodeError):  # It then approves nothing.
                yield msgspec.json.decode(base64.b64decode(grant.by.removeprefix(CORRECTED)), type=Correction)


def in_force(labels: Mapping[str, str]) -> list[Correction]:
    """The last correction of each call, unless it was refused and the original call approved instead."""
    grants = Grants.in_labels(labels)
    last = {correction.call: correction for correction in corrections(grants)}
    return [correction for correction in last.values() if not grants.approvers(correction.reopened)]


def note_for_model(labels: Mapping[str, str], key: str, result: str = "") -> str:
    """The result of the tool call with this idempotency key, and a line for each correction of it or within it."""
    return result + "".join(
        f"\n[{one.by} corrected the arguments of {one.capability} when approving it: {one.in_words()}]"
        for one in in_force(labels)
        if f"{one.key}:".startswith(f"{key}:")
    )
