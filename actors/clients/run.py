"""Requests to the process of a run. A passivated run has no process."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from aip.errors import PlatformUnavailable
from aip.runtime.ports import PlanKeys, PlannedTools

from ..ipc.request import TIMEOUT_S, Client, Encoded, Request, idempotent
from .orchestrator import OrchestratorClient

if TYPE_CHECKING:
    from aip.results.runs import RunView

    from ..ipc.peers import Peers

AWAKE_S = 0.5  # A running process answers within this time, unless it is being restarted.


def run_process(run: str) -> str:
    """Return the name of a run's process."""
    return f"run-{run}"


class RunClient(Client):
    """The client of a run. With `brings_back`, a passivated run is revived, and a request to an ended run raises `NotFound`."""

    def __init__(
        self, peers: Peers, run: str, *, brings_back: bool = False, timeout_s: float = TIMEOUT_S
    ) -> None:
        super().__init__(peers, run_process(run), timeout_s=timeout_s)
        self._run = run
        self._brings_back = brings_back

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        if self._brings_back:
            try:
                return await super().retrying(request, payload, AWAKE_S)
            except PlatformUnavailable:
                await OrchestratorClient(self.peers).bring_back(self._run)
        return await super().retrying(request, payload, timeout_s)

    @idempotent
    async def view(self, after: int = ..., wait_s: float = ...) -> RunView:
        """Return the run's status once it is newer than version `after`. Wait at most `wait_s`.

        Replies are rate-limited, so a change may be reported with a delay. A run that is no longer running answers at once.
        """

    @idempotent
    async def short(self) -> RunView:
        """Return the short view that a list of runs needs, with only `state` and `error` for each task."""

    @idempotent
    async def recount(self) -> RunView:
        """Raise the totals of the run's budget to those in the record of the last restore, and return the short view."""

    @idempotent
    async def act(
        self,
        verb: str,
        by: str,
        *,
        reason: str = ...,
        budget: Mapping[str, int] | None = ...,
        task: str = ...,
        all: bool = ...,
        fresh: bool = ...,
        keep: bool = ...,
        items: Sequence[int] = ...,
        approve: bool = ...,
        comment: str = ...,
        answer: Any = ...,
        role: str = ...,
        arguments: Any = ...,
        totals: dict[str, int] = ...,
    ) -> RunView:
        """Perform a person's command durably: cancel, pause, resume, decide or retry. A refusal states its reason.

        `role` is the role of the person's access key at a gateway. If it is not given, the person's roles are looked up.
        The verb `decide` takes the `fields` of a `Decision`.
        """

    @idempotent
    async def resume_child(self, attempt: str, budget: dict[str, int], is_automatic: bool) -> bool:
        """Let this child run go on for its parent's `attempt`, and spend up to `budget` in all. Return False while it is ending.

        An automatic retry does not resume a run whose error is never retried. Raises `UsageError` if an effect would repeat.
        """

    @idempotent
    async def follow_child(self, child: str, key: str) -> bool:
        """Let the task that has failed under the idempotency key `key` wait for `child` again. Return False if it is too early.

        Raises `UsageError` if an effect would repeat.
        """

    @idempotent
    async def update(self) -> None:
        """Switch to the specification on disk if it has changed. Raises `UsageError` if the run is ending."""

    @idempotent
    async def addresses(self) -> dict[str, tuple[str, int]]:
        """Map each agent name in the plan to the address of its first replica and its number of replicas."""

    @idempotent
    async def planned_tools(self) -> PlannedTools: ...

    @idempotent
    async def plan_keys(self) -> PlanKeys: ...

    @idempotent
    async def is_open(self, task: str, unit: int) -> bool:
        """Return whether an item of a task may get a further attempt without a person's retry."""

    @idempotent
    async def models(self) -> list[Any]:
        """Return the plan's models, as `aip.models.profiles.serving.Served`."""

    @idempotent
    async def add_tasks(
        self, attempt: str, tasks: dict[str, Any], may: list[list[str]], account: str
    ) -> None:
        """Durably add the tasks that an agent requests. If they are refused, the error lists all reasons."""

    @idempotent
    async def approved(self, attempt: str, digest: str) -> list[str]:
        """Return the people who approved the action with this digest for a running attempt.

        The effect gateway checks this before it acts.
        """

    @idempotent
    async def council_decided(self, decision: Encoded, /) -> None:
        """Durably record a council's `Decision`, or ignore it if no task waits for it.

        Raises `NotProven` if it is not authentic.
        """
