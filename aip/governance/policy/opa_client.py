"""A client for the organisation's own OPA server. Each effect must be allowed by both that server and the local policy.

Many companies make authorisation decisions centrally. The `opa:` section of aip.yaml names that server:

    opa:
      url: https://opa.example.com:8181
      path: aip/decision              # the rule: `data.aip.decision`, or one that is true or false
      token: secret:OPA_TOKEN

The server gets the same input as the local policy (`aip policy show --schema`), through `opa-python-client`. Without a URL no
server is queried. That library makes its own TLS context, which can trust no private authority. So for an https URL it speaks to
a relay on loopback, and the relay opens the TLS connection with AIP's context.

    server's answer                 outcome for the effect
    true, or {"allow": true, ...}   allowed; obligations apply as those of the local policy do
    any other value, or undefined   denied
    a timeout or an error           refused with `OpaUnanswered`, and may be retried
    repeated failures               refused at once by the open circuit breaker, until a trial query is due

Guaranteed: an effect is allowed only if the server allows it within `deadline_s`. Neither this module nor the library retries,
so the circuit breaker sees every failure. Queries ask the server to fail if a built-in function fails, as the local engines do.
Each decision carries the server's decision id and bundle revisions, for matching the server's log with AIP's.

A decision's id is empty if the server keeps no decision log, and its revision is empty if the server's policy came without a
bundle. Answers are never cached.
"""

from __future__ import annotations

import asyncio
import importlib
import re
import ssl
from collections.abc import Callable
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from typing import Annotated, Any, Protocol
from urllib.parse import urlsplit

import msgspec
from pydantic import AfterValidator, Field, model_validator

from ...base.system.extras import require
from ...base.system.ownership import owned_client
from ...base.system.tls import trusting
from ...errors import Refused, Unavailable
from ...storage.settings import Home
from ...storage.settings.file import Section, section
from ..effects.destination import is_this_machine
from ..effects.vault import check_reference
from .decision import DECISION_PATH, UNDEFINED, Decision, Reason, encode_input, read_decision

NAME = "opa"
PACKAGE = "opa-python-client"
ENGINE = "opa server"
# The default deadline of a query, hundreds of times what a healthy nearby OPA server needs.
DEADLINE_S = 0.5
DEADLINE_S_MAX = 30
QUERY = {"strict-builtin-errors": "true", "provenance": "true"}
CHUNK_BYTES = 2**16
PATH = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(/[A-Za-z_][A-Za-z0-9_]*){0,31}\Z")


def _url(text: str) -> str:
    parts = urlsplit(text)
    if parts.scheme not in ("https", "http") or not parts.hostname or parts.query or parts.fragment:
        raise ValueError("expected an http(s) URL with a host, such as https://opa.example.com:8181")
    if parts.username is not None:
        raise ValueError("expected a URL without user and password: they would be in every log")
    return text.rstrip("/")


def _path(text: str) -> str:
    if not PATH.match(text):
        raise ValueError("expected the path of a rule, such as aip/decision")
    return text


class OpaSettings(Section):
    """Your organisation's OPA server, which must also allow each effect."""

    url: Annotated[
        str,
        AfterValidator(_url),
        Field(description="The server's URL.", examples=["https://opa.example.com:8181"]),
    ] = ""
    path: Annotated[
        str,
        AfterValidator(_path),
        Field(description="The rule that is asked: a decision, or true and false."),
    ] = DECISION_PATH
    token: Annotated[
        Annotated[str, AfterValidator(check_reference)] | None,
        Field(description="The bearer token.", examples=["secret:OPA_TOKEN"]),
    ] = None
    ca_file: Annotated[str, Field(description="Trusted instead of the system's authorities.")] = ""
    deadline_s: Annotated[
        float, Field(gt=0, le=DEADLINE_S_MAX, description="The time limit of one decision.")
    ] = DEADLINE_S

    @model_validator(mode="after")
    def _is_whole(self) -> OpaSettings:
        if self.model_fields_set and not self.url:
            raise ValueError("`url` is missing")
        parts = urlsplit(self.url)
        if self.token is not None and parts.scheme == "http" and not is_this_machine(parts.hostname or ""):
            raise ValueError("a token would be sent unencrypted: use https")
        return self


def load_settings(home: Home) -> OpaSettings:
    """Load the `opa:` section of aip.yaml. Raises `SettingsInvalid`."""
    return section(home, NAME, OpaSettings)


class OpaUnanswered(Refused):
    """The organisation's OPA server gave no decision, so the effect was not performed."""

    code = "refused.opa"
    retryable = True
    default_hint = "`aip doctor` says whether it answers"


class Breaker(Protocol):
    """The circuit breaker interface that this client uses. `aip.orchestration.breaker.CircuitBreaker` implements it."""

    def try_acquire(self, now: float) -> bool: ...
    def record(self, now: float, duration_s: float, ok: bool) -> None: ...
    def give_back(self) -> None: ...


class _Bundle(msgspec.Struct):
    revision: str = ""


class _Provenance(msgspec.Struct):
    bundles: dict[str, _Bundle] | None = None


class _Answer(msgspec.Struct):
    """The fields that this client reads from OPA's response (https://www.openpolicyagent.org/docs/rest-api)."""

    result: Any = UNDEFINED
    decision_id: str = ""
    provenance: _Provenance | None = None


class OpaClient:
    """Queries an OPA server through a circuit breaker. Create it with `connect`; it belongs to one event loop."""

    def __init__(
        self,
        make: Callable[..., Any],
        resources: AsyncExitStack,
        settings: OpaSettings,
        breaker: Breaker,
        clock: Callable[[], float],
        secret: Callable[[str], str],
    ) -> None:
        self._make = make  # It creates the library's client for a token.
        self._resources = resources
        self._clients: dict[str, Any] = {}  # By their tokens, oldest first.
        resources.push_async_callback(self._close_clients, 0)
        self._settings = settings
        self._breaker = breaker
        self._clock = clock
        self._secret = secret

    async def close(self) -> None:
        await self._resources.aclose()

    async def _client(self, token: str) -> Any:
        """Return the library's client for a token, which may change. Queries in flight may still use the one before."""
        if (client := self._clients.get(token)) is None:
            client = self._clients[token] = await self._make(token=token).__aenter__()
            await self._close_clients(2)
        return client

    async def _close_clients(self, kept: int) -> None:
        while len(self._clients) > kept:
            await self._clients.pop(next(iter(self._clients))).close_connection()

    async def decide(self, input: Any) -> Decision:
        """Query the OPA server for its decision. Raises `OpaUnanswered` on a timeout, an error or an open circuit."""
        document = msgspec.json.decode(encode_input(input))
        token = self._secret(self._settings.token) if self._settings.token else ""
        began = self._clock()
        if not self._breaker.try_acquire(began):
            raise OpaUnanswered(
                "the organisation's OPA server is not asked: it kept failing, so its circuit breaker is open"
            )
        try:
            answer = await self._query(document, token)
        except OpaUnanswered:
            self._record(began, ok=False)
            raise
        except BaseException:
            self._breaker.give_back()  # A cancelled call says nothing about the server's health.
            raise
        self._record(began, ok=True)
        return _read(answer, self._settings.path)

    async def _query(self, document: Any, token: str) -> _Answer:
        try:
            async with asyncio.timeout(self._settings.deadline_s):
                client = await self._client(token)
                answer = await client.query_rule(document, self._settings.path, query_params=QUERY)
            return msgspec.convert(answer, _Answer)
        except TimeoutError:
            raise OpaUnanswered(
                f"the organisation's OPA server did not answer within {self._settings.deadline_s:g} s"
            ) from None
        except Exception as error:
            # The text of an HTTP error would name the relay's address.
            status = f"{error.status} {getattr(error, 'message', '')}" if hasattr(error, "status") else ""
            reason = (status or f"{type(error).__name__}: {error}")[:500]
            raise OpaUnanswered(f"the organisation's OPA server failed: {reason}") from error

    def _record(self, began: float, *, ok: bool) -> None:
        now = self._clock()
        self._breaker.record(now, now - began, ok)


async def connect(
    settings: OpaSettings, *, breaker: Breaker, clock: Callable[[], float], secret: Callable[[str], str]
) -> OpaClient:
    """Create an OPA client without opening a connection. `secret` resolves `secret:NAME` references."""
    try:
        package: Any = importlib.import_module("opa_client")
    except ImportError as error:
        require("opa", "the client of OPA")
        raise Unavailable("the client of OPA is not installed", hint=f"pip install {PACKAGE}") from error
    try:
        context = await asyncio.to_thread(trusting, settings.ca_file)
    except OSError as error:  # This includes `SSLError`.
        raise Unavailable(
            f"the CA file {settings.ca_file} cannot be trusted, since it failed to load: {error.strerror or error}"
        ) from error
    url, resources = urlsplit(settings.url), AsyncExitStack()
    host, port = url.hostname or "", url.port or (443 if url.scheme == "https" else 80)
    if url.scheme == "https":
        relay = await asyncio.start_server(partial(_relay, host, port, context), "127.0.0.1", 0)
        resources.callback(relay.abort_clients)
        resources.callback(relay.close)
        host, port = relay.sockets[0].getsockname()
    make = partial(
        package.AsyncOpaClient,
        host=f"[{host}]" if ":" in host else host,
        port=port,
        version=f"{url.path}/v1".removeprefix("/"),
        headers={"Host": url.netloc},
        retries=0,
        timeout=None,  # `deadline_s` is the only timeout.
    )
    return owned_client(OpaClient(make, resources, settings, breaker, clock, secret), OpaClient.close)


async def _relay(
    host: str, port: int, context: ssl.SSLContext, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Carry one connection of the library to the server over TLS. If that cannot be reached, answer 502 with the cause."""
    with closing(writer), suppress(OSError):  # The library reports a broken connection itself.
        try:
            async with asyncio.timeout(DEADLINE_S_MAX):
                from_server, to_server = await asyncio.open_connection(host, port, ssl=context)
        except OSError as error:
            cause = " ".join(f"{type(error).__name__}: {error}".split())
            writer.write(f"HTTP/1.1 502 {cause}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".encode())
            while await reader.read(
                CHUNK_BYTES
            ):  # To close before the request is read would reset the connection.
                pass
        else:
            await asyncio.gather(_copy(reader, to_server), _copy(from_server, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while chunk := await reader.read(CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()


def _read(answer: _Answer, path: str) -> Decision:
    bundles = (answer.provenance.bundles if answer.provenance else None) or {}
    revision = ", ".join(f"{name} {bundle.revision}" for name, bundle in sorted(bundles.items()))
    if isinstance(answer.result, bool):
        reasons = () if answer.result else (Reason(path, "it says no"),)
        return Decision(answer.result, reasons, (), revision, answer.decision_id, ENGINE)
    return read_decision(answer.result, revision, id=answer.decision_id, engine=ENGINE, path=path)
