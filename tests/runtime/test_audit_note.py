"""`ctx.note`: what an agent says in the audit log itself, under a kind that is not the platform's, at a rate."""

import random
from datetime import date
from typing import Any

import pytest
from simulation.clock import VirtualLoop

import aip
from aip import testing
from aip.errors import InvalidPayload, UsageError
from aip.governance.audit import entry_fields
from aip.runtime.delivery.mailbox import Mailbox
from aip.runtime.turns.activation import Activation
from aip.runtime.turns.agent_type import AgentType
from aip.storage.settings import DEFAULT_LIMITS
from aip.testing.local_platform import RUN


class Clerk(aip.Agent):
    @aip.capability
    async def write(
        self,
        kind: str,
        ctx: aip.Context,
        detail: dict[str, Any] | None = None,
        person: str = "",
        personal: dict[str, Any] | None = None,
        times: int = 1,
    ) -> None:
        for _ in range(times):
            await ctx.note(kind, detail, person=person, personal=personal)

    @aip.capability
    async def on(self, ctx: aip.Context) -> None:
        await ctx.note("dated", {"day": date(2027, 1, 31), "raw": b"\x00\x01"})


async def test_note_has_a_prefixed_kind_and_cannot_forge_run_or_person() -> None:
    async with testing.platform(Clerk) as platform:
        said = {"run": "r-of-others", "code": "refused.policy", "by": "the president"}
        await platform.call("clerk/1", "write", kind="mail.refused", detail=said)
        ((subject, detail),) = platform.audit.of("note.mail.refused")
    assert subject == "clerk/1"
    assert (detail["run"], detail["said"]) == (RUN, said)
    entry = {"kind": "note.mail.refused", "subject": subject, "detail": detail}
    assert (entry_fields.run_of(entry), entry_fields.person_of(entry), entry_fields.is_refusal(entry)) == (
        RUN,
        "",
        False,
    )


async def test_values_about_a_person_are_apart_from_the_others() -> None:
    async with testing.platform(Clerk) as platform:
        about = {"person": "ada@example.org", "personal": {"street": "Bee Street 4"}}
        await platform.call("clerk/1", "write", kind="mail.sent", detail={"size": 3}, **about)
        ((_, detail),) = platform.audit.of("note.mail.sent")
    assert detail["said"] == {"size": 3}
    assert detail["personal"] == {"of": "ada@example.org", "values": {"street": "Bee Street 4"}}


async def test_dates_and_bytes_are_noted_as_json_says_them() -> None:
    async with testing.platform(Clerk) as platform:
        await platform.call("clerk/1", "on")
        ((_, detail),) = platform.audit.of("note.dated")
    assert detail["said"] == {"day": "2027-01-31", "raw": "AAE="}


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ({"kind": ""}, UsageError),
        ({"kind": "Mail Sent"}, UsageError),
        ({"kind": "a.b.c.d.e"}, UsageError),
        ({"kind": "a" * 65}, UsageError),
        ({"kind": "a\n"}, UsageError),
        ({"kind": "a", "person": "ada"}, UsageError),
        ({"kind": "a", "personal": {"street": "Bee Street 4"}}, UsageError),
        ({"kind": "a", "person": "a" * 1_001, "personal": {"n": 1}}, UsageError),
        ({"kind": "a", "detail": {"long": "x" * 16_384}}, InvalidPayload),
        ({"kind": "a", "person": "ada", "personal": {"long": "x" * 16_384}}, InvalidPayload),
    ],
)
async def test_invalid_note_is_refused_and_not_logged(given: Any, error: type[Exception]) -> None:
    async with testing.platform(Clerk) as platform:
        with pytest.raises(error):
            await platform.call("clerk/1", "write", **given)
        assert [kind for kind, _, _ in platform.audit.entries if kind.startswith("note.")] == []


def test_notes_are_rate_limited_by_count_and_size_with_a_burst() -> None:
    limits = DEFAULT_LIMITS.but(notes_per_s=10.0, note_bytes_per_s=1_000.0, notes_ahead_s=1.0)
    agent = Activation("clerk/1", AgentType("clerk", ""), Mailbox(1, 1), 0.0)
    assert [agent.note(1, 5.0, limits) for _ in range(12)] == pytest.approx([0.0] * 10 + [0.1, 0.2])
    assert agent.note(1, 60.0, limits) == 0.0
    assert agent.note(2_000, 60.0, limits) == pytest.approx(1.1)


def test_an_agent_that_notes_more_than_its_rate_allows_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = VirtualLoop(random.Random(0))  # Time passes there only where somebody waits.
    monkeypatch.setattr("time.time", loop.clock)

    async def story() -> None:
        limits = DEFAULT_LIMITS.but(notes_per_s=100.0, notes_ahead_s=0.1)
        async with testing.platform(Clerk, limits=limits) as platform:
            begun_s = loop.time()
            await platform.call("clerk/1", "write", kind="a", times=30)
            assert loop.time() - begun_s == pytest.approx(0.2, abs=0.02)
            assert len(platform.audit.of("note.a")) == 30

    loop.run_until_complete(story())
    loop.close()
