"""The guard's second check: the sender of a message, its project, and the person behind it.

A message names its sender, and the sending cell vouches for that name. A cell may send for its own agents, or for the run or
client that its process represents. This module checks everything else. Sender and tenant must be well-formed. Reserved
capabilities (`aip.…`) are refused, except those that start or describe an agent.

Projects are isolated from each other. An agent's address names its project (`aip.base.ids.project_of`), so the check needs only
the message. It runs in the sender's cell and again in the recipient's cell. Below, A is a project:

    sender          recipient            result
    agent of A      agent of A           allowed only if the message's tenant is A
    run, client     agent of A           allowed only if the message's tenant is A; these platform processes set the tenant
    agent of A      outside project A    refused

The message's credential proves on whose behalf it is sent (`aip/runtime/guard/credential.py`). This platform must have issued
the credential for the message's project. The credential must allow the capability, and must be neither expired nor revoked by a
kill order. The policy decides what the person's roles permit.

A conversation's agent accepts messages only on behalf of the conversation's owner, whatever the policy says
(`aip/runtime/guard/conversations.py`). As an exception, admins and the platform's owner may `erase` the conversation's memory.
"""

from __future__ import annotations

from collections.abc import Callable

from aip.base.ids import (
    KEY,
    TYPE,
    WELL_KNOWN,
    base_type,
    is_well_known,
    name_in_plan,
    plain_type,
    project_of,
    type_of,
)
from aip.errors import Denied, Killed
from aip.runtime.envelope import Envelope
from aip.runtime.guard.conversations import conversation_owner, owner_name
from aip.runtime.guard.credential import CredentialInvalid, Credentials

RESERVED = "aip."
OPEN = frozenset({"aip.start", "aip.describe"})
PERSONS = frozenset({"run", "client"})  # The types of senders that represent a person, unlike agents.
ERASE, ADMIN = "erase", "admin"
KNOWN_MAX = 100_000  # The maximum number of cached well-formed addresses, each with its project.

# A function that checks whether a kill order has revoked a message's credential, and returns the error or None. The `int` is
# the number of the newest kill order at the time the credential was issued.
Void = Callable[[Envelope, int], Killed | None]


class OtherProject(Denied):
    """The message is addressed to an agent of another project."""

    code = "refused.project"


class OtherPerson(Denied):
    """The message is addressed to another person's conversation."""

    code = "refused.person"
    default_hint = "begin a conversation of your own, or call an agent that the project shares"


class PrincipalCheck:
    name = "principal"

    def __init__(self, credentials: Credentials, void: Void = lambda envelope, issued: None) -> None:
        self._credentials = credentials
        self._void = void
        self._senders: dict[str, str] = {}  # address -> project
        self._recipients: dict[str, str] = {}

    def peek(self, envelope: Envelope, now: float) -> Denied | Killed | None:
        sender = envelope.sender
        sender_project = self._senders.get(sender)
        if sender_project is None:
            kind, _, key = sender.partition("/")
            if not TYPE.match(kind) or not KEY.match(key):
                return Denied(f"the sender {sender!r} is no principal")
            sender_project = _remember(self._senders, sender)
        recipient, tenant = envelope.recipient, envelope.tenant
        its_project = self._recipients.get(recipient)
        if its_project is None:
            its_project = _remember(self._recipients, recipient)
        is_apart = its_project != tenant or (sender_project and sender_project != tenant)
        if is_apart and (refusal := _refusal(envelope, sender_project, its_project)) is not None:
            return refusal
        if envelope.capability.startswith(RESERVED) and envelope.capability not in OPEN:
            return Denied(f"{envelope.capability} is not for agents to call")
        if envelope.credential and (unproven := self._unproven(envelope, now)) is not None:
            return unproven
        owner = conversation_owner(recipient)
        if owner and not self._may_reach(envelope, owner):
            return OtherPerson(f"{recipient} belongs to another person")
        return None

    def _may_reach(self, envelope: Envelope, owner: str) -> bool:
        """Return whether a message may reach a conversation of `owner`. The message's credential is valid or absent."""
        claims = self._credentials.of(envelope).claims
        if owner == owner_name(claims.person):
            return True
        if not envelope.credential and owner == conversation_owner(envelope.sender):
            return True  # `on_start` and `on_stop` have no credential.
        return (
            envelope.capability == ERASE
            and (is_well_known(envelope.recipient) or type_of(envelope.recipient) in WELL_KNOWN)
            and envelope.sender.partition("/")[0] in PERSONS
            and (ADMIN in claims.roles or claims.person == self._credentials.owner)
        )

    def _unproven(self, envelope: Envelope, now: float) -> Denied | Killed | None:
        """Return the reason why this message's credential is invalid, or None."""
        try:
            credential = self._credentials.verify(envelope.credential)
        except CredentialInvalid as refusal:
            return refusal
        claims, capability = credential.claims, envelope.capability
        if claims.project != envelope.tenant:
            return OtherProject(
                f"the credential of {claims.person} is for the project {claims.project or 'default'}, "
                f"not for {envelope.tenant or 'default'}"
            )
        if now > claims.expires_at:
            return CredentialInvalid(
                f"the credential of {claims.person} expired {now - claims.expires_at:.0f} s ago",
                reason="expired",
            )
        if (credential.may or credential.call) and capability not in OPEN:
            by_agent = envelope.sender.partition("/")[0] not in PERSONS
            if not credential.allows(names_of(envelope.recipient), capability, by_agent=by_agent):
                return CredentialInvalid(
                    f"{envelope.sender} may not ask {envelope.recipient} for {capability}: "
                    f"this work of {claims.person} was narrowed to other capabilities",
                    hint="add it to `may` of the task or key, or to `ctx.only(…)`",
                    reason="narrowed",
                )
        return self._void(envelope, claims.epoch)


def names_of(address: str) -> frozenset[str]:
    """Return the names by which a credential's allow list can refer to an agent: its name in the plan, its type and its class."""
    return frozenset({name_in_plan(address), base_type(address), plain_type(address)} - {""})


def _remember(known: dict[str, str], address: str) -> str:
    if len(known) >= KNOWN_MAX:
        known.clear()
    project = known[address] = project_of(address)
    return project


def _refusal(envelope: Envelope, theirs: str, its: str) -> OtherProject | None:
    if theirs and theirs != envelope.tenant:
        return OtherProject(
            f"{envelope.sender} speaks for {envelope.tenant or 'no project'}, and is of {theirs}"
        )
    if "@" not in envelope.recipient:
        # The recipient is in no pool, so it is a run, a client, or an agent local to this process.
        return None
    return OtherProject(f"{envelope.recipient} is not of the project {envelope.tenant or 'default'}")
