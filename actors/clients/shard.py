"""Requests to the checkpoint shard. Hot-path requests are tuples, and are sent in batches (`checkpoints.py`, `steps.py`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import batched
from typing import TYPE_CHECKING, Any, Literal, TypedDict

import msgspec

from aip.errors import ErrorRecord
from aip.runtime.ports import (
    Act,
    Activated,
    Attempted,
    Claim,
    ClaimChange,
    EffectGrant,
    EffectRequest,
    Logged,
)
from aip.runtime.state.owners import OwnedAgents

from ..ipc.request import Client, at_most_once, idempotent

if TYPE_CHECKING:
    from aip.results.approvals import BusinessKeyView
    from aip.results.registry import TrialView
    from aip.runtime.guard.row_index import Found
    from aip.runtime.guard.waiting import Reader, WaitQuery
    from aip.runtime.new_message import NewMessage
    from aip.runtime.state.canary import Tally
    from aip.runtime.state.doubt import Doubt, Verdict
    from aip.runtime.state.open_doubts import Call
    from aip.runtime.state.version_routing import Upgrade
    from aip.runtime.stranded import Stranded
    from aip.runtime.transcripts.client_calls import ClientCall
    from aip.runtime.transcripts.transcript import Redo

    from ..records.in_use import InUse

DOUBTS_PAGE_MAX = 1_000  # This many effects in doubt fit in one response.

# A request to start an agent: (agent, cell, version of that cell's list of cells, whether to take it from another cell).
Activation = tuple[str, str, int, bool]
# The intent to perform an effect: (agent, incarnation, idempotency key, whether it is idempotent, requesting cell, request).
Intent = tuple[str, int, str, bool, str, EffectRequest]
# The outcome of an effect: (agent, idempotency key, result).
Outcome = tuple[str, str, bytes | None]
Granted = tuple[EffectGrant | None, ErrorRecord | None]


class HolderRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A request of the cell that holds `agent`. The methods of `Checkpoints` describe its kinds. Each may arrive twice."""

    agent: str
    incarnation: int


class Save(HolderRequest, frozen=True):
    state: bytes
    logged: Logged | None = None


class Release(HolderRequest, frozen=True):
    pass


class CountTries(HolderRequest, frozen=True):
    key: str
    at_least: int
    syncs: bool = True


class FindEffect(HolderRequest, frozen=True):
    key: str
    default: bytes
    syncs: bool


class ReadActs(HolderRequest, frozen=True):
    key: str
    attempt: str = ""


class AddActs(HolderRequest, frozen=True):
    to: Attempted
    acts: list[Act]
    syncs: bool


class StandForTwin(HolderRequest, frozen=True):
    heir: str


class ChangeClaim(HolderRequest, frozen=True):
    change: ClaimChange


AnyHolderRequest = Save | Release | CountTries | FindEffect | ReadActs | AddActs | StandForTwin | ChangeClaim


class HolderAnswer(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    count: int = 0
    acts: list[Act] = []
    error: ErrorRecord | None = None
    grant: EffectGrant = EffectGrant("go")
    claim: Claim = Claim()


class Forgotten(TypedDict):
    """The result of `forget`.

    `agents` is the number of forgotten agents. `held` lists the conversations that were kept because their agent is active.
    """

    agents: int
    held: list[str]


class ErasedStates(msgspec.Struct):
    """The result of `erase_person`. `kept` maps the address of each agent that may still hold the person's data to the reason."""

    states: list[str] = []
    results: int = 0
    kept: dict[str, Literal["written", "keyed", "named"]] = {}
    busy: int = 0  # The number of erased agents that have not stopped yet.
    anonymous: int = 0  # The number of other agents with a state or a result that names no person.
    some_anonymous: list[str] = []


class ShardClient(Client):
    process = "checkpoint-0"
    late_types = {
        "InUse": "aip.actors.records.in_use",
        "BusinessKeyView": "aip.results.approvals",
        "ClientCall": "aip.runtime.transcripts.client_calls",
        "NewMessage": "aip.runtime.new_message",
        "Redo": "aip.runtime.transcripts.transcript",
        "Found": "aip.runtime.guard.row_index",
        "Reader": "aip.runtime.guard.waiting",
        "WaitQuery": "aip.runtime.guard.waiting",
        "Stranded": "aip.runtime.stranded",
        "Doubt": "aip.runtime.state.doubt",
        "Verdict": "aip.runtime.state.doubt",
        "Call": "aip.runtime.state.open_doubts",
        "Tally": "aip.runtime.state.canary",
        "Upgrade": "aip.runtime.state.version_routing",
    }

    @idempotent
    async def writable(self) -> None:
        """Raise the journal's error if it cannot be written."""

    @idempotent
    async def activate(self, activations: list[Activation], /) -> list[Activated]: ...

    @idempotent
    async def for_agents(self, requests: list[AnyHolderRequest], /) -> list[HolderAnswer]:
        """Answer as many requests as fit into one reply, separately and in order, after one sync at most."""

    @at_most_once
    async def choose_state(self, agent: str, keep: str, by: str) -> None:
        """Durably let a service's agent go on with its own state or a twin's. Raises `NotFound` and `UsageError`."""

    @idempotent
    async def knows_service(self, project: str, plan: str) -> bool:
        """Return whether a service of this name has run, and its agents have not been deleted since."""

    @at_most_once
    async def forget_service(self, project: str, plan: str, by: str, dry_run: bool = False) -> int:
        """Durably delete the agents of an ended service, and return how many had a state. Raises `NotFound` and `UsageError`."""

    @at_most_once
    async def clear_label(
        self, project: str, address: str, label: str, by: str, reason: str, dry_run: bool
    ) -> bool:
        """Take a data label from an agent or a service, and return whether it had it. Raises `NotFound` and `UsageError`."""

    @at_most_once
    async def begin(self, intents: list[Intent], /) -> list[Granted]:
        """Durably record the intent to perform effects.

        Each intent is granted or refused separately. The request must not be resent: a second intent for an unfinished effect
        makes that effect count as in doubt.
        """

    @at_most_once
    async def begin_before_audit(self, intents: list[Intent], /) -> list[Granted]:
        """Record intents like `begin`, but perhaps leave their commit to the audit entries that follow.

        This is for a database, in which every commit has all earlier writes to any file.
        """

    @at_most_once
    async def begin_soon(self, intents: list[Intent], /) -> list[Granted]:
        """Record the intent to perform effects like `begin`, but reply before the intents are on disk."""

    @idempotent
    async def end(self, outcomes: list[Outcome], /) -> None:
        """Record outcomes of effects, durably."""

    @idempotent
    async def end_soon(self, outcomes: list[Outcome], /) -> None: ...

    @idempotent
    async def doubt(self, doubt: Doubt, is_audited: bool) -> str:
        """Record that an effect's outcome is unknown, unless the outcome is already recorded.

        Return the id of this record, or "" if the list of such effects is full.
        """

    @idempotent
    async def follow_doubt(self, id: str, has_ended: bool = ..., asks_because: str = ...) -> Doubt | None:
        """Implement `Doubts.follow_doubt`."""

    @at_most_once
    async def settle(self, id: str, verdict: Verdict) -> None:
        """Implement `Doubts.settle`."""

    @idempotent
    async def doubts(
        self,
        project: str | None = ...,
        id: str = ...,
        after: tuple[float, str] | None = ...,
        with_closed: bool = ...,
    ) -> list[Doubt]:
        """Return a page of the in-doubt effects of one project or of all, oldest first, or only the effect with this `id`.

        `after` is the time and id of the last effect of the previous page. `all_doubts` reads all pages.
        """

    @idempotent
    async def doubt_roles(self, project: str | None) -> list[tuple[str, tuple[str, ...]]]:
        """Return the sets of roles that may resolve effects in doubt, each with its project."""

    @idempotent
    async def doubts_of(self, message: str) -> list[str]:
        """Return the ids of the effects in doubt that this message has led to."""

    @idempotent
    async def doubt_page(
        self,
        reader: Reader,
        query: WaitQuery,
        owner: str,
        held: list[tuple[str, tuple[str, ...]]],
        start: tuple[int, float, str],
        limit: int,
    ) -> Found[Doubt]:
        """Return the effects in doubt that a reader's inbox has after `start` (`DoubtIndex.page`)."""

    @idempotent
    async def cautions(self, calls: list[Call], end_user: str | None) -> list[tuple[list[str], str] | None]:
        """Return for each call the ids of the doubts that it may repeat, and the warning (`DoubtIndex.caution`)."""

    @idempotent
    async def resolved(self, ids: list[str]) -> dict[str, bool]:
        """Return the ids in `ids` whose effects are not in doubt, each with False if a person has said that it did not happen."""

    @at_most_once
    async def resolve(self, id: str, happened: bool, result: Any, by: str, comment: str) -> None:
        """Durably record a person's decision on whether an in-doubt effect happened. Raises `NotFound`."""

    @at_most_once
    async def business_key(
        self, project: str, name: str, value: str, by: str, release: bool, comment: str
    ) -> BusinessKeyView:
        """Return who holds a business key, and durably free it if `release` is set. Raises `NotFound` and `UsageError`."""

    @at_most_once
    async def retire_key(self, project: str, name: str, successor: str, by: str, comment: str) -> None:
        """Durably retire the name of a business key, or give it a successor. Raises `NotFound` and `UsageError`."""

    @idempotent
    async def enter_logged(self, effects: list[tuple[str, str, bool]]) -> None:
        """After a restore, record effects that only the audit log knows, so that they are not repeated.

        Each effect is (agent, idempotency key, whether it is done).
        """

    @idempotent
    async def review_effects(self, ended: str) -> None:
        """Look for effects that the process named `ended` left unfinished; "" means any process."""

    @idempotent
    async def forget(self, runs: Sequence[str] = ..., conversations: Sequence[str] = ...) -> Forgotten:
        """Durably forget the agents of these runs and conversations.

        A conversation is identified by the hash in its agent's key.
        """

    @idempotent
    async def purge(self) -> None:
        """Remove the data of forgotten agents from disk. The orchestrator sends this request. Raises `DiskFull`."""

    @idempotent
    async def forget_transcripts(self, runs: list[str], whatever_plans_say: bool) -> None:
        """Remove the transcripts of runs that are being removed. The orchestrator sends this request.

        A plan may set its own retention period in its key `transcripts`. The transcripts of its runs are then kept until that
        period ends, unless `whatever_plans_say` is true.
        """

    @idempotent
    async def erase_conversations(
        self, person: str, tenant: str, by: str, mark: str = ...
    ) -> tuple[int, int]:
        """Remove the saved states of a person's conversation agents. Return (number of agents, number that are still busy).

        If `mark` is given, remove only the conversation that this hash identifies.
        """

    @idempotent
    async def erase_person(self, owned: OwnedAgents, spared_runs: list[str], dry_run: bool) -> ErasedStates:
        """Erase a person's data at agents outside their conversations, in all projects (`actors/shard/erasure.py`).

        `owned` has the person, and the agents that are theirs as a whole. The agents of `spared_runs` are left out.
        """

    @idempotent
    async def redo(self, id: str, count: int, entry: Redo, said: dict[str, str]) -> None:
        """Append `entry` durably to the transcript `id` if that has `count` entries. `said` goes into the audit log."""

    @idempotent
    async def erase_work(self, transcripts: list[str], events: list[str], by: str) -> tuple[int, int]:
        """Remove finished `transcripts` and the states of some agents from disk. Return (transcripts removed, agents removed).

        A trigger can create an agent for a single event. `events` lists such agents, each by the key at the end of its address.
        """

    @idempotent
    async def erase_transcripts(
        self,
        person: str,
        tenant: str | None,
        by: str,
        messages: list[str] | None = ...,
        unindexed: Sequence[str] = ...,
    ) -> int:
        """Remove a person's transcripts from the disk, in one project or in all. Return their number.

        If `messages` is given, only the transcripts of those messages are removed. A person's transcripts are found through an
        index. `unindexed` lists further transcript ids to check, which are missing from that index.
        """

    @idempotent
    async def succeed(
        self,
        successor: str,
        predecessors: Sequence[str],
        share: int = ...,
        seen: dict[str, str] | None = ...,
        watch: tuple[float, bool] | None = ...,
        by: str = ...,
    ) -> tuple[int, int]:
        """Upgrade the agents of the versions in `predecessors`, by durably routing them to the version `successor`.

        `share` is the percentage of agents that move. Less than 100 starts a canary. `watch` is (seconds to watch the canary,
        whether a rollback restores the agents' earlier states). `by` is the person who upgrades.

        `seen` is the mapping that `versions` returned earlier. Raise `UsageError` if another upgrade has taken effect since
        then.

        Return two counts: the agents that inherit their old state, and those that already have a state under `successor`. A
        repeated request returns zeros.
        """

    @idempotent
    async def take_back(self, successor: str, before: bool, by: str = ...) -> tuple[int, int]:
        """Durably roll the agents of the version `successor` back to the previous version. Return counts as `succeed` does.

        With `before`, the agents also get back the states that they had before the upgrade.
        """

    @idempotent
    async def canaries(self) -> list[str]:
        """Return the versions that are canaries, and those that run beside them."""

    @idempotent
    async def versions(
        self, successor: str, older: Sequence[str], share: int = ...
    ) -> tuple[dict[str, str], str]:
        """Preview an upgrade of `share` percent of the agents, from the versions in `older` to `successor`.

        Return a pair. Its first item maps each version in `older` to the version that currently runs its agents. Its second
        item is the version that would run the agents that are not upgraded. Raise `UsageError` if `succeed` would refuse the
        upgrade.
        """

    @idempotent
    async def upgrades(self) -> dict[str, Upgrade]: ...

    @idempotent
    async def in_use(self) -> InUse:
        """Return the records that clients' unfinished calls and effects in doubt need."""

    @idempotent
    async def stranded(
        self, reader: Reader, query: WaitQuery, start: tuple[int, float, str], limit: int
    ) -> Found[Stranded]:
        """Return a page of the abandoned calls (`aip/runtime/stranded.py`)."""

    @at_most_once
    async def dismiss_stranded(self, id: str, by: str) -> None: ...

    @idempotent
    async def abandoned_call(self, id: str) -> ClientCall:
        """Return the record of a listed call, for the broker to continue it."""

    @idempotent
    async def has_begun(self, call: NewMessage) -> bool:
        """Return whether the recipient of `call` has records of its person's idempotency key `call.work`."""

    @idempotent
    async def forget_call(self, id: str) -> None:
        """Delete the record of a call, if there is one, since the broker has taken the call over."""

    @idempotent
    async def successors(self, agents: list[str], /) -> list[str]:
        """Return each agent's address under the version of the code that has replaced it, or "" if none has."""

    @idempotent
    async def predecessors(self, agent: str, /) -> list[str]:
        """Return an agent's addresses under all versions and runs that it has replaced, even if their code is removed."""

    @idempotent
    async def staying(self, types: Sequence[str]) -> int: ...

    @idempotent
    async def standing(self) -> dict[str, list[int]]: ...

    @idempotent
    async def trial(self, successor: str) -> TrialView: ...

    @idempotent
    async def counted(self, cell: str, generation: int, tallies: Mapping[str, tuple[float, Tally]]) -> None:
        """Record an exiting cell's last canary report. `tallies` maps each agent type to (canary's start time, turn counts)."""


async def all_doubts(
    shard: ShardClient, project: str | None = None, with_closed: bool = False
) -> list[Doubt]:
    """Return all effects in doubt of one project or of all. `with_closed` adds the closed doubts that the shard keeps."""
    doubts = page = await shard.doubts(project, "", None, with_closed)
    while len(page) == DOUBTS_PAGE_MAX:
        page = await shard.doubts(project, "", (page[-1].at, page[-1].id), with_closed)
        doubts = doubts + page
    return doubts


async def warn_of_doubts(
    shard: ShardClient, rows: Sequence[Any], person: str, role: str, project: str = ""
) -> None:
    """Add a warning to each approval among `rows` that may repeat an effect in doubt. `person` and `role` are the reader's.

    An end user is warned only of their own effects, and only if they decide the approval. They get no names of staff.
    """
    from aip.runtime.state.open_doubts import Call

    asked = [
        (row, call) for row in rows if (role != "user" or row["mine"]) and (call := Call.of(row, project))
    ]
    for batch in batched(asked, DOUBTS_PAGE_MAX, strict=False):
        cautions = await shard.cautions([call for _, call in batch], person if role == "user" else None)
        for (row, _), caution in zip(batch, cautions, strict=True):
            if caution:
                row["question"] = f"{caution[1]} {row['question']}"
                row |= {"doubts": caution[0]} if "doubts" in row else {}
