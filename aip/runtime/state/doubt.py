"""Effects in doubt: effects that began, and whose outcome is unknown until a person has checked (semantics E3).

1. A cell or the gateway reports an effect that was interrupted, or that an earlier attempt left unfinished (`report`).
2. The checkpoint shard lists the effect under an id. It finds the effects of dead processes itself (`actors/shard/doubts.py`).
3. The run or broker pauses the work whose `EffectInDoubt` has that id, and resends the work once the id is no longer listed.
4. A person records the outcome. The work then gets the recorded result or, if the effect did not happen, performs it.

An id identifies one try of the effect. Any new record of the effect invalidates it, so a late verdict cannot apply to the next
try.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any, Protocol, cast

import msgspec

from ...base.principals import folded
from ...errors import AIPError, EffectInDoubt, NotFound
from ..ports import EffectRequest
from ..waits import DOUBT, arguments_digest, how_to_resolve
from .shared_keys import unmarked

# The maximum number of effects in doubt, which the shard keeps in memory. Beyond it, work fails instead of waiting.
DOUBTS_MAX = 10_000
CLOSED_MAX = 10_000  # The number of closed doubts that the shard keeps, to warn approvers (`open_doubts.py`).
WHY_CHARS_MAX = 500
SAYS_CHARS_MAX = 2_000
SCHEMA_BYTES_MAX = 4_096  # A result with a larger schema is not checked.


class Doubt(msgspec.Struct, frozen=True, omit_defaults=True):
    """An effect whose outcome is unknown.

    `says` shows the connector's request or the capability's arguments. `gives` is the JSON Schema that a result must match.

    `approvers` are those of the capability's own approval. `resolvers` adds the persons and roles that have approved the effect
    or its call at a rule's request. They may resolve the effect with the role `approver`.

    A closed doubt has digests in `says` and `person`. The last three fields are set only if a person has resolved it.
    """

    id: str
    agent: str
    key: str
    effect: str
    at: float
    why: str
    run: str = ""
    project: str = ""
    person: str = ""
    says: str = ""
    approvers: tuple[str, ...] = ()
    gives: dict[str, Any] | None = None
    request: bytes = b""  # The digest of a connector's request, as the audit log has it.
    asked: EffectRequest | None = (
        None  # The request of the try in doubt. A person's verdict applies to it alone.
    )
    capability: str = ""  # The capability or tool whose call has performed the effect.
    resolvers: tuple[str, ...] = ()
    # Whether the effect has raised an error after it began. It is then closed at once, and only warns approvers.
    has_raised: bool = False
    is_closed: bool = False
    resolved_by: str = ""
    resolved_at: float = 0.0
    happened: bool = False

    def digest(self) -> str:
        """Return the digest of the effect's arguments; "" if they are unknown, truncated or a connector's description."""
        try:
            return self.says if self.is_closed else arguments_digest(json.loads(self.says))
        except ValueError, RecursionError:
            return ""

    def closed(self) -> Doubt:
        """Return what a warning needs after the doubt has ended. That includes neither the arguments nor the requester."""
        bare = msgspec.structs.replace(
            self, agent="", why="", approvers=(), gives=None, resolvers=(), asked=None
        )
        return msgspec.structs.replace(
            bare, is_closed=True, says=self.digest(), person=person_digest(self.person)
        )

    def audited(self) -> dict[str, Any]:
        detail = {"effect": self.effect, "key": self.key, "run": self.run, "doubt": self.id}
        detail |= {"person": self.person} if self.person else {}
        return {**detail, "tenant": self.project} if self.project else detail


class Doubts(Protocol):
    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        """List an effect as in doubt, unless its outcome is recorded. Return its existing or new id; "" if the list is full."""


def person_digest(person: str) -> str:
    return arguments_digest(folded(person))


def doubt_id(unique: str) -> str:
    return DOUBT + hashlib.sha256(unique.encode()).hexdigest()[:16]


async def report(ledger: object, doubt: Doubt, *, is_audited: bool = False) -> EffectInDoubt:
    """List an effect as in doubt, if the ledger supports that. Return the `EffectInDoubt` for its work to raise."""
    id = ""
    if hasattr(ledger, "doubt_effect"):  # Unlike `isinstance` with a protocol, this sees through a proxy.
        try:
            id = await cast(Doubts, ledger).doubt_effect(doubt, is_audited)
        except AIPError:
            # The shard is unavailable, so use an id that is not in its list of effects in doubt. When the shard is back, the
            # run or broker finds the id missing and retries the work. That retry reports the effect again.
            id = doubt.id
    error = EffectInDoubt(
        f"effect {unmarked(doubt.key)!r} was begun and its outcome is not known: {doubt.why}", key=doubt.key
    )
    if id:
        error.hint, error.details["doubt"] = f"check the outside system, then: {how_to_resolve(id)}", id
    return error


def not_in_doubt(id: str) -> NotFound:
    return NotFound(
        f"no effect {id[:80]!r} is in doubt: its outcome is recorded, or it does not exist",
        hint="`aip effects in-doubt` lists those that are",
    )
