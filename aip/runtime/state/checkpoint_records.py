"""The records of a checkpoint shard's journal, and the versions of its format. `checkpoint.py` decides and applies them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from ..journal.records import Form, Lift
from ..ports import Claim, Details, KeyName
from .doubt import Doubt
from .version_routing import ALL, Watch


class ActivationRecord(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    agent: str
    incarnation: int
    cell: str
    epoch: int = 0
    is_first: bool = False  # The agent had no record before.


class StateRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag="s"):
    """A whole state. `writers` and `owner` are those of `StoredAgent`, and are set only if one of them changes."""

    agent: str
    state: bytes
    writers: tuple[str, ...] = ()
    owner: str = ""


class EditRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag="d"):
    """A state delta: keep the first `before` and the last `after` bytes of the previous state, with `middle` between them."""

    agent: str
    before: int
    middle: bytes
    after: int
    writers: tuple[str, ...] = ()
    owner: str = ""


class ReleaseRecord(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    agent: str


class OpenIntent(msgspec.Struct, frozen=True, array_like=True):
    """Says who has begun an effect, so that it can be listed as in doubt when that process dies."""

    process: str  # Its name and generation, as `NAME#NUMBER`.
    agent: str
    key: str
    at_s: float
    retried_by: str = ""  # As in `EffectRequest`.


class EffectRecord(msgspec.Struct, frozen=True, array_like=True, tag="e"):
    """Records the status of an agent's effect: `begun`, `done`, `failed` or `made`.

    `made` means that the effect was performed after the backup that was restored, so its result is lost.
    """

    agent: str
    key: str
    status: str
    result: bytes | None = None
    intent: OpenIntent | None = None  # Only a begun effect that is not idempotent has this.


class UpdateRecord(msgspec.Struct, frozen=True, array_like=True, tag="update"):
    """Holds the new state of a `ctx.update` and its entries in logs of acts, so that a crash keeps all of them or none."""

    parts: list[StateRecord | EditRecord | EffectRecord]


class SuccessionRecord(msgspec.Struct, frozen=True, array_like=True, tag="u"):
    """Records an upgrade: the type `successor` takes over the agents of the `older` types, which are listed newest first.

    A plain type refers to the agents that belong to no run, and `TYPE/RUN` to the agents of that run. `share` is the percentage
    of the agents that move.
    """

    successor: str
    older: list[str]
    share: int = ALL


class ReturnRecord(msgspec.Struct, frozen=True, array_like=True, tag="b"):
    """Records that the last upgrade to `successor` is rolled back.

    If `before` is true, agents also get back the states that they had before the upgrade.
    """

    successor: str
    before: bool


class FinalRecord(msgspec.Struct, frozen=True, array_like=True, tag="f"):
    """Records until when the last upgrade to `successor` can be rolled back. An `until_s` of 0 makes the upgrade final."""

    successor: str
    until_s: float


class WatchRecord(msgspec.Struct, frozen=True, array_like=True, tag="w"):
    """Records that monitoring of the canary `successor` starts or, if `watch` is None, ends."""

    successor: str
    watch: Watch | None


class ForgetRecord(msgspec.Struct, frozen=True, array_like=True, tag="x"):
    """Records the deletion of these agents, and of all agents of these runs."""

    runs: list[str]
    agents: list[str]


class DoubtRecord(msgspec.Struct, frozen=True, array_like=True, tag="q"):
    """Records that an effect is in doubt or, if `is_open` is false, that it no longer is."""

    doubt: Doubt
    is_open: bool = True


class DayRecord(msgspec.Struct, frozen=True, array_like=True, tag="t"):
    """Records that a day has passed, which ages the archive of effects."""

    at_s: float
    kept: tuple[tuple[int, int], ...] = ()  # The spans of the archive's days whose effects must not expire.


class TakeOverRecord(msgspec.Struct, frozen=True, array_like=True, tag="twins"):
    """Records that a service's agent takes over these twins, or a twin that agent (`twins.py`).

    `agent` gets the state of `kept`, or else keeps its own.
    """

    agent: str
    twins: list[str]
    kept: str


class HeirRecord(msgspec.Struct, frozen=True, array_like=True, tag="heir"):
    """Records that the service's agent `heir` stands for `twin`, which has stored nothing itself."""

    twin: str
    heir: str


class Trace(msgspec.Struct, frozen=True, array_like=True):
    """Notes that a request has acted under the key `name` (`key_traces.py`)."""

    name: str
    value: str  # The id of its claim, or the digest of an older key. It is empty if equal requests have had several.
    release: str  # The digest of the release.
    root: str = ""  # For an older key, the digest of the work.
    retirements: int = 0  # How often the name had been retired.


class ClaimRecord(msgspec.Struct, frozen=True, array_like=True, tag="claim"):
    """Records the claim of a business key (`business_keys.py`). Without `details`, the earlier ones stay."""

    project: str
    claim: Claim
    details: Details | None = None
    names: NamesRecord | None = None  # The names that its request has brought.
    spare: Any = None  # Stored records have this position too.


class NamesRecord(msgspec.Struct, frozen=True, array_like=True, tag="names"):
    """Records the names of keys that a release has `used`, or a name that a person has `retired` (`key_names.py`)."""

    project: str
    release: str = ""
    used: tuple[KeyName, ...] = ()
    retired: str = ""
    successor: str = ""
    together: tuple[tuple[str, str], ...] = ()  # Pairs of names that one piece of work has used.
    plan_release: str = ""  # The names count for this release too.
    traces: tuple[tuple[str, Trace], ...] = ()  # Each has the id under which it is found.

    @property
    def changes_names(self) -> bool:
        return bool(self.used or self.together or not self.traces)


Record = (
    ActivationRecord
    | StateRecord
    | EditRecord
    | ReleaseRecord
    | EffectRecord
    | UpdateRecord
    | SuccessionRecord
    | ReturnRecord
    | FinalRecord
    | WatchRecord
    | ForgetRecord
    | DoubtRecord
    | DayRecord
    | TakeOverRecord
    | HeirRecord
    | ClaimRecord
    | NamesRecord
)

_encoder = msgspec.msgpack.Encoder()
encode_record: Callable[[Record], bytes] = _encoder.encode
decode_record: Callable[[bytes], Record] = msgspec.msgpack.Decoder(Record).decode


def _with_successors(state: bytes) -> bytes:
    """Convert a version 1 snapshot, which has only the agents, by adding an empty table of successors."""
    decoded = msgspec.msgpack.decode(state)
    return _encoder.encode((decoded, {})) if isinstance(decoded, dict) else state


# The format versions of the shard's journal. Version 3 adds the shares of canary upgrades, which an earlier AIP would mistake
# for full upgrades. Version 4 adds deleted and paged-out agents. Version 5 lists effects in doubt, and 6 may compress the
# directory of paged-out agents. Version 7 adds the archive of effects, and stores with each state which changes of durable work
# it includes (`durable/state_marks.py`). Version 8 adds the effect status `made`. Version 9 adds logs of acts, effects that
# replicas and runs share, and twins that were taken over. Version 10 adds the exact values of a `State`, and version 11
# the `UpdateRecord`. Version 12 stores each effect with its request (`effect_record.py`), and version 13 adds business keys.
# Version 14 adds marks in results (`marks.py`), the unset fields of a `State`, and agents that have one key only.
# Version 15 adds the marks of repeats (`repeat_table.py`), and the callers and marked digests of effects.
# Version 16 adds the names of business keys. In version 17, a replaced agent may borrow the record of its successor.
FORM = Form((Lift(state=_with_successors), *(Lift(),) * 15))
RECORD_KIND = 1
