"""The methods of a platform's client that differ by transport: streams, calls to agents, and uploads of code."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Self, cast

from ...errors import AIPError, InputNeeded, UsageError
from ...storage.settings import DatabaseSettings
from ..interface import CallRequest, Json, OnQuestion, RunStreams, questions_for, whoami
from ..typed_results import check_sent, converter, outputs_of
from . import Operations

if TYPE_CHECKING:
    from types import UnionType

    from ...results.registry import Announced
    from ...results.runs import RunView
    from ..chat import ChatAPI
    from ..interface import R
    from ..transactions import Transaction
    from ..users import NamedUser, UserClient, UserId, UserRole

type PlanSource = Path | Mapping[str, Any]


class Transport(RunStreams, Protocol):
    """The methods that `Platform` and `RemotePlatform` each implement."""

    def watch(self, run_id: str) -> Iterator[RunView]:
        """Yield the run's view after each change, until the run ends, waits for a person, pauses, or starts serving calls."""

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
        from ..users import NamedUser, UserClient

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

    def submit(
        self,
        plan_path: Path | str | Mapping[str, Any],
        inputs: Json,
        *,
        idempotency_key: str = "",
        by: str = "",
        rank_by: str = "measured",
        update: bool = False,
        force: bool = False,
        finish_old: bool = False,
    ) -> str:
        """Check a plan, ship its code and start it. Returns the run's id.

        Warnings, for example about a `data:` folder that is not replicated, go to the logger `aip.submit`.

        Args:
            plan_path: The path of a plan file, or the same content as a mapping, where `agents` may hold the classes themselves.
            inputs: Values for the plan's `inputs`, by name. A table is a list of rows, or the path of its file.
            idempotency_key: A repeated submission with this key returns the first run.
            by: The person for whom a workflow works; by default the operating system's user. A gateway uses the API key's owner.
            rank_by: Tasks on the longest path start first. `measured` sums a path's earlier durations; `hops` counts its tasks.
            update: Update a running service to this plan and code. The service keeps its state.
            force: Go on although stored work, states, keys or sums do not fit this code.
            finish_old: In an update on Ray, let begun messages that do not fit this code finish on the code that runs now.

        Raises:
            PlanInvalid: The plan has mistakes, which `details["problems"]` lists.
            UsageError: The inputs do not fit the plan.
            StepsDiverged: The new code does not fit what is stored, or the check cannot tell.
            KeyReused: The idempotency key belongs to a different submission.
        """
        from ...runtime.guard.conversations import check_outside_temporary_chat

        check_outside_temporary_chat()
        check_sent(inputs)
        if finish_old and not update:
            raise UsageError("`finish_old` is an option of an update", hint="pass update=True too")
        if not isinstance(plan_path, str | PathLike | Mapping):
            raise UsageError(f"submit takes a plan, not {plan_path!r:.80}", hint="pass its path, or a map")
        plan = plan_path if isinstance(plan_path, Mapping) else Path(plan_path)
        return self._submit(plan, inputs, idempotency_key, by, rank_by, update, force, finish_old)

    def _submit(
        self,
        plan_path: PlanSource,
        inputs: Json,
        key: str,
        by: str,
        rank_by: str,
        update: bool,
        force: bool,
        finish_old: bool,
    ) -> str: ...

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
        options = {"since_s": since_s, "agent": agent, "rating": rating, "limit": limit, "noise": noise}
        options |= {
            "budget": dict(budget or {}),
            "rules_only": rules_only,
            "allow_side_effects": allow_side_effects,
        }
        return self._rehearse(Path(plan_path), inputs, options)

    def _rehearse(self, plan_path: Path, inputs: Json | None, options: Json) -> str: ...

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

    def announce(self, card: Mapping[str, Any]) -> Announced:
        """Register an external agent's signed card. The agent is listed as long as it sends heartbeats. Raises `ProofRefused`."""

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

    def in_transaction(self, connection: Any) -> Transaction:
        """Return a sender whose messages start once if the application's transaction commits, and never if it rolls back.

        This needs the platform's state in the same PostgreSQL database (docs/operate/postgres.md). Under
        `aip.testing.application` without a `database`, the messages are sent at once.

        Args:
            connection: A connection of psycopg or Django, or a session or connection of SQLAlchemy.
        """
        from ..transactions import Transaction

        if self._sends_at_once:
            return cast(Transaction, self)
        return Transaction(connection, whoami(), self._database_settings)

    @property
    def _database_settings(self) -> DatabaseSettings:
        return DatabaseSettings()

    @property
    def _sends_at_once(self) -> bool:
        return False

    def send_all(self, messages: Iterable[Mapping[str, Any]]) -> list[str | AIPError]:
        """Send a batch of messages, each a map of the arguments of `send`.

        Returns each message's id, or the error that refused it.

        This is many times faster than sending the messages one by one. They are accepted in order.
        """


class PlatformAPI(Operations, Transport):
    """A running platform.

    Many methods take `by`, the name of the acting person. A gateway ignores `by`, and uses the owner of the caller's API key.
    """


def _answered(call: CallRequest, needed: InputNeeded) -> CallRequest:
    ask, questions = questions_for(call, needed)
    return call.repeated(needed, {question.id: ask(question) for question in questions})
