"""The values that all clients of a platform share, and the interfaces of those that only read runs.

    interface         purpose               implemented by
    RunReader         reads runs            every `TaskReader` and `RunWatcher`
    TaskReader        reads runs and tasks  `local_runs.StoredRuns`, which reads files, and every platform
    TranscriptSource  reads transcripts     `StoredRuns`, every platform, and `aip.orchestration.stored_runs.transcript_reader`
    RunWatcher        follows active runs   every platform, and `aip.cli.submit.JobPlatform`, which reads a Ray job's output

The package `api` declares and describes a platform's methods.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import wraps
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar

import msgspec

from ..errors import InputNeeded
from ..runtime.new_message import checked_priority
from .typed_results import check_sent

if TYPE_CHECKING:
    import ssl

    import typing_extensions

    from ..results.runs import ItemPage, LogLine, RetryEffects, RunEvent, RunRow, RunView, TaskDetail
    from ..results.transcripts import TranscriptPage, TranscriptView
    from ..runtime.guard.question import Question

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
    priority: str = ""

    def __post_init__(self) -> None:
        check_sent(self.message)
        checked_priority(self.priority)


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


class RunStreams(Protocol):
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


class RunReader(RunStreams, Protocol):
    """Reads runs. A run that does not exist raises `NotFound`."""

    def run(self, run_id: str) -> RunView: ...

    def files(self, run_id: str) -> dict[str, str]: ...


class TaskReader(RunReader, Protocol):
    """Lists runs, and reads their tasks in detail."""

    def runs(self) -> list[RunRow]: ...

    def task(self, run_id: str, task: str, unit: int | None = None) -> TaskDetail: ...

    def items(
        self,
        run_id: str,
        task: str = "",
        *,
        state: str = "",
        cause: str = "",
        search: str = "",
        start: int = 0,
        limit: int = 100,
    ) -> ItemPage: ...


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
    ) -> TranscriptPage: ...

    def transcript(self, id: str, *, whole: bool = False) -> TranscriptView: ...


class RunWatcher(RunReader, Protocol):
    """Follows active runs, and cancels them."""

    def watch(self, run_id: str) -> Iterator[RunView]: ...

    def cancel(self, run_id: str, reason: str = "", by: str = "") -> None: ...


def warn(*warnings: str) -> None:
    import logging

    for warning in warnings:
        logging.getLogger("aip.submit").warning("%s", warning)


def forwarded(method: Callable[Concatenate[Any, P], T], part: str) -> Callable[Concatenate[Any, P], T]:
    """Return a method with the signature of `method` that delegates to the same-named method of the attribute `part`."""
    find = attrgetter(f"{part}.{method.__name__}")
    return wraps(method)(lambda self, /, *args, **named: find(self)(*args, **named))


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
