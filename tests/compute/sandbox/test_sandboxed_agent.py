"""Host calls of a sandboxed agent are guarded, done in its own turn, and outlive its process."""

import logging
import random
from dataclasses import replace

import pytest
import pytest_asyncio
from sandbox_kit import ENTRY, HOSTILE, here, manifest, needs_container, stranger

import aip.testing
from aip.actors import sandboxed
from aip.actors.sandboxed import LOSSES_MAX, LossCounter, SandboxDown, Sandboxed
from aip.compute.sandbox import Demand, HostFeature, HostFeatureMissing, Sandbox, SandboxLimits, SandboxLost
from aip.compute.sandbox.limits import HOST_CALLS_MAX
from aip.errors import AgentFailed, BudgetExceeded, EffectInDoubt, InputNeeded, InvalidPayload
from aip.runtime.envelope import Kind
from aip.runtime.guard.question import encode_answers, questions_in
from aip.runtime.turns.actions import URI_CHARS_MAX
from aip.runtime.turns.caller_log import LogReader


class Echo(aip.Agent):
    reentrant = True

    @aip.capability
    async def echo(self, text: str) -> str:
        return text + "!"

    @aip.capability
    async def numbers(self, number: int):
        for index in range(number):
            yield index


class Reader(aip.Agent):
    @aip.capability
    async def read(self, number: int, ctx: aip.Context) -> list[int]:
        return [part async for part in ctx.stream("stranger/a", "numbers", {"number": number})]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared():
    """A platform for the tests that leave no trace in it: each start of a sandbox is a start of Python."""
    async with aip.testing.platform(stranger(), Echo, Reader) as platform:
        yield platform


beside_others = pytest.mark.asyncio(loop_scope="module")


@beside_others
async def test_a_sandboxed_agent_answers_and_calls_other_agents(shared):
    assert await shared.call("stranger/a", "echo", text="ada") == "ada"
    assert await shared.call("stranger/a", "relay", to="echo/b", text="ada") == "ada!"
    assert await shared.call("stranger/a", "in_thread")


@beside_others
async def test_a_sandboxed_agent_sends_messages(shared):
    id = await shared.call("stranger/a", "send", to="echo/b", text="ada")
    assert (id, shared.sent) == ("m-1", [("echo/b", "echo", {"text": "ada"})])


@beside_others
async def test_a_sandboxed_agent_asks_its_caller_and_gets_the_answers(shared):
    with pytest.raises(InputNeeded) as raised:
        await shared.call("stranger/a", "ask")
    asked = questions_in(raised.value)
    assert [(one.kind, one.text) for one in asked] == [("question", "How old are you?"), ("sample", "Hello?")]
    given = {"answers": encode_answers(dict(zip([one.id for one in asked], [36, "hi"], strict=True)))}
    assert await shared.call("stranger/a", "ask", fields=given) == [36, "hi"]


@beside_others
async def test_logs_reach_the_caller_and_resource_updates_reach_subscribers(shared):
    lines = []
    arguments = {"uri": "notes://ada"}
    cell, envelope = shared._envelope(
        "stranger/a", "announce", arguments, Kind.CALL, None, {"log_level": logging.INFO}
    )
    await cell.dispatch(
        envelope, None, LogReader(logging.INFO, lambda level, text: lines.append((level, text)))
    )
    assert lines == [(logging.WARNING, "notes://ada has changed")]
    assert shared.updated == ["notes://ada"]
    with pytest.raises(InvalidPayload):
        await shared.call("stranger/a", "announce", uri="x" * (URI_CHARS_MAX + 1))


@beside_others
async def test_host_calls_beyond_the_concurrency_limit_are_queued(shared):
    number = 3 * HOST_CALLS_MAX
    answers = await shared.call("stranger/a", "relay_many", to="echo/b", number=number)
    assert answers == [f"{n}!" for n in range(number)]


@beside_others
async def test_a_sandboxed_agent_reads_another_agents_stream(shared):
    assert await shared.call("stranger/a", "read_numbers", to="echo/b", number=30) == list(range(30))


@beside_others
async def test_a_streaming_capability_called_as_a_whole_gives_all_its_parts(shared):
    assert await shared.call("stranger/a", "numbers", number=30) == list(range(30))


@beside_others
async def test_stream_parts_reach_a_reader_through_the_cell(shared):
    assert await shared.call("reader/a", "read", number=100) == list(range(100))


@beside_others
async def test_leaving_a_stream_early_ends_only_that_stream(shared):
    async for part in shared.stream("stranger/a", "numbers", number=10_000):
        if part == 3:
            break
    assert await shared.call("stranger/a", "echo", text="still here") == "still here"


@beside_others
async def test_a_non_streaming_answer_is_streamed_as_one_part(shared):
    assert [part async for part in shared.stream("echo/a", "echo", text="x")] == ["x!"]
    assert [part async for part in shared.stream("stranger/a", "echo", text="x")] == ["x"]
    assert [part async for part in shared.stream("stranger/a", "in_thread")] == [True]
    assert [part async for part in shared.stream("stranger/a", "aip.describe")] == [manifest()]


async def test_stream_parts_are_sent_with_backpressure():
    class Reader(aip.Agent):
        """Has the sandbox by the hand: what a cell does for a stream."""

        @aip.capability
        async def read(self, number: int, ctx: aip.Context) -> list[int]:
            sandbox = await Sandbox.open(here(), Demand(), SandboxLimits(), str(HOSTILE), random.Random(1))
            await sandbox.load(ENTRY, {})
            parts = [part async for part in sandbox.stream(ctx, "numbers", {"number": number})]
            await sandbox.close()
            return parts

    needs_container()
    async with aip.testing.platform(Reader) as p:
        assert await p.call("reader/a", "read", number=100) == list(range(100))


@beside_others
async def test_progress_reaches_the_caller(shared):
    heard = []
    await shared.watch("stranger/a", "tell_progress", lambda fraction, text: heard.append((fraction, text)))
    assert heard == [(0.5, "half way")]


async def test_a_sandboxed_agent_resumes_from_its_checkpoint_after_a_crash():
    async with aip.testing.platform(stranger()) as p:
        assert [await p.call("stranger/a", "count") for _ in range(3)] == [1, 2, 3]
        with pytest.raises(SandboxLost):
            await p.call("stranger/a", "exit", code=1)
        assert await p.call("stranger/a", "count") == 4


async def test_audit_notes_carry_the_agents_name_and_cannot_forge_platform_kinds():
    async with aip.testing.platform(stranger()) as p:
        await p.call("stranger/a", "note", kind="message.refused")
        ((subject, detail),) = p.audit.of("note.message.refused")
        assert (subject, detail["said"]) == ("stranger/a", {"code": "refused.policy"})
        assert detail["personal"] == {"of": "ada", "values": {"street": "Bee Street 4"}}
        assert p.audit.of("message.refused") == []


async def test_a_sandboxed_agent_cannot_exceed_its_turns_budget():
    async with aip.testing.platform(stranger(), budget={"tokens": 1_000}) as p:
        await p.call("stranger/a", "spend", tokens=300)
        await p.call("stranger/a", "reserve", held=500, used=100)
        assert p.spent["tokens"] == 400
        with pytest.raises(BudgetExceeded):
            await p.call("stranger/a", "spend", tokens=601)


async def test_an_unsettled_reservation_is_charged():
    async with aip.testing.platform(stranger(), budget={"tokens": 1_000}) as p:
        await p.call("stranger/a", "hold_and_leave", held=250)
        assert p.spent["tokens"] == 250


async def test_a_sub_budget_limits_spending():
    fields = {"labels": {"task": "t"}}
    async with aip.testing.platform(stranger(), budget={"tokens": 1_000}) as p:
        await p.call("stranger/a", "split_and_spend", part=100, tokens=100, fields=fields)
        with pytest.raises(BudgetExceeded):
            await p.call("stranger/b", "split_and_spend", part=100, tokens=101, fields=fields)


async def test_an_effect_is_recorded_and_not_repeated():
    async with aip.testing.platform(stranger()) as p:
        assert await p.call("stranger/a", "once") == 1
        assert await p.call("stranger/a", "once") == 1
        assert len(p.audit.of("effect.begun")) == 1


async def test_an_effect_that_its_process_died_in_is_in_doubt():
    async with aip.testing.platform(stranger()) as p:
        with pytest.raises((EffectInDoubt, SandboxLost)):
            await p.call("stranger/a", "die_in_effect")
        with pytest.raises(EffectInDoubt):
            await p.call("stranger/a", "die_in_effect")


@beside_others
async def test_failures_are_typed_and_name_the_agents_source_line(shared):
    with pytest.raises(AgentFailed) as told:
        await shared.call("stranger/a", "fails")
    assert told.value.details["type"] == "builtins.ValueError"
    assert told.value.details["location"].startswith("hostile_agents.py:")
    with pytest.raises(InvalidPayload):
        await shared.call("stranger/a", "echo", text=1)
    with pytest.raises(AgentFailed, match="promised"):
        await shared.call("stranger/a", "wrong_type")


async def test_the_cell_charges_the_cost_in_the_manifest():
    priced = {**manifest(), "capabilities": {"echo": {"kind": "async", "cost": {"tokens": 7}}}}
    async with aip.testing.platform(stranger(manifest=priced), budget={"tokens": 10}) as p:
        await p.call("stranger/a", "echo", text="x")
        with pytest.raises(BudgetExceeded):
            await p.call("stranger/a", "echo", text="x")


@beside_others
async def test_describe_returns_the_manifest_from_deployment(shared):
    assert await shared.call("stranger/a", "aip.describe") == manifest()


async def test_a_crash_looping_sandbox_is_not_restarted(monkeypatch):
    monkeypatch.setattr(sandboxed, "LOSSES_MAX", 1)
    note, losses = LossCounter.note, []
    monkeypatch.setattr(LossCounter, "note", lambda self, now_s: (losses.append(now_s), note(self, now_s)))
    async with aip.testing.platform(stranger()) as p:
        for _ in range(2):
            with pytest.raises(SandboxLost):
                await p.call("stranger/a", "exit", code=1)
        for _ in range(3):
            with pytest.raises(SandboxDown):
                await p.call("stranger/a", "echo", text="x")
    assert len(losses) == 2, "a refused call is no loss, or steady calls would keep the sandbox down"


def test_losses_are_forgotten_with_their_window():
    losses = LossCounter()
    for second in range(LOSSES_MAX + 1):
        losses.note(float(second))
    assert losses.too_many(10.0)
    assert not losses.too_many(61.0)


@pytest.mark.parametrize("mean", [HostFeature.SECCOMP, HostFeature.NETWORK, HostFeature.MOUNTS])
async def test_no_sandbox_starts_without_a_demanded_feature(monkeypatch, mean):
    needs_container()
    short = replace(here(), has=here().has - {mean}, why={mean: "taken away by this test"})
    monkeypatch.setattr(sandboxed, "host_features", lambda: short)
    monkeypatch.setattr("aip.compute.sandbox.process._spawn", None)  # Whoever calls it fails otherwise.
    async with aip.testing.platform(stranger()) as p:
        with pytest.raises(HostFeatureMissing) as told:
            await p.call("stranger/a", "echo", text="x")
    assert told.value.details["missing"] == {mean.value: "taken away by this test"}


async def test_a_feature_that_fails_at_start_is_reported_with_its_step():
    """The probe reports a uid that does not exist; the sandbox fails to start rather than use another one."""
    needs_container()
    boasting = replace(here(), uids=(2**32 - 1, 2**32 - 1), user="transient uid")
    with pytest.raises(HostFeatureMissing) as told:
        await Sandbox.open(boasting, Demand(), SandboxLimits(), "", random.Random(1))
    assert told.value.details["step"] in {"enter", "root", "identity"}


@pytest.mark.parametrize(
    "wrong",
    [
        {"entry": "os; import x"},
        {"limits": {"memory_bytes": 1}},
        {"limits": {"memroy": 1}},
        {"manifest": {"capabilities": "x"}},
    ],
)
async def test_a_wrong_configuration_starts_nothing(wrong):
    async with aip.testing.platform(stranger(**wrong)) as p:
        with pytest.raises((InvalidPayload, AgentFailed)):
            await p.call("stranger/a", "echo", text="x")


def test_a_sandboxed_agent_accepts_undeclared_capabilities():
    assert Sandboxed.open_ended
    assert not Sandboxed.capabilities
