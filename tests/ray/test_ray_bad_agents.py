"""Agents that raise, hang, say what cannot be said, flood, spawn without end: a clear error each, and no neighbour notices.

Circles of calls and agents that block their loop are in test_ray_agents.py.
"""

from __future__ import annotations

import concurrent.futures
from pathlib import Path

import pytest
from ray_kit import until

from aip.errors import AIPError, DeadlineExceeded
from aip.storage.settings import DEFAULT_LIMITS as LIMITS

pytestmark = pytest.mark.ray

BAD = Path(__file__).parent / "agents_bad"
ROOM = LIMITS.mailbox_max + LIMITS.stalled_max
TOO_MANY = 1_000


@pytest.fixture
def bad(platform) -> str:
    return platform.deploy(BAD, "agents:Bad/b")


@pytest.mark.parametrize(
    ("capability", "code", "said"),
    [
        ("fail", "agent.failed", "ValueError: the number is 3"),
        ("unspeakable", "payload.invalid", "object"),
        ("deep", "payload.invalid", "deep"),
        ("huge", "payload.invalid", "bytes"),
    ],
)
def test_agent_faults_reach_the_caller_as_typed_errors(platform, bad, capability, code, said):
    with pytest.raises(AIPError) as caught:
        platform.call(bad, capability)
    assert caught.value.code == code
    assert said in str(caught.value)
    with pytest.raises(AIPError, match="the number is 3"):
        platform.call(bad, "fail")  # It lives, and fails anew.


def test_call_to_a_hanging_agent_ends_at_its_deadline(platform):
    with pytest.raises(DeadlineExceeded):
        platform.call(platform.deploy(BAD, "agents:Bad/hanging"), "hang", timeout_s=0.5)


def test_a_flood_fills_one_mailbox_to_its_limit_and_the_rest_waits_with_its_sender(
    platform, deploy, bad, tmp_path
):
    """O3: 1,000 calls wait in the mailbox, and an agent's further ones wait beyond the limit for clients."""
    neighbour = deploy("agents:Counter/beside-a-flood")
    target, enough = f"{bad.rpartition('/')[0]}/full", tmp_path / "enough"
    platform.call(target, "hold")
    flood = {"target": target, "messages": ROOM + TOO_MANY, "until": str(enough)}
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        flooding = pool.submit(platform.call, bad, "flood", flood, timeout_s=280)
        try:
            until(lambda: platform.agent(target)["mailbox"] == LIMITS.mailbox_max)
            assert platform.call(neighbour, "where"), "the neighbour answers while nothing of the flood moves"
        finally:
            enough.touch()
    assert flooding.result() == {"held": ROOM + TOO_MANY}
    assert platform.call(target, "hold") is None, "and it is a mailbox like any other afterwards"


@pytest.mark.nightly
def test_unbounded_spawning_is_refused(platform):
    with pytest.raises(AIPError, match=r"spawn|children"):
        platform.call(platform.deploy(BAD, "agents:Bad/parent"), "breed", {"at_once": 500}, timeout_s=250)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("import nothing_of_this_name\n", "nothing_of_this_name"),
        ("class Bad(:\n", "SyntaxError"),
        ("raise SystemExit(3)\n", "ended the interpreter"),
        ("x = 1\n", "Bad"),
    ],
)
def test_code_that_cannot_be_imported_says_why(platform, tmp_path, text, said):
    (tmp_path / "agents.py").write_text(text)
    with pytest.raises(AIPError, match=said):
        platform.deploy(tmp_path, "agents:Bad")
