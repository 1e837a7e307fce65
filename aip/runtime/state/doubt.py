"""Effects in doubt: effects that began, and whose outcome is unknown until a person has checked (semantics E3).

1. A cell or the gateway reports an effect that was interrupted, or that an earlier attempt left unfinished (`report`).
2. The checkpoint shard lists the effect under an id. It finds the effects of dead processes itself (`actors/shard/doubts.py`).
3. The run or broker pauses the work whose `EffectInDoubt` has that id, and resends the work once the id is no longer listed.
4. A person records the outcome. The work then gets the recorded result or, if the effect did not happen, performs it.

The verdict "not happened" is refused while the try is running (`running_effects.py`). Only the try's own process can say that
it has ended, or else the end of that process. A `verify=` function may give a verdict in place of a person (`turns/verify.py`).

An idempotent effect asks nobody while its work may repeat it. The shard hides its doubt until then
(`actors/shard/retried_effects.py`).

An id identifies one try of the effect. Any new record of the effect invalidates it, so a late verdict cannot apply to the next
try.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol, cast

import msgspec

from ...base.ids import CALLER
from ...base.principals import folded
from ...errors import AIPError, EffectInDoubt, InvalidPayload, NotFound, UsageError
from .. import codec
from ..ports import EffectRequest
from ..running_effects import running_tries
from ..waits import DOUBT, arguments_digest, how_to_resolve
from .shared_keys import own_key, unmarked

# The maximum number of effects in doubt, which the shard keeps in memory. Beyond it, work fails instead of waiting.
DOUBTS_MAX = 10_000
CLOSED_MAX = 10_000  # The number of closed doubts that the shard keeps, to warn approvers (`open_doubts.py`).
WHY_CHARS_MAX = 500
SAYS_CHARS_MAX = 2_000
OTHER_REQUEST = "other_request"  # This error detail says that the try in doubt had other arguments.
VERIFIED = "aip:verified"  # This label tells the effect gateway that the request has a `verify=` function.
SCHEMA_BYTES_MAX = 4_096  # A larger schema is reduced to the result's type and its required fields.


class Doubt(msgspec.Struct, frozen=True, omit_defaults=True):
    """An effect whose outcome is unknown.

    `says` describes the connector's request, or has the arguments of the call, which approvals are compared with. `given` has
    the effect's own arguments as JSON, if `says` lacks them. `gives` is the JSON Schema that a result must match.

    `approvers` are those of the capability's own approval. `resolvers` adds the persons and roles that have approved the effect
    or its call at a rule's request. They may resolve the effect with the role `approver`.

    A closed doubt has digests in `says` and `person`. `resolved_by`, `resolved_at` and `happened` are a person's verdict.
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
    given: str = ""
    work: str = (
        ""  # The id of the message, the run, or the task's item (`RUN/TASK/…`) that has led to the effect.
    )
    is_private: bool = False  # Whether a person's conversation has led to it.
    is_retried: bool = False  # Whether `work` may still repeat the effect by itself, so that nobody is asked.
    # The process that has made the try, as `NAME#NUMBER`, and since when the try is known to have ended. In a report, these say
    # whether the reporting process runs such a try.
    process: str = ""
    ended_at: float = 0.0

    @property
    def is_running(self) -> bool:
        return bool(self.process) and not self.ended_at

    def merged(self, later: Doubt) -> Doubt:
        """Return the doubt with what a later report adds. One report that asks a person is enough to ask."""
        fields = {name: getattr(self, name) or getattr(later, name) for name in self.__struct_fields__}
        # The audit log, from which a crash is listed, has only the type of the result, and a run without its task.
        fields["gives"] = later.gives or self.gives
        fields["work"] = later.work if later.work.startswith(self.work) else self.work
        fields["is_retried"] = self.is_retried and later.is_retried
        if self.is_running:  # A process speaks only for itself.
            is_newer = later.process == self.process
        else:
            is_newer = later.is_running or not self.process
        of_try = later if is_newer else self
        fields["process"], fields["ended_at"] = of_try.process, of_try.ended_at
        return Doubt(**fields)

    def followed(self, ended_at: float, asks_because: str) -> Doubt:
        """Return the doubt after `Doubts.follow_doubt`. `ended_at` is 0 unless its try is now known to have ended."""
        doubt = msgspec.structs.replace(self, ended_at=ended_at) if self.is_running else self
        if not asks_because or self.why.endswith(asks_because := cut(asks_because, WHY_CHARS_MAX // 2)):
            return doubt
        why = f"{cut(self.why, WHY_CHARS_MAX // 2)}; {asks_because}"
        return msgspec.structs.replace(doubt, is_retried=False, why=why)

    def blanked(self) -> Doubt:
        """Return the doubt without its possibly personal data."""
        return msgspec.structs.replace(self, why="its details were erased", says="", given="", person="")

    def digest(self) -> str:
        """Return the digest of the effect's arguments; "" if they are unknown, truncated or a connector's description."""
        try:
            return self.says if self.is_closed else arguments_digest(json.loads(self.says))
        except ValueError, RecursionError:
            return ""

    def closed(self) -> Doubt:
        """Return what a warning needs after the doubt has ended. That includes neither the arguments nor the requester."""
        bare = msgspec.structs.replace(
            self, agent="", why="", approvers=(), gives=None, resolvers=(), asked=None, given="", work=""
        )
        return msgspec.structs.replace(
            bare,
            is_closed=True,
            says=self.digest(),
            person=person_digest(self.person),
            process="",
            ended_at=0.0,
        )

    def audited(self) -> dict[str, Any]:
        detail = {"effect": self.effect, "key": self.key, "run": self.run, "doubt": self.id}
        detail |= {"person": self.person} if self.person else {}
        return {**detail, "tenant": self.project} if self.project else detail


class Verdict(NamedTuple):
    """The verdict of the `verify=` function `by`: an encoded result, or None if nothing has happened within `after_s`."""

    by: str
    result: bytes | None
    after_s: float = 0.0


class Doubts(Protocol):
    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        """List an effect as in doubt, unless its outcome is recorded. Return its existing or new id; "" if the list is full."""

    async def follow_doubt(self, id: str, has_ended: bool = False, asks_because: str = "") -> Doubt | None:
        """Return a doubt, if it is listed, after a check whether its try has ended. It has no `process` if that cannot be known.

        `has_ended` says that the calling process runs no such try. With `asks_because`, a hidden doubt is shown to people.
        """

    async def settle(self, id: str, verdict: Verdict) -> None:
        """Resolve a doubt as a person would. Raises `NotFound` and `UsageError`."""


def person_digest(person: str) -> str:
    return arguments_digest(folded(person))


def cut(text: str, chars_max: int) -> str:
    """Return `text`, or its beginning and a mark that says how long it was."""
    mark = f"… [cut from {len(text):,} characters]"
    return text if len(text) <= chars_max else text[: chars_max - len(mark)] + mark


def work_in(labels: Mapping[str, str]) -> str:
    """Return the task's item or the message whose attempt has these labels, or "" for a client's call."""
    attempt = labels.get("attempt") or labels.get(CALLER, "").partition(" ")[2]
    return attempt.rpartition(".")[0] or labels.get("message", "")


_IN_WORDS = {
    '{"type": "string"}': "a text",
    '{"type": "integer"}': "a whole number",
    '{"type": "number"}': "a number",
    '{"type": "boolean"}': "true or false",
}


def check_result(doubt: Doubt, result: Any) -> None:
    """Raise `UsageError` if the effect needs a result and has none, and `InvalidPayload` if `result` has another type."""
    from ...base.formats.json_schema import UntrustedSchema

    if not (doubt.gives and (problems := UntrustedSchema(doubt.gives).problems(codec.as_json(result)))):
        return
    schema = json.dumps(doubt.gives)
    wanted = _IN_WORDS.get(schema, f"a value that fits the JSON Schema {schema}")
    hint = f"give the result that it would have returned: {wanted}"
    if result is None:
        raise UsageError(f"{doubt.effect} returns a result, and its work cannot go on without one", hint=hint)
    if doubt.gives.get("type") == "null":
        hint = "it returns nothing, so leave out the result"
    raise InvalidPayload(f"the result does not fit {doubt.effect}: {'; '.join(problems)}", hint=hint)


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


def key_of_any_try(key: str) -> str:
    """Return the `own_key` that an effect's first try shares with those after an exception, whose keys end like `~try2`."""
    return own_key(key).partition("~try")[0]


def is_running(key: str) -> bool:
    """Return whether this process runs a try under `key`. Agents are not compared, which can only make a caller wait longer."""
    return key_of_any_try(key) in {key_of_any_try(running.key) for running in running_tries()}


def still_running(doubt: Doubt) -> UsageError:
    return UsageError(
        f"{doubt.id} cannot be resolved as not happened: its try is still running in {doubt.process}, and may yet act",
        hint="wait for its end, whose result resolves the doubt by itself; or end that process, and then look again",
    )


def not_in_doubt(id: str) -> NotFound:
    return NotFound(
        f"no effect {id[:80]!r} is in doubt: its outcome is recorded, or it does not exist",
        hint="`aip effects in-doubt` lists those that are",
    )
