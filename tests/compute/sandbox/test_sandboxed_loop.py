"""G1, W1 and W7 in a sandbox: its cell guards and records the agent's loop."""

import asyncio
import itertools
import random
from pathlib import Path

import pytest
import pytest_asyncio
from sandbox_kit import here, needs_container

import aip.testing
from aip.actors.sandboxed import Sandboxed
from aip.compute.sandbox import Demand, inspect_sandboxed
from aip.errors import ApprovalNeeded, EffectInDoubt, InputNeeded, Killed, to_record
from aip.models import Unreachable
from aip.models.routing.fallback import NEXT
from aip.runtime.guard.approval import APPROVED, Grant, label
from aip.runtime.waits import approval_in
from aip.testing.local_platform import RUN

FOLDER, ENTRY = Path(__file__).parent / "looping", "looping_agents:Support"
pytestmark = pytest.mark.asyncio(loop_scope="module")
cents = itertools.count()
requests: list[object] = []
paid: list[float] = []


class Writer(aip.Agent):
    """Asks for a refund of about the amount in the prompt, then ends."""

    open_ended = True

    async def handle(self, capability: str, arguments: dict, ctx: aip.Context) -> dict:
        requests.append(arguments)
        last = arguments["messages"][-1]
        if last["content"] == "7" and ctx.agent.startswith("models.writer"):
            raise Unreachable("503", **{NEXT: ["second"]})
        calls = []
        if last["role"] == "user":
            usd = 13 if last["content"] == "13" else float(last["content"]) + next(cents) / 100
            calls = [{"id": "c", "name": "refund", "arguments": f'{{"usd": {usd}}}'}]
        usage = {"tokens": 1, "usd_micro": 0, "requests": 1}
        message = {"role": "assistant", "content": ""}
        return {
            "text": last["content"],
            "tool_calls": calls,
            "finish": "stop",
            "usage": usage,
            "message": message,
        }


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def p():
    needs_container()
    found = await asyncio.to_thread(inspect_sandboxed, FOLDER, [ENTRY], here(), Demand(), random.Random(1))
    support = aip.testing.configured(
        Sandboxed, "support", entry=ENTRY, code_root=str(FOLDER), manifest=found[ENTRY]
    )
    effects = {"bank": lambda wish: paid.append(wish["usd"]) or "paid"}
    models = (aip.testing.configured(Writer, f"models.{name}") for name in ("writer", "second"))
    async with aip.testing.platform(support, *models, effects=effects, untrusted="allow") as running:
        yield running


@pytest.fixture(autouse=True)
def fresh() -> None:
    requests.clear()
    paid.clear()


async def test_the_loop_goes_on_at_the_call_that_was_approved(p) -> None:
    fields = {"idempotency_key": "approved"}
    with pytest.raises(ApprovalNeeded) as raised:
        await p.call("support/a", "ask", prompt="80", fields=fields)
    question = approval_in(to_record(raised.value), RUN)
    fields["labels"] = ((APPROVED, label([Grant(question.digest, "role:editor")])),)
    assert await p.call("support/a", "ask", prompt="80", fields=fields) == "paid"
    assert (paid, len(requests)) == ([question.arguments["usd"]], 2)


async def test_the_cell_switches_to_the_fallback_model(p) -> None:
    p.approver = lambda _: True
    try:
        assert await p.call("support/a", "ask", prompt="7") == "paid"
    finally:
        p.approver = None
    assert requests[0] == requests[1]
    assert (len(requests), len(paid)) == (3, 1)


async def test_a_kill_order_on_an_own_tool_holds(p) -> None:
    p.kill("capability:refund")
    with pytest.raises(Killed):
        await p.call("support/a", "ask", prompt="5")
    p.lift("capability:refund")
    assert paid == []


async def test_steps_and_their_effects_run_once(p) -> None:
    first, again = [await p.call("support/a", "draw", fields={"idempotency_key": "drawn"}) for _ in range(2)]
    assert first == again
    assert paid == [1, 1]


async def test_an_effect_whose_sandbox_dies_is_in_doubt(p) -> None:
    with pytest.raises(aip.AIPError):
        await p.call("support/a", "ask", prompt="13", fields={"idempotency_key": "dies"})
    with pytest.raises(EffectInDoubt):
        await p.call("support/a", "ask", prompt="13", fields={"idempotency_key": "dies"})
    assert len(requests) == 1


@pytest.mark.parametrize("name", ["charge", "bill"])
@pytest.mark.parametrize("how", ["late", "unsure", "unusable"])
async def test_an_in_doubt_effect_in_a_sandbox_is_reported_and_resolved(p, name: str, how: str) -> None:
    fields = {"idempotency_key": how}
    with pytest.raises(EffectInDoubt) as raised:
        await p.call("support/a", name, how=how, fields=fields)
    p.resolve_effect(raised.value.details["doubt"], True, "paid")
    assert await p.call("support/a", name, how=how, fields=fields) == "paid"


async def test_a_replay_has_the_order_the_time_outs_and_the_types_of_the_first_attempt(p) -> None:
    fields = {"idempotency_key": "race"}
    with pytest.raises(InputNeeded) as raised:
        await p.call("support/race", "race", fields=fields)
    assert len(raised.value.details["questions"]) == 2
    p.answers |= {"a": "yes", "b": "yes"}
    assert await p.call("support/race", "race", fields=fields) == list(map(str, paid))
