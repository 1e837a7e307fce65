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
from contextlib import contextmanager, suppress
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
    PlanInvalid,
    PlatformUnavailable,
    Unavailable,
    Undelivered,
    UsageError,
    from_record,
)
from ..file import File, links_in
from ..governance.kill.reset import SignedReset
from ..orchestration.parse import parse
from ..runtime import codec
from ..runtime.batcher import REQUESTS_MAX
from ..runtime.new_message import MADE_UP
from . import retrying_http
from .api.operation import Operation, Page
from .api.platform import PlatformAPI
from .api.wire import request_of, works_locally
from .chat import ChatAPI
from .deployment.build import read_plan
from .deployment.copy_warnings import warn_of_upload
from .http_values import EVENT, JSON, MSGPACK, encode_body
from .interface import CallRequest, Json, Place, Sent, warn
from .lifetime import GRACE_S, HEARTBEAT_S, remaining_s, timed_out
from .remote_chat import RemoteChat

if TYPE_CHECKING:
    from ..results.identity import IssuedKey
    from ..results.kill import KillReport, OrderView
    from ..results.registry import Announced
    from ..results.runs import LogLine, RunEvent, RunView
    from ..results.status import About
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


def _only_local(what: str) -> Callable[..., NoReturn]:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise works_locally(what)

    return refuse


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

    def _perform(self, operation: Operation, args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        again = operation.is_repeatable or None
        return self._result(operation, self._response(again=again, **request_of(operation, args, named)))

    def _result(self, operation: Operation, answer: httpx2.Response) -> Any:
        value = value_of(answer, codec.decode_exact if operation.is_exact else codec.decode)
        if "AIP-Total" in answer.headers:
            return Page(value, int(answer.headers["AIP-Total"]), answer.headers.get("AIP-Next", ""))
        if (
            operation.path == "/status"
        ):  # Only this client knows the address by which it reaches the platform.
            return {**value, "address": self.place.url}
        if operation.body.__annotations__["return"] == "None":
            return None
        return value[operation.under] if operation.under else value

    def _request(self, method: str, path: str, **sent: Any) -> Any:
        return value_of(self._response(method, path, **sent))

    def _response(self, method: str, url: str, *, again: bool | None = None, **sent: Any) -> httpx2.Response:
        """Send a request. `again` allows retries; by default only a GET is retried."""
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
                answer = self._http.request(method, url, **sent)
                if answer.status_code != 503 or time.monotonic() > deadline:
                    return answer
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

    def answers(self) -> bool:
        try:
            return bool(self._get("/ready")["ok"])
        except AIPError:
            return False

    def announce(self, card: Mapping[str, Any]) -> Announced:
        return self._post("/registry", card, again=True)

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

    console_link = console_sign_out = _only_local("a session of an application's console")
    deploy = _only_local("deploy")
    upgrade = trial = _only_local("an upgrade")
    ask = _only_local("a request to a process")
    metrics = prometheus_text = _only_local("metrics")
    erase = _only_local("an erasure in all projects")
    processes = _only_local("the list of processes")
    exporters = _only_local("the list of exporters")

    # Runs -----------------------------------------------------------------------------------------------------------

    def _submit(
        self,
        plan_path: Path | Mapping[str, Any],
        inputs: Json,
        key: str,
        by: str,
        rank_by: str,
        update: bool,
        force: bool,
        finish_old: bool,
    ) -> str:
        body = {**_with_folder(plan_path, inputs), "rank_by": rank_by, **({"update": True} if update else {})}
        body |= {name: True for name, is_set in (("force", force), ("finish_old", finish_old)) if is_set}
        key = key or ("" if update else secrets.token_hex(16))  # An update needs no idempotency key.
        headers = {"Idempotency-Key": key} if key else {}
        answer = self._post("/runs", body, again=True, timeout=SUBMIT, headers=headers)
        warn(*answer.get("warnings", ()))
        return str(answer["run"])

    def _rehearse(self, plan_path: Path, inputs: Json | None, options: Json) -> str:
        return str(
            self._post("/rehearsals", _with_folder(plan_path, inputs) | options, timeout=SUBMIT)["run"]
        )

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

    def _approval_file(self, id: str, link: str) -> File:
        for file in links_in(link):
            return File(file.name, self._get(f"/inbox/files/{file.sha256}", id=id))
        raise NotFound(f"{link[:80]!r} is not a valid file link (aip-file:…)")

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
            raise works_locally("--local")
        return self._kill(target, reason, str(level), rate)

    def lift(self, target: str, reason: str = "lifted", operator: str = "", *, by: str = "") -> OrderView:
        """Revoke a kill order for which one signature is enough. The gateway provides the signature."""
        return self._lift(target, reason)

    def submit_reset(self, signed: SignedReset) -> OrderView:
        return self._request("POST", "/kill/reset/submit", content=signed.encode())


def _with_folder(plan: Path | Mapping[str, Any], inputs: Json | None) -> Json:
    if isinstance(plan, Path):
        source, plan_path = read_plan(plan), plan
    else:
        from .deployment.plan_source import for_upload

        source, plan_path = for_upload(plan)
    warn_of_upload(source, plan_path)
    if inputs and b"table" in source:
        from ..orchestration.parse.tables import attached

        with suppress(PlanInvalid):  # The gateway reports an invalid plan.
            inputs = attached(parse(source, str(plan_path)), inputs)
    return {
        "plan": source.decode(errors="replace"),
        "file": plan_path.name,
        "inputs": inputs,
        "bundle": b64encode(packed(plan_path.resolve().parent)).decode(),
    }


def _with_body(body: Any, headers: Mapping[str, str] | None = None, **sent: Any) -> Json:
    key = (headers or {}).get("Idempotency-Key", "")
    if not (key.isascii() and key.isprintable() and key == key.strip()):  # A header would change it.
        raise UsageError(
            f"an idempotency key for a gateway must be printable ASCII, without spaces at its ends: {key!r:.80}",
            hint="use an id or a digest",
        )
    content, media_type = encode_body(body)
    return {**sent, "content": content, "headers": {**(headers or {}), "Content-Type": media_type}}


def has_events(answer: httpx2.Response) -> bool:
    return answer.headers.get("content-type", "").startswith(EVENTS)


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
    body |= {"priority": sent.priority} if sent.priority else {}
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
