"""Plain functions as tools, instructions from a function, and an agent's data folder."""

import functools
import threading
from dataclasses import dataclass

import pytest

import aip
import aip.testing
from aip.errors import ApprovalNeeded, BudgetExceeded, PlanInvalid, UsageError
from aip.orchestration.parse import parse
from aip.storage.settings import DEFAULT_LIMITS
from aip.testing import ScriptedModel, tool_call


def clerk(base=aip.LLMAgent, **body):
    return type("Clerk", (base,), {"model": "writer", **body})


async def asked(kind, *calls, **options):
    model = ScriptedModel("writer", *calls, "done")
    async with aip.testing.platform(aip.testing.configured(kind, "clerk"), model, **options) as p:
        await p.call("clerk/1", "ask", prompt="go")
    return model.requests


def double(n: int) -> int:
    """Twice."""
    assert threading.current_thread() is not threading.main_thread()
    return 2 * n


async def doubleLater(n: int, ctx: aip.Context) -> int:
    """Twice."""
    assert ctx.agent == "clerk/1"
    return 2 * n


def times(factor: int, n: int) -> int:
    """Twice."""
    return factor * n


def model(n: int) -> int:
    """Twice."""
    return 2 * n


@dataclass
class Doubler:
    """Twice."""

    async def __call__(self, n: int) -> int:
        return 2 * n

    def method(self, n: int) -> int:
        """Twice."""
        return 2 * n


def decorated(function):
    @functools.wraps(function)
    def wrapper(**arguments):
        return function(**arguments)

    return wrapper


@pytest.mark.parametrize(
    ("tool", "name"),
    [
        (double, "double"),
        (doubleLater, "double_later"),
        (decorated(doubleLater), "double_later"),
        (functools.cache(double), "double"),
        (functools.partial(times, 2), "times"),
        (functools.partial(times, factor=2), "times"),
        (Doubler(), "doubler"),
        (Doubler().method, "method"),
        (aip.capability("maths.twice")(Doubler().method), "maths_twice"),
        (model, "model"),
    ],
)
async def test_any_callable_is_a_tool(tool, name):
    first, second = await asked(clerk(tools=[tool]), tool_call(name, n="21"))
    (offer,) = (one["function"] for one in first["tools"])
    assert (offer["name"], offer["description"], [*offer["parameters"]["properties"]]) == (
        name,
        "Twice.",
        ["n"],
    )
    assert second["messages"][-1]["content"] == "42"


def of_pydantic_ai(tools):
    import pydantic_ai

    from aip.adapters.pydantic_ai import agent_of

    return agent_of(pydantic_ai.Agent(), model="writer", tools=tools)


@pytest.mark.parametrize("make", [clerk, of_pydantic_ai])
@pytest.mark.parametrize("wrap", [lambda one: one, decorated, functools.partial])
async def test_function_tool_has_the_options_of_its_decorator(make, wrap):
    paid = []

    @aip.capability(effect=True, cost={"tool_calls": 2}, approval=aip.Approval("role:boss", when="usd > 5"))
    def pay(usd: int) -> None:
        paid.append(usd)

    kind, calls = make(tools=[wrap(pay)]), [tool_call("pay", usd=1), tool_call("pay", usd=9)]
    with pytest.raises(ApprovalNeeded):
        await asked(kind, calls[1])
    with pytest.raises(BudgetExceeded):
        await asked(kind, calls[0], budget={"tool_calls": 1})
    assert paid == []
    await asked(kind, *calls, approver=lambda _: True)
    assert paid == [1, 9]


def test_a_subclass_with_other_tools_loses_the_functions_of_its_base():
    base = clerk(tools=[double])
    assert "double" in clerk(base).capabilities
    assert clerk(base, tools=[times]).capabilities.keys() - aip.LLMAgent.capabilities.keys() == {"times"}


def parts():
    yield 1


@pytest.mark.parametrize(
    ("tools", "cause"),
    [
        ([lambda: 1], "not a valid name for a tool"),
        ([double, double], "two capabilities"),
        ([3], "neither a function"),
        ([Doubler], "neither a function"),
        ([Doubler.method], "without its object"),
        ([parts], "yields"),
        ([len], "cannot be part of a contract"),
        (double, "not a list"),
        ("tools.git", "not a list"),
    ],
)
def test_invalid_tool_is_refused_at_class_definition(tools, cause):
    with pytest.raises(UsageError, match=cause):
        clerk(tools=tools)


async def later(ctx):
    return ctx.agent


@pytest.mark.parametrize(
    "instructions",
    [
        lambda ctx: ctx.agent,
        lambda self, ctx: ctx.agent,
        lambda: "clerk/1",
        later,
        staticmethod(later),
        classmethod(lambda cls, ctx: ctx.agent),
        property(lambda self: "clerk/1"),
    ],
)
async def test_instructions_may_be_a_function(instructions):
    (request,) = await asked(clerk(instructions=instructions))
    assert request["messages"][0] == {"role": "system", "content": "clerk/1"}


async def test_instructions_that_change_across_an_approval_repeat_no_step():
    count = iter(range(9))
    tool = aip.capability(approval=aip.Approval("role:boss"))(functools.partial(double))
    kind = clerk(tools=[tool], instructions=lambda: str(next(count)))
    requests = await asked(kind, tool_call("double", n=1), approver=lambda _: True)
    assert [one["messages"][0]["content"] for one in requests] == ["0", "1"]
    with pytest.raises(UsageError, match="NoneType, not a text"):
        await asked(clerk(instructions=lambda: None))


async def test_a_test_has_a_data_folder_that_ends_with_it():
    seen = []

    def look(ctx: aip.Context) -> bool:
        seen.append(ctx.data_dir)
        return ctx.data_dir.is_dir()

    assert (await asked(clerk(tools=[look]), tool_call("look")))[1]["messages"][-1]["content"] == "true"
    assert not seen[0].exists()


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ("use: 'a:A', data: ../keys", "data"),
        ("use: 'a:A', data: b, node: gpu", "on the control node"),
        ("use: 'a:A', data: b, isolation: container", "keeps no files"),
        ("use: 'aip.models:LLMAgent', data: b", "own agents"),
    ],
)
def test_a_data_folder_is_refused_where_it_cannot_work(keys, cause):
    text = f"apiVersion: aip/v3\nkind: Plan\nmetadata: {{name: p}}\nagents:\n  a: {{{keys}}}\n"
    with pytest.raises(PlanInvalid, match=cause):
        parse(text.encode(), "plan.yaml", DEFAULT_LIMITS)
