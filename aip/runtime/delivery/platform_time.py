"""Synchronises the clocks of a platform's nodes with the control node.

Deadlines, the timestamps of signed requests, rate limits and audit times are written on one node and read on another. So they
all use the *platform's time*, which is the control node's clock. Every other node measures its offset from that clock with a
request:

    asked ───► said ───► heard      `asked` and `heard` are local times; `said` is the platform's time in between

The offset (the platform's time minus the node's time) is then between `said - heard` and `said - asked`. The current offset is
kept if it is within these bounds, and otherwise moves to the nearer bound. So a quick answer constrains it tightly and a slow
answer hardly at all, whichever half of the round trip took longer. After a quick answer the node's time is off by at most that
round trip, plus the drift between the two clocks until the next answer.

A node's own time is counted from its boot, so a wrong or adjusted wall clock does not matter. Leases do not depend on the
platform's time at all: a lease's holder checks it against its own clock (`governance/kill/lease.py`).

Time does not run backwards: after a correction to an earlier time, the clock pauses until it is correct. A correction of more
than `STANDS_S_MAX` means that the control node's clock was set back, and the node's clock then jumps back too.

The time request is the only request without a MAC, since verifying a MAC needs the correct time. The answer is authenticated
with the platform's key, and is valid for that request only.

Pure: clocks and randomness are handed in. Source: Cristian, "Probabilistic clock synchronization" (Distributed Computing, 1989).
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, MutableSequence

import msgspec

from .peer_identity import PeerNotAuthenticated

# The largest backward correction that pauses time instead of rewinding it. A larger one means that the clock was reset.
STANDS_S_MAX = 1.0
OFF_S_TOLD = 1.0  # A wall clock error of this size is reported, since other programs rely on that clock.
NANO = 1_000_000_000

_encode = msgspec.msgpack.Encoder().encode


class PlatformTime:
    """The platform's clock on a node other than the control node.

    `words` is memory that the node's processes share. Its first element is the offset from the local clock `own_ns`.
    """

    def __init__(self, words: MutableSequence[int], own_ns: Callable[[], int]) -> None:
        self._words = words
        self._own_ns = own_ns
        self._last_s = 0.0

    def __call__(self) -> float:
        """Return the platform's time, in seconds since the Unix epoch."""
        now_s = (self._own_ns() + self._words[0]) / NANO
        if 0.0 < self._last_s - now_s < STANDS_S_MAX:
            return self._last_s
        self._last_s = now_s
        return now_s

    def learn(self, asked_ns: int, said_ns: int, heard_ns: int) -> None:
        """Correct the clock offset from one round trip to the control node.

        `asked_ns` and `heard_ns` are the local times of the request and the response, and `said_ns` is the control node's time.
        """
        least, most = said_ns - heard_ns, said_ns - asked_ns
        offset = self._words[0]
        self._words[0] = min(max(offset, least), most) if offset else (least + most) // 2


class SignedTime(msgspec.Struct, frozen=True, array_like=True):
    at_ns: int  # Nanoseconds since the Unix epoch.
    mac: bytes


_told = msgspec.msgpack.Decoder(SignedTime)


def signed_time(key: bytes, question: bytes, now_ns: int) -> bytes:
    """Build the control node's authenticated answer to a time request."""
    return _encode(SignedTime(now_ns, _mac(key, question, now_ns)))


def verified_time(key: bytes, question: bytes, answer: bytes) -> int:
    """Return the time in the control node's answer. Raises `PeerNotAuthenticated` if it is forged or for another request."""
    try:
        signed = _told.decode(answer)
    except msgspec.DecodeError:
        raise PeerNotAuthenticated(
            "the answer with the platform's time cannot be read", reason="unproven"
        ) from None
    if not hmac.compare_digest(signed.mac, _mac(key, question, signed.at_ns)):
        raise PeerNotAuthenticated("the response to a time request has an invalid MAC", reason="forged")
    return signed.at_ns


def _mac(key: bytes, question: bytes, now_ns: int) -> bytes:
    return hmac.digest(key, _encode(("time", question, now_ns)), "sha256")
