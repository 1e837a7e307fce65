"""A client for the organisation's own OPA server. Each effect must be allowed by both that server and the local policy.

Many companies make authorisation decisions centrally. The `opa:` section of aip.yaml names that server:

    opa:
      url: https://opa.example.com:8181
      path: aip/decision              # the rule: `data.aip.decision`, or one that is true or false
      token: secret:OPA_TOKEN

The server gets the same input as the local policy (`aip policy show --schema`), through `opa-python-client`. Without a URL no
server is queried.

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
from collections.abc import Callable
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
CONNECTIONS_MAX = 64  # The maximum concurrent queries. Others wait, which counts against their deadline.
QUERY = {"strict-builtin-errors": "true", "provenance": "true"}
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
    deadline_s: Annotated[float, Field(gt=0, le=30, description="The time limit of one decision.")] = (
        DEADLINE_S
    )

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
        client: Any,
        settings: OpaSettings,
        breaker: Breaker,
        clock: Callable[[], float],
        secret: Callable[[str], str],
    ) -> None:
        self._client = client
        self._settings = settings
        self._breaker = breaker
        self._clock = clock
        self._secret = secret

    async def close(self) -> None:
        await self._client.close_connection()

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
        if token:  # Set the token for each query, since secrets can change.
            self._client._session.headers["Authorization"] = f"Bearer {token}"
        try:
            async with asyncio.timeout(self._settings.deadline_s):
                answer = await self._client.query_rule(document, self._settings.path, query_params=QUERY)
            return msgspec.convert(answer, _Answer)
        except TimeoutError:
            raise OpaUnanswered(
                f"the organisation's OPA server did not answer within {self._settings.deadline_s:g} s"
            ) from None
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"[:500]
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
        web: Any = importlib.import_module("aiohttp")  # aiohttp is installed as a dependency of `opa_client`.
    except ImportError as error:
        require("opa", "the client of OPA")
        raise Unavailable("the client of OPA is not installed", hint=f"pip install {PACKAGE}") from error
    try:
        context = await asyncio.to_thread(trusting, settings.ca_file)
    except OSError as error:  # This includes `SSLError`.
        raise Unavailable(
            f"the CA file {settings.ca_file} cannot be trusted, since it failed to load: {error.strerror or error}"
        ) from error
    client = package.AsyncOpaClient(retries=0)
    client.root_url = f"{settings.url}/v1"
    # Replace the library's session, which trusts only the system's certificate authorities.
    client._session = web.ClientSession(
        connector=web.TCPConnector(ssl=context, limit=CONNECTIONS_MAX),
        timeout=web.ClientTimeout(total=None),  # `deadline_s` is the only timeout.
    )
    return owned_client(OpaClient(client, settings, breaker, clock, secret), OpaClient.close)


def _read(answer: _Answer, path: str) -> Decision:
    bundles = (answer.provenance.bundles if answer.provenance else None) or {}
    revision = ", ".join(f"{name} {bundle.revision}" for name, bundle in sorted(bundles.items()))
    if isinstance(answer.result, bool):
        reasons = () if answer.result else (Reason(path, "it says no"),)
        return Decision(answer.result, reasons, (), revision, answer.decision_id, ENGINE)
    return read_decision(answer.result, revision, id=answer.decision_id, engine=ENGINE, path=path)
