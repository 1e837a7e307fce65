"""Projects: the tenants of a platform, with their members, the things that their plans may use, and their access keys.

Each role has the rights of those before it:

    role       rights
    viewer     sees the project's runs, logs and agents
    operator   also submits, steers and approves runs, and calls agents
    admin      in the project `default`, also sees the platform's own components

Two more roles are outside this order. A `user` is an end user, who can only chat with the agents opened to end users
(`aip/gateway/access/end_users.py`). Operators and admins can chat too, but viewers cannot. An `approver` can only list and decide
approval requests, and resolve the effects in doubt of such calls. Each request must be addressed to that person or to one of
their roles.

`default` is the data directory's own project and always exists. A run belongs to `default` if it is submitted on the control
node without a project.

The platform's owner can grant resources to a project, and `Project.uses` lists these grants. A plan that arrives over HTTP may
use only the resources granted to its project:

    grant               allows
    secret:NAME         reading a secret's value
    cloud:NAME          using the machine's credentials for models at azure, vertex or bedrock
    connector:NAME      using a connector of effects.yaml
    origin:URL          calling models and tool servers at this scheme, host and port
    agent:module:Name   running an agent that is installed beside AIP, in processes without a sandbox
    image:NAME@DIGEST   using a container image on the platform's machine, with all its content
    workspace           running commands in a workspace, with the machine's programs and packages
    chat:AGENT          chatting with this agent; this applies to the project's end users, not its plans
    rehearse:PLAN       testing new code on everyone's recorded turns of this plan; needs a deploy key, and shows only counts

**Access keys** have the form `aip_ID_SECRET`. They are shown once and stored as a hash. The id is public, and identifies the
key in lists and logs. The secret has 256 random bits and cannot be guessed, so a plain SHA-256 hash is enough. A key has a
project, a role, the person for whom it acts, and an expiry time. `scopes` limits it to parts of the gateway, and `may` limits
which capabilities it can call, directly or through plans. A revocation takes effect as soon as it is stored.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from collections.abc import Mapping
from enum import IntEnum
from types import MappingProxyType
from typing import Any
from urllib.parse import urlsplit

import msgspec

from ...base.ids import CALLS, PROJECT, key_of, project_account
from ...base.principals import APP, ISSUER, TRIGGERS, folded, person_of_issuer, spelled_in
from ...errors import Refused, UsageError
from .quota import Quota

DEFAULT = "default"
ANYONE = "anyone"  # The buyer name for anonymous clients of a public offer. No project may have this name.
MEMBERS_MAX = 10_000
USES_MAX = 1_000
OFFERS_MAX = 1_000
# A seller with a deposit pays this multiple of an offer's price for a late or invalid answer.
PENALTY_TIMES = 10
MEMBER = re.compile(rf"user:([^\s/]{{1,128}}|(?!({'|'.join(TRIGGERS)})/){ISSUER}/\S{{1,128}})\Z")
USE = re.compile(
    r"((secret|connector|origin|agent|image):\S{1,300}|cloud:(azure|vertex|bedrock)|(chat|rehearse):[a-z0-9_.-]{1,200}|workspace)\Z"
)


class Role(IntEnum):
    """A member's role. From `VIEWER` upwards, each role includes the rights of the lower ones. The numbers are persisted."""

    APPROVER = -1  # The lowest value, so that comparing roles never gives it another role's rights.
    USER = 0
    VIEWER = 1
    OPERATOR = 2
    ADMIN = 3

    @classmethod
    def named(cls, name: str) -> Role:
        try:
            return cls[name.upper()]
        except KeyError:
            raise UsageError(
                f"there is no role {name!r}", hint="the roles are user, approver, viewer, operator or admin"
            ) from None

    def __str__(self) -> str:
        return self.name.lower()

    @property
    def included(self) -> tuple[str, ...]:
        """The names of this role and of the roles whose rights it includes, as given to policies."""
        return _INCLUDED[self]

    def covers(self, needed: Role) -> bool:
        """Return whether this role has the rights of the role `needed`."""
        if needed in (Role.USER, Role.APPROVER):
            return self is needed or self >= Role.OPERATOR
        return self >= needed


# The role names that policies see for each project role. Operators and admins do not get `user` or `approver`. A policy may
# define its own roles with those names, and they would gain that policy's rights by accident.
_INCLUDED = {
    Role.APPROVER: ("approver",),
    Role.USER: ("user",),
    Role.VIEWER: ("viewer",),
    Role.OPERATOR: ("operator", "viewer"),
    Role.ADMIN: ("admin", "operator", "viewer"),
}


class Offer(msgspec.Struct, frozen=True):
    """A capability that a project sells to others."""

    agent: str  # The agent type. Each buyer gets a separate agent.
    capability: str
    usd_micro: int  # The price of one call, in micro-dollars.
    to: tuple[str, ...] = ()  # The projects that may buy the offer. If empty, all projects may.
    # Whether anonymous clients may buy too, paying over HTTP 402 (`aip.protocols.x402`).
    anyone: bool = False
    stake: int = 0  # The seller's deposit in micro-dollars, which pays penalties (`actors/bank/stakes.py`).
    # The promised response time, or 0 for no promise. A late answer costs the seller a penalty, as an invalid one does.
    within_s: float = 0.0
    plan: str = ""  # The plan that brings `agent`. It is needed if several plans have an agent of that name.

    def is_for(self, buyer: str) -> bool:
        """Return whether `buyer`, which is a project's name or `ANYONE`, may buy this offer."""
        return self.anyone if buyer == ANYONE else not self.to or buyer in self.to


class Project(msgspec.Struct, frozen=True):
    name: str
    created_at: float = 0.0
    weight: int = 1  # The project's share of scarce slots, relative to other projects.
    quota: Quota = Quota()
    members: dict[str, Role] = {}  # The role of each person who signs in with a token, such as "user:ada".
    uses: tuple[str, ...] = ()
    offers: dict[str, Offer] = {}

    @property
    def tenant(self) -> str:
        """The project's name in envelopes, pools and runs. It is "" for the default project."""
        return "" if self.name == DEFAULT else self.name

    @property
    def payer(self) -> str:
        """The account that pays for the calls that the project's people make, or "" if there is none.

        The default project has such an account only if it has a daily spending quota.
        """
        is_paid = bool(self.tenant) or self.quota.usd_a_day is not None
        return f"{project_account(self.tenant)}/{CALLS}" if is_paid else ""

    def allows(self, use: str) -> bool:
        return use in self.uses

    def role_of(self, person: str) -> Role | None:
        """Return a person's role in this project, or None if they are not a member."""
        return self.members.get(spelled_in(self.members, person))


def check_name(name: str) -> str:
    if not PROJECT.match(name):
        raise UsageError(
            f"not a project's name: {name!r}",
            hint="write up to 24 lower case letters, digits and hyphens, a letter first",
        )
    return name


def check_member(member: str) -> str:
    if not MEMBER.match(member):
        raise UsageError(
            f"invalid member name: {member!r}",
            hint="write user:NAME, or user:ISSUER/NAME for a person of an additional token issuer",
        )
    return member


def user_of(application: str, name: object) -> str:
    """Return the platform name of the user that an application identifies as `name`. Raises `UsageError`."""
    person = person_of_issuer(f"{APP}/{application.removeprefix('user:')}", str(name))
    if type(name) not in (str, int) or name == "" or not str(name).isprintable() or not MEMBER.match(person):
        raise UsageError(
            f"not the name of a user: {name!r:.80}", hint="send a short text without spaces, such as an id"
        )
    # `key_of` is called only to raise if the name is too long for an address.
    key_of(person := folded(person))
    return person


def check_use(use: str) -> str:
    """Validate a resource to grant to a project, such as `secret:NAME`, and return it in normal form. Raises `UsageError`."""
    if not USE.match(use):
        raise UsageError(
            f"this is not a valid resource, so it cannot be granted: {use!r}",
            hint="write chat:SERVICE.AGENT, rehearse:PLAN, secret:NAME, cloud:azure (vertex, bedrock), connector:NAME, "
            "origin:https://HOST, agent:module:Name, image:NAME@sha256:DIGEST or workspace",
        )
    kind, _, resource = use.partition(":")
    return f"origin:{origin_of(resource)}" if kind == "origin" else use


def origin_of(url: str) -> str:
    """Return a URL's origin: its scheme, host and port in normal form (RFC 6454, 6.2). Raises `UsageError`."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        parts, port = urlsplit(""), None
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise UsageError(f"not a URL: {url!r}", hint="write https://HOST or https://HOST:PORT")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    usual = {"http": 80, "https": 443}[parts.scheme]
    return f"{parts.scheme}://{host}" + ("" if port in (None, usual) else f":{port}")


# Access keys ------------------------------------------------------------------------------------------------------------


MARK = "aip"
PROXY_SCOPE = "proxy"
ID_BYTES = 6
SECRET_BYTES = 32
TEXT_CHARS_MAX = 200


class KeyRefused(Refused):
    """The key or token is missing, wrong or no longer valid (401).

    The error never says which part of a key was wrong.
    """

    code = "refused.key"
    default_hint = "log in again: aip login URL"


class AccessKey(msgspec.Struct, frozen=True):
    id: str
    digest: str  # SHA-256 of the secret, in hex.
    project: str
    role: Role
    person: str  # The person for whom the key acts, such as user:ada.
    created_at: float
    expires_at: float = 0.0  # The expiry time, or 0 for never.
    revoked_at: float = 0.0
    scopes: tuple[str, ...] = ()
    # The capabilities that the key may call, as AGENT.CAPABILITY. If empty, the key adds no restriction.
    may: tuple[str, ...] = ()
    attributes: dict[str, Any] = {}  # The person's attributes, for policies.
    presentation: str = ""  # The digest of the credential presentation for which the key was issued.
    code: str = ""  # For a console key, the digest of its one-time code (`sign_in.py`).
    # For a web console key, the id of the access key that requested the sign-in code. The console key is valid only while that
    # parent key is valid.
    parent: str = ""
    # The budget for all of this key's calls through the model proxy. A key without a budget cannot use the proxy.
    budget: dict[str, int] = {}
    # Whether the key may run code outside sandboxes. Only `aip project key --deploy` sets this.
    deploys: bool = False
    # Whether this is an application's key, which may act for any of its users (`user_of`).
    names_users: bool = False
    # Whether this application key may give one of its users the role `approver`.
    names_approvers: bool = False

    @property
    def account(self) -> str:
        return f"key:{self.id}"

    def state(self, now: float) -> str:
        if self.revoked_at:
            return "revoked"
        return "expired" if self.expires_at and now >= self.expires_at else "good"


def mint(
    project: str,
    role: Role,
    person: str,
    now: float,
    *,
    lasts_s: float = 0.0,
    scopes: tuple[str, ...] = (),
    may: tuple[str, ...] = (),
    attributes: Mapping[str, Any] = MappingProxyType({}),
    presentation: str = "",
    budget: Mapping[str, int] = MappingProxyType({}),
) -> tuple[AccessKey, str]:
    """Create an access key. Returns its record, and the key text to show to the user once."""
    name, secret = secrets.token_hex(ID_BYTES), secrets.token_urlsafe(SECRET_BYTES)
    expires_at = now + lasts_s if lasts_s else 0.0
    record = AccessKey(
        name,
        digest_of(secret),
        project,
        role,
        person,
        now,
        expires_at,
        scopes=scopes,
        may=may,
        attributes=dict(attributes),
        presentation=presentation,
        budget=dict(budget),
    )
    return record, f"{MARK}_{name}_{secret}"


def is_key(text: str) -> bool:
    """Return whether `text` looks like an AIP access key, rather than a token from another issuer."""
    return text.startswith(f"{MARK}_")


def id_of(text: str) -> str:
    """Return the id in an access key's text, without verifying the key."""
    return text[:TEXT_CHARS_MAX].split("_", 2)[1]


def proven(text: str, keys: dict[str, AccessKey], now: float) -> AccessKey:
    """Verify a presented access key and return its record. Raises `KeyRefused`."""
    name = id_of(text)
    record = keys.get(name)
    digest = digest_of(text[len(f"{MARK}_{name}_") : TEXT_CHARS_MAX])
    if record is None or not hmac.compare_digest(record.digest, digest):
        raise KeyRefused("this key is not known here")
    link: AccessKey | None = record
    # A console key is requested with another key, its `parent`. The whole chain of parents must be valid. Otherwise a user
    # could escape a key's expiry by using the key to request a new one.
    while link and link.parent and link.state(now) == "good":
        link = keys.get(link.parent)
    if link is None or link.state(now) != "good":
        raise KeyRefused(f"the key {name} is {link.state(now) if link else 'revoked'}", person=record.person)
    return record


def digest_of(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()
