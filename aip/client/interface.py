"""The interface of a platform, whether it runs on this machine or behind a gateway.

    interface       for                  implemented by
    RunReader       records of runs      the others
    TaskReader      their tasks too      `local_runs.StoredRuns`, which reads files, and every platform
    TranscriptSource  transcripts       the same, and `aip.runtime.transcript_reader`
    RunWatcher      runs at work         every platform, and `aip submit --address` for the run of a Ray job
    PlatformAPI     a running platform   `local.Platform`, `remote.RemotePlatform`
    KillSwitch      kill orders          `aip.actors.kill.service.KillService`, which works on files, and `remote.RemotePlatform`

The command line and the gateway are written against these interfaces.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Self

import msgspec

from ..errors import AIPError, InputNeeded

if TYPE_CHECKING:
    import ssl

    from ..governance.kill.reset import SignedReset
    from ..results.agents import AgentView
    from ..results.approvals import ApprovalRow, Decided, Resolved
    from ..results.bank import Statement
    from ..results.identity import CouncilRow, SignedCard
    from ..results.kill import KillReport, KillStatus, OrderView, ResetView
    from ..results.messages import MessageRow, MessageView, SubscriptionView, TakenMessage
    from ..results.platform import CouncilView, DecisionView, QuestionRow
    from ..results.registry import Announced, FoundAgent, ReputationRow, ReputationView, TypeRow
    from ..results.runs import LogLine, RunEvent, RunRow, RunView, TaskDetail
    from ..results.status import Status
    from ..results.transcripts import TranscriptPage, TranscriptView
    from ..runtime.question import Question
    from .chat import ChatAPI

Json = dict[str, Any]
OnQuestion = Callable[["Question"], Any]


class Place(msgspec.Struct, frozen=True):
    """The address of a gateway, and the credentials to present to it. Files are PEM; `ca` verifies its certificate."""

    url: str
    key: str
    project: str = ""  # For a person with a token who is a member of several projects.
    ca: str = ""
    certificate: str = ""
    certificate_key: str = ""

    def trust(self) -> ssl.SSLContext:
        import ssl

        context = ssl.create_default_context(cafile=self.ca or None)
        if self.certificate:
            context.load_cert_chain(self.certificate, self.certificate_key or None)
        return context


class Sent(msgspec.Struct, frozen=True, gc=False):
    """The arguments of `PlatformAPI.send`."""

    target: str
    message: str | Mapping[str, Any]
    capability: str = ""
    idempotency_key: str = ""


class RunReader(Protocol):
    """Reads runs. A run that does not exist raises `NotFound`."""

    def run(self, run_id: str) -> RunView:
        """The whole view of a run: its state, tasks, open gates and spending."""

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[RunEvent]:
        """The events of a run's journal after index `after`; with `follow` until the run ends."""

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[LogLine]:
        """Log lines of a run's agents, or of one task."""

    def files(self, run_id: str) -> Mapping[str, str]:
        """The files that tasks have answered so far: text by name."""


class TaskReader(RunReader, Protocol):
    """Lists runs, and reads their tasks in detail."""

    def runs(self) -> list[RunRow]:
        """A short view of each run, newest first."""

    def task(self, run_id: str, task: str, unit: int | None = None) -> TaskDetail:
        """Attempts, the source of the error, and input and output of one unit, by default of the first that failed."""


class TranscriptSource(Protocol):
    """Reads the transcripts of durable work (docs/guides/transcripts.md)."""

    def transcripts(
        self, *, run: str = "", task: str = "", agent: str = "", limit: int = 50, before: str = ""
    ) -> TranscriptPage:
        """A page of summaries in `transcripts`, the latest first. Its `next` is the `before` of the following page, or None."""

    def transcript(self, id: str, *, whole: bool = False) -> TranscriptView:
        """Attempts and steps of a piece of work. A request to a model has only what is new, unless it is `whole`."""


class RunWatcher(RunReader, Protocol):
    """Follows runs that are at work, and cancels them."""

    def watch(self, run_id: str) -> Iterator[RunView]:
        """A new view whenever something changed; ends with the run, or when it waits for a person."""

    def cancel(self, run_id: str, reason: str = "", by: str = "") -> None: ...


class PlatformAPI(RunWatcher, TaskReader, Protocol):
    """A running platform.

    `by` names the person who acts. A gateway ignores it: there, the person is the owner of the key.
    """

    @property
    def chat(self) -> ChatAPI:
        """This person's conversations with agents (docs/guides/chat.md)."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None: ...

    def answers(self) -> bool:
        """Whether the platform responds."""

    def status(self) -> Status: ...

    def submit(
        self,
        plan_path: Path | str,
        inputs: Json,
        *,
        idempotency_key: str = "",
        by: str = "",
        rank_by: str = "measured",
        update: bool = False,
    ) -> str:
        """Check a plan, ship its code and start it; the run's id. Raises `PlanInvalid`, `UsageError`, `KeyReused`.

        With `update` a service that is already running continues with this plan and code, and keeps its state.
        """

    def pause(self, run_id: str, by: str = "") -> None:
        """Start no new work; attempts that are running finish."""

    def resume(
        self,
        run_id: str,
        budget: dict[str, int] | None = None,
        by: str = "",
        *,
        current_code: bool = False,
    ) -> None:
        """Continue a paused run, with new budget limits if any are given.

        With `current_code` its agents use the code that is in the plan's folder now.
        """

    def decide(
        self, run_id: str, task: str, approve: bool, by: str = "", comment: str = "", *, answer: Any = None
    ) -> None:
        """Decide a gate, or give the `answer` to a question of an agent."""

    def approvals(self, *, all: bool = False) -> list[ApprovalRow]:
        """This person's open approvals and questions, and with `all` those of others (docs/guides/approvals.md)."""

    def resolve_effect(self, id: str, happened: bool, result: Any = None, *, comment: str = "") -> Resolved:
        """Say of an effect in doubt that it `happened`, with this `result`, or did not. Work that waits for it goes on."""

    def decide_approval(
        self, id: str, approve: bool = True, *, comment: str = "", answer: Any = None
    ) -> Decided:
        """Approve or deny what waits under an id of `approvals`, or give the `answer` to its question."""

    def retry(
        self,
        run_id: str,
        task: str,
        by: str = "",
        *,
        all: bool = False,
        current_code: bool = False,
        fresh: bool = False,
    ) -> None:
        """Run a task again, and all tasks that depend on it; `current_code` as in `resume`.

        Work that has failed with `steps.diverged` continues under its keys, unless it is to start `fresh`.

        In a `for_each` task, only unfinished items run again. With `all`, or if all have finished, every item does.
        """

    def types(self, *, schemas: bool = False) -> list[TypeRow]:
        """Every deployed agent type, with the names of its `capabilities`. `schemas` adds their descriptions, by name."""

    def reputations(self) -> list[ReputationRow]:
        """The reputation of each agent of the project, with its capabilities."""

    def reputation(self, name: str) -> ReputationView:
        """The reputation of a type of agents or of a standing agent, with the runs that count against it."""

    def find_agents(self, words: str = "", capability: str = "", limit: int = 10) -> list[FoundAgent]:
        """Own and external agents with this capability, ranked by words, reputation and liveness (docs/advanced/acp-anp.md)."""

    def announce(self, card: Mapping[str, Any]) -> Announced:
        """Enter the signed card of an external agent, which is found as long as its heartbeats come. Raises `ProofRefused`."""

    def heartbeat(self, agent: str) -> Announced:
        """Keep an external agent alive. `agent` is its DID. Raises `NotFound` for one that has to be announced again."""

    def withdraw(self, agent: str) -> None: ...

    def outside_card(self, agent: str) -> SignedCard:
        """The card of an external agent, as it was announced."""

    def agents(self, run: str | None = None) -> list[AgentView]:
        """The agents in memory, or those of one run."""

    def agent(self, address: str) -> AgentView: ...

    def card(self, address: str) -> SignedCard:
        """The signed card of an agent: what third parties may know of it (docs/advanced/identity.md)."""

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
    ) -> Any:
        """Call an agent, and return its answer. `on_question` answers its questions; without it they raise `InputNeeded`."""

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
    ) -> Generator[Any, None, None]:
        """The parts of an agent's answer as they come, otherwise as `call`. Closing the generator cancels the call."""

    def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str = "",
        *,
        idempotency_key: str = "",
    ) -> str:
        """Send a durable message to an agent, and return its id once it is on disk. Raises `QueueFull`."""

    def send_all(self, messages: Iterable[Mapping[str, Any]]) -> list[str | AIPError]:
        """Send messages together, each a map with the arguments of `send`: their ids, or the errors that refuse them.

        That is many times faster than one after the other. They are accepted in their order.
        """

    def messages(self, state: str = "") -> list[MessageRow]:
        """The newest messages first, or those in one state."""

    def message(self, id: str) -> MessageView:
        """One message, with its arguments and the agent's answer, question or error."""

    def cancel_message(self, id: str) -> MessageView: ...

    def retry_message(self, id: str, *, fresh: bool = False) -> MessageView:
        """Resend a message that ended without an answer, as a new message."""

    def answer_message(self, id: str, answers: Mapping[str, Any]) -> MessageView:
        """Answer the questions of a message's agent, by their ids or names."""

    def take_messages(self, queue: str, count: int = 1, lease_s: float = 60.0) -> list[TakenMessage]:
        """Take messages from a queue. Each is reserved for this consumer until it is settled or its lease expires."""

    def settle_message(self, id: str, lease: str, error: str = "") -> MessageView:
        """End a lease: the message is done, or with an `error` waits for another consumer."""

    def subscribe(self, topic: str, to: str, capability: str = "") -> SubscriptionView:
        """Subscribe an agent, a queue or a URL to a topic."""

    def unsubscribe(self, topic: str, to: str) -> None: ...

    def subscriptions(self, topic: str = "") -> list[SubscriptionView]:
        """The subscribers of one topic, or of all."""

    def councils(self) -> list[CouncilRow]:
        """Councils with their members and public keys (docs/advanced/councils.md)."""

    def council(self, name: str) -> CouncilView:
        """The replicas, questions and votes of a council."""

    def council_vote(
        self, name: str, number: int, approve: bool, *, comment: str = "", member: str = "", by: str = ""
    ) -> QuestionRow:
        """Give a member's vote, and return the question once it is counted. At a gateway the member is the key's project."""

    def council_decision(self, name: str, number: int) -> DecisionView:
        """The decision of a question, with the signatures of f + 1 replicas or more."""

    def statement(self, project: str = "", since: float = 0.0, until: float = 0.0) -> Statement:
        """The balance of a project, and what it has paid and received, by day (docs/advanced/economy.md)."""


class KillSwitch(Protocol):
    """Issues, lowers and revokes kill orders. A target is written as for `aip kill`."""

    def kill(
        self, target: str, reason: str, level: str = "terminate", rate: float = 0.0, *, local: bool = False
    ) -> KillReport:
        """Issue a kill order, which is durable and in force on return. `local` also ends processes of the target with SIGKILL."""

    def lift(self, target: str, reason: str, operator: str) -> OrderView:
        """Revoke a kill order, if one signature is enough. Raises `ResetRefused` if several are needed."""

    def orders(self) -> list[OrderView]:
        """The orders in force."""

    def kill_status(self) -> KillStatus:
        """Orders in force, nodes that do not answer, and effects whose outcome is unknown."""

    def reset_of(
        self, target: str, reason: str, life_s: int = ..., level: str | None = None, rate: int = 0
    ) -> ResetView:
        """The document that lowers an order, for operators to sign."""

    def submit_reset(self, signed: SignedReset) -> OrderView:
        """Lower an order by a signed document."""


def answering(
    call: Callable[[str, Mapping[str, Any]], Any],
    on_question: OnQuestion | None,
    key: str,
    answers: Mapping[str, Any] | None,
) -> Any:
    """Make a call with this idempotency key and these answers, and repeat it with those to the agent's questions."""
    given = dict(answers or {})
    while True:
        try:
            return call(key, given)
        except InputNeeded as needed:
            given |= _answers_to(needed, on_question)
            key = needed.details["idempotency_key"]


def answering_parts(
    stream: Callable[[str, Mapping[str, Any]], Iterator[Any]],
    on_question: OnQuestion | None,
    key: str,
    answers: Mapping[str, Any] | None,
) -> Generator[Any, None, None]:
    """As `answering`, for a stream. After a question the agent begins again, and so do its parts."""
    given = dict(answers or {})
    while True:
        try:
            yield from stream(key, given)
            return
        except InputNeeded as needed:
            given |= _answers_to(needed, on_question)
            key = needed.details["idempotency_key"]


def _answers_to(needed: InputNeeded, on_question: OnQuestion | None) -> dict[str, Any]:
    """The answers by the questions' ids. Raises `needed` if they cannot be asked."""
    from ..runtime.question import questions_in  # Few agents ask.

    questions = questions_in(needed)
    if on_question is None or not questions:
        raise needed
    return {one.id: on_question(one) for one in questions}
