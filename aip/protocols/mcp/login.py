"""OAuth 2.1 logins to external MCP servers.

A person logs in with a browser, by running `aip mcp login URL NAME`. That command stores the OAuth client registration and the
tokens as the secret NAME. A plan then refers to the secret:

    tools: {notes: {url: URL, login: "secret:NAME"}}

The agent that calls the server sends the token and renews it. The server may demand a new login or more rights. The call then
fails with `LoginNeeded`, whose hint is the command to run.

An agent never starts a login itself. It would have to register with any server that demands a login, and nobody would see the
browser.

Several agents may share one login. An agent that renews the tokens writes them to the secret, where the other agents read them.
`personal_login.py` provides a separate login per person instead.

The SDK's `OAuthClientProvider` implements the protocol: discovery (RFC 9728, RFC 8414), registration (RFC 7591) or a client
metadata document as the client id, PKCE, and issuer validation (RFC 9207).
"""

from __future__ import annotations

from ...base.system.tls import trusting
from . import sdk_version  # noqa: F401

# isort: split

import asyncio
import json
import shlex
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urljoin, urlsplit

import httpx2
from mcp.client.auth import (
    AuthorizationCodeResult,
    OAuthClientProvider,
    OAuthFlowError,
    OAuthRegistrationError,
    OAuthTokenError,
)
from mcp.client.auth.oauth2 import OAuthContext
from mcp.client.auth.utils import extract_field_from_www_auth, extract_scope_from_www_auth
from mcp.client.streamable_http import MCP_SESSION_ID
from mcp.shared._httpx_utils import request_within_origin
from mcp.shared.auth import (
    OAuthClientInformationFull,
    OAuthClientMetadata,
    OAuthMetadata,
    OAuthToken,
    ProtectedResourceMetadata,
)
from pydantic import AnyUrl, BaseModel, ValidationError

from ...base.shield import shield
from ...base.system.private_file import locked
from ...errors import AgentFailed, AIPError, Corrupt, UsageError
from ...redaction import Redaction
from ...secret import PREFIX, file_of, in_file, keep_in_file
from ...storage.settings import VERSION, Home
from .bounded import bound_response
from .untrusted import ERROR_CHARS_MAX, clean

CLIENT_NAME = "AIP"
TIMEOUT_S = 30.0  # The timeout of each request. The person may take as long as they like.
# The protocol version of `_LISTING`, a request that is sent only to trigger the OAuth flow.
_VERSION = "2026-07-28"
_LISTING = {
    "jsonrpc": "2.0",
    "id": 1,
    "method": "tools/list",
    "params": {
        "_meta": {
            "io.modelcontextprotocol/protocolVersion": _VERSION,
            "io.modelcontextprotocol/clientCapabilities": {},
            "io.modelcontextprotocol/clientInfo": {"name": CLIENT_NAME, "version": VERSION},
        }
    },
}
_HEADERS = {
    "Accept": "application/json, text/event-stream",
    "MCP-Protocol-Version": _VERSION,
    "Mcp-Method": "tools/list",
}
_LOCK_POLL_S = 0.05
_LOOPBACK = ("127.0.0.1", "localhost", "::1")

Redirected = Callable[[], Awaitable[AuthorizationCodeResult]]


class LoginNeeded(AgentFailed):
    """The MCP server wants a person's login, or one with more rights. Details: the `scope` that it asks for."""

    code = "tool.login_needed"
    retryable = False


class LoginFailed(AIPError):
    """The login at an MCP server failed."""

    code = "tool.login_failed"


class Login(BaseModel):
    """An OAuth login, as stored in its secret."""

    url: str = ""  # The MCP server's URL. The tokens are never sent to another server.
    client: OAuthClientInformationFull | None = None
    tokens: OAuthToken | None = None
    server: OAuthMetadata | None = None  # The authorization server, which renews the tokens.
    resource: ProtectedResourceMetadata | None = None


class LoginStorage:
    """An SDK `TokenStorage` that keeps the login to one server in a secret."""

    def __init__(self, url: str, reference: str, home: Home | None = None) -> None:
        """`reference` names the secret, such as secret:NOTES."""
        self.reference = reference
        self._url = url
        self._home = home
        self._name = reference.removeprefix(PREFIX)

    @property
    def path(self) -> Path:
        return file_of(self._name, self._home)

    def read(self) -> Login:
        """Return the stored login, or an empty one if there is none for this server.

        Raise `Corrupt` if the secret is not a login.
        """
        try:
            login = Login.model_validate_json(in_file(self._name, self._home) or "{}")
            return login if login.url == self._url else Login(url=self._url)
        except ValidationError:
            raise Corrupt(
                f"{self.reference} is not a login", hint="use the name that `aip mcp login` was given"
            ) from None

    def change(self, **parts: Any) -> None:
        login = self.read().model_copy(update=parts)
        keep_in_file(self._name, login.model_dump_json(exclude_none=True), self._home)

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Lock the login across processes. Many servers accept a refresh token only once, and revoke the login on reuse."""
        with ExitStack() as lock:
            while True:
                try:
                    lock.enter_context(locked(self.path.with_name(f".{self.path.name}.lock"), waits=False))
                    break
                except BlockingIOError:
                    await asyncio.sleep(_LOCK_POLL_S)
            yield

    async def get_tokens(self) -> OAuthToken | None:
        return self.read().tokens

    async def set_tokens(self, tokens: OAuthToken) -> None:
        self.change(tokens=tokens)

    async def get_client_info(self) -> OAuthClientInformationFull | None:
        return self.read().client

    async def set_client_info(self, client_info: OAuthClientInformationFull) -> None:
        self.change(client=client_info)


class _DraftLogin(LoginStorage):
    """A login under construction, kept in memory so that it replaces the stored login only when complete."""

    def __init__(self, url: str) -> None:
        self._login = Login(url=url)

    def read(self) -> Login:
        return self._login

    def change(self, **parts: Any) -> None:
        self._login = self._login.model_copy(update=parts)


class StoredLogin(httpx2.Auth):
    """Authenticates requests with a stored login. The login is reread for each request, so revocation is immediate."""

    def __init__(self, storage: LoginStorage, redaction: Redaction) -> None:
        self._storage = storage
        self._redaction = redaction
        self.without_tokens = Redaction()
        self.needed: AIPError | None = None  # The error to raise if the server last refused our login.
        # The errors of refused requests, by request id. These never reached a tool.
        self.refused: dict[str, AIPError] = {}

    async def async_auth_flow(
        self, request: httpx2.Request
    ) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        for again in (True, False):
            login = self._storage.read()
            if tokens := login.tokens:
                request.headers["Authorization"] = f"Bearer {tokens.access_token}"
                for name, token in {"access": tokens.access_token, "refresh": tokens.refresh_token}.items():
                    self.without_tokens.add(token or "", name)
                    self._redaction.add(token or "", name)
                self._redaction.add((login.client and login.client.client_secret) or "", "client")
            response = yield request
            if not is_refusal(response):
                # `self.needed` holds the error from an earlier refused login. Clear it only on success. After a refusal, the
                # SDK tries an older protocol version, and that attempt's errors would hide the real cause.
                self.needed = None if response.is_success else self.needed
                return
            error: AIPError = login_needed(response, self._storage.reference)
            try:
                # On a 401, renew the tokens once. `shield` keeps a cancellation from losing the newly issued refresh token.
                if again and tokens and response.status_code == 401 and await shield(self._renew(tokens)):
                    continue
            except LoginFailed as failed:
                error = failed
            self.needed = error
            if request.method == "POST":
                self.refused[str(json.loads(request.content).get("id"))] = error
            return

    async def _renew(self, refused: OAuthToken) -> bool:
        """Renew the tokens unless another call already has, and return whether new ones exist. May raise `LoginFailed`."""
        async with self._storage.locked():
            login = self._storage.read()
            if login.tokens != refused or not refused.refresh_token:
                return login.tokens not in (None, refused)
            if tokens := await new_tokens(login, "refresh_token", {"refresh_token": refused.refresh_token}):
                # Merge the new tokens into the old ones, since the response may omit unchanged fields (RFC 6749, 6).
                self._storage.change(tokens=refused.model_copy(update=tokens.model_dump(exclude_none=True)))
            return tokens is not None


async def new_tokens(login: Login, grant: str, form: dict[str, str]) -> OAuthToken | None:
    """Exchange a grant for tokens, or return None if refused. Raise `LoginFailed` if the authorization server is down."""
    endpoint = str(login.server.token_endpoint) if login.server else urljoin(login.url, "/token")
    resource = _context(login).get_resource_url()  # The server that the token is for (RFC 8707).
    response = await post_form(login, endpoint, {"grant_type": grant, "resource": resource, **form})
    if response.is_server_error or response.status_code == 429:
        raise LoginFailed(
            f"{endpoint} answers with the status {response.status_code}", hint="try again later"
        )
    with suppress(ValidationError):  # The validation error would quote the tokens.
        return OAuthToken.model_validate_json(response.content)
    return None


async def post_form(login: Login, endpoint: str, form: dict[str, str]) -> httpx2.Response:
    """Send a form to the authorization server, as the login's client. Raises `LoginFailed`."""
    form = {**form, "client_id": str(login.client and login.client.client_id)}
    data, headers = _context(login).prepare_token_auth(form, {"Accept": "application/json"})
    async with _http(endpoint) as http:
        return await request_within_origin(http, "POST", endpoint, data=data, headers=headers)


def _context(login: Login) -> OAuthContext:
    context = _provider(login.url, _DraftLogin(login.url), "http://127.0.0.1/").context
    context.client_info, context.protected_resource_metadata = login.client, login.resource
    return context


@asynccontextmanager
async def _http(url: str, auth: httpx2.Auth | None = None) -> AsyncIterator[httpx2.AsyncClient]:
    """Yield an HTTP client that limits response sizes, and convert its errors to `LoginFailed`."""
    headers, hooks = {"Accept-Encoding": "identity"}, {"response": [bound_response]}
    try:
        async with httpx2.AsyncClient(
            verify=trusting(), auth=auth, timeout=TIMEOUT_S, headers=headers, event_hooks=hooks
        ) as http:
            yield http
    except (OAuthFlowError, OAuthRegistrationError, OAuthTokenError) as error:
        raise LoginFailed(f"the login to {url} failed: {clean(error, ERROR_CHARS_MAX)}") from None
    except (httpx2.HTTPError, httpx2.StreamError) as error:
        raise LoginFailed(f"{url} does not answer: {error or type(error).__name__}") from None


def is_refusal(response: httpx2.Response) -> bool:
    """Return whether the server demands a login or more rights. Some servers also answer 401 for a forgotten session."""
    if response.status_code == 403:
        return extract_field_from_www_auth(response, "error") == "insufficient_scope"
    return response.status_code == 401 and (
        "WWW-Authenticate" in response.headers or MCP_SESSION_ID not in response.request.headers
    )


def login_needed(response: httpx2.Response, reference: str = "") -> LoginNeeded:
    """Build the `LoginNeeded` error for a refusal. `reference` is the plan's `login` setting."""
    url = str(response.request.url)
    scope = extract_scope_from_www_auth(response) or "" if response.status_code == 403 else ""
    hint = f"aip mcp login {shlex.quote(url)} {reference.removeprefix(PREFIX) or 'NAME'}"
    if scope:
        hint += f" --scope {shlex.quote(scope)}"
    if not reference:
        hint += ", and write login: secret:NAME in the plan"
    what = f"{url} wants a login" + (f" with the scope {scope}" if scope else "")
    return LoginNeeded(clean(what, ERROR_CHARS_MAX), hint=clean(hint, ERROR_CHARS_MAX), scope=scope)


async def log_in(
    url: str,
    reference: str,
    *,
    redirect_to: str,
    open_page: Callable[[str], Awaitable[None]],
    redirected: Redirected,
    scope: str = "",
    client_id: str = "",
    client_secret: str = "",
    home: Home | None = None,
) -> None:
    """Log in to the server at `url`, and keep the login in the secret `reference`.

    `open_page` shows the person the authorization server's page, which redirects to `redirect_to`; `redirected` waits for that
    redirect and returns its result. `scope` is requested in addition to the scopes granted before. `client_id` is the id of a
    registered client, or the URL of a client metadata document.
    """
    storage = LoginStorage(url, reference, home)
    client = storage.read().client
    if client is not None and (
        redirect_to not in map(str, client.redirect_uris or ())
        or not {*scope.split()} <= {*(client.scope or scope).split()}
    ):
        # Force a new OAuth client registration: the redirect URL or scopes changed.
        storage.change(client=None)
    provider = _provider(url, storage, redirect_to, client_id, client_secret)
    provider.context.redirect_handler, provider.context.callback_handler = open_page, redirected
    async with _http(url, _Beginning(provider, scope)) as http:
        response = await http.post(url, json=_LISTING, headers=_HEADERS)
    if response.status_code == 401:
        raise LoginFailed(f"{url} refuses the new login: it still answers with the status 401")
    if storage.read().tokens is None:
        raise LoginFailed(
            f"{url} does not ask for a login: it answers with the status {response.status_code}"
        )
    if provider.context.oauth_metadata is not None:
        storage.change(
            server=provider.context.oauth_metadata, resource=provider.context.protected_resource_metadata
        )


class _PageReached(BaseException):
    """Aborts the SDK's flow before it waits for the browser. It is a `BaseException` because the SDK logs every `Exception`."""


async def consent_page(
    url: str, redirect_to: str, scope: str, client_id: str, client_secret: str
) -> tuple[str, Login]:
    """Run the first half of `log_in`. Return the URL of the consent page, and the login without tokens."""

    async def leave(page: str = "") -> Any:
        raise _PageReached(page)

    def check(address: object) -> None:
        """Raise `LoginFailed` if an OAuth address from the MCP server is not https.

        An address is exempt if it has the same host and scheme as the MCP server's own URL.
        """
        base, named = urlsplit(url), urlsplit(str(address))
        is_beside = named.hostname == base.hostname or {named.hostname, base.hostname} <= {*_LOOPBACK}
        if named.scheme != "https" and not (named.scheme == base.scheme and is_beside):
            raise LoginFailed(f"{url} has an insecure login address: {clean(address, 200)} is not https")

    async def check_request(request: httpx2.Request) -> None:
        check(request.url)

    provider = _provider(url, draft := _DraftLogin(url), redirect_to, client_id, client_secret)
    context = provider.context
    context.redirect_handler = context.callback_handler = leave
    try:
        async with _http(url, _Beginning(provider, scope, always=True)) as http:
            http.event_hooks["request"].append(check_request)
            await http.post(url, json=_LISTING, headers=_HEADERS)
    except _PageReached as reached:
        if server := context.oauth_metadata:
            for address in (reached.args[0], server.token_endpoint, server.revocation_endpoint or url):
                check(address)
            methods = server.token_endpoint_auth_methods_supported
            if client_secret and context.client_info and methods and "client_secret_basic" not in methods:
                context.client_info.token_endpoint_auth_method = "client_secret_post"  # noqa: S105 - a name
        draft.change(server=server, resource=context.protected_resource_metadata)
        return reached.args[0], draft.read()
    raise LoginFailed(f"cannot log in: {url} does not ask for a login")


def _provider(
    url: str, storage: LoginStorage, redirect_to: str, client_id: str = "", client_secret: str = ""
) -> OAuthClientProvider:
    document = client_id if client_id.startswith("https://") else None
    if client_id and not document:
        client = OAuthClientInformationFull(
            client_id=client_id,
            client_secret=client_secret or None,
            redirect_uris=[AnyUrl(redirect_to)],
            token_endpoint_auth_method="client_secret_basic" if client_secret else "none",
        )
        storage.change(client=client)
    metadata = OAuthClientMetadata(redirect_uris=[AnyUrl(redirect_to)], client_name=CLIENT_NAME)
    if urlsplit(redirect_to).hostname not in _LOOPBACK:
        metadata.application_type = "web"
    return OAuthClientProvider(url, metadata, storage, client_metadata_url=document)


@asynccontextmanager
async def awaiting_redirect(port: int) -> AsyncIterator[tuple[str, Redirected]]:
    """Listen on localhost for the browser's redirect. Yield the redirect URL, and a function that waits for the result."""
    outcome: asyncio.Future[AuthorizationCodeResult] = asyncio.get_running_loop().create_future()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ValueError, ConnectionError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                target = (await reader.readline()).split()[1].decode()
                while (await reader.readline()).strip():
                    continue
            query = dict(parse_qsl(urlsplit(target).query))
            text = "You are logged in, and can close this page."
            if "error" in query:
                text = f"the login failed: {clean(query.get('error_description', query['error']), ERROR_CHARS_MAX)}"
            if outcome.done():
                pass
            elif "error" in query:
                outcome.set_exception(LoginFailed(text))
            elif "code" in query:  # Ignore other requests, such as for the favicon.
                result = AuthorizationCodeResult(
                    code=query["code"], state=query.get("state"), iss=query.get("iss")
                )
                outcome.set_result(result)
            head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n"
            writer.write(f"{head}{text}\n".encode())
            await writer.drain()

    try:
        server = await asyncio.start_server(answer, "127.0.0.1", port)
    except OSError as error:
        raise UsageError(
            f"port {port} of this machine cannot be used: {error.strerror}", hint="choose another: --port"
        ) from None
    async with server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", lambda: outcome


class _Beginning(httpx2.Auth):
    """An `httpx` auth handler that starts the OAuth flow if the server refuses the first request.

    If `scope` is non-empty or `always` is true, the flow starts even if the server accepts that request.
    """

    def __init__(self, provider: OAuthClientProvider, scope: str, *, always: bool = False) -> None:
        self._always = always
        self._provider = provider
        self._scope = scope

    async def async_auth_flow(
        self, request: httpx2.Request
    ) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        flow = self._provider.async_auth_flow(request)
        try:
            sent = await anext(flow)
            while True:
                response = yield sent
                if sent is request and self._scope:
                    wanted = f'Bearer error="insufficient_scope", scope="{self._scope}"'
                    if metadata := extract_field_from_www_auth(response, "resource_metadata"):
                        wanted += f', resource_metadata="{metadata}"'
                    response = httpx2.Response(403, headers={"WWW-Authenticate": wanted}, request=request)
                    self._scope = ""
                elif sent is request and self._always and response.status_code != 401:
                    response = httpx2.Response(401, request=request)
                sent = await flow.asend(response)
        except StopAsyncIteration:
            return
        finally:
            await flow.aclose()
