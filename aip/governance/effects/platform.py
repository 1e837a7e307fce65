"""The platform connector: calls agents behind the gateway of another platform.

    ctx.effect("hq", {"target": "stock/berlin", "capability": "sold", "arguments": {"tea": 2}})
    → {"answer": …}

Every attempt sends the effect's key as the header `Idempotency-Key`. The remote agent finds the key in `ctx.idempotency_key`.
If that agent deduplicates by the key, it acts only once. So a call with an unknown outcome may be repeated.

    the remote gateway returns                the effect ends with
    an answer                                 that answer as its result
    a retryable error, or no answer           `NotTaken`; the agent may retry, or the broker does if the connector sets `keep`
    any other error                           `CallRefused`, with that error's code

Policies see this connector as the kind `webhook`, since both write to one fixed external receiver. So existing policies for
webhooks cover this connector too.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Any, ClassVar, Literal

import msgspec
from pydantic import Field, field_validator

from ...base.ids import base_type, check_address, check_capability, escaped, url_path
from ...errors import UsageError
from ...runtime.backoff import retry_after_s
from ...runtime.guard.credential import CAPABILITIES_FORM, is_named
from .connector import EffectFailed, NotAllowed, Prepared, Request, json_body
from .destination import Resolve, Url, check_gateway, named_range, resolve
from .http import BODY_BYTES_MAX, Exchange, WebClient, WebConfig, is_later
from .proxy import Proxy
from .store_and_forward import NotTaken
from .vault import Vault, check_reference

ALLOWED_MAX = 256
_CAPABILITIES = re.compile(CAPABILITIES_FORM)


class CallRefused(EffectFailed):
    """The remote platform answered with an error that is not retryable. `details["code"]` is that error's code."""

    code = "effect.call_refused"
    retryable = False


class PlatformConfig(WebConfig):
    connector: Literal["platform"] = "platform"
    url: str  # The URL of the remote platform's gateway.
    key: str  # An API key of the remote platform, as secret:NAME.
    # Each entry is TYPE.CAPABILITY or TYPE.*.
    allow: tuple[str, ...] = Field(min_length=1, max_length=ALLOWED_MAX)
    # A call with an unknown outcome may be repeated, since the remote agent can recognise the repeat by its idempotency key.
    repeat_in_doubt: bool = True
    request_bytes_max: int = Field(default=2**20, ge=1, le=BODY_BYTES_MAX)

    _url = field_validator("url")(check_gateway)
    _key = field_validator("key")(check_reference)

    @field_validator("allow")
    @classmethod
    def _are_capabilities(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for text in value:
            if not _CAPABILITIES.match(text):
                raise ValueError(
                    "invalid entry in `allow`: write TYPE.CAPABILITY, such as stock.sold, or TYPE.*"
                )
        return value


def _check_target(target: str) -> str:
    """Return the target as it was written, since the other platform gives its key the stored spelling."""
    check_address(escaped(target))
    Url.of(f"https://platform/{url_path(target)}")  # A connector sends no path with an encoded slash or dot.
    return target


class PlatformRequest(Request):
    target: str
    capability: str
    arguments: dict[str, Any] = Field(default_factory=dict)

    _target = field_validator("target")(lambda value: _valid(_check_target, value))
    _capability = field_validator("capability")(lambda value: _valid(check_capability, value))

    @property
    def called(self) -> str:
        return f"{self.target}.{self.capability}"

    def content(self) -> bytes:
        return json_body(self.arguments)


class PlatformConnector:
    kind: ClassVar[str] = "webhook"

    def __init__(
        self, config: PlatformConfig, vault: Vault, resolve: Resolve = resolve, proxy: Proxy | None = None
    ) -> None:
        self.config = config
        self._vault = vault
        self._allow = frozenset(config.allow)
        self._client = client_of(config, vault, resolve, proxy)

    def check(self, request: Any) -> PlatformRequest:
        wish: PlatformRequest = PlatformRequest.of(request)
        name = f"{base_type(wish.target)}.{wish.capability}"
        if not is_named(name, self._allow):
            raise NotAllowed(f"this connector does not allow {name}")
        size = len(wish.content())
        if size > self.config.request_bytes_max:
            raise NotAllowed(
                f"arguments of {size} bytes exceed {self.config.request_bytes_max} (`request_bytes_max`)"
            )
        return wish

    def describe(self, wish: PlatformRequest) -> str:
        return f"call {wish.called} at {Url.of(self.config.url).shown}"

    def keeps(self, wish: PlatformRequest) -> bool:
        return True

    def takes(self, result: Any) -> bool:
        return True  # No result needs a retry, since `PlatformCall.result` raises on temporary errors.

    async def prepare(self, wish: PlatformRequest, key: str, now: float) -> Prepared:
        headers = {
            "User-Agent": "aip-effects",
            "Content-Type": "application/json",
            "Authorization": f"Bearer {self._vault.resolve(self.config.key)}",
            "Idempotency-Key": key,
        }
        url = f"{self.config.url.rstrip('/')}/v1/agents/{url_path(wish.target)}/{wish.capability}"
        wanted = Url.of(f"{url}?timeout_s={max(1, int(self.config.timeout_s))}")
        return PlatformCall(await self._client.open(wanted, "POST", headers, wish.content()), wish)


class PlatformCall:
    """A prepared call to an agent on another platform: `commit` sends it, and `result` reads the answer."""

    def __init__(self, exchange: Exchange, wish: PlatformRequest) -> None:
        self._exchange = exchange
        self._wish = wish

    def commit(self) -> None:
        self._exchange.commit()

    async def discard(self) -> None:
        await self._exchange.discard()

    async def result(self) -> dict[str, Any]:
        response = await self._exchange.result()
        if response["status"] != 200:
            raise self._error(response)
        # The call succeeded, but the response's body was too long, too slow or cut off.
        if not response["complete"]:
            return {"answer": None, "complete": False}
        return {"answer": msgspec.json.decode(response["body"])}

    def _error(self, found: dict[str, Any]) -> EffectFailed:
        """Convert a response other than 200 into an error. A response from a proxy may lack the gateway's JSON error body."""
        try:
            problem = msgspec.json.decode(found["body"], type=_Problem)
        except msgspec.DecodeError:
            problem = _Problem(retryable=is_later(found["status"]))
        message = f"{self._wish.called}: {problem.detail or 'status {}'.format(found['status'])}"
        details = {"code": problem.code, "status": found["status"]}
        if problem.retryable:
            asked_s = retry_after_s(found["headers"].get("retry-after"), time.time())
            return NotTaken(message, hint=problem.hint, away=False, retry_after_s=asked_s, **details)
        return CallRefused(message, hint=problem.hint, **details)


class _Problem(msgspec.Struct):
    """The fields that this connector reads from a gateway's error response (`gateway/transport/problem.py`)."""

    code: str = ""
    detail: str = ""
    hint: str = ""
    retryable: bool = False


def client_of(config: WebConfig, vault: Vault, resolve: Resolve, proxy: Proxy | None = None) -> WebClient:
    """Return a client for the configuration's `url`.

    A private address is allowed if the URL gives it literally or as localhost.
    """
    host = Url.of(config.url).host  # type: ignore[attr-defined]
    private = (*config.private, *named_range(host))
    return WebClient(config.model_copy(update={"private": private}), vault, resolve, proxy)


def _valid(check: Callable[[str], str], value: str) -> str:
    """Run `check` on a value, and convert its `UsageError` into the `ValueError` that pydantic expects."""
    try:
        return check(value)
    except UsageError as error:
        raise ValueError(error.message) from None
