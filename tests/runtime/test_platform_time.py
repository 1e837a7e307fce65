"""Nodes whose clocks began at other times, run at other paces and ask over a bad link have one time all the same."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from aip.runtime.delivery.peer_identity import PeerNotAuthenticated
from aip.runtime.delivery.platform_time import NANO, STANDS_S_MAX, PlatformTime, signed_time, verified_time

SEEDS = 200
PACE_MAX = 200e-6
ASK_EVERY_S = 5.0
KEY = b"a link key, 32 bytes long ......"


class Node:
    """Another node, seen from true time, which is the control node's unless that was set."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.now_s = 1.8e9  # The platform's clock, as it is.
        self.set_by_s = 0.0  # How far somebody has set the control node's since.
        self.began_s = rng.uniform(0, 1e7)
        self.pace = 1 + rng.uniform(-PACE_MAX, PACE_MAX)
        self.time = PlatformTime([0], lambda: self.own_ns(self.now_s))

    def own_ns(self, at_s: float) -> int:
        return int((self.began_s + (at_s - 1.8e9) * self.pace) * NANO)

    def ask(self, there_s: float, back_s: float) -> None:
        asked_ns = self.own_ns(self.now_s)
        said_ns = int((self.now_s + there_s + self.set_by_s) * NANO)
        self.now_s += there_s + back_s
        self.time.learn(asked_ns, said_ns, self.own_ns(self.now_s))

    def wrong_s(self) -> float:
        return self.time() - self.now_s - self.set_by_s

    def live(self, spans: int) -> Iterator[float]:
        """Ask as a timekeeper does, over a link that is mostly quick and at times slow one way; each round trip."""
        for _ in range(spans):
            there_s, back_s = (self.rng.choice((0.001, 0.001, 0.02, 3.0)) * self.rng.random() for _ in "ab")
            self.ask(there_s, back_s)
            yield there_s + back_s
            self.now_s += ASK_EVERY_S


@pytest.mark.parametrize("seed", range(SEEDS))
def test_time_error_is_bounded_by_the_fastest_round_trip_and_time_is_monotonic(seed: int) -> None:
    node = Node(random.Random(seed))
    right_s = last_s = 0.0
    for number, round_s in enumerate(node.live(60)):
        # What was known of it has grown old by a span; what this answer says may be better.
        right_s = min(right_s + 2 * ASK_EVERY_S * PACE_MAX if number else round_s, round_s) + 1e-6
        assert abs(node.wrong_s()) <= right_s
        for _ in range(3):
            assert node.time() >= last_s
            last_s = node.time()
            node.now_s += 0.01


@pytest.mark.parametrize("seed", range(20))
def test_when_the_control_nodes_clock_is_set_the_next_answer_sets_the_others(seed: int) -> None:
    node = Node(random.Random(seed))
    for _ in node.live(3):
        node.wrong_s()
    node.set_by_s = node.rng.choice((-1, 1)) * node.rng.uniform(2 * STANDS_S_MAX, 1e6)
    assert abs(node.wrong_s()) > STANDS_S_MAX
    node.ask(0.001, 0.001)
    assert abs(node.wrong_s()) <= 0.002


def test_small_backward_step_pauses_the_clock() -> None:
    node = Node(random.Random(0))
    node.ask(0.0, 0.0)
    before_s = node.time()
    node.set_by_s = -0.5
    node.ask(0.0, 0.0)
    assert node.time() == before_s
    node.now_s += 0.4
    assert node.time() == before_s
    node.now_s += 0.2
    assert abs(node.wrong_s()) < 1e-3


def test_signed_time_verifies_only_with_its_key_and_nonce() -> None:
    answer = signed_time(KEY, b"one", 7)
    assert verified_time(KEY, b"one", answer) == 7
    for key, question, said in (
        (b"another", b"one", answer),
        (KEY, b"two", answer),
        (KEY, b"one", signed_time(KEY, b"one", 7)[:-1] + b"!"),
        (KEY, b"one", b"7"),
    ):
        with pytest.raises(PeerNotAuthenticated):
            verified_time(key, question, said)
