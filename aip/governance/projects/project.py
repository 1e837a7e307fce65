"""Projects: the tenants of a platform, with their members, the things that their plans may use, and their access keys.

Each role has the rights of those before it:

    viewer     sees runs, logs and agents of the project
    operator   also submits, steers and approves runs, and calls agents
    admin      also sees the platform's own parts, where the project is `default`

The role `user` stands apart: an end user chats with the agents that are offered, and does nothing else
(`aip/gateway/end_users.py`). Operators and admins chat too, viewers do not. So does the role `approver`: it lists and decides
the approvals that name its person or one of their roles, and does nothing else.

`default` is the home's own project and always there. Runs that are submitted on the control node without a project belong to it.

`uses` are things of the platform's owner that plans of this project may name. A plan that comes over HTTP has none of them unless
the owner granted them:

    secret:NAME        the value of a secret
    cloud:NAME         the machine's credentials for models at azure, vertex or bedrock
    connector:NAME     a connector of effects.yaml
    origin:URL         a scheme, host and port where models and tool servers are called
    agent:module:Name  an agent that is installed beside AIP, in processes without a sandbox
    image:NAME@DIGEST  an image on the platform's machine, with all that is in it
    workspace          commands in a workspace, with the machine's programs and packages
    chat:AGENT         no right of plans: the project's end users may chat with this agent
    rehearse:PLAN      no right of plans: deploy keys may rehearse all people's turns of this plan, and get counts of them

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
ANYONE = "anyone"  # The buyers of an offer that is also for strangers. No project has this name.
MEMBERS_MAX = 10_000
USES_MAX = 1_000
OFFERS_MAX = 1_000
PENALTY_TIMES = 10  # The price, for a broken promise of an offer with a stake.
MEMBER = re.compile(rf"user:([^\s/]{{1,128}}|(?!({'|'.join(TRIGGERS)})/){ISSUER}/\S{{1,128}})\Z")
USE = re.compile(
    r"((secret|connector|origin|agent|image):\S{1,300}|cloud:(azure|vertex|bedrock)|(chat|rehearse):[a-z0-9_.-]{1,200}|workspace)\Z"
)


class Role(IntEnum):
    """A member's role. From the viewer on, each has the rights of those before it. The numbers are stored."""

    APPROVER = -1  # Below the others, so that no comparison gives it their rights.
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
                f"there is no role {name!r}", hint="it is user, approver, viewer, operator or admin"
            ) from None

    def __str__(self) -> str:
        return self.name.lower()

    @property
    def included(self) -> tuple[str, ...]:
        """The names of this role and of those whose rights it includes, for policies."""
        return _INCLUDED[self]

    def covers(self, needed: Role) -> bool:
        """Whether this role may do what another one may."""
        if needed in (Role.USER, Role.APPROVER):
            return self is needed or self >= Role.OPERATOR
        return self >= needed


# No other role includes `user` or `approver`: a policy or an approval may have had a role of that name before.
_INCLUDED = {
    Role.APPROVER: ("approver",),
    Role.USER: ("user",),
    Role.VIEWER: ("viewer",),
    Role.OPERATOR: ("operator", "viewer"),
    Role.ADMIN: ("admin", "operator", "viewer"),
}


class Offer(msgspec.Struct, frozen=True):
    """A capability that a project sells to others."""

    agent: str  # The type. Each buyer has an agent of its own.
    capability: str
    usd_micro: int  # For one call.
    to: tuple[str, ...] = ()  # The projects that may buy it; none: all of this platform.
    anyone: bool = False  # Strangers may buy it, too: they pay over HTTP 402 (`aip.protocols.x402`).
    stake: int = 0  # Micro-dollars that the seller has put up for broken promises (`actors/bank/stakes.py`).
    within_s: float = 0.0  # An answer after it breaks the promise; 0: only one that breaks its schema does.

    def is_for(self, buyer: str) -> bool:
        """Whether a project may buy it, or `ANYONE`."""
        return self.anyone if buyer == ANYONE else not self.to or buyer in self.to


class Project(msgspec.Struct, frozen=True):
    name: str
    created_at: float = 0.0
    weight: int = 1  # Its share of scarce slots, relative to other projects.
    quota: Quota = Quota()
    members: dict[str, Role] = {}  # "user:ada" -> role, for persons with a token.
    uses: tuple[str, ...] = ()
    offers: dict[str, Offer] = {}

    @property
    def tenant(self) -> str:
        """The name in envelopes, pools and runs, where the home's own project has none."""
        return "" if self.name == DEFAULT else self.name

    @property
    def payer(self) -> str:
        """The account that pays for the calls of its people. The home's own project has one only where it has a limit."""
        is_paid = bool(self.tenant) or self.quota.usd_a_day is not None
        return f"{project_account(self.tenant)}/{CALLS}" if is_paid else ""

    def allows(self, use: str) -> bool:
        return use in self.uses

    def role_of(self, person: str) -> Role | None:
        """The role of a member; None for anybody else."""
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
    """The person whom an application calls `name`. Raises `UsageError`."""
    person = person_of_issuer(f"{APP}/{application.removeprefix('user:')}", str(name))
    if type(name) not in (str, int) or name == "" or not str(name).isprintable() or not MEMBER.match(person):
        raise UsageError(
            f"not the name of a user: {name!r:.80}", hint="send a short text without spaces, such as an id"
        )
    key_of(person := folded(person))  # Raises if it is too long for the addresses of their messages.
    return person


def check_use(use: str) -> str:
    """The grant in the form in which plans are checked against it. Raises `UsageError`."""
    if not USE.match(use):
        raise UsageError(
            f"cannot be granted: {use!r}",
            hint="write chat:SERVICE.AGENT, rehearse:PLAN, secret:NAME, cloud:azure (vertex, bedrock), connector:NAME, "
            "origin:https://HOST, agent:module:Name, image:NAME@sha256:DIGEST or workspace",
        )
    kind, _, what = use.partition(":")
    return f"origin:{origin_of(what)}" if kind == "origin" else use


def origin_of(url: str) -> str:
    """Scheme, host and port of a URL, written one way (RFC 6454, 6.2). Raises `UsageError`."""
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
    person: str  # The person for whom it acts, such as user:ada.
    created_at: float
    expires_at: float = 0.0  # 0: never.
    revoked_at: float = 0.0
    scopes: tuple[str, ...] = ()
    may: tuple[str, ...] = ()  # Its allowed calls, as AGENT.CAPABILITY; none: all that the policy allows.
    attributes: dict[str, Any] = {}  # Of the person, for policies.
    presentation: str = ""  # The presentation of a credential for which it was given, as a digest.
    code: str = ""  # The one-time code of a console for which it is given, as a digest (`sign_in.py`).
    parent: str = ""  # The id of the key with which that code was asked for. This key ends with it.
    budget: dict[str, int] = {}  # For all its calls through the model proxy. Without one it makes none.
    deploys: bool = False  # It may run code outside of sandboxes. Only `aip project key --deploy` sets it.
    names_users: bool = False  # It is an application's, and may act for any of its users (`user_of`).
    names_approvers: bool = False  # It has the role `user`, and may give a named user the role `approver`.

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
    """A new key: its record, and the text that is shown once."""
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
    """Whether the text has the form of a key, rather than of another issuer's token."""
    return text.startswith(f"{MARK}_")


def id_of(text: str) -> str:
    """The id that a key claims to have."""
    return text[:TEXT_CHARS_MAX].split("_", 2)[1]


def proven(text: str, keys: dict[str, AccessKey], now: float) -> AccessKey:
    """The record of a presented key. Raises `KeyRefused`."""
    name = id_of(text)
    known = keys.get(name)
    digest = digest_of(text[len(f"{MARK}_{name}_") : TEXT_CHARS_MAX])
    if known is None or not hmac.compare_digest(known.digest, digest):
        raise KeyRefused("this key is not known here")
    one: AccessKey | None = known
    while one and one.parent and one.state(now) == "good":  # Else a chain of console keys would never end.
        one = keys.get(one.parent)
    if one is None or one.state(now) != "good":
        raise KeyRefused(f"the key {name} is {one.state(now) if one else 'revoked'}", person=known.person)
    return known


def digest_of(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()
