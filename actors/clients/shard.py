"""Requests to the checkpoint shard. Hot-path requests are tuples, and are sent in batches (`checkpoints.py`, `steps.py`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict

from aip.errors import ErrorRecord
from aip.runtime.ports import Activated, EffectGrant

from ..ipc.request import Client, at_most_once, idempotent

if TYPE_CHECKING:
    from aip.results.registry import TrialView
    from aip.runtime.state.canary import Tally
    from aip.runtime.state.doubt import Doubt
    from aip.runtime.state.version_routing import Upgrade

# Agent, cell, epoch of the membership, and whether the agent is taken from another cell.
Activation = tuple[str, str, int, bool]
# Agent, incarnation, key, whether the effect is idempotent, and the cell on whose behalf it is begun.
Intent = tuple[str, int, str, bool, str]
# Agent, key and result.
Outcome = tuple[str, str, bytes | None]
Granted = tuple[EffectGrant | None, ErrorRecord | None]


class Forgotten(TypedDict):
    """The result of `forget`: the number of forgotten `agents`, and the conversations that were kept because their agent is
    active in a cell.
    """

    agents: int
    held: list[str]


class ShardClient(Client):
    process = "checkpoint-0"
    late_types = {
        "Doubt": "aip.runtime.state.doubt",
        "Tally": "aip.runtime.state.canary",
        "Upgrade": "aip.runtime.state.version_routing",
    }

    @idempotent
    async def writable(self) -> None:
        """Raise the journal's error if it cannot be written."""

    @idempotent
    async def activate(self, activations: list[Activation], /) -> list[Activated]: ...

    @idempotent
    async def save(self, agent_incarnation_state: tuple[str, int, bytes], /) -> None: ...

    @idempotent
    async def release(self, agent_incarnation: tuple[str, int], /) -> None: ...

    @at_most_once
    async def begin(self, intents: list[Intent], /) -> list[Granted]:
        """Durably record the intent to perform effects.

        Each intent is granted or refused separately. Repeating an intent would put its effect in doubt.
        """

    @at_most_once
    async def begin_soon(self, intents: list[Intent], /) -> list[Granted]:
        """Do the same as `begin`, but answer before the records are on disk."""

    @idempotent
    async def end(self, outcomes: list[Outcome], /) -> None:
        """Record outcomes of effects, durably."""

    @idempotent
    async def end_soon(self, outcomes: list[Outcome], /) -> None: ...

    @idempotent
    async def count_tries(self, agent: str, incarnation: int, key: str, at_least: int) -> int:
        """Count the attempts at an effect; see `Checkpoints.count_tries`."""

    @idempotent
    async def doubt(self, doubt: Doubt, is_audited: bool) -> str:
        """Record an effect as in doubt; see `Doubts.doubt_effect`."""

    @idempotent
    async def doubts(self, project: str | None = ..., id: str = ...) -> list[Doubt]:
        """Return the oldest in-doubt effects of one project or of all, or only the effect with this `id`."""

    @idempotent
    async def resolved(self, ids: list[str]) -> list[str]:
        """Return the ids in `ids` whose effects are not in doubt."""

    @at_most_once
    async def resolve(self, id: str, happened: bool, result: Any, by: str, comment: str) -> None:
        """Durably record a person's decision on whether an in-doubt effect happened. Raises `NotFound`."""

    @idempotent
    async def enter_logged(self, effects: list[tuple[str, str, bool]]) -> None:
        """Record effects found in a newer audit log, so that none is repeated. Each is (agent, key, whether it is done)."""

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

        If a plan sets its own `transcripts` retention, its transcripts are kept for that long, unless `whatever_plans_say` is
        set.
        """

    @idempotent
    async def erase_conversations(
        self, person: str, tenant: str, by: str, mark: str = ...
    ) -> tuple[int, int]:
        """Remove the states of a person's conversations from disk. Return the number of their agents, and of those still busy.

        With a `mark`, the hash in a conversation's key, only that conversation is removed.
        """

    @idempotent
    async def erase_work(self, transcripts: list[str], events: list[str], by: str) -> tuple[int, int]:
        """Remove these finished transcripts from disk, and also the states of agents that a trigger created for a single event.

        `events` are the keys of these agents. Returns the numbers of transcripts and agents.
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
        """Remove a person's transcripts from the disk, in one project or in all. Returns their number."""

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
        """Durably route the agents of older types, or of a run, to the `successor` version.

        `watch` holds the seconds for which the canary is watched, and whether a rollback restores the earlier states. `by` is
        the person who upgrades.

        Return how many agents move to the successor, and how many already had a state under it. A repeated request returns
        zeros.
        """

    @idempotent
    async def take_back(self, successor: str, before: bool, by: str = ...) -> tuple[int, int]:
        """Durably roll the agents of a version back to the previous version. The result is as for `succeed`."""

    @idempotent
    async def versions(self, successor: str, older: Sequence[str], share: int) -> tuple[dict[str, str], str]:
        """Return the current version for the agents of each older type, and the version for agents outside the canary's share.

        Raises the `UsageError` with which `succeed` would refuse this upgrade.
        """

    @idempotent
    async def upgrades(self) -> dict[str, Upgrade]: ...

    @idempotent
    async def successor(self, agent: str) -> str: ...

    @idempotent
    async def staying(self, types: Sequence[str]) -> int: ...

    @idempotent
    async def standing(self) -> dict[str, list[int]]: ...

    @idempotent
    async def trial(self, successor: str) -> TrialView: ...

    @idempotent
    async def counted(self, cell: str, generation: int, tallies: Mapping[str, tuple[float, Tally]]) -> None:
        """Record the final report of an exiting cell. For each type, it has the canary's start time and the turn counts."""
