"""Receivers of agents' tokens find the key at the gateway, by OpenID Connect Discovery and without a key of their own."""

from __future__ import annotations

from pathlib import Path

import jwt
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.testclient import TestClient

from aip.actors.ipc.platform_keys import identity_key
from aip.errors import AIPError
from aip.gateway.access.auth import AuthMiddleware, Refusals, Tokens
from aip.gateway.app import error_response
from aip.gateway.rest.routes import identity_routes
from aip.gateway.settings import Limits
from aip.governance.effects.identity import Identities
from aip.governance.projects import ProjectStore
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.credential import Credentials
from aip.storage.settings import Home

ISSUER = "https://agents.example.com"


def client(home: Home) -> TestClient:
    auth = Middleware(
        AuthMiddleware, projects=ProjectStore(home), tokens=Tokens(()), limits=Limits(), refusals=Refusals()
    )
    handlers = {AIPError: error_response}
    return TestClient(Starlette(routes=identity_routes(home), middleware=[auth], exception_handlers=handlers))


def test_a_token_verifies_with_the_keys_that_discovery_names(tmp_path: Path) -> None:
    home = Home(tmp_path)
    http = client(home)
    assert http.get("/.well-known/openid-configuration").status_code == 404
    (home.root / "effects.yaml").write_text(f"issuer: {ISSUER}\n")
    found = http.get("/.well-known/openid-configuration").json()
    keys = jwt.PyJWKSet.from_dict(http.get(found["jwks_uri"].removeprefix(ISSUER)).json())
    cause = Envelope("m-1", Kind.CALL, "run/r-1", "clerk/1", "file", b"")
    issued_by = Identities(identity_key(home), Credentials(b"k" * 32, "user:root"))
    token = issued_by.token(ISSUER, "tickets", cause, "e-1", 2e9)
    key = keys[jwt.get_unverified_header(token)["kid"]]
    options = {"verify_iat": False}
    told = jwt.decode(token, key, algorithms=["ES256"], audience="tickets", issuer=ISSUER, options=options)
    assert told["act"] == {"sub": "clerk/1"}
    assert (home.platform / "identity.pem").stat().st_mode & 0o777 == 0o600
