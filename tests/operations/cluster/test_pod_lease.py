"""The Lease that chooses the head among equal pods."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubernetes_kit import NAME, ApiServer, api_server

from aip.errors import PlatformUnavailable
from aip.operations.pod import api
from aip.operations.pod.lease import DURATION_S, Lease


class Pods:
    """Pods at one server, on a clock that the test moves."""

    def __init__(self, server: ApiServer) -> None:
        self.server, self.now_s = server, 0.0

    def new(self, name: str) -> Lease:
        return Lease(self.server.api, NAME, name, lambda: self.now_s)

    async def holders(self, *leases: Lease, after_s: float = 0.0) -> list[bool]:
        self.now_s += after_s
        for lease in leases:
            await lease.keep(may_take=True)
        return [lease.is_held for lease in leases]


@pytest.fixture
async def pods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pods]:
    monkeypatch.setattr(api, "ANSWER_WITHIN_S", 120.0)
    async with api_server(tmp_path / "account") as server:
        yield Pods(server)


async def test_of_pods_that_start_together_one_is_the_head_and_the_others_read_its_notes(pods: Pods) -> None:
    leases = [pods.new(f"pod-{number}") for number in range(3)]
    await asyncio.gather(*(lease.keep(may_take=True) for lease in leases))
    (head,) = (lease for lease in leases if lease.is_held)
    head.note(ip="10.0.0.7", is_serving=True)
    await pods.holders(head, *leases)
    assert [(lease.holder, lease.notes) for lease in leases] == [(head.holder, head.notes)] * 3
    assert head.notes.ip == "10.0.0.7"


async def test_a_renewed_lease_stays_and_a_silent_head_is_replaced_and_learns_it(pods: Pods) -> None:
    head, other = pods.new("pod-0"), pods.new("pod-1")
    for _ in range(3):
        assert await pods.holders(head, other, after_s=DURATION_S * 2) == [True, False]
    head.note(group="g", writer="pod-0", ip="10.0.0.7")
    await pods.holders(head, other)
    assert await pods.holders(other, after_s=DURATION_S - 1) == [False]
    assert await pods.holders(other, head, after_s=2) == [True, False]
    assert (other.notes.group, other.notes.writer, other.notes.ip) == ("g", "", "")
    await head.release()
    assert await pods.holders(head, other) == [False, True], "a former head releases nothing"
    assert pods.server.objects["leases"]["spec"]["leaseTransitions"] == 1


async def test_a_released_lease_is_taken_at_once(pods: Pods) -> None:
    head, other = pods.new("pod-0"), pods.new("pod-1")
    await pods.holders(head, other)
    await head.release()
    await head.keep(may_take=False)
    assert await pods.holders(other, head) == [True, False]


async def test_a_restarted_head_goes_on_as_the_writer_and_its_predecessor_does_not_fight(pods: Pods) -> None:
    first, second = pods.new("pod-0"), pods.new("pod-0")
    await pods.holders(first)
    first.note(writer="pod-0")
    assert await pods.holders(first, second, first, second) == [False, True, False, True]
    assert second.notes.writer == "pod-0"


async def test_an_outage_of_the_api_server_changes_no_head(pods: Pods) -> None:
    head, other = pods.new("pod-0"), pods.new("pod-1")
    await pods.holders(head, other)
    pods.server.is_away = True
    for lease in (head, other):
        with pytest.raises(PlatformUnavailable, match="429: Too many requests"):
            await lease.keep(may_take=True)
    assert head.is_held
    pods.server.is_away = False
    assert await pods.holders(other, head, after_s=600) == [False, True]


async def test_a_head_survives_lost_answers_edits_and_a_lease_that_is_made_anew(pods: Pods) -> None:
    head, server = pods.new("pod-0"), pods.server
    for _ in ("taking", "renewing"):
        server.loses_answer = True
        with pytest.raises(PlatformUnavailable, match="504"):
            await head.keep(may_take=True)
        assert await pods.holders(head) == [True]
    head.note(ip="10.0.0.7")
    notes = head.notes
    for change in (lambda: server.store("leases", server.objects["leases"]), server.apply):
        change()
        other = pods.new("pod-1")
        assert await pods.holders(head, other) == [True, False]
        assert other.notes == notes


async def test_a_new_token_is_used_and_a_missing_lease_names_the_manifest(pods: Pods, tmp_path: Path) -> None:
    head = pods.new("pod-0")
    pods.server.token = "second"
    with pytest.raises(PlatformUnavailable, match="401"):
        await head.keep(may_take=True)
    (tmp_path / "account" / "token").write_text("second")
    assert await pods.holders(head) == [True]
    del pods.server.objects["leases"]
    with pytest.raises(PlatformUnavailable, match="not found") as missing:
        await head.keep(may_take=True)
    assert "deployment.yaml" in missing.value.hint
