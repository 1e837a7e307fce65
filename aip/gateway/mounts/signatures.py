"""Authenticates signed requests from other platforms' agents (ANP-02), and issues each signer a short-lived access key.

An agent signs with the private key of its decentralised identifier (DID).

    where              content
    request headers    Signature-Input, Signature and Content-Digest, made with the key of a DID listed in gateway.yaml
    response header    Authentication-Info: access_token="aip_…", an ordinary access key that is valid for `KEY_S` seconds

The new access key also authenticates the signed request itself. A signature can be used only once across all replicas, because
the registry remembers it (`aip.actors.registry.process`). Some clients sign every request, so a replica reuses a DID's
access key while that key is valid. Public paths are served regardless of the signature.

**Finding the public keys.** The DID is first looked up in gateway.yaml, so that an unknown client cannot make the gateway fetch
anything. A `did:key` contains its public key. For a `did:wba` or `did:web`, the gateway fetches the DID document from the DID's
host. That host needs a public address, unless gateway.yaml allows its private range for this DID. Redirects are not followed.

**Relayed requests.** Another server could receive a signed request and relay it here. So a signature covers the requested URL,
and that URL must belong to this gateway.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from cachetools import FIFOCache
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ...client.api.caller import NotAllowed
from ...errors import AIPError
from ...governance.effects.connector import EffectFailed, NotAllowed as AddressRefused
from ...governance.projects import Role
from ...governance.projects.project import AccessKey, mint
from ...identity.did import DID_KEY, Keys, ProofRefused, keys_of
from ...identity.did_wba import authentication_keys, document_url
from ...identity.http_signature import INPUT, SignedRequest, read
from ...identity.proof import DOCUMENT_BYTES_MAX, Json, read_document
from ...storage.settings import DEFAULT_LIMITS, Home
from ..access.auth import Refusal, Refusals, bearer_of
from ..access.credentials import KEY_S
from ..settings import DidRule, Limits
from ..transport.body import read_bytes
from ..transport.rate_limits import UnauthenticatedLimits, client_address
from .mount import LOCAL, OWN_NAMES, again

if TYPE_CHECKING:
    from ...governance.effects.http import WebClient

FETCH_S = 5.0
RENEWED_S = 60.0  # A new key is issued this long before the old one expires, so a client has time to use it.
KEYS_MAX = 10_000  # The maximum number of access keys, one per DID, that a gateway replica caches for reuse.
FRESH_S = 300.0  # How long a DID document is cached, and so how long a removed key may still be trusted.
DOCUMENTS_MAX = 1_000  # The maximum number of cached DID documents. Each is a few kilobytes.
# Maps the `reason` of a `ProofRefused` to its error name in the Agent Network Protocol (ANP-02, 3.2.4.1).
ERRORS = {
    "expired": "invalid_timestamp",
    "early": "invalid_timestamp",
    "replay": "invalid_nonce",
    "signature": "invalid_signature",
    "digest": "invalid_content_digest",
    "key": "invalid_verification_method",
    "did": "invalid_did",
}
ACCEPTED = 'sig1=("@method" "@target-uri" "@authority" "content-digest");created;expires;nonce;keyid'

# Fetches the document at a URL. The second argument lists the allowed private address ranges.
Fetch = Callable[[str, Sequence[str]], Awaitable[Json]]
# Records a request signature as used, given its digest and creation time. Raises `ProofRefused` if it was used before.
Once = Callable[[str, float], Awaitable[None]]
Give = Callable[[AccessKey], Awaitable[None]]  # Stores an issued key.


class DidDocuments:
    """A cache of the public keys from DID documents."""

    def __init__(self, fetch: Fetch, clock: Callable[[], float]) -> None:
        self._fetch = fetch
        self._clock = clock
        self._known: FIFOCache[str, tuple[float, Keys]] = FIFOCache(DOCUMENTS_MAX)

    async def keys(self, did: str, rule: DidRule) -> Keys:
        """Return a DID's authentication keys, fetching its document if necessary. Raises `ProofRefused`."""
        if did.startswith(DID_KEY):
            return keys_of(did)
        now = self._clock()
        if did not in self._known or self._known[did][0] < now - FRESH_S:
            keys = authentication_keys(await self._fetch(document_url(did), rule.private), did, now)
            self._known[did] = now, keys
        return self._known[did][1]


async def fetch_document(url: str, private: Sequence[str], home: Home | None = None) -> Json:
    """Fetch a document from a public address or the `private` ranges, through the proxy of `home`. Raises `ProofRefused`."""
    from ...governance.effects.destination import Url

    if urlsplit(url).hostname in LOCAL:
        url = f"http{url.removeprefix('https')}"
    try:
        async with asyncio.timeout(FETCH_S):
            answer = await _client(private, home).fetch(Url.of(url), "GET", {"Accept": "application/json"})
    except (AddressRefused, EffectFailed, OSError, TimeoutError, ValueError) as error:
        raise ProofRefused(
            f"{url[:300]} cannot be read: {error or type(error).__name__}", reason="did"
        ) from None
    if answer["status"] != 200 or answer["encoding"] != "text" or not answer["complete"]:
        raise ProofRefused(f"{url[:300]} did not return a document: status {answer['status']}", reason="did")
    return read_document(answer["body"].encode())


def _client(private: Sequence[str], home: Home | None) -> WebClient:
    from ...governance.effects.destination import resolve
    from ...governance.effects.http import WebClient, WebConfig
    from ...governance.effects.proxy import Proxy
    from ...governance.effects.vault import Vault

    config = WebConfig(private=tuple(private), response_bytes_max=DOCUMENT_BYTES_MAX, body_s=FETCH_S)
    return WebClient(config, Vault(str, time.time), resolve, Proxy(home) if home else None)


class SignatureMiddleware:
    """Verifies a signed request and adds an access key to it, before `AuthMiddleware` sees it."""

    def __init__(
        self,
        app: ASGIApp,
        rules: Sequence[DidRule],
        url: str,
        limits: Limits,
        scopes: tuple[str, ...],
        once: Once,
        give: Give,
        refusals: Refusals,
        public: Collection[str],
        respond: Callable[[Scope, AIPError], Response],
        fetch: Fetch = fetch_document,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Wrap `app`. `url` is the gateway's URL from gateway.yaml, and `scopes` are the scopes of the issued access keys.

        `once` refuses a signature that was used before, and `give` stores an issued key.
        """
        self._app = app
        self._rules = rules
        self._own = urlsplit(url)
        self._limits = UnauthenticatedLimits(limits)
        self._scopes = scopes
        self._once = once
        self._give = give
        # Maps a DID to the expiry time and the text of the access key issued to it.
        self._keys: FIFOCache[str, tuple[float, str]] = FIFOCache(KEYS_MAX)
        self._refusals = refusals
        self._public = public
        self._respond = respond
        self._documents = DidDocuments(fetch, clock)
        self._clock = clock

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope) if scope["type"] == "http" else Headers()
        if INPUT not in headers or bearer_of(headers) or scope["path"] in self._public:
            await self._app(scope, receive, send)
            return
        try:
            key, ends_in_s, body = await self._admit(scope, receive)
        except ClientDisconnect:
            return
        except AIPError as error:
            await self._refuse(scope, receive, send, error)
            return
        info = f'access_token="{key}", token_type="Bearer", expires_in={ends_in_s:.0f}'

        async def answer(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message)["Authentication-Info"] = info
            await send(message)

        others = [(name, value) for name, value in scope["headers"] if name != b"authorization"]
        scope = {**scope, "headers": [*others, (b"authorization", f"Bearer {key}".encode())]}
        await self._app(scope, again(body, receive), answer)

    async def _admit(self, scope: Scope, receive: Receive) -> tuple[str, float, bytes]:
        """Verify the request's signature.

        Return an access key for the signer, the key's remaining seconds, and the request body.

        Raises `ProofRefused`, `NotAllowed` or `TooOften`.
        """
        address, request = client_address(scope), Request(scope, receive)
        self._limits.check(address, "", time.monotonic())
        try:
            fields = {name: ", ".join(request.headers.getlist(name)) for name in request.headers}
            signed = read(fields, scope["method"], self._url_of(scope, request), self._clock())
            rule = self._rule(signed)
            body = await read_bytes(request, DEFAULT_LIMITS.payload_bytes_max)
            signed.verify(await self._documents.keys(signed.did, rule), body)
            await self._once(hashlib.sha256(signed.once.encode()).hexdigest(), signed.created_s)
        except (ProofRefused, NotAllowed) as error:
            self._limits.failed(address, "", time.monotonic())
            self._refusals.add(Refusal(error.code, address))
            raise
        return *await self._key_of(signed.did, rule), body

    async def _key_of(self, did: str, rule: DidRule) -> tuple[str, float]:
        now = self._clock()
        end, text = self._keys.get(did, (0.0, ""))
        if now < end - RENEWED_S:
            return text, end - now
        key, text = mint(
            rule.project,
            Role.named(rule.role),
            f"user:{did}",
            now,
            lasts_s=KEY_S,
            scopes=self._scopes,
            may=rule.may,
            # Expired access keys are deleted only if their `presentation` field is set. So fill that field with a dummy value.
            presentation=secrets.token_hex(16),
        )
        await self._give(key)
        self._keys[did] = now + KEY_S, text
        return text, KEY_S

    def _rule(self, signed: SignedRequest) -> DidRule:
        for rule in self._rules:
            if rule.covers(signed.did):
                return rule
        raise NotAllowed(
            f"{signed.did[:300]} is not allowed at this gateway",
            hint="the platform's owner can allow it by listing it under `dids` in gateway.yaml",
        )

    def _url_of(self, scope: Scope, request: Request) -> str:
        """Return the requested URL. Raises `ProofRefused` unless its host and port are known to belong to this gateway."""
        try:
            host = urlsplit(f"//{request.headers.get('host', '')}")
            port = host.port or _PORTS[scope["scheme"]]
        except ValueError:
            raise ProofRefused("the request names no host", reason="form") from None
        path = scope.get("raw_path") or scope["path"].encode()
        query = scope.get("query_string", b"").decode()
        target = f"{path.decode('latin-1').partition('?')[0]}{f'?{query}' if query else ''}"
        if self._own.netloc and host.netloc.lower() == self._own.netloc.lower():
            return f"{self._own.scheme}://{host.netloc}{target}"
        own_host, own_port = (*(scope.get("server") or ("", None)), None)[:2]
        if host.hostname not in (*OWN_NAMES, own_host) or own_port not in (None, port):
            raise ProofRefused(
                f"the request was signed for {host.netloc[:100]}, which is not known to be this gateway",
                reason="audience",
                hint="set `url: https://HOST` in gateway.yaml to the address that clients use",
            )
        return f"{scope['scheme']}://{host.netloc}{target}"

    async def _refuse(self, scope: Scope, receive: Receive, send: Send, error: AIPError) -> None:
        response = self._respond(scope, error)
        if response.status_code in (401, 403):
            name = ERRORS.get(str(error.details.get("reason")), "invalid_request")
            name = name if isinstance(error, ProofRefused) else "forbidden_did"
            reason = "".join(letter for letter in error.message if letter.isascii() and letter.isprintable())
            reason = reason.replace("\\", "").replace('"', "'")
            response.headers["WWW-Authenticate"] = f'DIDWba error="{name}", error_description="{reason}"'
            response.headers["Accept-Signature"] = ACCEPTED
            response.headers["Cache-Control"] = "no-store"
        await response(scope, receive, send)


_PORTS: Mapping[str, int] = {"http": 80, "https": 443}
