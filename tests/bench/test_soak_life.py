"""`scripts/soak --life` finds wrong answers and growth, and its short form passes on the embedded host."""

from __future__ import annotations

from pathlib import Path

import pytest
from soak.life.clients import EXPIRED, Phase, Reply, wrong_replies
from soak.life.levels import ON_DISK, REQUESTS, growing

SCRIPTS = Path(__file__).parents[2] / "scripts" / "src"
# An update from 10 s to 12 s, a cancellation from 20 s to 21 s, and a faulty version from 30 s on.
PHASES = [Phase(1, 0, 12), Phase(2, 10, 21), Phase(None, 20, 31), Phase(3, 30, is_faulty=True)]


@pytest.mark.parametrize(
    ("sent_s", "ended_s", "outcome", "is_right"),
    [
        (11, 13, 1, True),
        (11, 13, 2, True),
        (13, 14, 1, False),
        (8, 9, 2, False),
        (13, 14, "user.not_found", False),
        (19, 22, "refused.service_ended", True),
        (22, 23, 2, False),
        (22, 23, "refused.peer", False),
        (13, 14, "agent.failed", False),
        (32, 33, "agent.failed", True),
        (13, 14, EXPIRED, False),
    ],
)
def test_a_reply_must_fit_what_the_service_was_meanwhile(
    sent_s: int, ended_s: int, outcome: int | str, is_right: bool
) -> None:
    assert any(wrong_replies([Reply("call-1", sent_s, ended_s, outcome)], PHASES)) != is_right


@pytest.mark.parametrize(
    ("name", "values", "grows"),
    [
        ("tasks", (50, 51, 52, 53), True),
        ("tasks", (20, 53, 53, 53), False),
        ("tasks", (50, 55, 51, 58), False),
        ("entries of aip.actors.root.pools.Pools.by_name", (0, 1, 2, 3), True),
        ("entries of aip.messaging.messages.Messages._all", (0, 100, 200, 300), False),
        ("descriptors of broker (7)", (20, 22, 24, 26), True),
        ("memory of the application (7)", (121_843_712, 125_620_224, 139_259_904, 139_517_952), False),
        ("memory of the application (7)", (120_000_000, 126_000_000, 132_000_000, 138_000_000), True),
        ("files in code", (3, 6, 9, 12), True),
        ("bytes in state/broker", (0, 100_000, 200_000, 300_000), False),
        ("bytes in state/broker", (0, 200_000, 400_000, 600_000), True),
    ],
)
def test_a_level_grows_if_it_keeps_rising_by_more_than_what_is_kept(
    name: str, values: tuple[int, ...], grows: bool
) -> None:
    rounds = [{name: value, REQUESTS: 100 * number} for number, value in enumerate(values)]
    assert any(growing(rounds)) == grows
    assert any(growing(rounds, ON_DISK)) == (grows and name.startswith(ON_DISK))
