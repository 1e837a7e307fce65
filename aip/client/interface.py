"""The interface of a platform, whether it runs on this machine or behind a gateway.

    interface         purpose               implemented by
    RunReader         reads runs            every `TaskReader` and `RunWatcher`
    TaskReader        reads runs and tasks  `local_runs.StoredRuns`, which reads files, and every platform
    TranscriptSource  reads transcripts     `StoredRuns`, every platform, and `aip.orchestration.stored_runs.transcript_reader`
    RunWatcher        follows active runs   every platform, and `aip.cli.submit.JobPlatform`, which reads a Ray job's output
    PlatformAPI       controls a platform   `local.Platform`, `remote.RemotePlatform`
    KillSwitch        manages kill orders   `aip.actors.kill.service.KillService` (local) and `remote.RemotePlatform`

"Every platform" means the implementations of `PlatformAPI`. The command line and the gateway are written against these
interfaces. `AsyncPlatform` takes its method signatures from them.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import wraps
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, Self, TypeVar, cast

import msgspec

from ..errors import AIPError, InputNeeded, NotFound, UsageError
from ..storage.settings import DatabaseSettings
from .typed_results import check_sent, converter, outputs_of

if TYPE_CHECKING:
    import ssl
    from types import UnionType

    import typing_extensions

    from ..governance.kill.reset import SignedReset
    from ..results.agents import AgentView
    from ..results.approvals import ApprovalRow, Decided, HoldsEnded, Resolved, StrandedEnded, StrandedRow
    from ..results.bank import Statement
    from ..results.identity import CouncilRow, SignedCard
    from ..results.kill import KillReport, KillStatus, OrderView, ResetView
    from ..results.messages import (
        FailureRow,
        MessageRow,
        MessageView,
        Retried,
        SubscriptionView,
        TakenMessage,
    )
    from ..results.platform import CouncilView, DecisionView, QuestionRow
    from ..results.registry import Announced, FoundAgent, ReputationRow, ReputationView, TypeRow
    from ..results.rehearsals import RehearsalCase
    from ..results.runs import LogLine, RetryEffects, RunEvent, RunRow, RunView, TaskDetail
    from ..results.status import Status
    from ..results.transcripts import TranscriptPage, TranscriptView
    from ..runtime.guard.question import Question
    from ..runtime.guard.transitions import Decision
    from .chat import ChatAPI
    from .transactions import Transaction
    from .users import NamedUser, UserClient, UserId, UserRole

    R = typing_extensions.TypeVar("R", default=Any)

# A warning or a prompt lists at most this many effects. `retry_effects` can return more.
EFFECT_LINES_MAX = 20

P = ParamSpec("P")
T = TypeVar("T")
Json = dict[str, Any]
OnQuestion = Callable[["Question"], Any]


class Place(msgspec.Struct, frozen=True):
    """A gateway's address, and the credentials to present to it.

    The files are in PEM format, and `ca` verifies the gateway's certificate.
    """

    url: str
    key: str
    project: str = ""  # Selects the project, for a token whose person is a member of several projects.
    ca: str = ""
    certificate: str = ""
    certificate_key: str = ""

    def trust(self) -> ssl.SSLContext:
        """Return a TLS context that trusts `ca`, or else the system's authorities, and presents `certificate`."""
        from ..base.system.tls import trusting

        context = trusting(self.ca)
        if self.certificate:
            context.load_cert_chain(self.certificate, self.certificate_key or None)
        return context


class Sent(msgspec.Struct, frozen=True, gc=False):
    """The arguments of `PlatformAPI.send`."""

    target: str
    message: str | Mapping[str, Any]
    capability: str = ""
    idempotency_key: str = ""

    def __post_init__(self) -> None:
        check_sent(self.message)


@dataclass(frozen=True, slots=True)
class CallRequest:
    """The arguments of `PlatformAPI.call` and `stream`."""

    target: str
    capability: str
    arguments: Json | None = None
    timeout_s: float = 60.0
    idempotency_key: str = ""
    answers: Mapping[str, Any] | None = None
    on_question: OnQuestion | None = None
    result_type: Any = None
    began_s: float = field(default_factory=time.monotonic, compare=False)

    @property
    def remaining_s(self) -> float:
        return max(0.0, self.began_s + self.timeout_s - time.monotonic())

    @property
    def deploys(self) -> bool:
        """Whether the call must deploy its target first, because the target is a local class written as `module:Class`."""
        return ":" in self.target.partition("/")[0]

    def repeated(self, needed: InputNeeded, answers: Json) -> CallRequest:
        check_sent(answers)
        key = needed.details["idempotency_key"]
        return replace(
            self, idempotency_key=key, answers={**(self.answers or {}), **answers}, began_s=time.monotonic()
        )


class RunReader(Protocol):
    """Reads runs. A run that does not exist raises `NotFound`."""

    def run(self, run_id: str) -> RunView:
        """Return the complete view of a run: its state, tasks, pending approvals and spending. Raises `NotFound`."""

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[RunEvent]:
        """Yield the events of a run's journal, oldest first.

        Args:
            after: The `index` of the last event that was read; 0 yields all events.
            follow: Wait for new events until the run ends.
        """

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[LogLine]:
        """Yield the log lines of a run's agents.

        Args:
            task: Only the lines of the task with this name.
            follow: Keep yielding new lines as they are written.
        """

    def files(self, run_id: str) -> dict[str, str]:
        """Return the files that the run's tasks have produced so far, as a map from file name to text."""


class TaskReader(RunReader, Protocol):
    """Lists runs, and reads their tasks in detail."""

    def runs(self) -> list[RunRow]:
        """Return a summary of each run, newest first."""

    def task(self, run_id: str, task: str, unit: int | None = None) -> TaskDetail:
        """Return a task's attempts, the source code at its error, and its input and output.

        Args:
            task: The task's name in the plan.
            unit: Selects one item of a `for_each` task, or one vote of a voting task, by number. Default: the first that failed.
        """


class TranscriptSource(Protocol):
    """Reads the transcripts of durable work (docs/guides/debugging.md)."""

    def transcripts(
        self,
        *,
        run: str = "",
        task: str = "",
        agent: str = "",
        limit: int = 50,
        before: str = "",
        search: str = "",
        rating: str = "",
        state: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
    ) -> TranscriptPage:
        """Return a page of transcript summaries, latest first, under the key `transcripts`.

        Args:
            run: Only transcripts of the run with this id.
            task: Only transcripts of the task with this name.
            agent: Only transcripts of `SERVICE.AGENT`, `AGENT` or `SERVICE`. A key selects one agent: `shop.order/A17`.
            limit: The maximum number of rows.
            before: The `next` of the previous page; it is None on the last page.
            search: Words to find in prompts, answers, errors or tool calls.
            rating: Only the turns that were rated `good`, or `bad`.
            state: Only work that is `running`, `waiting`, `interrupted`, `succeeded`, `failed` or `tool_failed`.
            person: Only the work for this person.
            since_s: Only work that last changed at or after this Unix time.
            until_s: Only work that began up to this time.
        """

    def transcript(self, id: str, *, whole: bool = False) -> TranscriptView:
        """Return the attempts and steps of a piece of work.

        Args:
            id: The `id` of a row of `transcripts`.
            whole: Return each model request in full. By default a request shows only what was added since the previous one.
        """


class RunWatcher(RunReader, Protocol):
    """Follows active runs, and cancels them."""

    def watch(self, run_id: str) -> Iterator[RunView]:
        """Yield the run's view after each change, until the run ends, waits for a person, pauses, or starts serving calls."""

    def cancel(self, run_id: str, reason: str = "", by: str = "") -> None: ...


class PlatformAPI(RunWatcher, TaskReader, Protocol):
    """A running platform.

    Many methods take `by`, the name of the acting person. A gateway ignores `by`, and uses the owner of the caller's API key.
    """

    @property
    def chat(self) -> ChatAPI:
        """This person's conversations with agents (docs/guides/chat.md)."""

    def as_user(
        self, id: UserId, *, app: str, role: UserRole = "user", timeout_s: float = 30.0
    ) -> UserClient:
        """Return a client that acts as one of an application's own users (docs/guides/application.md). This sends no request.

        Args:
            id: The application's id of the signed-in user: a number, a UUID, or a text without spaces.
            app: The application's name. A gateway requires an API key that was created for `user:APP` with `--names-users`.
            role: `user` lets the person chat. `approver` lets them decide the approvals that require `role:approver`.
            timeout_s: The maximum time that each method waits for the platform.

        Raises:
            UsageError: The id is not a valid user id, for example None.
        """
        from .users import NamedUser, UserClient

        user = NamedUser.of(id, app, role, timeout_s)
        return UserClient(user, self._requests_of(user))

    def _requests_of(self, user: NamedUser) -> object: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close this client's connections. The platform keeps running."""

    def answers(self) -> bool:
        """Return whether the platform responds."""

    def status(self) -> Status:
        """Return what `aip status` shows: the supervision tree, nodes, kill orders, backlogs, and counts of agents and runs."""

    def submit(
        self,
        plan_path: Path | str,
        inputs: Json,
        *,
        idempotency_key: str = "",
        by: str = "",
        rank_by: str = "measured",
        update: bool = False,
        force: bool = False,
    ) -> str:
        """Check a plan, ship its code and start it. Returns the run's id.

        Warnings, for example about a `data:` folder that is not replicated, go to the logger `aip.submit`.

        Args:
            inputs: Values for the plan's `inputs`, by name.
            idempotency_key: A repeated submission with this key returns the first run.
            by: The person for whom a workflow works; by default the operating system's user. A gateway uses the API key's owner.
            rank_by: Tasks on the longest path start first. `measured` sums a path's earlier durations; `hops` counts its tasks.
            update: Update a running service to this plan and code. The service keeps its state.
            force: Go on although stored work, states, keys or sums do not fit this code.

        Raises:
            PlanInvalid: The plan has mistakes, which `details["problems"]` lists.
            UsageError: The inputs do not fit the plan.
            StepsDiverged: The new code does not fit what is stored, or the check cannot tell.
            KeyReused: The idempotency key belongs to a different submission.
        """
        check_sent(inputs)
        return self._submit(Path(plan_path), inputs, idempotency_key, by, rank_by, update, force)

    def _submit(
        self, plan_path: Path, inputs: Json, key: str, by: str, rank_by: str, update: bool, force: bool
    ) -> str: ...

    def _warn(self, warnings: Iterable[str]) -> None:
        import logging

        for warning in warnings:
            logging.getLogger("aip.submit").warning("%s", warning)

    def rehearse(
        self,
        plan_path: Path | str,
        *,
        since_s: float = 7 * 86_400,
        budget: Mapping[str, float] | None = None,
        agent: str = "",
        rating: str = "",
        limit: int = 1_000,
        noise: int = 20,
        rules_only: bool = False,
        inputs: Json | None = None,
        allow_side_effects: bool = False,
    ) -> str:
        """Replay the plan's latest recorded turns with the code in its folder, without any effects. Returns the run's id.

        Args:
            since_s: The age in seconds of the oldest turn to replay; by default seven days.
            budget: Spending limits by unit, such as `{"usd": 3}`. Omitted units get the plan's overall, daily or monthly limit.
            agent: Only the turns of this agent of the plan.
            rating: Only the turns that were rated `good`, or `bad`.
            limit: The maximum number of turns to replay, latest first.
            noise: The number of turns that are also replayed with the old code, as a control.
            rules_only: Reuse recorded answers instead of calling the model. This is automatic if only `rules.yaml` has changed.
            allow_side_effects: Run the code without a sandbox. Its direct I/O, outside of tools and effects, then really happens.

        Raises:
            NotFound: No recorded turn matches.
        """
        chosen = {"since_s": since_s, "agent": agent, "rating": rating, "limit": limit, "noise": noise}
        options = {**chosen, "budget": dict(budget or {}), "rules_only": rules_only}
        options |= (
            {"allow_side_effects": True} if allow_side_effects else {}
        )  # Send the option only when it is set, because an older gateway refuses it.
        return self._rehearse(Path(plan_path), inputs, options)

    def _rehearse(self, plan_path: Path, inputs: Json | None, options: Json) -> str: ...

    def rehearsal_cases(self, run_id: str) -> list[RehearsalCase]:
        """Return the cases of a rehearsal, with the outcomes recorded so far."""

    def result(self, run_id: str, *, result_type: type[R] | UnionType | None = None) -> R:
        """Wait for a run as `watch` does, and return its outputs. A failed run raises its own error.

        Raises:
            Refused: The run waits for a person.
            Cancelled: The run was cancelled.
            AgentFailed: The run is paused or is a service, so it has no outputs.
            InvalidPayload: The outputs do not fit `result_type`. They are in `details["result"]`.
        """
        convert = converter(result_type, f"run {run_id}", is_json=True)
        return cast("R", convert(outputs_of(run_id, deque(self.watch(run_id), maxlen=1)[0])))

    def _act(
        self, run_id: str, verb: str, by: str, *, current_code: bool = False, **details: Any
    ) -> None: ...

    def cancel(self, run_id: str, reason: str = "", by: str = "") -> None:
        """Cancel a run, and stop its agents."""
        self._act(run_id, "cancel", by, reason=reason)

    def pause(self, run_id: str, by: str = "") -> None:
        """Pause a run: it starts no new work, but running attempts finish."""
        self._act(run_id, "pause", by)

    def resume(
        self, run_id: str, budget: dict[str, int] | None = None, by: str = "", *, current_code: bool = False
    ) -> None:
        """Continue a paused run.

        Args:
            budget: New limits by unit, such as `{"usd_micro": 5_000_000}`. Other units keep theirs.
            current_code: Let the agents use the code that is in the plan's folder now. A gateway refuses this.
        """
        self._act(run_id, "resume", by, current_code=current_code, budget=budget or {})

    def decide(
        self, run_id: str, task: str, approve: bool, by: str = "", comment: str = "", *, answer: Any = None
    ) -> None:
        """Approve or deny a run's approval gate, or give the `answer` to an agent's question."""

    def approvals(
        self,
        *,
        all: bool = False,
        failed: bool = False,
        kinds: Sequence[str] = (),
        agent: str = "",
        id: str = "",
        limit: int | None = None,
    ) -> list[ApprovalRow]:
        """List this person's open approvals and questions (docs/guides/approvals.md).

        Args:
            all: Also list the rows that other people have to decide.
            failed: Also list a row for each entry of `failed_messages` and of `stranded_work`.
            kinds: Only rows of these kinds, such as `approval` or `login`. Name `event` to see work that waits for an event.
            agent: Only the rows of this agent.
            id: Only the row with this id, or all rows of the message with this id.
            limit: The maximum number of rows.
        """

    def stranded_work(self, *, kinds: Sequence[str] = (), agent: str = "") -> list[StrandedRow]:
        """List the work that has stopped unfinished and waits for a person, the oldest first (docs/guides/messages.md).

        Args:
            kinds: Only rows of these kinds: `failed_run`, `abandoned` for calls and tells, `dropped` for planned times,
                or `failing_update`.
            agent: Only the rows of this agent or service, named as for `messages`: `shop.order/A17`, `order` or `shop`.
        """
        from ..runtime.stranded import kinds_of

        return cast("list[StrandedRow]", self.approvals(all=True, kinds=kinds_of(kinds), agent=agent))

    def continue_work(self, id: str) -> StrandedEnded:
        """Continue a row of `stranded_work`, without repeating its effects. Raises `UsageError` if it would repeat one.

        A run goes on from its failed tasks. A call goes on as a message, under its idempotency key and for its person. Each
        dropped time runs with its own `ctx.scheduled_at`.
        """

    def dismiss_work(self, id: str) -> StrandedEnded:
        """Give up a row of `stranded_work`. Nothing runs, and nothing is undone."""

    def roll_back_update(self, id: str) -> StrandedEnded:
        """Give a service the plan and code from before a `failing_update` of `stranded_work`. Failed messages are not retried."""

    def forget_service(self, service: str, *, project: str = "", dry_run: bool = False) -> int:
        """Delete the states and the records of effects that an ended service has left, and return the number of states.

        Raises `NotFound` if it has left none, and `UsageError` while it runs. Through a gateway, this needs an admin's key.

        Args:
            service: The name of its plan.
            project: Its project, if that is not your own.
            dry_run: Only count the states.
        """

    def resolve_effect(self, id: str, happened: bool, result: Any = None, *, comment: str = "") -> Resolved:
        """Record whether an effect in doubt `happened`, and with which `result`. Work that waits for the effect continues."""

    def decide_restored(
        self, action: str, ids: Sequence[str] = (), *, all: bool = False, comment: str = ""
    ) -> HoldsEnded:
        """Decide what happens to unfinished work that is on hold after a restore from backup.

        `approvals(kinds=["restored"])` lists that work.

        Args:
            action: `release` resumes the work, `resolve` marks it as done by the original platform, and `cancel` cancels it.
            ids: The work to decide, as ids of `approvals` rows, messages or runs.
            all: Apply the action to all held work, instead of to `ids`.
            comment: A comment, for the audit log.
        """

    def decide_approval(
        self,
        id: str,
        approve: bool = True,
        *,
        comment: str = "",
        answer: Any = None,
        arguments: Json | None = None,
        totals: Sequence[Mapping[str, Any]] | None = None,
    ) -> Decided:
        """Approve or deny a pending approval, or answer a pending question.

        Args:
            id: The `id` of a row of `approvals`.
            arguments: Corrected arguments. The call is approved with these in place of all its original arguments.
            totals: The row's `totals` (running sums that policy rules limit), as the approver saw them. If a sum has since grown,
                the approver is asked again. Without `totals`, this happens only if a sum marked `is_binding` has grown.

        Raises:
            InvalidPayload: The `arguments` are invalid. The approval stays open.
            Denied: This person is not an approver, or a rule denies the `arguments`.
            UserError: Nothing waits under this id, or `answer` is missing or unwanted.
        """
        from ..runtime.guard.transitions import Decision

        return self._decide(
            id, Decision.given(approve, comment=comment, answer=answer, arguments=arguments, totals=totals)
        )

    def _decide(self, id: str, decision: Decision) -> Decided: ...

    def retry_effects(
        self, run_id: str, task: str, *, all: bool = False, fresh: bool = False
    ) -> RetryEffects:
        """Preview a `retry` with these arguments: list the task's past effects that it may repeat. This changes nothing.

        Args:
            task: The task's name in the plan.
            all: Include the finished items of a `for_each`, as `retry` does with `all`.
            fresh: List the effects for a retry with `fresh`, which discards the recorded steps.
        """

    def retry(
        self,
        run_id: str,
        task: str,
        by: str = "",
        *,
        all: bool = False,
        current_code: bool = False,
        fresh: bool = False,
        keep: bool = False,
    ) -> RetryEffects:
        """Run a task again, with all tasks that depend on it.

        Returns the recorded effects that the retry reuses. It repeats them only with `fresh`.

        Args:
            task: The task's name in the plan.
            all: Run every item of a `for_each` again. Without it only unfinished items run, or every item if all have finished.
            current_code: Let the agents use the code that is in the plan's folder now. A gateway refuses this.
            fresh: Discard the recorded steps and repeat the effects, even for work that failed with `steps.diverged`.
            keep: Reuse the task's recorded steps, idempotency keys and approvals, so that it repeats no effect.

        Raises:
            UsageError: The task has not ended, or `keep` is impossible (see `why_not_kept` in `retry_effects`).
        """
        if keep and fresh:
            raise UsageError(
                "a retry cannot both reuse the task's recorded steps and discard them",
                hint="pass `keep` or `fresh`, but not both",
            )
        try:
            effects = self.retry_effects(run_id, task, all=all, fresh=fresh)
        except NotFound:  # An older gateway has no `retry_effects`. An unknown run or task fails below.
            effects = {"effects": [], "total": 0, "why_not_kept": ""}
        keep = keep or is_kept_by_default(effects, fresh)
        if keep and effects["why_not_kept"]:
            hint = f"`aip retry {run_id}/{task} --fresh` starts anew, and repeats the effects"
            for name, other in self.run(run_id)["tasks"].items():
                if name != task and name.endswith(".compensate") and other["state"] == "failed":
                    hint = f"first finish the undoing: `aip retry {run_id}/{name}`"
            raise UsageError(
                f"the retry cannot keep the records of the task's steps and effects: {effects['why_not_kept']}",
                hint=hint,
            )
        self._act(run_id, "retry", by, current_code=current_code, task=task, all=all, fresh=fresh, keep=keep)
        return effects

    def types(self, *, schemas: bool = False) -> list[TypeRow]:
        """List every deployed agent type with the names of its `capabilities`. `schemas` adds each capability's description."""

    def reputations(self) -> list[ReputationRow]:
        """List the reputation and capabilities of each agent in the project."""

    def reputation(self, name: str) -> ReputationView:
        """Return the reputation of an agent type or of an agent outside of runs, with the runs that count against it."""

    def find_agents(self, words: str = "", capability: str = "", limit: int = 10) -> list[FoundAgent]:
        """Find local and external agents with a capability, ranked by `words`, reputation and liveness
        (docs/advanced.md).
        """

    def announce(self, card: Mapping[str, Any]) -> Announced:
        """Register an external agent's signed card. The agent is listed as long as it sends heartbeats. Raises `ProofRefused`."""

    def heartbeat(self, agent: str) -> Announced:
        """Keep an external agent listed. `agent` is its DID. Raises `NotFound` if the agent has to be announced again."""

    def withdraw(self, agent: str) -> None:
        """Remove an external agent from the registry. `agent` is its DID."""

    def outside_card(self, agent: str) -> SignedCard:
        """Return the card of an external agent, as it was announced."""

    def agents(self, run: str | None = None) -> list[AgentView]:
        """List the agents in memory, optionally only those of one run."""

    def agent(self, address: str) -> AgentView:
        """Return the state, cell and mailbox of an agent. Raises `NotFound` if the agent is not in memory."""

    def card(self, address: str) -> SignedCard:
        """Return an agent's signed card, which describes the agent to third parties (docs/advanced.md)."""

    def call(
        self,
        target: str,
        capability: str,
        arguments: Json | None = None,
        *,
        timeout_s: float = 60.0,
        idempotency_key: str = "",
        answers: Mapping[str, Any] | None = None,
        on_question: OnQuestion | None = None,
        result_type: type[R] | UnionType | None = None,
    ) -> R:
        """Call an agent and return its answer. This also raises the errors of `Context.call`.

        Args:
            target: An address `type/key`. A local client also takes `module:Class[/key]`, and deploys it from the current folder.
            timeout_s: Seconds until the deadline, which restarts after each question.
            idempotency_key: The agent's `ctx.idempotency_key`, under which its effects are recorded. Reuse it when you retry.
            answers: Answers to the agent's questions (`ctx.question`), by their ids or names.
            on_question: Gets each open question (`id`, `kind`, `name`, `text`, `schema`). Returns the answer, or None to decline.
            result_type: A type that pydantic validates, such as `list[Invoice]`.

        Raises:
            InputNeeded: The agent asks, and `on_question` is unset. Call again with all `answers` and the same idempotency key.
            ApprovalNeeded: The work waits for a person, and continues as the message `details["message_id"]`. To get the outcome,
                repeat the call with the idempotency key in `details["idempotency_key"]`.
            Sleeping: The work sleeps, and continues as a message. Get its outcome as for `ApprovalNeeded`.
            InvalidPayload: The arguments are invalid, or the answer does not fit `result_type`. See `details["result"]` for it.
        """
        call = CallRequest(
            target, capability, arguments, timeout_s, idempotency_key, answers, on_question, result_type
        )
        call, convert = self._prepared(call)
        while True:
            try:
                return cast("R", convert(self._answer(call)))
            except InputNeeded as needed:
                call = _answered(call, needed)

    def stream(
        self,
        target: str,
        capability: str,
        arguments: Json | None = None,
        *,
        timeout_s: float = 60.0,
        idempotency_key: str = "",
        answers: Mapping[str, Any] | None = None,
        on_question: OnQuestion | None = None,
        result_type: type[R] | UnionType | None = None,
    ) -> Generator[R]:
        """Call an agent like `call`, and yield the parts of its answer as they arrive. Closing the generator cancels the call."""
        call = CallRequest(
            target, capability, arguments, timeout_s, idempotency_key, answers, on_question, result_type
        )
        return self._all_parts(*self._prepared(call))

    def _all_parts(self, call: CallRequest, convert: Callable[[Any], R]) -> Generator[R]:
        # After each question the agent starts over, so the chunks that it had streamed are yielded again.
        while True:
            try:
                with closing(self._parts(call)) as parts:
                    yield from map(convert, parts)
                return
            except InputNeeded as needed:
                call = _answered(call, needed)

    def _prepared(self, call: CallRequest) -> tuple[CallRequest, Callable[[Any], Any]]:
        check_sent(call.arguments)
        check_sent(call.answers)
        convert = converter(call.result_type, f"{call.target}.{call.capability}")
        return replace(call, target=self._address(call.target)), convert

    def _address(self, target: str) -> str: ...

    def _answer(self, call: CallRequest) -> Any: ...

    def _parts(self, call: CallRequest) -> Generator[Any]: ...

    def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str = "",
        *,
        idempotency_key: str = "",
    ) -> str:
        """Send a durable message, and return its id once it is on disk (docs/guides/messages.md).

        Args:
            message: The arguments by name, or a text for the capability's one text parameter.
            capability: By default the agent's only capability, or else `ask`.
            idempotency_key: A repeated send with this key returns the first message's id.

        Raises:
            QueueFull: Too many messages wait. Nothing was accepted.
        """
        return self._send(Sent(target, message, capability, idempotency_key))

    def send_event(self, name: str, data: Any = None, *, idempotency_key: str = "") -> str:
        """Send the event `name` to one agent that waits for it in `ctx.wait_for_event`.

        Returns the event's id once it is on disk.

        The event is kept for seven days, so a wait that begins later still receives it (docs/guides/durable.md).

        Args:
            idempotency_key: A repeated send with this key returns the first event's id, and delivers nothing.
        """
        from ..base.ids import event_queue

        return self._send(Sent(event_queue(name), {"data": data}, "", idempotency_key))

    def in_transaction(self, connection: Any) -> Transaction:
        """Return a sender whose messages start once if the application's transaction commits, and never if it rolls back.

        This needs the platform's state in the same PostgreSQL database (docs/operate/postgres.md). Under
        `aip.testing.application` without a `database`, the messages are sent at once.

        Args:
            connection: A connection of psycopg or Django, or a session or connection of SQLAlchemy.
        """
        from .transactions import Transaction

        if self._sends_at_once:
            return cast(Transaction, self)
        return Transaction(connection, whoami(), self._database_settings)

    @property
    def _database_settings(self) -> DatabaseSettings:
        return DatabaseSettings()

    @property
    def _sends_at_once(self) -> bool:
        return False

    def _send(self, sent: Sent) -> str: ...

    def send_all(self, messages: Iterable[Mapping[str, Any]]) -> list[str | AIPError]:
        """Send a batch of messages, each a map of the arguments of `send`.

        Returns each message's id, or the error that refused it.

        This is many times faster than sending the messages one by one. They are accepted in order.
        """

    def messages(
        self,
        state: str = "",
        *,
        agent: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
        limit: int = 1_000,
        before: str = "",
    ) -> list[MessageRow]:
        """Return a page of messages, newest first. If more follow, the last row has the key `next`.

        Args:
            state: Only messages in this state. An unknown state raises `UsageError`.
            agent: Only messages to or from `SERVICE.AGENT`, `AGENT` or `SERVICE`. A key selects one agent: `shop.order/A17`.
            person: Only messages that this person has sent, or that agents have sent for them.
            since_s: Only messages that last changed at or after this Unix time.
            until_s: Only messages that were accepted up to this time.
            limit: The maximum number of rows. A page has at most 1,000.
            before: The `next` of the previous page's last row.
        """
        wanted = {"state": state, "agent": agent, "person": person, "since_s": since_s, "until_s": until_s}
        # Empty filters are left out, because a platform that still runs an earlier release knows only `state`.
        given = {name: value for name, value in (wanted | {"before": before}).items() if value}
        return self._messages(limit, given)

    def _messages(self, limit: int, filters: Mapping[str, Any]) -> list[MessageRow]: ...

    def message(self, id: str) -> MessageView:
        """Return one message, with its arguments and the agent's answer, question or error."""

    def cancel_message(self, id: str) -> MessageView:
        """Cancel a message and the agent's work on it. Raises `UsageError` if the message has already ended in another way."""

    def retry_message(self, id: str, *, fresh: bool = False) -> MessageView:
        """Resend a message that ended without an answer, as a new message. Its effects are not repeated unless `fresh` is set."""

    def failed_messages(
        self, *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> list[FailureRow]:
        """List the dead letters and the messages that have stalled for ten minutes, grouped by cause and agent.

        Args:
            cause: An error code or its prefix, such as `model`; for stalled messages `outage`, `key`, `budget` or `pause`.
            agent: `SERVICE.AGENT`, or `SERVICE` for all its agents.
            since_s: Only messages that failed at or after this Unix time.
            until_s: Only messages that failed up to this time.
        """

    def retry_messages(
        self, *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> Retried:
        """Retry the dead letters that `failed_messages` selects, and wake the stalled messages.

        Work resumes from its recorded steps.
        """

    def dismiss_messages(
        self, id: str = "", *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> int:
        """Dismiss the dead letters that `failed_messages` selects, or only the message `id`. Returns the number dismissed."""

    def answer_message(self, id: str, answers: Mapping[str, Any]) -> MessageView:
        """Answer the questions of a message's agent, by their ids or names."""

    def take_messages(self, queue: str, count: int = 1, lease_s: float = 60.0) -> list[TakenMessage]:
        """Take messages from a queue. Each is reserved for this consumer until it is settled or its lease expires.

        Args:
            queue: Its address, `queue/NAME`.
            count: The maximum number of messages. One request returns at most 100.
            lease_s: Seconds for which they are reserved, at most 43,200.
        """

    def settle_message(self, id: str, lease: str, error: str = "") -> MessageView:
        """End a lease: mark the message as done or, with an `error`, release it to another consumer. Raises `LeaseEnded`."""

    def subscribe(self, topic: str, to: str, capability: str = "") -> SubscriptionView:
        """Subscribe an agent, a queue or a URL to a topic. This replaces its earlier subscription to that topic."""

    def _subscribed(self, view: SubscriptionView) -> SubscriptionView:
        if "replaces" in view:
            warning = (
                f"{view['to']} no longer gets {view['topic']} in {view['replaces'] or 'its default capability'}, "
                "since an agent has one subscription to a topic; for two, use another key or topic"
            )
            self._warn([warning])
        return view

    def unsubscribe(self, topic: str, to: str) -> None:
        """Remove the subscription of `to`, which has the same form as in `subscribe`."""

    def subscriptions(self, topic: str = "") -> list[SubscriptionView]:
        """List the subscriptions to one topic, or to all topics."""

    def councils(self) -> list[CouncilRow]:
        """List the councils with their members and public keys (docs/advanced.md)."""

    def council(self, name: str) -> CouncilView:
        """Return the voting processes, questions and votes of a council."""

    def council_vote(
        self, name: str, number: int, approve: bool, *, comment: str = "", member: str = "", by: str = ""
    ) -> QuestionRow:
        """Cast a vote on question `number` of the council (group of voters) `name`.

        Return the question once the vote is counted.

        `member` names the voter. A gateway ignores `member`, and votes as the project that owns the caller's API key.
        """

    def council_decision(self, name: str, number: int) -> DecisionView:
        """Return the signed decision of the council (group of voters) `name` on question `number`.

        A council tolerates up to f dishonest members. The decision has f + 1 signatures, so at least one is honest.
        """

    def statement(self, project: str = "", since: float = 0.0, until: float = 0.0) -> Statement:
        """Return a project's balance, and the amounts that it has paid and received each day (docs/advanced.md)."""


class KillSwitch(Protocol):
    """Issues, lowers and revokes kill orders. A target is written as for `aip kill`."""

    def kill(
        self, target: str, reason: str, level: str = "terminate", rate: float = 0.0, *, local: bool = False
    ) -> KillReport:
        """Issue a kill order, which is durable and in force on return. `local` also sends SIGKILL to the target's processes."""

    def lift(self, target: str, reason: str, operator: str) -> OrderView:
        """Revoke a kill order, if one signature is enough. Raises `ResetRefused` if several are needed."""

    def orders(self) -> list[OrderView]:
        """List the kill orders in force."""

    def kill_status(self) -> KillStatus:
        """Return the kill orders in force, the nodes that do not respond, and the effects whose outcome is unknown."""

    def reset_of(
        self, target: str, reason: str, life_s: int = 3_600, level: str | None = None, rate: int = 0
    ) -> ResetView:
        """Return the reset document that operators sign to lower or revoke a kill order.

        Args:
            reason: Why the order is lowered. It is signed and recorded.
            life_s: Seconds for which the document can be submitted, at most 86,400.
            level: The milder level that remains, such as `pause`. None revokes the order.
            rate: Turns per second, if `level` is `throttle`.
        """

    def submit_reset(self, signed: SignedReset) -> OrderView:
        """Lower or revoke a kill order by submitting a signed reset document."""


def forwarded(method: Callable[Concatenate[Any, P], T], part: str) -> Callable[Concatenate[Any, P], T]:
    """Return a method with the signature of `method` that delegates to the same-named method of the attribute `part`."""
    find = attrgetter(f"{part}.{method.__name__}")
    return wraps(method)(lambda self, /, *args, **named: find(self)(*args, **named))


def _answered(call: CallRequest, needed: InputNeeded) -> CallRequest:
    ask, questions = questions_for(call, needed)
    return call.repeated(needed, {question.id: ask(question) for question in questions})


def questions_for(call: CallRequest, needed: InputNeeded) -> tuple[OnQuestion, Iterable[Question]]:
    """Return the `on_question` callback of `call`, and the open questions that the error `needed` carries.

    Re-raises `needed` if there is no callback, or no question.
    """
    from ..runtime.guard.question import questions_in  # Imported here because few agents ask questions.

    questions = questions_in(needed)
    if call.on_question is None or not questions:
        raise needed
    return call.on_question, questions


def whoami() -> str:
    """Return the current person as `user:NAME`, where NAME is the operating system's account name."""
    from ..base.system import user_name

    return f"user:{user_name()}"


def effect_lines(made: RetryEffects) -> list[str]:
    """Format up to `EFFECT_LINES_MAX` of a retry's effects as one line each, followed by a line that counts the rest."""
    lines = [
        f"  {effect['task']}: {effect['effect']} ({effect['state']}), key {effect['key']}"
        for effect in made["effects"][:EFFECT_LINES_MAX]
    ]
    return lines + [f"  and {made['total'] - len(lines):,} more"] * (made["total"] > len(lines))


def is_kept_by_default(made: RetryEffects, fresh: bool) -> bool:
    """Return whether a retry reuses the task's recorded steps even without the option `keep`.

    `made` is the result of `retry_effects`. The answer is always False with `fresh`. It is also False if the steps cannot be
    reused and there are no effects to repeat. The task can then safely start over.
    """
    return not fresh and bool(made["total"] or not made["why_not_kept"])
