"""Services: the names of a run's agents outside, and the messages that its process passes on."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, ClassVar

import msgspec
import pytest
from skipped_deadlines import DEADLINE_S, expired

import aip
from aip.actors.clients.resolver import RegistryResolver
from aip.actors.clients.run import RunClient
from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, Submitter
from aip.actors.runs.people import RunPeople
from aip.actors.runs.service import MOVES_MAX, ServiceAgent, refuse_taken, service_pool
from aip.base.ids import check_address, is_standing, memory_address, name_in_plan, served_key
from aip.errors import (
    AgentLost,
    BudgetExceeded,
    DeadlineExceeded,
    InputNeeded,
    NotFound,
    PlatformUnavailable,
    Upgraded,
    UsageError,
)
from aip.runtime.envelope import Envelope
from aip.runtime.guard.approval import name_of
from aip.runtime.guard.credential import CALL, MAY, Claims, Credentials, condition
from aip.runtime.hosting.cell import Cell
from aip.storage.settings import Home
from aip.testing import TestPlatform, configured, platform

RUN = "r-01mad4a0m391kak8ht"
KIND = "helper@de77679eac68"
POOL = PoolUse(
    PoolSpec("de77679eac68", {KIND: "agents:Helper"}, "/code"), {KIND: {"type": "helper", "capabilities": {}}}
)
SPEC = RunSpec(
    RUN, b"", "desk.yaml", b"", {"helper": KIND}, [POOL], "user:ada", 0.0, plan="desk", serves=("helper",)
)


@pytest.mark.parametrize("key", ["ada", "user:ada", "a.b.0", "ada=40example.org", "0"])
def test_each_key_of_a_service_is_an_agent_with_its_own_memory(key: str) -> None:
    address = check_address(f"{KIND}/{served_key(RUN, 'helper', key)}")
    assert name_in_plan(address) == name_of(address.partition("/")[2], RUN) == "helper"
    assert not is_standing(address)
    assert memory_address(address).partition("/")[2] == key
    assert name_in_plan(f"{address}.1-2") == ""  # An agent that it has spawned.


def test_replicas_keep_their_names_and_memories() -> None:
    assert name_in_plan(f"{KIND}/{RUN}.a.b.0") == "a.b"
    assert memory_address(f"{KIND}/{RUN}.helper.0").endswith("/helper")


def test_a_key_that_is_too_long_is_refused_with_the_limit() -> None:
    longest = 127 - len(RUN) - len("helper") - 1
    served_key(RUN, "helper", "k" * longest)
    with pytest.raises(UsageError, match="too long") as caught:
        served_key(RUN, "helper", "k" * (longest + 1))
    assert f"up to {longest} characters" in caught.value.hint


def test_the_address_of_a_service_is_the_same_in_each_of_its_runs() -> None:
    first, second = (
        service_pool(SPEC),
        service_pool(msgspec.structs.replace(SPEC, run="r-01mad4fgww5wg5jzww")),
    )
    assert first is not None
    assert second is not None
    assert [*first.manifests] == [*first.spec.types] == [*second.spec.types]
    assert [kind.partition("@")[0] for kind in first.spec.types] == ["desk.helper"]
    assert (first.spec.run, second.spec.run) == (RUN, "r-01mad4fgww5wg5jzww")
    assert first.spec.joined(second.spec) == second.spec
    assert service_pool(msgspec.structs.replace(SPEC, serves=())) is None


def test_a_service_name_is_unique_within_a_project() -> None:
    taken = ["desk.helper.1a2b3c4d@de77679eac68"]
    refuse_taken(["desk.other@ca4934e256eb", "desk.helper@acme.ca4934e256eb"], taken)
    with pytest.raises(UsageError, match=r"there is an agent 'desk\.helper' already"):
        refuse_taken(["desk.helper@ca4934e256eb"], taken)
    with pytest.raises(UsageError, match=f"of the service {RUN}") as caught:
        refuse_taken(taken, ["desk.helper@ca4934e256eb"], RUN)
    assert f"aip cancel {RUN}" in caught.value.hint


CREDENTIALS = Credentials(b"k" * 32, "user:root")


def people(tmp_path, submitter=None):
    spec = msgspec.structs.replace(SPEC, submitter=submitter)
    return RunPeople(Home(tmp_path), spec, CREDENTIALS, dict, lambda: 5)


def test_a_service_forwards_a_call_with_the_callers_identity(tmp_path) -> None:
    run, bob = people(tmp_path), Claims("user:bob", ("viewer",), expires_at=time.time() + 60)
    assert run.for_caller("", 0.0) == ""
    plain = CREDENTIALS.issue(bob)
    assert run.for_caller(plain, 0.0) == plain
    # The key of a caller names the service; what it may do further on is limited as before.
    limits = [condition(CALL, ["desk.helper.ask"]), condition(MAY, ["tools.git.*"])]
    known = CREDENTIALS.verify(run.for_caller(CREDENTIALS.issue(bob, limits), 0.0))
    assert (known.claims, known.call, known.may) == (bob, (), (frozenset({"tools.git.*"}),))


def test_a_service_stays_within_the_key_with_which_it_was_submitted(tmp_path) -> None:
    run = people(tmp_path, Submitter("user:zoe", "operator", may=("helper.ask",)))
    for given in ("", CREDENTIALS.issue(Claims("user:bob"))):
        known = CREDENTIALS.verify(run.for_caller(given, time.time()))
        assert known.claims.person == ("user:bob" if given else "user:root")
        assert known.call == (frozenset({"helper.ask"}),)


class Processes:
    """A run that rests until the root has brought it back."""

    def __init__(self, *, ended: bool = False) -> None:
        self.asked: list[str] = []
        self._ended = ended

    async def request_with_retry(self, name, method, payload=b"", timeout_s=30.0):
        self.asked.append(f"{name}.{method}")
        if name == "orchestrator" and self._ended:
            raise NotFound("run has ended")
        if name == "orchestrator":
            return b""
        if "orchestrator.bring_back" not in self.asked:
            raise PlatformUnavailable(f"{name} did not answer")
        return msgspec.msgpack.encode({"helper": ("helper/r.helper.0", 3)})


@pytest.mark.parametrize("agents", [100, 1_000])
async def test_the_agents_of_a_cell_share_one_request_for_addresses(agents: int) -> None:
    resolver = RegistryResolver(processes := Processes(), random.Random(1))
    found = await asyncio.gather(*(resolver.named(RUN, "helper") for _ in range(agents)))
    assert set(found) == {f"helper/r.helper.{replica}" for replica in range(3)}
    assert len(processes.asked) == 3  # With those that bring the run back.


async def test_a_client_can_reactivate_a_passivated_run() -> None:
    processes = Processes()
    assert await RunClient(processes, RUN, brings_back=True).addresses() == {
        "helper": ("helper/r.helper.0", 3)
    }
    assert await RunClient(processes, RUN, brings_back=True).addresses() == {
        "helper": ("helper/r.helper.0", 3)
    }
    first = [f"run-{RUN}.addresses", "orchestrator.bring_back", f"run-{RUN}.addresses"]
    assert processes.asked == [*first, f"run-{RUN}.addresses"]
    with pytest.raises(NotFound):
        await RunClient(Processes(ended=True), RUN, brings_back=True).addresses()
    with pytest.raises(PlatformUnavailable):
        await RunClient(Processes(), RUN).addresses()


class Clerk(aip.Agent):
    begun: ClassVar[list[str]] = []
    cancelled: ClassVar[list[str]] = []

    @aip.capability
    async def work(self, ctx: aip.Context) -> str:
        ctx.progress(0.5, "half way")
        return ctx.sender

    @aip.capability
    async def words(self, text: str) -> AsyncIterator[str]:
        for word in text.split():
            yield word

    @aip.capability
    async def colour(self, ctx: aip.Context) -> str:
        return await ctx.question("Which colour?", name="colour")

    @aip.capability
    async def wait(self) -> None:
        self.begun.append("wait")
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            self.cancelled.append("wait")
            raise

    moves: ClassVar[int] = 0

    @aip.capability
    async def move(self, times: int, to: str = "clerk/ada") -> str:
        type(self).moves += 1
        if self.moves <= times:
            raise Upgraded("it lives on", address=to)
        return "arrived"

    @aip.capability
    async def overspend(self) -> None:
        raise BudgetExceeded("the budget is spent")


class OneRun:
    """Passes calls on to the clerk of the same key, as the process of a run does."""

    cell: Cell

    def __init__(self) -> None:
        self.sequence = 0
        self.charged: list[str] = []
        self.logged: list[str] = []

    def passed_on(self, envelope: Envelope, agent: str) -> Envelope:
        self.sequence += 1
        return msgspec.structs.replace(
            envelope,
            id=self.cell.new_id(),
            sender="run/r-1",
            recipient=f"{agent}/{envelope.recipient.partition('/')[2]}",
            sequence=self.sequence,
            origin=self.cell.name,
        )

    def charge_calls(self, agent: str) -> None:
        self.charged.append(agent)

    def log_failure(self, call: Envelope, agent: str, error: aip.errors.AIPError) -> None:
        self.logged.append(f"{agent}.{call.capability} {error.code}")


@asynccontextmanager
async def served(**options: Any) -> AsyncIterator[tuple[TestPlatform, OneRun]]:
    run = OneRun()
    desk = type("Desk", (ServiceAgent,), {"run": run})
    outside = configured(desk, "desk.clerk", agent="clerk", run=RUN)
    async with platform(Clerk, outside, cells=2, **options) as p:
        run.cell = p.cells[str(p.placement.locate("desk.clerk/ada"))]
        yield p, run


async def test_answers_progress_and_parts_of_streams_come_back() -> None:
    async with served() as (p, run):
        seen: list[tuple[float | None, str]] = []
        assert await p.watch("desk.clerk/ada", "work", lambda *told: seen.append(told)) == "run/r-1"
        assert seen == [(0.5, "half way")]
        assert [part async for part in p.stream("desk.clerk/ada", "words", text="a b c")] == ["a", "b", "c"]
        assert run.charged == ["clerk", "clerk"]


async def test_a_question_reaches_the_caller_and_its_answer_the_agent() -> None:
    async with served() as (p, _):
        with pytest.raises(InputNeeded):
            await p.call("desk.clerk/ada", "colour")
    async with served(answers={"colour": "blue"}) as (p, _):
        assert await p.call("desk.clerk/ada", "colour") == "blue"


async def test_a_caller_that_times_out_cancels_the_work() -> None:
    async with served() as (p, run):
        Clerk.begun.clear()
        with pytest.raises(DeadlineExceeded):
            await expired(
                p.call("desk.clerk/ada", "wait", timeout_s=DEADLINE_S), once=lambda: Clerk.begun, platform=p
            )
        while not Clerk.cancelled:
            await asyncio.sleep(0.01)
        assert run.charged == ["clerk"]


async def test_a_spent_budget_error_suggests_aip_resume() -> None:
    async with served() as (p, _):
        with pytest.raises(BudgetExceeded) as spent:
            await p.call("desk.clerk/ada", "overspend")
        assert f"aip resume {RUN} --budget" in spent.value.hint


async def test_failed_calls_are_logged_and_those_that_wait_are_not() -> None:
    async with served() as (p, run):
        for capability, error in (("colour", InputNeeded), ("overspend", BudgetExceeded)):
            with pytest.raises(error):
                await p.call("desk.clerk/ada", capability)
        assert run.logged == ["clerk.overspend refused.budget"]


async def test_a_call_follows_its_agent_through_updates_and_its_caller_learns_no_inner_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with served() as (p, _):
        monkeypatch.setattr(Clerk, "moves", 0)
        assert await p.call("desk.clerk/ada", "move", times=10) == "arrived"
        for arguments in ({"times": 20, "to": "clerk/bob"}, {"times": 2 * MOVES_MAX}):
            with pytest.raises(AgentLost):
                await p.call("desk.clerk/ada", "move", **arguments)
