"""Authenticates processes to each other, once for each connection or for each Ray call.

The sending process (the *peer*) proves its name and its *generation*, a number that grows with each restart.

    transport    exchange                                             what is authenticated
    socket       receiver ──challenge──► peer ──proof──► receiver     all later requests on the connection
    Ray          peer ──request, seal──► receiver                     one call, which carries a whole batch of messages

The platform has one secret *link key*. A peer's key is derived from the link key and the peer's name and generation. A *proof*
is a MAC over the challenge and the receiver's name. A *seal* is a MAC over the receiver's name, the method, the payload's
digest, the time and a nonce. These requests are refused:

    kind        the request has
    unproven    no proof or seal
    forged      a MAC that does not verify, or that was made for another receiver or challenge
    altered     a method or payload other than the one that was sealed
    stale       a generation older than the newest seen for that peer, or a seal older than `SEAL_AGE_S_MAX`
    replayed    a seal that was used before. A retry must make a new seal

A proof shows that the peer holds a key of this platform. All processes of one operating system account can read the link key
from the platform's folder. So these processes can impersonate each other. An attacker who cannot read that folder gains nothing
from network access, an actor's handle or the cluster's token.

The receiver does not need to prove its identity. Only the platform's account can access a socket's folder, and Ray itself
identifies actors.

Pure: keys, time and randomness are handed in. Sources: RFC 2104 (HMAC); RFC 5869, section 2.3, for the derivation.
"""

from __future__ import annotations

import hashlib
import hmac
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar

import msgspec

from ...errors import PlatformUnavailable, Refused

CHALLENGE_BYTES = 16
# How long a request's MAC is valid. A busy machine may take seconds to read a request. Requests to the effect gateway have the
# same limit (`governance/effects/request_auth.py`).
SEAL_AGE_S_MAX = 15.0
# How far in the future a request's timestamp may be. Node clocks agree within a round trip (`platform_time.py`).
AHEAD_S_MAX = 2.0
SEALS_MAX = 200_000  # The maximum number of MACs kept per replay window. Further requests are refused.
# The maximum number of peer names whose newest generation is remembered. Every run adds a name.
NAMES_MAX = 100_000


class PeerNotAuthenticated(Refused):
    """The request does not prove which process of this platform sent it."""

    code = "refused.speaker"
    default_hint = (
        "only processes of this platform may connect here: use `aip.connect()`, or `aip agents call`"
    )


class PeerIdentity(msgspec.Struct, frozen=True, array_like=True):
    name: str
    generation: int

    def __str__(self) -> str:
        return f"{self.name}#{self.generation}"


# The identity that all clients share. Any process that can open the sockets can be a client.
VISITOR = PeerIdentity("client", 0)
# The process whose request is being handled.
PEER: ContextVar[PeerIdentity | None] = ContextVar("peer", default=None)


class Proof(msgspec.Struct, frozen=True, array_like=True):
    peer: PeerIdentity
    mac: bytes


class Seal(msgspec.Struct, frozen=True, array_like=True):
    peer: PeerIdentity
    at: float
    nonce: bytes
    mac: bytes = b""


_encode = msgspec.msgpack.Encoder().encode
_proof = msgspec.msgpack.Decoder(Proof)
_seal = msgspec.msgpack.Decoder(Seal)


def peer_key(link_key: bytes, peer: PeerIdentity) -> bytes:
    """Derive the key with which a peer proves its identity. Names contain no `#`, so each peer's key is unique."""
    return hmac.digest(link_key, f"aip speaker\x00{peer}\x01".encode(), "sha256")


def _proof_mac(key: bytes, receiver: str, challenge: bytes) -> bytes:
    return hmac.digest(key, _encode(("proof", receiver, challenge)), "sha256")


def _seal_mac(key: bytes, receiver: str, method: str, payload: bytes, seal: Seal) -> bytes:
    fields = ("seal", receiver, method, hashlib.sha256(payload).digest(), seal.at, seal.nonce)
    return hmac.digest(key, _encode(fields), "sha256")


class PeerProver:
    """Signs the requests of one process. `peer` is a callable, since an orchestrator learns its restart count after it starts."""

    def __init__(self, peer: Callable[[], PeerIdentity], key_of: Callable[[PeerIdentity], bytes]) -> None:
        self._peer = peer
        self._key_of = key_of

    def prove(self, receiver: str, challenge: bytes) -> bytes:
        peer = self._peer()
        return _encode(Proof(peer, _proof_mac(self._key_of(peer), receiver, challenge)))

    def seal(self, receiver: str, method: str, payload: bytes, now: float, nonce: bytes) -> bytes:
        peer = self._peer()
        bare = Seal(peer, now, nonce)
        mac = _seal_mac(self._key_of(peer), receiver, method, payload, bare)
        return _encode(msgspec.structs.replace(bare, mac=mac))


class PeerVerifier:
    """Verifies the identity of the peers that send requests to one process."""

    def __init__(self, receiver: str, link_key: bytes) -> None:
        self._receiver = receiver
        self._link_key = link_key
        self._newest: dict[str, int] = {}  # The newest generation of each verified peer name.
        self._seen: set[bytes] = set()
        self._order: deque[tuple[float, bytes]] = deque()

    def enter(self, challenge: bytes, proof: bytes) -> PeerIdentity:
        """Verify the answer to a challenge, and return the peer's identity. Raises `PeerNotAuthenticated`."""
        try:
            claim = _proof.decode(proof)
        except msgspec.DecodeError:
            raise PeerNotAuthenticated("a peer's identity proof is malformed", reason="unproven") from None
        key = peer_key(self._link_key, claim.peer)
        if not hmac.compare_digest(claim.mac, _proof_mac(key, self._receiver, challenge)):
            raise PeerNotAuthenticated(f"the identity proof of {claim.peer} does not verify", reason="forged")
        self._accept(claim.peer)
        return claim.peer

    def open(self, seal: bytes, method: str, payload: bytes, now: float) -> PeerIdentity:
        """Verify a request's seal (its MAC), and return the peer. Raises `PeerNotAuthenticated` or `PlatformUnavailable`."""
        try:
            claim = _seal.decode(seal)
        except msgspec.DecodeError:
            raise PeerNotAuthenticated(
                f"a call of {self._receiver} through Ray without a seal (a MAC) is refused", reason="unproven"
            ) from None
        peer, key = claim.peer, peer_key(self._link_key, claim.peer)
        if not hmac.compare_digest(claim.mac, _seal_mac(key, self._receiver, method, payload, claim)):
            raise PeerNotAuthenticated(f"the seal of {peer} does not verify", reason="forged")
        if not now - SEAL_AGE_S_MAX <= claim.at <= now + AHEAD_S_MAX:
            age_s = now - claim.at
            raise PeerNotAuthenticated(
                f"the seal (request MAC) of {peer} is {age_s:.1f} s old, outside the time in which it is valid",
                reason="stale",
                untimely=True,
            )
        self._accept(peer)
        self._refuse_replay(claim.mac, now)
        return peer

    def is_current(self, peer: PeerIdentity) -> bool:
        """Return whether a previously accepted peer is still valid, meaning that no newer generation of it has been seen."""
        return self._newest.get(peer.name, peer.generation) <= peer.generation

    def _accept(self, peer: PeerIdentity) -> None:
        if not self.is_current(peer):
            newest = self._newest[peer.name]
            raise PeerNotAuthenticated(f"peer {peer} was replaced by generation {newest}", reason="stale")
        if peer.name not in self._newest and len(self._newest) >= NAMES_MAX:
            del self._newest[next(iter(self._newest))]
        self._newest[peer.name] = peer.generation

    def _refuse_replay(self, mac: bytes, now: float) -> None:
        while self._order and self._order[0][0] < now - SEAL_AGE_S_MAX - AHEAD_S_MAX:
            self._seen.discard(self._order.popleft()[1])
        if mac in self._seen:
            raise PeerNotAuthenticated("the request is a replay: its seal was used before", reason="replayed")
        if len(self._seen) >= SEALS_MAX:
            raise PlatformUnavailable(
                f"rate limit exceeded: more than {SEALS_MAX} calls through Ray within {SEAL_AGE_S_MAX:g} s"
            )
        self._seen.add(mac)
        self._order.append((now, mac))
