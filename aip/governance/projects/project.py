"""Projects: the tenants of a platform, with their members, the things that their plans may use, and their access keys.

Each role has the rights of those before it:

    viewer     sees runs, logs and agents of the project
    operator   also submits, steers and approves runs, and calls agents
    admin      also sees the platform's own parts, where the project is `default`

The role `user` is separate: an end user chats with the agents that are offered, and does nothing else
(`aip/gateway/end_users.py`). Operators and admins chat too, viewers do not. The role `approver` is separate as well: it lists
and decides the approvals that name its person or one of their roles, and does nothing else.

`default` is the data directory's own project and always exists. Runs that are submitted on the control node without a project
belong to it.

`uses` are resources of the platform's owner that plans of this project may name. A plan that arrives over HTTP has none of them
unless the owner granted them:

    secret:NAME        the value of a secret
    cloud:NAME         the machine's credentials for models at azure, vertex or bedrock
    connector:NAME     a connector of effects.yaml
    origin:URL         a scheme, host and port where models and tool servers are called
    agent:module:Name  an agent that is installed beside AIP, in processes without a sandbox
    image:NAME@DIGEST  an image on the platform's machine, with all that is in it
    workspace          commands in a workspace, with the machine's programs and packages
    chat:AGENT         not used by plans: the project's end users may chat with this agent
    rehearse:PLAN      not used by plans: deploy keys may rehearse all people's turns of this plan, and get counts of them

**Access keys** are `aip_ID_SECRET`: shown once, kept as a hash. The id is public: it finds the record and names the key in
lists and logs. The secret has 256 random bits, which nobody can guess, so one SHA-256 is as good a hash as any. A key has a
project, a role, the person for whom it acts, and an end. `scopes` limits it to parts of the gateway, `may` to some capabilities
of agents, in calls and in plans. A revoked key is refused as soon as its record says so.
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
PENALTY_TIMES = 10  # The penalty for a broken promise of a staked offer, as a multiple of its price.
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


# No other role includes `user` or `approver`, since an existing policy or approval may use those names for its own roles.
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
    # The promised response time. If it is 0, the seller is only penalised for an answer that violates its schema.
    within_s: float = 0.0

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
        """The account that pays for the calls of the project's people.

        The default project has one only if it has a daily limit.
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
            f"not a member: {member!r}",
            hint="write user:NAME, or user:ISSUER/NAME for a further issuer",
        )
    return member


def user_of(application: str, name: object) -> str:
    """Return the platform name of the user that an application identifies as `name`. Raises `UsageError`."""
    person = person_of_issuer(f"{APP}/{application.removeprefix('user:')}", str(name))
    if type(name) not in (str, int) or name == "" or not str(name).isprintable() or not MEMBER.match(person):
        raise UsageError(
            f"not the name of a user: {name!r:.80}", hint="send a short text without spaces, such as an id"
        )
    key_of(person := folded(person))  # This raises if the name is too long for a message address.
    return person


def check_use(use: str) -> str:
    """Validate a grant, and return the normal form that plans are checked against. Raises `UsageError`."""
    if not USE.match(use):
        raise UsageError(
            f"cannot be granted: {use!r}",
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
    may: tuple[str, ...] = ()  # The allowed calls as AGENT.CAPABILITY. If empty, only the policy limits them.
    attributes: dict[str, Any] = {}  # The person's attributes, for policies.
    presentation: str = ""  # The digest of the credential presentation for which the key was issued.
    code: str = ""  # For a console key, the digest of its one-time code (`sign_in.py`).
    # The id of the key that requested the one-time code. This key is valid only while that parent key is.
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
    # Check the parents too, or console keys could renew each other forever.
    while link and link.parent and link.state(now) == "good":
        link = keys.get(link.parent)
    if link is None or link.state(now) != "good":
        raise KeyRefused(f"the key {name} is {link.state(now) if link else 'revoked'}", person=record.person)
    return record


def digest_of(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()
