"""Single sign-on for the console: the code flow of OpenID Connect Core 1.0 (3.1) with PKCE (RFC 7636).

    request                         response
    GET  /v1/console/sign-on        the identity providers (issuers) with a `console` section in gateway.yaml
    POST /v1/console/sign-on        the URL of the issuer's login page, and a PKCE verifier for the browser tab to store
    POST /v1/console/sign-on/keys   a console access key, in exchange for the authorization code and that verifier

The OpenID parameters `state` and `nonce` are hashes of the PKCE verifier. So a sign-on can be finished only by the tab that
began it. The gateway stores nothing between the requests, so any replica can answer, even after a restart. The issuer's tokens
are discarded once the access key is issued.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import secrets
import time
from collections.abc import Mapping
from typing import Annotated, Any
from urllib.parse import quote

import httpx2
from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from ..base.principals import is_same
from ..client.api.caller import NotAllowed
from ..errors import NotFound, PlatformUnavailable, Refused
from ..governance.projects import DEFAULT, KeyRefused, Role
from ..governance.projects.project import check_member
from ..governance.projects.project_store import Page
from ..governance.projects.sign_in import exchange, new_code
from ..secret import resolve
from .access.auth import KeySet, Refusal, fetch_json
from .access.claims import OF_EMAIL, attributes_in, claim_in, is_verified
from .console import CALLBACK_BYTES_MAX, Callback, callback_url, guarded
from .requests import RequestBody, json_response, read_body, service_of
from .settings import ConsoleClient, Issuer
from .transport.openapi import Operation
from .transport.rate_limits import client_address

PATH = "/console/sign-on"
# These paths need no access key. Each maps to its rate limit, in requests per second per client address. The limit is high
# enough for a whole office behind one address.
PUBLIC = dict.fromkeys((f"/v1{PATH}", f"/v1{PATH}/keys"), 5.0)
AGAIN = "sign in again"
# If a person has several roles, the last one listed here wins.
PRECEDENCE = (
    Role.USER,
    Role.VIEWER,
    Role.APPROVER,
    Role.OPERATOR,
    Role.ADMIN,
)


class SignOnStart(RequestBody):
    issuer: str
    afresh: bool = False  # Make the person log in again, even if they have a session at the issuer.


class SignOnEnd(Callback):
    issuer: str
    verifier: Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]{43}$")]
    project: str = ""


async def issuers(request: Request) -> Response:
    return json_response([*request.app.state.tokens.of_console])


async def begin(request: Request) -> Response:
    body = await read_body(request, SignOnStart, CALLBACK_BYTES_MAX)
    (keys, client), verifier = _client(request, body.issuer), secrets.token_urlsafe(32)
    provider = await keys.provider()
    defaults = ["profile", "email", *{"groups"}.intersection(provider.scopes_supported)]
    query = {
        "response_type": "code",
        "client_id": client.client_id,
        "redirect_uri": callback_url(request),
        "scope": " ".join(dict.fromkeys(["openid", *(defaults if client.scopes is None else client.scopes)])),
        "state": _hash(f"state {verifier}"),
        "nonce": _hash(f"nonce {verifier}"),
        "code_challenge": _hash(verifier),
        "code_challenge_method": "S256",
        **({"prompt": "login"} if body.afresh else {}),
    }
    url = httpx2.URL(provider.authorization_endpoint).copy_merge_params(query)
    return json_response({"url": str(url), "state": query["state"], "verifier": verifier})


async def finish(request: Request) -> Response:
    service, body = service_of(request), await read_body(request, SignOnEnd, CALLBACK_BYTES_MAX)
    (keys, client), person = _client(request, body.issuer), ""
    try:
        claims = await _claims(request, keys, client, body)
        person = check_member(await request.app.state.tokens.person_in(claims, keys.issuer))
        project, role = role_of(person, claims, keys.issuer, service.projects.page(), body.project)
        await request.app.state.tokens.bind(claims, keys.issuer)
    except Refused as error:
        service.refusals.add(Refusal(error.code, client_address(request.scope), person=person))
        error.hint = AGAIN if error.hint == KeyRefused.default_hint else error.hint
        raise

    def give() -> str | KeyRefused:
        attributes, now = attributes_in(claims, keys.issuer), time.time()
        with service.projects.changed(service.record) as page:
            code = new_code(page, project, role, person, now, attributes=attributes)
            return exchange(page, code, now, client.session_s)

    return json_response({"key": await asyncio.to_thread(give)}, 201)


def _client(request: Request, issuer: str) -> tuple[KeySet, ConsoleClient]:
    keys: KeySet | None = request.app.state.tokens.of_console.get(issuer)
    if keys is None or keys.issuer.console is None:
        raise NotFound("cannot sign on: this issuer has no `console` in gateway.yaml", hint="reload the page")
    return keys, keys.issuer.console


def _hash(text: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip("=")


async def _claims(request: Request, keys: KeySet, client: ConsoleClient, body: SignOnEnd) -> dict[str, Any]:
    """Redeem the authorization code, and return the person's verified claims."""
    issuer, provider = keys.issuer, await keys.provider()
    if body.state != _hash(f"state {body.verifier}"):
        raise KeyRefused("this sign-on did not begin in this tab of the browser")
    if body.iss != issuer.issuer and (body.iss or provider.authorization_response_iss_parameter_supported):
        raise KeyRefused(
            f"the answer to this sign-on is not from {issuer.issuer}: `iss` is wrong or missing (RFC 9207)"
        )
    form = {"grant_type": "authorization_code", "code": body.code, "code_verifier": body.verifier}
    form |= {"redirect_uri": callback_url(request), "client_id": client.client_id}
    basic = None
    if client.client_secret:
        try:
            password = await asyncio.to_thread(resolve, client.client_secret, service_of(request).home)
        except NotFound as error:  # Its message contains paths, which an anonymous caller must not see.
            raise PlatformUnavailable(
                f"the client secret is not set: the gateway lacks {client.client_secret}", hint=error.hint
            ) from None
        if "client_secret_basic" in provider.token_endpoint_auth_methods_supported:
            basic = quote(form.pop("client_id"), safe=""), quote(password, safe="")
        else:
            form["client_secret"] = password
    tokens = await fetch_json("POST", provider.token_endpoint, data=form, auth=basic)
    if not isinstance(tokens.get("id_token"), str):
        raise KeyRefused(
            f"{issuer.issuer} gave no ID token: {str(tokens.get('error', 'no reason'))[:100]}",
            hint=f"{AGAIN}; the platform's owner can check client_id and client_secret in gateway.yaml",
        )
    claims = await keys.verified(tokens["id_token"], (client.client_id,))
    party = claims.get("azp", client.client_id)
    if claims.get("nonce") != _hash(f"nonce {body.verifier}") or party != client.client_id:
        raise KeyRefused("the ID token belongs to another sign-on")
    wanted = {issuer.person, issuer.subject or "sub", *issuer.attributes.values()}
    wanted.update([client.groups_claim] if client.groups else [])
    lacks_claims = any(claim_in(claims, name) is None for name in wanted)
    lacks_proof = issuer.person == "email" and is_verified(claims, "email") is None
    if (
        lacks_claims or lacks_proof
    ) and provider.userinfo_endpoint:  # In the code flow, claims may be only at the UserInfo endpoint (5.4).
        bearer = {"Authorization": f"Bearer {tokens.get('access_token')}"}
        try:
            more = await fetch_json("GET", provider.userinfo_endpoint, headers=bearer)
        except PlatformUnavailable as error:
            # Microsoft AD FS answers 401 at its UserInfo endpoint if the access token is meant for another resource. That
            # endpoint has no further claims anyway. So a 401 is ignored if the ID token names the person. Any other failure is
            # raised, since claims may be missing.
            if error.details.get("status") != 401 or claim_in(claims, issuer.person) is None:
                raise
            return claims
        if more.get("sub") != claims["sub"]:
            raise KeyRefused(f"the UserInfo endpoint of {issuer.issuer} does not confirm this person")
        if "email" in more and "email" in claims and not is_same(str(more["email"]), str(claims["email"])):
            # Drop the email verification flags, since they apply to a different email address.
            more = {name: value for name, value in more.items() if name not in OF_EMAIL}
        claims = more | claims
    return claims


def role_of(
    person: str, claims: Mapping[str, Any], issuer: Issuer, page: Page, wanted: str
) -> tuple[str, Role]:
    """Return the project that the person signs in to, and their highest role in it. Raises `NotAllowed` if they have no role.

    Roles come from the groups in `claims` and the project memberships in `page`. The project `wanted` is preferred.
    """
    client, usual = issuer.console, issuer.project or DEFAULT
    assert client is not None
    roles = [(project.name, held) for project in page.all() if (held := project.role_of(person)) is not None]
    groups = claim_in(claims, client.groups_claim)
    for group, grant in client.groups.items():
        if group in (groups if isinstance(groups, list) else [groups]):
            project, _, role = grant.rpartition("/")
            roles.append((project or usual, Role.named(role)))
    hint = f"ask the platform's owner for a group under `console.groups`, or `aip project grant {usual} {person} ROLE`"
    is_omitted = client.groups_claim in (claims.get("_claim_names") or ()) or claims.get("hasgroups")
    if not roles and client.groups and groups is None and is_omitted:
        raise NotAllowed(
            f"the issuer left out the groups of {person}, as Microsoft Entra does beyond 200 groups",
            hint="let the issuer send only the groups assigned to the application, or use app roles with `groups_claim: roles`",
        )
    if issuer.role:
        roles.append((usual, Role.USER))
    if not roles:
        why = (
            f": the issuer sent no claim `{client.groups_claim}`" if client.groups and groups is None else ""
        )
        raise NotAllowed(f"{person} is in no group that has a role here{why}", hint=hint)
    return max(roles, key=lambda pair: (pair[0] == wanted, PRECEDENCE.index(pair[1]), pair[0] == usual))


SIGN_ON_ROUTES = [
    Operation(PATH, guarded(issuers), "The issuers at which people sign in to the console", needs_key=False),
    Operation(PATH, guarded(begin), "Begin a single sign-on", body=SignOnStart, needs_key=False),
    Operation(
        f"{PATH}/keys",
        guarded(finish),
        "Get a key for the code of a single sign-on",
        body=SignOnEnd,
        problems=["refused.key", "refused.role"],
        status=201,
        needs_key=False,
    ),
]
