"""The client of a platform behind a gateway, over HTTP.

    with RemotePlatform(Place("https://agents.example.com", key)) as platform:
        run = platform.submit(Path("plan.yaml"), {"name": "Ada"})

An error that the platform raised is raised here as the same class, with the same code, hint and details. A request that gets no
response raises `GatewayUnreachable`. Requests that are safe to repeat (reads, and submissions, which have an idempotency key)
are retried first. A run's stream resumes where it broke off.
"""

# Methods return the gateway's decoded responses without checking them against the declared return types.
# mypy: warn-return-any=False

from __future__ import annotations

import secrets
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Self
from urllib.parse import quote

import httpx2
import msgspec

from ..base.ids import url_path
from ..base.system.tls import trusting
from ..compute.bundle import packed
from ..errors import (
    AIPError,
    ErrorRecord,
    NotFound,
    PlatformUnavailable,
    Unavailable,
    Undelivered,
    from_record,
)
from ..file import File, links_in
from ..governance.kill.reset import LIFE_DEFAULT_S, SignedReset
from ..runtime import codec
from ..runtime.batcher import REQUESTS_MAX
from ..runtime.new_message import MADE_UP
from . import retrying_http
from .chat import ChatAPI
from .deployment.build import read_plan
from .deployment.copy_warnings import warn_of_upload
from .http_values import EVENT, JSON, MSGPACK, encode_body
from .interface import CallRequest, Json, Place, PlatformAPI, Sent
from .lifetime import GRACE_S, HEARTBEAT_S, remaining_s, timed_out
from .remote_chat import RemoteChat
from .typed_results import check_sent

if TYPE_CHECKING:
    from ..results.agents import AgentView
    from ..results.approvals import ApprovalRow, Decided, HoldsEnded, Resolved, StrandedEnded, WaitPage
    from ..results.bank import Statement
    from ..results.identity import CouncilRow, IssuedKey, SignedCard
    from ..results.kill import KillReport, KillStatus, OrderView, ResetView
    from ..results.messages import (
        FailureRow,
        MessageRow,
        MessageView,
        Retried,
        SubscriptionView,
        TakenMessage,
    )
    from ..results.platform import CouncilView, DecisionView, QuestionRow, ScheduleView
    from ..results.registry import Announced, FoundAgent, ReputationRow, ReputationView, TypeRow
    from ..results.rehearsals import RehearsalCase
    from ..results.runs import LogLine, RetryEffects, RunEvent, RunRow, RunView, TaskDetail
    from ..results.status import About, ProjectStatus
    from ..results.transcripts import TranscriptPage, TranscriptView
    from ..runtime.guard.transitions import Decision
    from .users import NamedUser

CONNECT_S = 10.0
ANSWER_S = 150.0  # Long enough for the gateway to import a submitted plan's code in a sandbox.
SUBMIT = httpx2.Timeout(1_800.0, connect=CONNECT_S)  # A submission may install dependencies on several nodes.
SILENCE_S = 45.0  # The read timeout of a stream, which sends a heartbeat every 15 s.
AGAIN_S = 20.0
PAUSE_S = 0.5
EVENTS = "text/event-stream"
CUT_OFF = "it has closed the stream before its end"
# The size limit of one event in a streamed answer: up to 8 MiB of data, where JSON may escape one byte as six.
PART_BYTES_MAX = 64 * 2**20
# The size of one batch of messages. A gateway accepts 8 MiB unless its owner sets another limit.
PORTION_BYTES = 2**20


class GatewayUnreachable(Undelivered):
    """The gateway did not answer, or something else answered at its address."""

    code = "platform.unreachable"
    retryable = True
    default_hint = "see `aip context list`, or work on this machine with `--context local`"


class Outage:
    """Tracks how long a stream has been disconnected, to decide when to give up: after `limit_s`, by default `AGAIN_S`."""

    def __init__(self, limit_s: float | None) -> None:
        self._limit_s = limit_s
        self._began_s: float | None = None

    def end(self) -> None:
        self._began_s = None

    def is_too_long(self, error: Exception) -> bool:
        self._began_s = self._began_s or time.monotonic()
        lasted_s = time.monotonic() - self._began_s
        if self._limit_s is None:
            return lasted_s > AGAIN_S
        return lasted_s > self._limit_s or isinstance(error, httpx2.TimeoutException)


class RemotePlatform(PlatformAPI):
    """A client of a platform behind a gateway. Methods that work only on the platform's own machine raise `Unavailable`."""

    def __init__(
        self, place: Place, transport: httpx2.BaseTransport | None = None, *, as_json: bool = False
    ) -> None:
        """If `as_json` is set, ask the gateway for JSON instead of MessagePack. Results then contain only JSON types."""
        headers = {"Authorization": f"Bearer {place.key}"} if place.key else {}
        if place.project:
            headers["AIP-Project"] = place.project
        self.place = place
        self._channels = f"{place.url.rstrip('/')}/acp/messages"
        self._options: Json = {
            "base_url": f"{place.url.rstrip('/')}/v1",
            "headers": {**headers, "Accept": JSON if as_json else f"{MSGPACK}, {JSON}"},
            "timeout": httpx2.Timeout(ANSWER_S, connect=CONNECT_S),
            "verify": place.trust() if place.url.startswith("https:") else trusting(),
        }
        self._pools = retrying_http.Pools(self._options, transport)
        self._user_headers: dict[str, bytes] = {}

    @property
    def _http(self) -> retrying_http.Client:
        return self._pools.blocking()

    def close(self) -> None:
        self._pools.close()

    def _requests_of(self, user: NamedUser) -> Self:
        named = copy(self)
        headers = {"AIP-User": user.name, "AIP-Role": user.role, "AIP-App": user.app}
        named._user_headers = {name: value.encode() for name, value in headers.items()}
        return named

    # Requests -------------------------------------------------------------------------------------------------------

    def _request(self, method: str, path: str, *, again: bool | None = None, **sent: Any) -> Any:
        """Send a request and return the decoded response. `again` allows retries; by default only a GET is retried."""
        sent = _with_body(**sent) if "body" in sent else sent
        sent["headers"] = {**sent.get("headers", {}), **self._user_headers}
        again_s = AGAIN_S if (method == "GET" if again is None else again) else 0.0
        if (limit_s := remaining_s()) is not None:
            again_s = min(again_s, limit_s - 2 * PAUSE_S)
        deadline = time.monotonic() + again_s
        while True:
            if (limit_s := remaining_s()) is not None:
                if not limit_s:
                    raise timed_out()
                sent |= {"timeout": limit_s, "extensions": {retrying_http.WITHIN_S: limit_s}}
            try:
                answer = self._http.request(method, path, **sent)
                if answer.status_code != 503 or time.monotonic() > deadline:
                    return value_of(answer)
            except httpx2.TransportError as error:
                if limit_s is not None and isinstance(error, httpx2.TimeoutException):
                    raise timed_out() from error
                if time.monotonic() > deadline:
                    raise self._unreachable(error) from error
            time.sleep(PAUSE_S)

    def _unreachable(self, error: Exception) -> GatewayUnreachable:
        return GatewayUnreachable(f"{self.place.url} does not answer: {str(error) or type(error).__name__}")

    @contextmanager
    def _reaching(self) -> Iterator[None]:
        try:
            yield
        except httpx2.TransportError as error:
            raise self._unreachable(error) from error

    def _get(self, path: str, **parameters: Any) -> Any:
        wanted = {key: value for key, value in parameters.items() if value not in (None, "", False)}
        return self._request("GET", path, params=wanted)

    def _post(self, path: str, body: Any, *, again: bool = False, **sent: Any) -> Any:
        return self._request("POST", path, again=again, body=body, **sent)

    def _stream(self, path: str, after: int | str = 0, last: str = "", **parameters: Any) -> Generator[Any]:
        """Yield the server-sent events at `path`, reconnecting if necessary.

        Start after the event with the id `after`. Stop when the stream ends, or at an event whose type is `last`.
        """
        limit_s = remaining_s()
        options: Json = {"headers": self._user_headers, "timeout": SILENCE_S}
        if limit_s is not None:
            options |= {"timeout": limit_s + HEARTBEAT_S, "extensions": {retrying_http.WITHIN_S: limit_s}}
        return self._follow(path, after, last, parameters, options, Outage(limit_s))

    def _follow(
        self, path: str, after: int | str, last: str, parameters: Json, options: Json, outage: Outage
    ) -> Generator[Any]:
        while True:
            wanted = {**parameters, **({"after": after} if after else {})}
            try:
                with self._http.stream("GET", path, params=wanted, **options) as answer:
                    if answer.status_code != 200:
                        answer.read()
                        value_of(answer)
                    for event in httpx2.EventSource(answer, PART_BYTES_MAX):
                        if event.event == "end":
                            return
                        after, value = event.id or after, event_value(event)
                        outage.end()
                        is_last = last and value["type"] == last
                        yield value
                        if is_last:
                            return
            except httpx2.TransportError as error:
                if outage.is_too_long(error):
                    raise self._unreachable(error) from error
            except PlatformUnavailable as error:  # The gateway has lost a process that is being restarted.
                if "peer" not in error.details or outage.is_too_long(error):
                    raise
            time.sleep(PAUSE_S)

    # State ----------------------------------------------------------------------------------------------------------

    @property
    def chat(self) -> ChatAPI:
        return RemoteChat(self._request, self._stream)

    def about(self) -> About:
        """Return the platform's versions, and the person, role and project of this client's key."""
        return self._get("/about")

    def status(self) -> ProjectStatus:
        status: ProjectStatus = self._get("/status")
        return {**status, "address": self.place.url}

    def answers(self) -> bool:
        try:
            return bool(self._get("/ready")["ok"])
        except AIPError:
            return False

    def types(self, *, schemas: bool = False) -> list[TypeRow]:
        return self._get("/types", schemas=schemas)

    def councils(self) -> list[CouncilRow]:
        return self._get("/councils")

    def council(self, name: str) -> CouncilView:
        return self._get(f"/councils/{_part(name)}")

    def council_vote(
        self, name: str, number: int, approve: bool, *, comment: str = "", member: str = "", by: str = ""
    ) -> QuestionRow:
        vote = {"approve": approve, "comment": comment, "member": member}
        path = f"/councils/{_part(name)}/questions/{number}/vote"
        return self._post(path, vote, again=True)

    def council_decision(self, name: str, number: int) -> DecisionView:
        return self._get(f"/councils/{_part(name)}/questions/{number}/decision")

    def statement(self, project: str = "", since: float = 0.0, until: float = 0.0) -> Statement:
        return self._get("/bank/statement", project=project, since=since, until=until)

    def reputations(self) -> list[ReputationRow]:
        return self._get("/reputation")

    def reputation(self, name: str) -> ReputationView:
        return self._get("/reputation", agent=name)

    def find_agents(self, words: str = "", capability: str = "", limit: int = 10) -> list[FoundAgent]:
        return self._get("/registry", words=words, capability=capability, limit=limit)

    def announce(self, card: Mapping[str, Any]) -> Announced:
        return self._post("/registry", card, again=True)

    def heartbeat(self, agent: str) -> Announced:
        return self._request("POST", f"/registry/{_part(agent)}/heartbeat", again=True)

    def withdraw(self, agent: str) -> None:
        self._request("POST", f"/registry/{_part(agent)}/withdraw")

    def outside_card(self, agent: str) -> SignedCard:
        return self._get(f"/registry/{_part(agent)}")

    def agents(self, run: str | None = None) -> list[AgentView]:
        return self._get("/agents", run=run)

    def agent(self, address: str) -> AgentView:
        return self._get(f"/agents/{url_path(address)}")

    def card(self, address: str) -> SignedCard:
        return self._get(f"/agents/{url_path(address)}/card")

    def exchange(self, presentation: Mapping[str, Any]) -> IssuedKey:
        """Exchange a `presentation` (a verifiable credential signed by its holder) for a short-lived access key.

        This request itself needs no access key.
        """
        return self._post("/keys", presentation)

    def set_secret(self, name: str, value: str) -> None:
        """Store a secret for the project. This needs a deploy key, and the secret cannot be read back."""
        self._post(f"/secrets/{_part(name)}", {"value": value}, again=True)

    def remove_secret(self, name: str) -> None:
        self._request("DELETE", f"/secrets/{_part(name)}")

    def secret_names(self) -> list[str]:
        return self._get("/secrets")

    def schedules(self) -> list[ScheduleView]:
        return self._get("/schedules")

    def console_link(self, id: object, **options: Any) -> NoReturn:
        raise _works_locally("a link to an application's console")

    def console_code(self) -> str:
        """Return a one-time code with which a browser opens the console as this key's person."""
        return str(self._request("POST", "/console/codes")["code"])

    def _address(self, target: str) -> str:
        if ":" in target.partition("/")[0]:
            raise Unavailable(
                f"{target} is code on this machine, and a call cannot send code to a gateway",
                hint="submit a plan that uses it, with isolation: container",
            )
        return target

    def _call_request(self, call: CallRequest, *, streams: bool = False) -> Json:
        headers = {"Idempotency-Key": call.idempotency_key} if call.idempotency_key else {}
        if streams:
            headers["Accept"] = f"{EVENTS}, {self._options['headers']['Accept']}"
        arguments = call.arguments or {}
        return _with_body(
            {"arguments": arguments, "answers": dict(call.answers)} if call.answers else arguments,
            headers,
            method="POST",
            url=f"/agents/{url_path(call.target)}/{call.capability}{'/answers' if call.answers else ''}",
            params={"timeout_s": max(1, round(call.timeout_s))},
            timeout=max(1, round(call.timeout_s)) + GRACE_S,
            extensions={retrying_http.WITHIN_S: call.timeout_s},
        )

    def _answer(self, call: CallRequest) -> Any:
        with self._reaching():
            return value_of(self._http.request(**self._call_request(call)), decoder_for(call))

    def _parts(self, call: CallRequest) -> Generator[Any]:
        with self._reaching(), self._http.stream(**self._call_request(call, streams=True)) as answer:
            if not has_events(answer):
                answer.read()
                yield value_of(answer, decoder_for(call))
                return
            for event in httpx2.EventSource(answer, PART_BYTES_MAX):
                if event.event == "end":
                    return
                yield event_value(event, decoder_for(call))
            raise httpx2.ReadError(CUT_OFF)

    # Messages -------------------------------------------------------------------------------------------------------

    def _send(self, sent: Sent) -> str:
        body = {"target": sent.target, "message": sent.message, "capability": sent.capability}
        headers = {"Idempotency-Key": sent.idempotency_key or MADE_UP + secrets.token_hex(16)}
        return str(self._post("/messages", body, again=True, headers=headers)["message"])

    def send_all(self, messages: Iterable[Mapping[str, Any]]) -> list[str | AIPError]:
        answers: list[str | AIPError] = []
        encoded = [_encoded(Sent(**fields)) for fields in messages]
        for batch in _portions([item for item in encoded if isinstance(item, bytes)]):
            body = b"[%s]" % b",".join(batch)
            try:
                rows = self._request("POST", self._channels, again=True, content=body)
                answers += [_error(row["error"]) if "error" in row else row["message"] for row in rows]
            except AIPError as error:
                answers += [error] * len(batch)
        sent = iter(answers)
        return [next(sent) if isinstance(item, bytes) else item for item in encoded]

    def _messages(self, limit: int, filters: Mapping[str, Any]) -> list[MessageRow]:
        return self._get("/messages", limit=str(limit), **filters)

    def message(self, id: str) -> MessageView:
        return self._get(f"/messages/{_part(id)}")

    def cancel_message(self, id: str) -> MessageView:
        return self._post(f"/messages/{_part(id)}/cancel", {})

    def retry_message(self, id: str, *, fresh: bool = False) -> MessageView:
        return self._post(f"/messages/{_part(id)}/retry", {"fresh": True} if fresh else {})

    def failed_messages(
        self, *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> list[FailureRow]:
        return self._get(
            "/messages/failed", **_given(cause=cause, agent=agent, since_s=since_s, until_s=until_s)
        )

    def retry_messages(
        self, *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> Retried:
        return self._post(
            "/messages/retry", _given(cause=cause, agent=agent, since_s=since_s, until_s=until_s)
        )

    def dismiss_messages(
        self, id: str = "", *, cause: str = "", agent: str = "", since_s: float = 0.0, until_s: float = 0.0
    ) -> int:
        body = _given(message=id, cause=cause, agent=agent, since_s=since_s, until_s=until_s)
        return int(self._post("/messages/dismiss", body)["dismissed"])

    def answer_message(self, id: str, answers: Mapping[str, Any]) -> MessageView:
        check_sent(answers)
        return self._post(f"/messages/{_part(id)}/answers", {"answers": answers})

    def take_messages(self, queue: str, count: int = 1, lease_s: float = 60.0) -> list[TakenMessage]:
        return self._post("/messages/take", {"queue": queue, "count": count, "lease_s": lease_s})

    def settle_message(self, id: str, lease: str, error: str = "") -> MessageView:
        return self._post(f"/messages/{_part(id)}/settle", {"lease": lease, "error": error})

    def subscribe(self, topic: str, to: str, capability: str = "") -> SubscriptionView:
        return self._subscribed(
            self._post("/subscriptions", {"topic": topic, "to": to, "capability": capability})
        )

    def unsubscribe(self, topic: str, to: str) -> None:
        self._request("DELETE", "/subscriptions", params={"topic": topic, "to": to})

    def subscriptions(self, topic: str = "") -> list[SubscriptionView]:
        return self._get("/subscriptions", topic=topic)

    def upgrade(
        self, folder: Path | str, entry: str = "", *, drain: bool = False, **options: Any
    ) -> NoReturn:
        raise _works_locally("an upgrade")

    def trial(self, version: str) -> NoReturn:
        raise _works_locally("an upgrade")

    def ask(self, name: str, method: str, timeout_s: float = 0.0, /, **arguments: Any) -> NoReturn:
        raise _works_locally(f"{name}.{method}")

    def metrics(self) -> NoReturn:
        raise _works_locally("metrics")

    def prometheus_text(self) -> NoReturn:
        raise _works_locally("metrics")

    def erase(self, id: object, **options: Any) -> NoReturn:
        raise _works_locally("an erasure in all projects")

    def processes(self) -> NoReturn:
        raise _works_locally("the list of processes")

    def exporters(self) -> NoReturn:
        raise _works_locally("the list of exporters")

    # Runs -----------------------------------------------------------------------------------------------------------

    def _submit(
        self, plan_path: Path, inputs: Json, key: str, by: str, rank_by: str, update: bool, force: bool
    ) -> str:
        body = {**_with_folder(plan_path, inputs), "rank_by": rank_by, **({"update": True} if update else {})}
        body |= {"force": True} if force else {}
        key = key or ("" if update else secrets.token_hex(16))  # An update needs no idempotency key.
        headers = {"Idempotency-Key": key} if key else {}
        answer = self._post("/runs", body, again=True, timeout=SUBMIT, headers=headers)
        self._warn(answer.get("warnings", ()))
        return str(answer["run"])

    def _rehearse(self, plan_path: Path, inputs: Json | None, options: Json) -> str:
        return str(
            self._post("/rehearsals", _with_folder(plan_path, inputs) | options, timeout=SUBMIT)["run"]
        )

    def rehearsal_cases(self, run_id: str) -> list[RehearsalCase]:
        return self._get(f"/runs/{_part(run_id)}/rehearsal")

    def run(self, run_id: str) -> RunView:
        return self._get(f"/runs/{run_id}")

    def runs(self) -> list[RunRow]:
        return self._get("/runs")

    def watch(self, run_id: str) -> Iterator[RunView]:
        return self._stream(f"/runs/{run_id}/watch")

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[RunEvent]:
        if follow:
            return self._stream(f"/runs/{run_id}/events", after, follow="true")
        return self._stored_events(run_id, after)

    def _stored_events(self, run_id: str, after: int) -> Iterator[RunEvent]:
        while page := self._get(f"/runs/{run_id}/events", after=after):
            yield from page
            after = page[-1]["index"]

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[LogLine]:
        if follow:
            return self._stream(f"/runs/{run_id}/logs", task=task or "", follow="true")
        return iter(self._get(f"/runs/{run_id}/logs", task=task))

    def files(self, run_id: str) -> dict[str, str]:
        return self._get(f"/runs/{run_id}/files")

    def task(self, run_id: str, task: str, unit: int | None = None) -> TaskDetail:
        return self._get(f"/runs/{run_id}/tasks/{_part(task)}", unit=unit)

    def retry_effects(
        self, run_id: str, task: str, *, all: bool = False, fresh: bool = False
    ) -> RetryEffects:
        return self._get(f"/runs/{run_id}/tasks/{_part(task)}/effects", all=all, fresh=fresh)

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
        wanted = {
            "run": run,
            "task": task,
            "agent": agent,
            "search": search,
            "rating": rating,
            "state": state,
            "person": person,
            **_given(since_s=since_s, until_s=until_s),
        }
        return self._get("/transcripts", **wanted, limit=str(limit), before=before)

    def transcript(self, id: str, *, whole: bool = False) -> TranscriptView:
        return self._get(f"/transcripts/{_part(id)}", whole=whole)

    def decide(
        self, run_id: str, task: str, approve: bool, by: str = "", comment: str = "", *, answer: Any = None
    ) -> None:
        # Send `answer` only if it is set, because an older gateway refuses the field.
        extra = {} if answer is None else {"answer": answer}
        self._act(run_id, "approve", by, task=task, approve=approve, comment=comment, **extra)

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
        from ..runtime.guard.waiting import PAGE_MAX, WaitQuery, cursor
        from .approvals import all_pages

        query = WaitQuery.of(kinds, failed=failed, limit=PAGE_MAX if limit is None else min(limit, PAGE_MAX))
        wanted = {
            "all": all,
            "failed": str(failed).lower(),
            "agent": agent,
            "id": id,
            "limit": str(query.limit),
        }

        def read(after: str) -> WaitPage:
            rows = self._get("/approvals", **wanted, kind=",".join(query.kinds) if kinds else "", after=after)
            is_full = rows and len(rows) == query.limit
            return {"rows": rows, "total": 0, "next": cursor(rows[-1]) if is_full else ""}

        return all_pages(read, limit)

    def _approval_file(self, id: str, link: str) -> File:
        for file in links_in(link):
            return File(file.name, self._get(f"/inbox/files/{file.sha256}", id=id))
        raise NotFound(f"{link[:80]!r} is not a valid file link (aip-file:…)")

    def decide_restored(
        self, action: str, ids: Sequence[str] = (), *, all: bool = False, comment: str = ""
    ) -> HoldsEnded:
        return self._post("/restored", {"action": action, "ids": ids, "all": all, "comment": comment})

    def continue_work(self, id: str) -> StrandedEnded:
        return self._post(f"/stranded/{_part(id)}", {"action": "continue"})

    def dismiss_work(self, id: str) -> StrandedEnded:
        return self._post(f"/stranded/{_part(id)}", {"action": "dismiss"})

    def roll_back_update(self, id: str) -> StrandedEnded:
        return self._post(f"/stranded/{_part(id)}", {"action": "rollback"})

    def forget_service(self, service: str, *, project: str = "", dry_run: bool = False) -> int:
        wanted = {"dry_run": dry_run} | ({"project": project} if project else {})
        return self._request("DELETE", f"/services/{_part(service)}/states", params=wanted)["states"]

    def resolve_effect(self, id: str, happened: bool, result: Any = None, *, comment: str = "") -> Resolved:
        return self._post(
            f"/effects/{_part(id)}/resolve", {"happened": happened, "result": result, "comment": comment}
        )

    def _decide(self, id: str, decision: Decision) -> Decided:
        from ..runtime.guard.totals import MILLIONTHS

        work, _, name = id.partition("/")
        totals = [{"rule": rule, "total": total / MILLIONTHS} for rule, total in decision.totals.items()]
        body = decision.fields() | ({"totals": totals} if totals else {})
        return self._post(f"/approvals/{_part(work)}/{_part(name)}", body)

    def _act(self, run_id: str, verb: str, by: str, *, current_code: bool = False, **details: Any) -> None:
        if current_code:
            raise Unavailable(
                "cannot switch to the current code: a run that came over a gateway keeps the code that it was submitted with",
                hint="submit the plan again",
            )
        # These flags are sent only if they are set: an older gateway refuses them.
        body = {
            name: value for name, value in details.items() if value or name not in ("all", "fresh", "keep")
        }
        self._post(f"/runs/{run_id}/{verb}", body)

    # Kill orders ----------------------------------------------------------------------------------------------------

    def kill(
        self,
        target: str,
        reason: str = "",
        level: str = "terminate",
        rate: float = 0.0,
        *,
        by: str = "",
        local: bool = False,
    ) -> KillReport:
        """Issue a kill order, as an admin of the project `default`. The request is idempotent, so it is retried if unanswered."""
        if local:
            raise _works_locally("--local")
        body = {"target": target, "reason": reason, "level": str(level), "rate": rate}
        return self._post("/kill", body, again=True)

    def lift(self, target: str, reason: str = "lifted", operator: str = "", *, by: str = "") -> OrderView:
        """Revoke a kill order for which one signature is enough. The gateway provides the signature."""
        return self._post("/kill/lift", {"target": target, "reason": reason})

    def kill_status(self) -> KillStatus:
        return self._get("/kill")

    def orders(self) -> list[OrderView]:
        return self.kill_status()["orders"]

    def reset_of(
        self, target: str, reason: str, life_s: int = LIFE_DEFAULT_S, level: str | None = None, rate: int = 0
    ) -> ResetView:
        body = {"target": target, "reason": reason, "life_s": life_s, "level": level, "rate": rate}
        return self._post("/kill/reset", body)

    def submit_reset(self, signed: SignedReset) -> OrderView:
        return self._request("POST", "/kill/reset/submit", content=signed.encode())


def _with_folder(plan_path: Path, inputs: Json | None) -> Json:
    warn_of_upload(read_plan(plan_path), plan_path)
    return {
        "plan": read_plan(plan_path).decode(errors="replace"),
        "file": plan_path.name,
        "inputs": inputs,
        "bundle": b64encode(packed(plan_path.resolve().parent)).decode(),
    }


def _works_locally(what: str) -> Unavailable:
    return Unavailable(
        f"{what} works only on the platform's own machine", hint="run it there, with --context local"
    )


def _with_body(body: Any, headers: Mapping[str, str] | None = None, **sent: Any) -> Json:
    content, media_type = encode_body(body)
    return {**sent, "content": content, "headers": {**(headers or {}), "Content-Type": media_type}}


def has_events(answer: httpx2.Response) -> bool:
    return answer.headers.get("content-type", "").startswith(EVENTS)


def _given(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value}


def _part(name: str) -> str:
    return quote(name, safe="")


def decoder_for(call: CallRequest) -> Callable[[bytes], Any]:
    return codec.decode if call.result_type is None else codec.decode_exact


def value_of(answer: httpx2.Response, decode: Callable[[bytes], Any] = codec.decode) -> Any:
    """Return the decoded value of a response, or raise the error that the response carries."""
    if answer.status_code == 204:
        return None
    if answer.is_success and answer.headers.get("content-type") == MSGPACK:
        return decode(answer.content)
    if answer.is_success and answer.headers.get("content-type") == "application/octet-stream":
        return answer.content
    try:
        value = msgspec.json.decode(answer.content)
    except msgspec.DecodeError:
        raise GatewayUnreachable(
            f"{answer.url.copy_with(path='/', query=None)} answered {answer.status_code}, but is not a gateway of AIP"
        ) from None
    if answer.is_success:
        return value
    raise _error(value)


def event_value(event: httpx2.ServerSentEvent, decode: Callable[[bytes], Any] = codec.decode) -> Any:
    if event.event == EVENT:
        return decode(b64decode(event.data))
    value = msgspec.json.decode(event.data)
    if event.event == "problem":
        raise _error(value)
    return value


def _encoded(sent: Sent) -> bytes | AIPError:
    """Encode a message for `/acp/messages`. If it cannot be encoded, return the error."""
    # Always set a key, because the request may be retried.
    key = sent.idempotency_key or MADE_UP + secrets.token_hex(16)
    body = {"to": sent.target, "message": sent.message, "capability": sent.capability, "key": key}
    try:
        content, media_type = encode_body(body)
    except AIPError as error:
        return error
    return content if media_type == JSON else msgspec.json.encode({"msgpack": content})


def _portions(messages: Sequence[bytes]) -> Iterator[list[bytes]]:
    """Split encoded messages into batches that each fit one request."""
    batch, size_bytes = list[bytes](), 0
    for message in messages:
        if batch and (len(batch) == REQUESTS_MAX or size_bytes + len(message) > PORTION_BYTES):
            yield batch
            batch, size_bytes = [], 0
        batch.append(message)
        size_bytes += len(message)
    if batch:
        yield batch


def _error(value: Any) -> AIPError:
    # ACP wraps the problem in its own envelope, under `data`.
    problem = value.get("data", value) if isinstance(value, dict) else {}
    return from_record(
        ErrorRecord(
            str(problem.get("code", GatewayUnreachable.code)),
            str(problem.get("detail", "the gateway refused the request without a reason")),
            bool(problem.get("retryable", False)),
            str(problem.get("hint", "")),
            dict(problem.get("details") or {}),
        )
    )
