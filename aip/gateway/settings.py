"""`AIP_HOME/gateway.yaml`: trusted issuers of tokens and credentials, public types of agents, and limits.

Without the file only keys are accepted, under the default limits.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from ipaddress import ip_network
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from ..base.principals import ISSUER, RESERVED
from ..protocols.x402.payment import ADDRESS, NETWORK, Terms
from ..secret import is_reference
from ..storage.settings import Home
from ..storage.settings.file import SettingsInvalid, read_whole

FILE_NAME = "gateway.yaml"
APP = "aip.gateway.app:replica"  # The factory of the app that each replica builds.
FILE_BYTES_MAX = 2**20
# The maximum number of attributes per person. It is low because the attributes travel with every message sent for that person.
ATTRIBUTES_MAX = 32
EARLIER_MAX = 1_000
# The maximum number of audiences, and of scopes, per issuer. The scopes are sent in a header.
LISTED_MAX = 32
# The maximum number of agent types under `public`. Each type adds URL paths to every gateway replica.
PUBLIC_MAX = 1_000
ORIGINS_MAX = 100  # The maximum number of origins. Every cross-origin request is compared with all of them.
# Claims that often hold email addresses.
ADDRESS_CLAIMS = ("email", "preferred_username", "upn", "unique_name")

SECURE_URL = r"^(https://[^/\s]|http://(127\.0\.0\.1|localhost|\[::1\])(:[0-9]+)?(/|$))"
_ORIGIN = re.compile(r"([a-z][a-z0-9+.-]*)://([a-z0-9._-]+|\[[0-9a-f:]+\])(?::([1-9][0-9]{0,4}))?/?")
_DEFAULT_PORTS = {"http": "80", "https": "443"}


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


def _network(text: str) -> str:
    ip_network(text)
    return text


def _secret(text: str) -> str:
    if text and not is_reference(text):
        raise ValueError(
            "not a secret reference: write secret:NAME and store the key with `aip secret set NAME`; never the key itself"
        )
    return text


def _issuer_name(text: str) -> str:
    if text in RESERVED:
        raise ValueError(
            f"{text} is reserved for the names of triggers or of applications' users: choose another name"
        )
    return text


def _origin(text: str) -> str:
    """Normalize an origin to the form that browsers send (RFC 6454, 6.2)."""
    match = _ORIGIN.fullmatch(text.lower())
    if match is None or int(match[3] or 0) > 65_535:
        raise ValueError(
            "invalid origin: write scheme and host in ASCII, without a path or `*`: https://chat.example.com"
        )
    scheme, host, port = match.groups()
    return f"{scheme}://{host}" + ("" if port in (None, _DEFAULT_PORTS.get(scheme)) else f":{port}")


Scopes = Annotated[
    tuple[Annotated[str, Field(pattern=r"^[!#-\[\]-~]{1,300}$")], ...], Field(max_length=LISTED_MAX)
]


class ConsoleClient(_Section):
    """The console's client registration at an issuer, for single sign-on (`sign_on.py`)."""

    client_id: Annotated[str, Field(min_length=1)]
    client_secret: Annotated[str, AfterValidator(_secret)] = ""
    # Scopes besides openid. The default is profile, email and, if supported, groups.
    scopes: Scopes | None = None
    # Maps each group of the identity provider to a role: `PROJECT/ROLE`, or just `ROLE` for the issuer's `project`.
    groups: dict[
        str, Annotated[str, Field(pattern=r"^([a-z][a-z0-9-]*/)?(user|approver|viewer|operator|admin)$")]
    ] = {}
    groups_claim: str = "groups"
    session_s: Annotated[float, Field(ge=60, le=30 * 86_400)] = 12 * 3_600.0


class Issuer(_Section):
    """A trusted issuer of tokens. Its keys (RFC 7517) are read from a file, a URL, or the URL found by discovery."""

    issuer: Annotated[str, Field(min_length=1)]
    # A person from this issuer gets the id `user:NAME/SUBJECT`, and this setting is NAME. With "", the id is `user:SUBJECT`. If
    # two issuers have the same name, equal subjects mean the same person.
    name: Annotated[str, Field(pattern=f"^{ISSUER}$"), AfterValidator(_issuer_name)] | None = None
    # The subjects of this issuer's existing users. Earlier AIP versions stored each person as `user:SUBJECT`, without the
    # issuer. A wildcard matches only subjects that are not yet assigned to an issuer.
    earlier_people: Annotated[
        tuple[Annotated[str, Field(min_length=1)], ...], Field(max_length=EARLIER_MAX)
    ] = ()
    # A token's audience must be one of these values. Some clients find the issuer through the gateway's OAuth metadata. They
    # request their endpoint's URL as the audience, such as `https://HOST/mcp`.
    audience: Annotated[
        tuple[Annotated[str, Field(min_length=1)], ...],
        Field(min_length=1, max_length=LISTED_MAX),
        BeforeValidator(lambda value: [value] if isinstance(value, str) else value),
    ] = ()
    # The scopes that clients should request (RFC 6749, 3.3). Rights come from the person's role, not from scopes.
    scopes: Scopes = ()
    person: Annotated[str, Field(min_length=1)] = "sub"  # The claim that names the person.
    # Whether to accept an email address that the token does not mark as verified. None accepts it, and `aip doctor` warns.
    trust_emails: bool | None = None
    # The claim with the stable account id to which a person's name is tied. If it is None, `claims.py` chooses the claim.
    subject: Annotated[str, Field(min_length=1)] | None = None
    jwks_file: Path | None = None
    # This must be https, because anyone who can alter the response can sign as any person.
    jwks_url: Annotated[str | None, Field(pattern=r"^https://")] = None

    # The person's attributes for policies (`input.principal.attributes`), as a map from attribute name to claim name.
    attributes: Annotated[dict[str, str], Field(max_length=ATTRIBUTES_MAX)] = {}
    # If set, anyone with a token from this issuer may chat, even without being a member of a project. Such people chat in
    # `project`, or in the default project if `project` is unset.
    role: Literal["user"] | None = None
    project: Annotated[str, Field(min_length=1)] | None = None
    console: ConsoleClient | None = None

    @property
    def needs_trust_setting(self) -> bool:
        """Whether `trust_emails` is unset although this issuer's tokens probably name people by email address."""
        return self.trust_emails is None and self.person.endswith(ADDRESS_CLAIMS)

    @property
    def has_staff(self) -> bool:
        """Whether this issuer's people may have roles other than `user`, the role that only allows chatting."""
        grants = self.console.groups.values() if self.console else ()
        return not self.role or any(grant.rpartition("/")[2] != "user" for grant in grants)

    @model_validator(mode="after")
    def _project_with_role(self) -> Issuer:
        if self.project and not (self.role or self.console):
            raise ValueError("`project` needs `role: user`, which lets anyone from this issuer chat there")
        return self

    @model_validator(mode="after")
    def _one_place(self) -> Issuer:
        if (self.jwks_file and self.jwks_url) or not (self.jwks_file or self.jwks_url or self.console):
            raise ValueError(
                "the issuer needs exactly one source of keys: name one of jwks_file and jwks_url"
            )
        return self

    @model_validator(mode="after")
    def _has_a_use(self) -> Issuer:
        if not (self.audience or self.console):
            raise ValueError(
                "the issuer is incomplete: name an audience for its tokens, or `console` for single sign-on"
            )
        if self.console and not re.match(SECURE_URL, self.issuer):
            raise ValueError("`console` needs an issuer with an https URL; http is only for this machine")
        return self


class CredentialIssuer(_Section):
    """Another platform whose credentials are trusted, and the rights that its agents get here (`credentials.py`)."""

    issuer: Annotated[str, Field(pattern=r"^did:key:z6Mk[1-9A-HJ-NP-Za-km-z]{40,60}$")]
    # The URL of the issuer's gateway, which serves its revocation list. Plain http is allowed only for localhost, since an
    # attacker could replay an old list.
    url: Annotated[str, Field(pattern=r"^(https://|http://(127\.0\.0\.1|localhost|\[::1\])(:|$))[^/?#\s]*$")]
    project: Annotated[str, Field(min_length=1)]
    role: Literal["user", "viewer", "operator"] = "operator"
    # The allowed capabilities, as for `aip project key --may`. If empty, only the policy limits them.
    may: tuple[str, ...] = ()
    # The caller's attributes for policies, as a map from attribute name to claim name.
    attributes: Annotated[dict[str, str], Field(max_length=ATTRIBUTES_MAX)] = {}


class DidRule(_Section):
    """Grants rights to external agents that sign their requests as the decentralized identifier `did` (`signatures.py`)."""

    # The DID of an agent or of a host. `did:wba:agents.partner.example` also covers all DIDs below it.
    did: Annotated[str, Field(pattern=r"^did:(wba|web|key):[A-Za-z0-9._%:-]{1,300}$")]
    project: Annotated[str, Field(min_length=1)]
    role: Literal["user", "viewer", "operator"] = "operator"
    may: tuple[str, ...] = ()  # The allowed capabilities. If empty, only the policy limits them.
    # The gateway fetches an agent's DID document to verify its signature. These are the private IP ranges that it may fetch
    # from. Plain http is used only for localhost.
    private: tuple[Annotated[str, AfterValidator(_network)], ...] = ()

    def covers(self, did: str) -> bool:
        return did == self.did or did.startswith(f"{self.did}:")


class Token(_Section):
    """The name and version of a cryptocurrency token's contract, which payers include in their signature (EIP-712)."""

    name: Annotated[str, Field(min_length=1, max_length=100)]
    version: Annotated[str, Field(min_length=1, max_length=100)]


# The built-in currencies (USDC), by network and contract address. Source: `default_assets.py` of x402 2.25.
TOKENS = {
    ("eip155:8453", "0x833589fcd6edb6e08f4c7c32d4f71b54bda02913"): Token(name="USD Coin", version="2"),
    ("eip155:84532", "0x036cbd53842c5426634e7929541ec2318f3dcf7e"): Token(name="USDC", version="2"),
}


class Payments(_Section):
    """Settings for accepting payments from anonymous clients that call paid capabilities (docs/advanced.md).

    Receiving a payment needs no wallet key.
    """

    # The service that verifies and settles payments. Plain http is allowed only for localhost, since forged responses would
    # allow free calls.
    facilitator: Annotated[
        str, Field(pattern=r"^(https://|http://(127\.0\.0\.1|localhost|\[::1\])(:|/|$))[^?#\s]*$")
    ]
    network: Annotated[str, Field(pattern=rf"^{NETWORK}$")]
    asset: Annotated[str, Field(pattern=rf"^{ADDRESS}$")]  # The contract of a dollar token with six decimals.
    pay_to: Annotated[str, Field(pattern=rf"^{ADDRESS}$")]
    token: Token | None = None  # Optional for USDC on Base, which is built in.

    @model_validator(mode="after")
    def _known_token(self) -> Payments:
        if self.token is None and (self.network, self.asset.lower()) not in TOKENS:
            raise ValueError(
                "the token is not known for this `asset`: add `token: {name: …, version: …}` from the currency's contract"
            )
        return self

    def terms(self, usd_micro: int, lasts_s: int) -> Terms:
        """Return the payment terms for a call that costs `usd_micro`. The payment must be valid for `lasts_s`."""
        token = self.token or TOKENS[self.network, self.asset.lower()]
        return Terms(self.network, self.asset, str(usd_micro), self.pay_to, lasts_s, token.model_dump())


class Vendor(_Section):
    """An endpoint behind the model proxy. `base_url` is written as in plans, with its `/v1`."""

    base_url: Annotated[str, Field(pattern=r"^https?://[^/?#@\s]+(/[^?#\s]*)?$")] | None = None
    api_key: Annotated[str, AfterValidator(_secret)] | None = None  # Use "" for a server that needs no key.


Dollars = Annotated[float, Field(ge=0, le=10_000)]


class Price(_Section):
    """USD per million tokens."""

    input: Dollars
    output: Dollars
    cached_input: Dollars | None = None
    cache_write: Dollars | None = None
    cache_write_1h: Dollars | None = None


class Proxy(_Section):
    """The model proxy (docs/guides/guard.md)."""

    openai: Vendor = Vendor()
    anthropic: Vendor = Vendor()
    prices: dict[str, Price] = {}  # Prices by model, which override the catalogue.
    max_output_tokens: Annotated[int, Field(ge=1, le=100_000_000)] | None = None
    record_text: bool = True


class Limits(_Section):
    """The limits of one replica.

    `requests_per_s` applies per key or person. `strangers_per_s` applies per address, to requests without a valid key or token.
    """

    # The default is enough for a busy program, but stops a runaway loop.
    requests_per_s: Annotated[float, Field(gt=0)] = 500.0
    # The default is high, since a chat front end may use one key for 10,000 people.
    burst: Annotated[int, Field(ge=1)] = 25_000
    # Requests without a valid key: enough for a person who mistypes, too few for a program that guesses.
    strangers_per_s: Annotated[float, Field(gt=0)] = 1.0
    all_strangers_per_s: Annotated[float, Field(gt=0)] = 50.0
    streams: Annotated[int, Field(ge=1, le=500)] = 100  # The limit on open streams; each uses a thread.
    # The limit on concurrent requests, including open streams (`overload.py`).
    requests_at_once: Annotated[int, Field(ge=1, le=1_000_000)] = 15_000
    chat_streams: Annotated[int, Field(ge=1)] = 12_000
    # The limit on one person's open chat streams. If it is None, the person's role decides (`chat_load.py`).
    chat_streams_per_person: Annotated[int, Field(ge=1)] | None = None
    request_bytes: Annotated[int, Field(ge=1_024)] = 8 * 2**20  # The default is the size limit of a message.
    call_s: Annotated[float, Field(gt=0)] = 300.0  # The time limit of a call. Longer work belongs in a run.


class GatewaySettings(_Section):
    # The gateway's public URL, if it differs from its listening address: `https://agents.example.com`.
    url: Annotated[str, Field(pattern=r"^(https?://[^/?#\s\"]+)?$")] = ""
    issuers: tuple[Issuer, ...] = ()
    credentials: tuple[CredentialIssuer, ...] = ()
    dids: tuple[DidRule, ...] = ()
    # Agent types in the project `default` whose descriptions anyone may read. Calling them still needs an access key.
    public: Annotated[
        tuple[Annotated[str, Field(pattern=r"^[a-z][a-z0-9_.-]{0,62}$")], ...], Field(max_length=PUBLIC_MAX)
    ] = ()
    # The origins of web pages that may call the gateway's chat endpoints from a browser (`cors.py`).
    origins: Annotated[
        tuple[Annotated[str, AfterValidator(_origin)], ...], Field(max_length=ORIGINS_MAX)
    ] = ()
    # Without this section, clients that have no access key cannot pay for calls.
    payments: Payments | None = None
    proxy: Proxy = Proxy()
    limits: Limits = Limits()

    def with_public(self, types: Sequence[str]) -> GatewaySettings:
        return self.model_copy(update={"public": tuple(dict.fromkeys((*self.public, *types)))})


def load(home: Home) -> GatewaySettings:
    """Load gateway.yaml. Raises `SettingsInvalid` with the line of each problem."""
    try:
        return read_whole(home.root / FILE_NAME, GatewaySettings, FILE_BYTES_MAX)
    except SettingsInvalid as error:
        # The default hint refers to aip.yaml, which is the wrong file here.
        if error.hint == error.default_hint:
            error.hint = "docs/operate/gateway.md shows every setting"
        raise
