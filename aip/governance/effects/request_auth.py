"""Authenticates effect requests by the requesting cell's signature, and checks that the plan allows the connector.

**Authentication.** A cell signs each effect request of its agents with a stamp: a set of fields with a MAC. The MAC covers
every field and the digest of the request. Each cell has its own stamp key. That key is derived from the platform's stamp key,
the cell's name and its generation (start count). The derivation is HKDF's expand step with one block (RFC 5869).
`StampVerifier` refuses these stamps:

    reason      meaning
    forged      its MAC does not verify, or was made with another cell's key
    altered     its request, agent, incarnation or key was changed, so the MAC does not verify
    stale       older than `AGE_S_MAX`, or from a generation of the cell that a newer one has replaced
    replayed    used before; a retry makes a new stamp
    void        made with a key that a kill order has revoked, even if that order was lowered since
    ahead       made by a cell that has seen a newer kill order than the gateway; refused until the gateway catches up

This module does not check that the cell hosts the agent, or that the agent's instance (incarnation) is the current one. The
agent's state store checks both (semantics A3). Any process can sign as any cell if it can read the platform's stamp key. So a
sandboxed child process must not be able to read the key's file.

**Authorisation.** A plan lists the connectors for each of its agents. An agent may use only the connectors listed for its type:

    agents:
      clerk: {use: "agents:Clerk", effects: [tickets]}       # only clerks may use `tickets`

The gateway does not rely on the cell for this check. It looks up the run's plan among the submitted runs, and reads the agent's
type from the agent's address. A type ends in the digest of its code (`clerk@0123456789ab`). A cell's name contains such a
digest too, and the cell may sign only for agents with that digest.

    case                                              connectors allowed
    no run, or a type that is not in the plan         none
    a plan uses one type under several names          those granted to all these names, since a stamp shows only the type

Passing this check is not enough to perform an effect. Other modules check that the connector exists, and that the policy allows
the effect.
"""

from __future__ import annotations

import hashlib
import hmac
from collections import deque
from collections.abc import Callable, Collection, Mapping

import msgspec

from ...base.ids import base_type, pool_of, type_of
from ...errors import PlatformUnavailable, Refused
from ...runtime.envelope import Envelope, Kind

KEY_BYTES = 32
# How long a cell's signature on an effect request (its stamp) is valid. A busy machine may take seconds to read a request.
AGE_S_MAX = 15.0
# How far in the future a request's timestamp may be. Node clocks agree to within one slow round trip.
AHEAD_S_MAX = 2.0
KEYS_KEPT_MAX = 4_096  # The size of the cache of cell keys. No platform has this many cells at once.
# The maximum number of request signatures (stamps) remembered to detect replays. It is enough for 13,000 effects a second. When
# the limit is reached, new requests are refused rather than left unchecked.
SEEN_MAX = 200_000

# Maps an agent type, as `type@digest`, to the names of the connectors that it may use.
Granted = Mapping[str, frozenset[str]]

_encode = msgspec.msgpack.Encoder().encode


class StampInvalid(Refused):
    """The signature (stamp) that a cell put on an effect request is forged, altered, expired or already used."""

    code = "refused.stamp"
    default_hint = "effects are asked for with ctx.effect(connector, …), by the cell that hosts the agent"


class NotGranted(Refused):
    """The plan does not let this agent use the connector."""

    code = "refused.grant"
    default_hint = "name the connector under agents.NAME.effects of the plan"


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    cell: str
    generation: int
    agent: str
    incarnation: int
    envelope: str  # The id of the message that the agent was handling when it requested the effect.
    epoch: int  # How far the sending cell has read the history of kill orders.
    at: float
    nonce: str
    connector: str
    key: str
    deadline: float
    # The agent requested the effect while handling a message. `sender` sent that message, and `chain` lists the agents that
    # wait for its answer. A kill order on any of them also stops the effect.
    sender: str = ""
    chain: tuple[str, ...] = ()
    run: str = ""
    tenant: str = ""
    capability: str = ""
    labels: tuple[tuple[str, str], ...] = ()
    names: tuple[str, ...] = ()  # The agent's class and its name in the plan, for policies.
    # The remaining budget as (unit, amount) pairs, rounded down. Policies get it as input.
    left: tuple[tuple[str, int], ...] = ()
    # The cell's signing key was issued when the newest kill order had this sequence number. Later orders can revoke the key.
    issued: int = 0
    credential: str = ""  # The credential of the person on whose behalf the message was sent.
    # The agent's reputation with the person for whom it acts. Policies get it as input.
    reputation: float = 1.0
    mac: bytes = b""
    # The conversation's id. It is used to look up the conversation's data labels (such as `pii`) for policies. This field must
    # come last, so that older stored values without it still decode.
    conversation: str = ""

    def as_envelope(self) -> Envelope:
        """Rebuild the message that the agent was handling when it requested this effect.

        Kill orders and policies check that message.
        """
        return Envelope(
            id=self.envelope,
            kind=Kind.CALL,
            sender=self.sender or self.agent,
            recipient=self.agent,
            capability=self.capability,
            payload=b"",
            deadline=self.deadline,
            origin=self.cell,
            run=self.run,
            idempotency_key=self.key,
            credential=self.credential,
            tenant=self.tenant,
            conversation=self.conversation,
            chain=self.chain,
            labels=self.labels,
            incarnation=self.incarnation,
        )


def stamp_of(
    cause: Envelope,
    *,
    cell: str,
    generation: int,
    agent: str,
    incarnation: int,
    epoch: int,
    at: float,
    nonce: str,
    connector: str,
    key: str,
    deadline: float,
    names: tuple[str, ...] = (),
    left: tuple[tuple[str, int], ...] = (),
    reputation: float = 1.0,
) -> Stamp:
    """Build the `Stamp` that authenticates an effect request, still without its MAC. `cause` is the message being handled."""
    return Stamp(
        cell=cell,
        generation=generation,
        agent=agent,
        incarnation=incarnation,
        envelope=cause.id,
        epoch=epoch,
        at=at,
        nonce=nonce,
        connector=connector,
        key=key,
        deadline=deadline,
        sender=cause.sender,
        conversation=cause.conversation,
        chain=cause.chain,
        run=cause.run,
        tenant=cause.tenant,
        capability=cause.capability,
        labels=cause.labels,
        names=names,
        left=left,
        credential=cause.credential,
        reputation=reputation,
    )


def cell_key(platform_key: bytes, cell: str, generation: int, issued: int = 0) -> bytes:
    """Derive the key with which a cell signs its effect requests. `generation` distinguishes restarts of the same cell.

    `issued` is the sequence number of the newest kill order so far. An order with a higher number can revoke the key.

    The inputs are joined with `#`. Cell names contain no `#`, so no two cells share a key.
    """
    name = f"aip effect stamp\x00{cell}#{generation}#{issued}\x01"
    return hmac.digest(platform_key, name.encode(), "sha256")


def request_digest(request: bytes) -> bytes:
    return hashlib.sha256(request).digest()


def signed(stamp: Stamp, key: bytes, request: bytes) -> Stamp:
    """Return the stamp with a MAC that covers its fields and the request."""
    return msgspec.structs.replace(stamp, mac=_mac(stamp, key, request))


def _mac(stamp: Stamp, key: bytes, request: bytes) -> bytes:
    bare = msgspec.structs.replace(stamp, mac=b"") if stamp.mac else stamp
    return hmac.digest(key, request_digest(request) + _encode(bare), "sha256")


class StampVerifier:
    """Verifies the signatures (stamps) that cells put on effect requests.

    It remembers recent stamps to detect replays. Each gateway has one verifier.
    """

    def __init__(
        self,
        platform_key: bytes,
        revision: Callable[[], int],
        void: Callable[[Envelope, int], Refused | None] = lambda envelope, issued: None,
    ) -> None:
        """Create a verifier. `revision` returns the sequence number of the newest kill order that this gateway has read.

        `void` checks whether a kill order has revoked the requesting cell's signing key. It returns a refusal if so, and
        otherwise None.
        """
        if len(platform_key) < KEY_BYTES:
            raise ValueError(f"a stamp key must have at least {KEY_BYTES} bytes")
        self._platform_key = platform_key
        self._revision = revision
        self._void = void
        # Each cell's newest generation. Forged requests cannot add entries.
        self._generations: dict[str, int] = {}
        self._keys: dict[tuple[str, int, int], bytes] = {}  # The cached keys of cells whose stamps verified.
        self._seen: set[bytes] = set()
        self._order: deque[tuple[float, bytes]] = deque()

    def verify(self, stamp: Stamp, request: bytes, now: float) -> None:
        """Accept a valid stamp, but only once.

        Raises `StampInvalid`, or `PlatformUnavailable` if the gateway has not yet seen the newest kill order or is overloaded.
        """
        name = (stamp.cell, stamp.generation, stamp.issued)
        key = self._keys.get(name) or cell_key(self._platform_key, *name)
        if not hmac.compare_digest(stamp.mac, _mac(stamp, key, request)):
            raise StampInvalid(f"the stamp of {stamp.cell!r} does not verify", reason="forged")
        if len(self._keys) >= KEYS_KEPT_MAX:
            self._keys.clear()
        self._keys[name] = key
        if not now - AGE_S_MAX <= stamp.at <= now + AHEAD_S_MAX:
            raise StampInvalid(
                f"the effect request's time is out of range: {stamp.cell} signed it {now - stamp.at:.1f} s ago",
                reason="stale",
            )
        newest = self._generations.get(stamp.cell, stamp.generation)
        if stamp.generation < newest:
            raise StampInvalid(
                f"the effect request is stale: its cell {stamp.cell}#{stamp.generation} was replaced by generation {newest}",
                reason="stale",
            )
        if stamp.epoch > self._revision():
            raise PlatformUnavailable(
                "cannot check the effect: the gateway has not yet seen the newest kill order"
            )
        self.refuse_void(stamp)
        self._refuse_replay(stamp.mac, now)
        self._generations[stamp.cell] = stamp.generation

    def refuse_void(self, stamp: Stamp) -> None:
        """Raise `Refused` if a kill order has revoked the key that signed `stamp`, a cell's signature on an effect request."""
        if (refusal := self._void(stamp.as_envelope(), stamp.issued)) is not None:
            raise refusal

    def _refuse_replay(self, mac: bytes, now: float) -> None:
        while self._order and self._order[0][0] < now - AGE_S_MAX - AHEAD_S_MAX:
            self._seen.discard(self._order.popleft()[1])
        if mac in self._seen:
            raise StampInvalid("this stamp was used before", reason="replayed")
        if len(self._seen) >= SEEN_MAX:
            raise PlatformUnavailable(
                f"the effect gateway is overloaded: more than {SEEN_MAX} effects were asked for in {AGE_S_MAX:g} s"
            )
        self._seen.add(mac)
        self._order.append((now, mac))


def granted(types: Mapping[str, str], effects: Mapping[str, Collection[str]]) -> dict[str, frozenset[str]]:
    """Map each agent type (`type@digest`) of a plan to the connectors that it may use.

    `types` maps the plan's agent names to their types, and `effects` maps the same names to their connectors. A type with
    several names gets only the connectors that all of them have.
    """
    by_type: dict[str, frozenset[str]] = {}
    for name, kind in types.items():
        connectors = frozenset(effects.get(name, ()))
        by_type[kind] = by_type[kind] & connectors if kind in by_type else connectors
    return by_type


def check_granted(stamp: Stamp, grants: Granted | None) -> None:
    """Raise `NotGranted` unless the run's `grants` let the agent use the connector. `grants` is None if there is no run."""
    kind = type_of(stamp.agent)
    pool = pool_of(stamp.cell)
    if not pool or pool != kind.partition("@")[2]:
        raise NotGranted(
            f"{stamp.cell} does not host agents of the type {kind}, so it may not request effects for them",
            hint="",
        )
    if grants is None:
        raise NotGranted(
            f"{stamp.agent} is not part of a run, so no plan grants it the connector {stamp.connector!r}",
            hint="call it in a plan that names the connector under agents.NAME.effects",
        )
    if stamp.connector not in grants.get(kind, frozenset()):
        has = ", ".join(sorted(grants.get(kind, ()))) or "none"
        raise NotGranted(
            f"the plan grants agents of {base_type(stamp.agent)} no connector {stamp.connector!r}; they have: {has}"
        )
