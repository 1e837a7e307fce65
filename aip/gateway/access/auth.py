"""Authentication: every request to every mount passes `AuthMiddleware`, which puts its `Caller` in `scope["state"]["caller"]`.

    credential                    who the caller is
    Authorization: Bearer aip_…   The holder of this access key, with the key's project, role and scopes.
    Authorization: Bearer eyJ…    The person named in this JSON Web Token from a trusted issuer.
    a client certificate only     The person named in the certificate (`--client-ca`).
    an application's own login    The end user whom the host of `aip.routes` has named (`application_login.py`).

A member of several projects selects one with the header `AIP-Project: NAME`. An application acts for one of its users by
sending its key with `AIP-User: NAME`. The header `AIP-Role` selects that user's role, among the roles that the key allows. With
`AIP-App: NAME`, the request is refused unless the key belongs to that application.

A request without credentials may instead be paid for, if the capability is sold to anonymous clients (`paid_calls.py`). Such a
request has a `Stranger` in `scope["state"]["stranger"]`, and no caller.

These paths need no authentication: the health and readiness checks, the public key of agent identities, and the public paths of
the documentation and of mounts (`mount.py`). The public paths are rate-limited per client address.

**Tokens** (RFC 7519) are verified by PyJWT. A token's issuer and key id select the public key. Only asymmetric signatures are
accepted, so that a verifier cannot sign. A token needs a subject, an audience and an expiry; `claims.py` extracts the person.
An unknown key id makes the gateway fetch the issuer's keys again. That happens at most every `AGAIN_S`, so that made-up ids
cannot flood the issuer. While the keys cannot be fetched, a token gets 503. A 401 would make the client discard the token and
log in again.

**Certificates** are verified by the TLS handshake, before the request is read. The subject's common name identifies the person.
If it is missing, an alternative name is used: an email address, else a URI, else a DNS name (RFC 5280, 4.1.2.6 and 4.2.1.6).

**End users** and approvers can reach only the paths that `end_users.py` lists. An issuer can have the setting `role: user`.
Anyone with that issuer's token is then an end user, unless they are a project member.

**Rate limits** are enforced here (`rate_limits.py`).

**Refusals** are aggregated, so that a retrying client cannot fill the audit log. Every `TELL_EVERY_S`, refusals with the same
code and client become one entry with a count. There are at most `NAMED_MAX` such entries per interval. All further refusals
share one entry, which counts them by person. A replica thus adds at most about one entry a second. An entry names the person if
the request identified one, even through a key that is no longer valid.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Annotated, Any, NamedTuple

import httpx2
import jwt
import msgspec
from cachetools import FIFOCache
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from ...base.principals import AS_SENT, person_of_issuer
from ...base.system.tls import trusting
from ...client.api.caller import Caller, NotAllowed
from ...errors import AIPError, PlatformUnavailable, UsageError
from ...governance.projects import DEFAULT, KeyRefused, Project, ProjectStore, QuotaExceeded, Role
from ...governance.projects.bindings import Account
from ...governance.projects.project import MEMBER, id_of, is_key, proven
from ...governance.projects.sign_in import STAFF_SCOPE
from ..settings import SECURE_URL, Issuer, Limits
from ..transport.http_server import CLIENT_CERTIFICATE
from ..transport.overload import is_urgent
from ..transport.problem import problem_response
from ..transport.rate_limits import CallerLimits, PublicLimits, UnauthenticatedLimits, client_address
from . import end_users, staff
from .claims import account_in, attributes_in
from .people import People

KEY_SET, DISCOVERY = "/.well-known/jwks.json", "/.well-known/openid-configuration"
OPEN_PATHS = frozenset({"/v1/health", "/v1/ready", KEY_SET, DISCOVERY})
# The scopes of `/v1`. `protocols.SCOPES` has those of all mounts.
REST_SCOPES = ("runs", "agents", "status", "kill")

TOKENS_MAX = 10_000  # The maximum number of accepted tokens to remember. Only their signatures are kept.
RSA_ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
ALGORITHMS = (*RSA_ALGORITHMS, "ES256", "ES384", "ES512", "EdDSA")
# `oct` is excluded, because anyone who reads a shared secret could sign.
KEY_TYPES = frozenset({"RSA", "EC", "OKP"})
AGAIN_S = 30.0
RETRY_S = 5.0  # The pause before the next fetch after the keys could not be read.
FRESH_S = 600.0  # How long fetched keys are cached, and so how long a revoked key may still be trusted.
FETCH_S = 5.0
JWKS_BYTES_MAX = 2**20
LEEWAY_S = 30.0  # The allowed skew between two network-synchronized clocks.
# Google documents both spellings as the `iss` of its tokens.
ISSUER_ALIASES = {"accounts.google.com": "https://accounts.google.com"}
# A certificate's kinds of alternative name, in order of precedence.
ALTERNATIVE_NAMES = ("email", "URI", "DNS")

REFUSED = "gateway.refused"
TELL_EVERY_S = 10.0
NAMED_MAX = 9
OTHERS = "others"
# Refusals beyond `NAMED_MAX` share one audit entry. It names at most this many people, since entries have a size limit.
PERSONS_MAX = 100

SIGNED_IN = "aip.signed_in"  # The key of a `SignedIn` in the ASGI scope.

Note = Callable[[str, str, Mapping[str, Any]], None]


@dataclass(frozen=True, slots=True)
class Stranger:
    """A client without a credential, who may pay for this request."""

    address: str
    # Call this once the client has paid. Until then, the request counts against the rate limit for unauthenticated clients.
    paid: Callable[[], None]


@dataclass(frozen=True, slots=True)
class SignedIn:
    """An end user whom the host application has authenticated. `uses` replaces the project's grants, such as `chat:AGENT`."""

    person: str
    uses: tuple[str, ...]

    def caller(self, project: Project) -> Caller:
        return Caller(self.person, msgspec.structs.replace(project, uses=self.uses), Role.USER)


def _named_user(caller: Caller, headers: Headers) -> Caller:
    """Return the user whom a request names, or else its caller. Raises `NotAllowed` or `UsageError`."""
    if "aip-user" in headers:
        values = (headers.get(name, "") for name in ("aip-user", "aip-role", "aip-app"))
        return caller.as_user(*(value.encode("latin-1").decode(errors="surrogateescape") for value in values))
    # An application's key may approve only for a named user. Otherwise a user could approve their own request under the
    # application's name, and so bypass the `exclude_requester` setting.
    if caller.names_users and (caller.role is Role.APPROVER or "aip-role" in headers):
        raise NotAllowed(
            "the request does not name the user for whom the application acts",
            hint="send the header AIP-User, or use the client's `as_user`",
        )
    return caller


class AuthMiddleware:
    def __init__(
        self,
        app: ASGIApp,
        projects: ProjectStore,
        tokens: Tokens,
        limits: Limits,
        refusals: Refusals,
        clock: Callable[[], float] = time.time,
        public: Mapping[str, float] = MappingProxyType({}),
        with_caller: Set[str] = frozenset(),
        is_for_sale: Callable[[Scope], bool] = lambda scope: False,
        respond: Callable[[Scope, AIPError], Response] = lambda scope, error: problem_response(error),
    ) -> None:
        """Wrap `app` with authentication.

        `public` maps the paths that need no authentication to their rate limit per client address. On the paths in
        `with_caller`, a credential is still checked if one is sent. `is_for_sale` returns whether an anonymous client can pay
        for a request. `respond` builds the response for a refusal.
        """
        self._app = app
        self._projects = projects
        self._tokens = tokens
        self._callers = CallerLimits(limits)
        self._unauthenticated = UnauthenticatedLimits(limits)
        self._refusals = refusals
        self._accepted: FIFOCache[str, None] = FIFOCache(TOKENS_MAX)  # The signatures of accepted tokens.
        self._clock = clock
        self._public = {path: PublicLimits(per_s) for path, per_s in public.items()}
        self._with_caller = with_caller
        self._is_for_sale = is_for_sale
        self._respond = respond

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] in ("http", "websocket") and scope["path"] not in OPEN_PATHS:
            state, headers = scope.setdefault("state", {}), Headers(scope=scope)
            public = self._public.get("/hooks/" if scope["path"].startswith("/hooks/") else scope["path"])
            if scope["path"] in self._with_caller and bearer_of(headers):
                public = None
            try:
                if public is not None:
                    public.count(client_address(scope), time.monotonic())
                elif not bearer_of(headers) and not certified_person(scope) and self._is_for_sale(scope):
                    state["stranger"] = self._stranger(client_address(scope))
                else:
                    state["caller"] = await self._admit(scope, headers)
                    self._check_path(scope, state["caller"])
            except AIPError as error:
                if scope["type"] == "websocket":
                    await send({"type": "websocket.close", "code": 1008, "reason": error.code})
                else:
                    await self._respond(scope, error)(scope, receive, send)
                return
        await self._app(scope, receive, send)

    def _check_path(self, scope: Scope, caller: Caller) -> None:
        """Raise `NotAllowed` if an end user requests a non-chat path, or if an approver requests a non-approval path."""
        route = scope.get("method", ""), scope["path"]
        is_beyond_console = STAFF_SCOPE in caller.scopes and not staff.is_allowed(*route)
        if is_beyond_console or not end_users.is_allowed(*route, caller.role):
            identity = caller.name, caller.project.name, caller.person
            self._refusals.add(Refusal(NotAllowed.code, client_address(scope), *identity))
            if is_beyond_console:
                raise NotAllowed(
                    "the key of an application's console may only do what the console's pages do",
                    hint="for more, ask the platform's owner for `aip project key`",
                )
            if caller.role is Role.APPROVER:
                raise NotAllowed(
                    "the role approver may only list and decide the approvals that wait for it",
                    hint="`aip approve` lists them; for more, ask the platform's owner for another role",
                )
            raise NotAllowed(
                f"the role user may only chat with the agents that the project {caller.project.name} offers",
                hint="`aip chat` lists them; for more, ask the platform's owner for another role",
            )

    def _stranger(self, address: str) -> Stranger:
        """Count an anonymous request for a paid capability against its address's rate limit. Raises `TooOften`."""
        try:
            self._unauthenticated.check(address, "", time.monotonic())
        except AIPError as error:
            self._refusals.add(Refusal(error.code, address))
            raise
        self._unauthenticated.failed(address, "", time.monotonic())
        return Stranger(address, lambda: self._unauthenticated.paid(address, time.monotonic()))

    async def _admit(self, scope: Scope, headers: Headers) -> Caller:
        """Authenticate and rate-limit the caller, and audit any refusal. Urgent requests have a separate rate limit."""
        name = project = person = ""
        address, certified, signed_in = client_address(scope), certified_person(scope), scope.get(SIGNED_IN)
        try:
            credential = bearer_of(headers)
            name = id_of(credential) if is_key(credential) else ""
            if name not in self._projects.page().keys:
                name = ""
            identity = name or (self._accepted_before(credential) if credential else certified)
            try:
                if signed_in:
                    caller: Caller = signed_in.caller(self._projects.page().project(DEFAULT))
                else:
                    self._unauthenticated.check(address, identity, time.monotonic())
                    caller = await self.authenticate(headers, certified)
            except KeyRefused:
                self._unauthenticated.failed(address, identity, time.monotonic())
                raise
            name, project, person = caller.name, caller.project.name, caller.person
            self._callers.count(f"{name} urgent" if is_urgent(scope) else name, time.monotonic())
            caller = _named_user(caller, headers)
        except AIPError as error:
            self._refusals.add(
                Refusal(error.code, address, name, project, person or error.details.get("person", ""))
            )
            raise
        return caller

    async def authenticate(self, headers: Headers, certified: str = "") -> Caller:
        """Return the caller, identified by the request's key or token, or else by the name in the client's certificate.

        Raises `KeyRefused` without a valid credential, and `Denied` if the person is not a member of the project.
        """
        caller = await self._proven(headers, certified)
        person = await self._tokens.spelled(caller.person)
        if person == caller.person:
            return caller
        return replace(caller, person=person, attributes={**caller.attributes, AS_SENT: caller.person})

    async def _proven(self, headers: Headers, certified: str) -> Caller:
        credential = bearer_of(headers)
        if not credential and certified:
            return self._member(certified, headers, {})
        if not credential:
            raise KeyRefused("authentication required", hint="send Authorization: Bearer KEY")
        page = self._projects.page()
        if is_key(credential):
            key = proven(credential, page.keys, self._clock())
            return Caller(
                key.person,
                page.project(key.project),
                key.role,
                key.scopes,
                key.id,
                key.attributes,
                key.may,
                key.deploys,
                key.names_users,
                key.names_approvers,
            )
        person = await self._tokens.person(credential)
        self._remember(credential)
        claims, keys = self._tokens.unverified(credential)  # `person()` above has verified the claims.
        issuer = keys.issuer
        open_project = (issuer.project or DEFAULT) if issuer.role else ""
        caller = self._member(person, headers, self._tokens.attributes(credential), open_project)
        await self._tokens.bind(claims, issuer)
        return caller

    def _member(
        self, person: str, headers: Headers, attributes: Mapping[str, Any], open_project: str = ""
    ) -> Caller:
        """Return a `Caller` for `person`, in the project that the header `AIP-Project` names, or else in their only project.

        If `open_project` is set, that project admits non-members. They get the role `user`, which only allows chatting.
        """
        projects = [project for project in self._projects.page().all() if project.role_of(person) is not None]
        wanted = headers.get("aip-project")
        if wanted:
            projects = [project for project in projects if project.name == wanted]
        if not projects and open_project and wanted in (None, "", open_project) and MEMBER.match(person):
            projects = [project for project in self._projects.page().all() if project.name == open_project]
        if not projects:
            raise NotAllowed(
                f"{person} is not a member of {wanted or 'any project'}",
                hint="ask the platform's owner",
                person=person,
            )
        if len(projects) > 1:
            raise UsageError(
                f"{person} is a member of {len(projects)} projects, and the request selects none",
                hint=f"send a header such as `AIP-Project: {projects[0].name}`",
                person=person,
            )
        role = projects[0].role_of(person)
        return Caller(person, projects[0], Role.USER if role is None else role, attributes=attributes)

    def _accepted_before(self, token: str) -> str:
        """Return the token's signature if the token was accepted before, or else ""."""
        signature = token.rpartition(".")[2]
        return signature if signature in self._accepted else ""

    def _remember(self, token: str) -> None:
        self._accepted[token.rpartition(".")[2]] = None


def bearer_of(headers: Headers) -> str:
    """Return the request's key or token, or "" if it has none. Some of Anthropic's clients send the key as `X-Api-Key`."""
    scheme, _, credential = headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return credential
    return key if is_key(key := headers.get("x-api-key", "")) else ""


def certified_person(scope: Scope) -> str:
    """Return `user:NAME` for the client's certificate, or "" if there is no certificate or it has no name."""
    name = name_in(scope.get("state", {}).get(CLIENT_CERTIFICATE) or {})
    return person_of_issuer("", name) if name else ""


def name_in(certificate: Mapping[str, Any]) -> str:
    """Return the name in a certificate, which has the format of `ssl.SSLSocket.getpeercert`."""
    subject = {key: value for part in certificate.get("subject", ()) for key, value in part}
    others = dict(reversed(certificate.get("subjectAltName", ())))  # The first name of each kind wins.
    name = subject.get("commonName") or next(
        (others[kind] for kind in ALTERNATIVE_NAMES if kind in others), ""
    )
    return str(name)


# Tokens --------------------------------------------------------------------------------------------------------------------


class Tokens:
    """Verifies tokens of the issuers that gateway.yaml names."""

    def __init__(self, issuers: Sequence[Issuer], people: People | None = None) -> None:
        """Trust the tokens of `issuers`.

        `people` is required with several issuers. It keeps apart users who have the same name at different issuers.
        """
        if people is None and len(issuers) > 1:
            raise UsageError("the argument `people` is required when there is more than one token issuer")
        self._people = people
        self._issuers = {issuer.issuer: KeySet(issuer) for issuer in issuers}
        self.of_console = {name: keys for name, keys in self._issuers.items() if keys.issuer.console}

    def unverified(self, text: str) -> tuple[dict[str, Any], KeySet]:
        """Return a token's unverified claims and the key set of its issuer. Raises `KeyRefused`."""
        try:
            claims = jwt.decode(text, options={"verify_signature": False})
        except jwt.PyJWTError as error:
            raise KeyRefused(f"the token is invalid: {error}") from None
        name = claims["iss"] if isinstance(claims.get("iss"), str) else ""
        keys = self._issuers.get(name) or self._issuers.get(ISSUER_ALIASES.get(name, ""))
        if keys is None or not keys.issuer.audience:
            raise KeyRefused("the token's issuer is not trusted here")
        return claims, keys

    async def person(self, text: str) -> str:
        """Verify a token and return `user:NAME`.

        Raises `KeyRefused`, or `PlatformUnavailable` if the issuer's keys are unreadable.
        """
        _, keys = self.unverified(text)
        return await self.person_in(await keys.verified(text, keys.issuer.audience), keys.issuer)

    async def person_in(self, claims: Mapping[str, Any], issuer: Issuer) -> str:
        """Return the user name of the person whom a token identifies. The token's `claims` must already be verified.

        Raises `KeyRefused` for unusable claims. Raises `NotAllowed` if the name belongs to another account, or if an earlier
        AIP version stored the name without its issuer.
        """
        account = account_in(claims, issuer)
        if self._people is None:
            return person_of_issuer("", account.name)
        if not (subject := self._people.name_of(issuer.issuer, account)):
            raise self._taken(self._people, issuer, account)
        plain = person_of_issuer("", subject)
        if person := await self._people.of_issuer(issuer.issuer, subject):
            return person
        raise NotAllowed(
            f"cannot log in: an earlier AIP version did not record from which issuer {plain} comes; no roles or chats are lost",
            hint="ask the platform's owner to list your subject under `earlier_people` of your issuer in gateway.yaml, "
            "and to restart the gateway",
            person=plain,
        )

    async def spelled(self, person: str) -> str:
        """Return `person` as it was first recorded, so that differently capitalized email addresses map to one name."""
        return person if self._people is None else await self._people.spelled(person)

    def attributes(self, text: str) -> dict[str, Any]:
        """Return the claims that gateway.yaml lists as attributes. This does not verify the token, so call `person` first."""
        claims, keys = self.unverified(text)
        return attributes_in(claims, keys.issuer)

    async def bind(self, claims: Mapping[str, Any], issuer: Issuer) -> None:
        """Store that the user name in `claims` belongs to this account at `issuer`. Raises `NotAllowed` if the name is taken."""
        account = account_in(claims, issuer)
        if self._people is not None and not await self._people.bind(issuer.issuer, account):
            raise self._taken(self._people, issuer, account)

    @staticmethod
    def _taken(people: People, issuer: Issuer, account: Account) -> NotAllowed:
        person = people.recorded(issuer.issuer, account.name)
        return NotAllowed(
            f"{person} is bound to another account of {issuer.issuer}",
            hint=f"if that account is gone or was yours, ask the platform's owner for `aip gateway unbind {person}`",
        )


SecureUrl = Annotated[str, msgspec.Meta(pattern=SECURE_URL)]


class Provider(msgspec.Struct):
    """An issuer's metadata (OpenID Connect Discovery 1.0, 3)."""

    issuer: str
    authorization_endpoint: SecureUrl
    token_endpoint: SecureUrl
    jwks_uri: SecureUrl
    userinfo_endpoint: SecureUrl | None = None
    scopes_supported: tuple[str, ...] = ()
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)
    authorization_response_iss_parameter_supported: bool = False


class KeySet:
    """The cached signing keys of one issuer."""

    def __init__(self, issuer: Issuer) -> None:
        self.issuer = issuer
        self._keys: dict[str, dict[str, jwt.PyJWK]] = {}  # The keys by id, then by algorithm.
        self._read_at = self._tried_at = float("-inf")
        self._failure = ""  # The error of the last attempt to read the keys, if it failed.
        self._reading = asyncio.Lock()
        self._provider: tuple[float, Provider] | None = None

    async def provider(self) -> Provider:
        """Return the issuer's metadata, cached for `FRESH_S`. Raises `PlatformUnavailable`."""
        if self._provider is None or time.monotonic() - self._provider[0] > FRESH_S:
            url, hint = self.issuer.issuer.rstrip("/") + DISCOVERY, "check `issuer` in gateway.yaml"
            try:
                provider = msgspec.convert(await fetch_json("GET", url), Provider)
            except msgspec.ValidationError as error:
                raise PlatformUnavailable(f"{url} is unusable: {error}", hint=hint) from None
            if provider.issuer != self.issuer.issuer:
                raise PlatformUnavailable(
                    f"the metadata at {url} does not match gateway.yaml; it names another issuer: {provider.issuer[:200]}",
                    hint=hint,
                )
            self._provider = time.monotonic(), provider
        return self._provider[1]

    async def verified(self, token: str, audience: Sequence[str]) -> dict[str, Any]:
        """Verify a token and return its claims. Raises `KeyRefused` or `PlatformUnavailable`."""
        try:
            head = jwt.get_unverified_header(token)
            claims = jwt.decode(
                token,
                await self.key(str(head.get("kid", "")), str(head.get("alg", ""))),
                algorithms=ALGORITHMS,
                leeway=LEEWAY_S,
                options={"require": ["exp", "iss", "sub"], "verify_aud": False},
            )
        except jwt.PyJWTError as error:
            raise KeyRefused(f"the token is invalid: {error}") from None
        if self.issuer.issuer not in (claims["iss"], ISSUER_ALIASES.get(str(claims["iss"]))):
            raise KeyRefused(f"the token is invalid: it is not from {self.issuer.issuer}")
        # An access token of Amazon Cognito names its client, and has `aud` only if it was bound to a resource.
        meant_for = claims.get(
            "aud", claims.get("client_id") if claims.get("token_use") == "access" else None
        )
        if not any(name in audience for name in (meant_for if isinstance(meant_for, list) else [meant_for])):
            raise KeyRefused(
                "the token is invalid: its audience is missing, or is not this gateway",
                hint="ask the issuer for a token for the `audience` that gateway.yaml names",
            )
        return claims

    async def key(self, name: str, algorithm: str) -> jwt.PyJWK:
        """Return the key with this id. Raises `KeyRefused`, or `PlatformUnavailable` if the key set is needed but unreadable."""
        if not self._has(name):
            async with self._reading:
                pause_s = RETRY_S if self._failure else AGAIN_S
                if not self._has(name) and time.monotonic() - self._tried_at > pause_s:
                    await self._read()
        if self._has(name):
            if algorithm not in self._keys[name]:
                raise KeyRefused(f"the token's signing key is not for the algorithm {algorithm[:20]!r}")
            return self._keys[name][algorithm]
        if self._failure:
            raise PlatformUnavailable(
                f"the keys of {self.issuer.issuer} cannot be read: {self._failure}",
                hint="try again with the same token; the platform's owner can check jwks_file or jwks_url in gateway.yaml",
                retry_after_s=RETRY_S,
            )
        raise KeyRefused("the token names a signing key that its issuer does not publish")

    def _has(self, name: str) -> bool:
        return name in self._keys and time.monotonic() - self._read_at <= FRESH_S

    async def _read(self) -> None:
        try:
            self._keys = _keys_in(await self._fetch())
            self._read_at, self._failure = time.monotonic(), ""
        except (OSError, httpx2.HTTPError, ValueError, msgspec.DecodeError, PlatformUnavailable) as error:
            self._failure = type(error).__name__
        self._tried_at = time.monotonic()

    async def _fetch(self) -> bytes:
        if self.issuer.jwks_file is not None:
            return await asyncio.to_thread(self.issuer.jwks_file.read_bytes)
        return await _fetch("GET", self.issuer.jwks_url or (await self.provider()).jwks_uri)


async def _fetch(method: str, url: str, **request: Any) -> bytes:
    async with (
        httpx2.AsyncClient(verify=trusting(), timeout=FETCH_S, follow_redirects=False) as client,
        client.stream(method, url, **request) as answer,
    ):
        # Do not raise for a 400 or 401 from a token endpoint, since the body explains the error.
        if method != "POST" or answer.status_code not in (400, 401):
            answer.raise_for_status()
        data = b""
        async for part in answer.aiter_bytes():
            data += part
            if len(data) > JWKS_BYTES_MAX:
                raise ValueError("the issuer's response exceeds the limit of 1 MiB")
        return data


async def fetch_json(method: str, url: str, **request: Any) -> dict[str, Any]:
    """Send a request to an issuer and return its JSON response. Raises `PlatformUnavailable`."""
    try:
        return msgspec.json.decode(await _fetch(method, url, **request), type=dict[str, Any])
    except (httpx2.HTTPError, ValueError, msgspec.DecodeError) as error:
        why = (
            error.response.status_code if isinstance(error, httpx2.HTTPStatusError) else type(error).__name__
        )
        hint = "try again; the platform's owner can check `issuer` in gateway.yaml"
        raise PlatformUnavailable(f"{url} cannot be read: {why}", hint=hint, status=why) from None


class _PublishedKeys(msgspec.Struct):
    keys: list[Any]


def _keys_in(data: bytes) -> dict[str, dict[str, jwt.PyJWK]]:
    """Parse a key set's usable keys. An RSA key without `alg` serves all RSA algorithms (RFC 7517, 4.4). Raises `ValueError`."""
    by_id: dict[str, dict[str, jwt.PyJWK]] = {}
    for jwk in msgspec.json.decode(data, type=_PublishedKeys).keys:
        if isinstance(jwk, dict) and str(jwk.get("kty")) in KEY_TYPES:
            is_open = jwk["kty"] == "RSA" and not jwk.get("alg")
            with suppress(jwt.PyJWTError):  # Skip unusable keys, such as encryption keys.
                keys = [jwt.PyJWK(jwk, algorithm) for algorithm in (RSA_ALGORITHMS if is_open else (None,))]
                by_id.setdefault(str(jwk.get("kid") or ""), {}).update(
                    {key.algorithm_name: key for key in keys}
                )
    if not by_id:
        raise ValueError("the issuer's key set has no usable signing key")
    return by_id


# Refusals ------------------------------------------------------------------------------------------------------------------


class Refusal(NamedTuple):
    """A refused request. `name` is a key id or a person, or "" if the request had no known credential."""

    code: str
    address: str
    name: str = ""
    project: str = ""
    person: str = ""
    reason: str = ""  # It contains no text of the request, so that equal refusals are counted together.


def refusal_of(scope: Scope, error: BaseException) -> Refusal | None:
    """Return the `Refusal` to audit if the gateway refused a known caller, or else None. The guard audits its own refusals."""
    if not isinstance(error, NotAllowed | QuotaExceeded) or "caller" not in scope["state"]:
        return None
    caller: Caller = scope["state"]["caller"]
    return Refusal(error.code, client_address(scope), caller.name, caller.project.name, caller.person)


class Refusals:
    """Aggregates refusals for the audit log."""

    def __init__(self) -> None:
        self._counts: Counter[Refusal] = Counter()
        self._others: Counter[str] = Counter()  # Refusals beyond `NAMED_MAX`, by person ("" if unknown).

    def add(self, refusal: Refusal) -> None:
        if refusal in self._counts or len(self._counts) < NAMED_MAX:
            self._counts[refusal] += 1
        else:
            has_room = refusal.person in self._others or len(self._others) < PERSONS_MAX
            self._others[refusal.person if has_room else ""] += 1

    def report(self, note: Note) -> None:
        counts, self._counts = self._counts, Counter()
        others, self._others = self._others, Counter()
        for refusal, count in counts.items():
            detail: dict[str, Any] = {"code": refusal.code, "address": refusal.address, "count": count}
            detail |= {
                key: value for key in ("person", "project", "reason") if (value := getattr(refusal, key))
            }
            if refusal.project not in ("", DEFAULT):
                detail["tenant"] = refusal.project
            note(REFUSED, refusal.name or refusal.address, detail)
        if others:
            persons = {person: count for person, count in others.items() if person}
            note(REFUSED, OTHERS, {"count": others.total(), **({"persons": persons} if persons else {})})
