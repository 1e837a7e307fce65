"""Agents prove who they are to the outside: what the token says, and that ordinary tools verify it."""

import json
from types import SimpleNamespace

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from aip.governance.effects.configuration import EffectsInvalid, make_connectors, parse_yaml
from aip.governance.effects.identity import Identities, discovery, key_set, thumbprint
from aip.governance.effects.vault import Vault
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.credential import Claims, Credentials

KEY = ec.generate_private_key(ec.SECP256R1())
CREDENTIALS = Credentials(b"k" * 32, "user:root")
ISSUER = "https://agents.example.com"
CLERK = "clerk@acme.0123456789ab/r-1.clerk.0"
FILE = """
issuer: https://agents.example.com
connectors:
  tickets: {connector: http, identity: tickets, allow: [{url: "https://api.example.com/v1/**"}]}
"""


def cause(credential=""):
    tenant = "acme" if credential else ""
    return Envelope(
        "m-1", Kind.CALL, "run/r-1", CLERK, "file", b"", run="r-1", tenant=tenant, credential=credential
    )


def verified(token, now):
    keys = jwt.PyJWKSet.from_dict(json.loads(json.dumps(key_set(KEY))))
    key = keys[jwt.get_unverified_header(token)["kid"]]
    options = {"verify_exp": False, "verify_iat": False}
    return jwt.decode(token, key, algorithms=["ES256"], audience="tickets", issuer=ISSUER, options=options)


def test_a_token_names_the_agent_and_the_person_behind_it():
    ada = CREDENTIALS.issue(Claims("user:ada", project="acme", expires_at=2e10))
    token = Identities(KEY, CREDENTIALS).token(ISSUER, "tickets", cause(ada), "effect-1", 1_000.5)
    assert verified(token, 1_000) == {
        "iss": ISSUER,
        "aud": "tickets",
        "sub": "user:ada",
        "act": {"sub": CLERK},
        "jti": "effect-1",
        "iat": 1_000,
        "exp": 1_300,
        "run": "r-1",
        "tenant": "acme",
    }


def test_key_id_is_its_jwk_thumbprint():
    """RFC 7638, computed as its section 3.1 does; the example's members are an RSA key's, ours an EC key's (section 3.2)."""
    public = key_set(KEY)["keys"][0]
    assert public["kid"] == thumbprint({**public, "use": "other"})
    assert "d" not in public


async def test_a_connector_sends_the_token_where_a_secret_would_be(monkeypatch):
    sent = {}

    async def opened(self, place, method, headers, body):
        sent.update(headers)
        return SimpleNamespace()

    monkeypatch.setattr("aip.governance.effects.http.WebClient.open", opened)
    identities = Identities(KEY, CREDENTIALS)
    tickets = make_connectors(parse_yaml(FILE.encode()), Vault(str, lambda: 0.0), identities=identities)[
        "tickets"
    ]
    wish = tickets.check({"url": "https://api.example.com/v1/tickets"})
    await tickets.on_behalf(cause()).prepare(wish, "effect-1", 1_000.0)
    scheme, token = sent["Authorization"].split(" ")
    assert (scheme, verified(token, 1_000)["sub"]) == ("Bearer", "user:root")


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ("issuer: https://agents.example.com", "", "set `issuer`"),
        ("https://api", "http://api", "unencrypted"),
        ("allow:", "headers: {authorization: x}, allow:", "leave that header out"),
    ],
)
def test_unverifiable_identity_configuration_is_refused(old, new, why):
    with pytest.raises(EffectsInvalid, match=why):
        parse_yaml(FILE.replace(old, new).encode())


def test_receivers_find_the_key_set():
    assert discovery(ISSUER)["jwks_uri"] == f"{ISSUER}/.well-known/jwks.json"
