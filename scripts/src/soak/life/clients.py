"""The clients of the service `shop`, and the check of their answers against what the operator has done.

A client repeats a request under one key while its error is retryable, and never after it was acknowledged. It resolves a
payment in doubt by a look at the ledger.

    an answer    comes from a version that served at some moment between the request and the answer
    a refusal    has one of the codes in `REFUSALS`, and the service was cancelled at some such moment
    a call       counts on from the previous call of the same run, through updates and restarts
    a payment    is in the ledger once if its message is done, never if it was refused at once, and otherwise once at most
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar

import httpx2
from acceptance.user import Failed

from aip.client.interface import Place
from aip.client.remote import GatewayUnreachable, RemotePlatform
from aip.errors import AgentFailed, AIPError, NotFound, Unavailable
from aip.results.messages import MessageView
from aip.runtime.transcripts.lifetime import ServiceEnded

from ..load import MESSAGE_ENDS, Abandoned, until
from ..payables import WEBHOOK_S, signed_webhook

T = TypeVar("T")

TILL, HOOK = "shop.till", "/hooks/shop/invoices"
# The pause between two requests of a client at the rate 1. Calls are most of the work, so a faulty version is rolled back.
PAUSE_S = {"call": 0.2, "message": 0.5, "webhook": 0.5, "turn": 0.5}
LOOK_EVERY_S = 0.2
RETENTION_S = 5.0
COLLECTED_S = 1.0  # The operation `collect` removes what has been idle for this long.
REFUSALS = frozenset({NotFound.code, Unavailable.code, ServiceEnded.code})
EXPIRED = "expired"  # The outcome of a turn whose conversation was removed before its client came back.


class WorkFailed(Exception):
    """A call or an acknowledged message has ended without an answer. The arguments are its error's code and text."""


@dataclass(slots=True)
class Phase:
    """A version of the service, from the beginning of the operation that brings it to the end of the one that replaces it."""

    version: int | None  # None while the service is cancelled.
    from_s: float
    until_s: float = math.inf
    is_faulty: bool = False


@dataclass(frozen=True, slots=True)
class Reply:
    key: str
    sent_s: float
    ended_s: float
    outcome: int | str  # The version that has answered, or the code of the error.
    text: str = ""


def wrong_replies(replies: Iterable[Reply], phases: Sequence[Phase]) -> Iterator[str]:
    for reply in replies:
        met = [phase for phase in phases if phase.from_s <= reply.ended_s and reply.sent_s <= phase.until_s]
        right: set[int | str] = {phase.version for phase in met if phase.version is not None}
        if any(phase.version is None for phase in met):
            right |= REFUSALS
        if any(phase.is_faulty for phase in met) and reply.key.startswith("call"):
            right.add(AgentFailed.code)
        if reply.ended_s - reply.sent_s > COLLECTED_S:
            right.add(EXPIRED)
        if reply.outcome not in right:
            yield f"{reply.key} got {reply.outcome}, not one of {sorted(map(str, right))} {reply.text}".strip()


@dataclass
class Clients:
    place: Place
    ledger: Path
    rate: float
    replies: list[Reply] = field(default_factory=list)
    effects: dict[str, str] = field(
        default_factory=dict
    )  # By key: "written", or "in doubt" for work that has failed.
    repeats: Counter[str] = field(default_factory=Counter)  # By the code of the error.
    wrong: list[str] = field(default_factory=list)
    _counts: Counter[str] = field(default_factory=Counter)  # The answered calls, by run.
    _numbers: Iterator[int] = field(default_factory=itertools.count)
    _abandoned: threading.Event = field(default_factory=threading.Event)

    @contextmanager
    def working(self) -> Iterator[None]:
        """Send requests during the block. At its end each client finishes its request, and the connections close."""
        stopped = threading.Event()
        with (
            RemotePlatform(self.place) as self._platform,
            httpx2.Client(base_url=self.place.url, timeout=WEBHOOK_S, trust_env=False) as self._hooks,
        ):
            work = {
                "call": self._call,
                "message": self._message,
                "webhook": self._webhook,
                "turn": self._turn,
            }
            threads = [threading.Thread(target=self._keep, args=(*one, stopped)) for one in work.items()]
            for thread in threads:
                thread.start()
            try:
                yield
            except BaseException:
                self._abandoned.set()
                raise
            finally:
                stopped.set()
                for thread in threads:
                    thread.join()

    def payments(self) -> list[str]:
        return self.ledger.read_text(encoding="utf-8").split()

    def has_each_ended(self, since_s: float) -> bool:
        """Return whether each client has sent a request since then, and has its outcome."""
        kinds = {reply.key.partition("-")[0] for reply in self.replies if reply.sent_s > since_s}
        return kinds == PAUSE_S.keys()

    def _keep(self, kind: str, work: Callable[[str], int | str], stopped: threading.Event) -> None:
        while not stopped.wait(PAUSE_S[kind] / self.rate):
            key, sent_s, text = f"{kind}-{next(self._numbers)}", time.monotonic(), ""
            try:
                outcome = work(key)
            except AIPError as error:
                outcome, text = error.code, error.message
            except WorkFailed as failed:
                outcome, text = failed.args
            except Abandoned:
                return
            except Exception as error:  # noqa: BLE001 - a client that ended unseen would pass
                self.wrong.append(f"{key}: {type(error).__name__}: {error}"[:2_000])
                return
            self.replies.append(Reply(key, sent_s, time.monotonic(), outcome, text))

    def _until(self, request: Callable[[], T], is_final: Callable[[T], bool] = lambda _: True) -> T:
        return until(request, self.repeats, is_final, LOOK_EVERY_S, self._abandoned)

    def _call(self, key: str) -> int:
        def attempt() -> Any:
            try:
                return self._platform.call(f"{TILL}/counter", "count", {"key": key})
            except AgentFailed as error:  # It is retryable, but only a faulty version may raise it.
                raise WorkFailed(error.code, error.message) from None

        answer = self._until(attempt)
        run = answer["run"]
        self._counts[run] += 1
        if answer["count"] != self._counts[run]:
            raise Failed(f"{run} has counted {answer['count']} calls, not {self._counts[run]}")
        return int(answer["version"])

    def _message(self, key: str) -> int:
        send = partial(self._platform.send, f"{TILL}/payer", {"key": key}, "pay", idempotency_key=key)
        return self._payment(key, send)

    def _webhook(self, key: str) -> int:
        def post() -> str:
            try:
                answer = self._hooks.post(HOOK, **signed_webhook(key, {}))
            except httpx2.TransportError as error:
                raise GatewayUnreachable(repr(error)) from error
            if answer.status_code == HTTPStatus.NOT_FOUND:
                raise NotFound(answer.text[:500])
            if answer.is_server_error:
                raise GatewayUnreachable(f"status {answer.status_code}: {answer.text[:500]}")
            return str(answer.raise_for_status().json()["message"])

        return self._payment(key, post)

    def _payment(self, key: str, send: Callable[[], str]) -> int:
        def attempt() -> str:
            try:
                return send()
            except AIPError as error:
                if error.retryable:  # The platform may have accepted the message all the same.
                    self.effects[key] = "in doubt"
                raise

        message = self._until(attempt)
        self.effects[key] = "in doubt"
        version = self._answer(message, key)
        self.effects[key] = "written"
        return int(version)

    def _turn(self, key: str) -> int | str:
        turn = self._until(lambda: self._platform.chat.send(key, agent=TILL, key=key))
        try:
            prompt, version = self._answer(turn["turn"], key).split()
        except NotFound:
            return EXPIRED
        if prompt != key:
            raise Failed(f"the answer is that of {prompt}")
        return int(version)

    def _answer(self, message: str, key: str) -> Any:
        """Wait for the end of a message. Return its answer, or raise its error."""

        def look() -> MessageView:
            if (view := self._platform.message(message))["state"] == "held":
                for row in self._platform.approvals():
                    if row["kind"] == "doubt" and row["id"].startswith(message):
                        with suppress(AIPError):  # An open doubt is in the next list again.
                            self._platform.resolve_effect(
                                row["id"].rpartition("/")[2], key in self.payments()
                            )
            return view

        ended = self._until(look, lambda view: view["state"] in MESSAGE_ENDS)
        if error := ended["error"]:
            raise WorkFailed(error["code"], f"{message} is {ended['state']}: {error['message']}")
        return ended["answer"]
