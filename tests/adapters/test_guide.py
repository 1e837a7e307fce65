"""The programs of docs/guides/adapters.md do what that page shows."""

from __future__ import annotations

import importlib
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from adapter_kit import results
from pydantic_ai import Agent, Tool
from workspace_kit import needs_container

from aip import File
from aip.adapters.pydantic_ai import agent_of
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.turns.frameworks import watch_imports
from aip.runtime.turns.ungoverned import UngovernedRefused
from aip.testing import ScriptedModel, configured, platform, tool_call

GUIDE = Path(__file__).parents[2] / "docs" / "guides" / "adapters.md"
FILES = dict(re.findall(r"`(\w+)\.py`:\n\n```\w+\n(.*?)^```", GUIDE.read_text("utf-8"), re.M | re.S))
PLANS = re.findall(r"`plan\.yaml`:\n\n```yaml\n(.*?)^```", GUIDE.read_text("utf-8"), re.M | re.S)
Shown = Callable[[str], Path]


@pytest.fixture
def shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shown]:
    """Writes the plan of the page that has this `use`, beside the page's files, and returns its path."""
    for name, text in FILES.items():
        (tmp_path / f"{name}.py").write_text(text, "utf-8")
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    watch_imports()

    def load(use: str) -> Path:
        (text,) = (plan for plan in PLANS if f'"{use}"' in plan)
        (path := tmp_path / "plan.yaml").write_text(text, "utf-8")
        return path

    yield load
    for name in FILES:
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("use", "capability", "tool", "result"),
    [("shop:Desk", "handle", "refund", "refunded A17"), ("deep:shipper", "ask", "ship", "shipped A17")],
)
async def test_a_tool_runs_after_its_approval(
    shown: Shown, use: str, capability: str, tool: str, result: str
) -> None:
    model = ScriptedModel("writer", tool_call(tool, order_id="A17"), "Done.")
    agent = use.partition(":")[2].lower()
    async with platform(model, plan=shown(use), approver=lambda _: True) as p:
        assert await p.call(f"{agent}/ada", capability, prompt="Do it.") == "Done."
    assert (results(model.requests[-1]), len(p.approvals)) == ([result], 1)


async def test_the_analyst_shares_what_its_command_has_made(shown: Shown) -> None:
    needs_container()
    calls = [tool_call("execute", command="echo 9 > total"), tool_call("share", path="total")]
    model = ScriptedModel("writer", calls, "Done.", serves=["gpt-4o"])
    analyst = configured(importlib.import_module("analyst").analyst, "app")
    async with platform(analyst, model) as p:
        await p.call("app/ada", "ask", prompt="Total it.")
    assert results(model.requests[-1])[-1] == File("total", "9\n").link


async def test_the_cashier_keeps_its_wallet_through_a_chat(shown: Shown) -> None:
    """W28."""
    model = ScriptedModel("writer", *[tool_call("spend", usd=30), "Done."] * 2)
    address = f"cashier/{conversation_key('user:test', 'chat')}"
    async with platform(model, plan=shown("wallets:cashier")) as p:
        for _ in range(2):
            await p.call(address, "ask_stream", prompt="Spend 30.", history=[])
    assert [results(request) for request in model.requests[1::2]] == [
        ["70 USD are left"],
        ["40 USD are left"],
    ]


async def test_a_request_of_the_sdk_is_served_or_refused(shown: Shown) -> None:
    model = ScriptedModel("writer", "Hi.")
    async with platform(model, plan=shown("notes:Notes")) as p:
        assert await p.call("notes/ada", "ask", prompt="Hello", model="gpt-4o") == "Hi."
        with pytest.raises(UngovernedRefused):
            await p.call("notes/ada", "ask", prompt="Hello", model="o3")


@pytest.mark.parametrize(
    ("tools", "has_rules", "approved"),
    [
        (["get_order", "refund"], False, 1),
        (["get_order", "refund", "search"], True, 0),
        (["search", "refund"], True, 1),
    ],
)
async def test_the_guides_rules_need_no_approval_until_a_search(
    tools: list[str], has_rules: bool, approved: int, tmp_path: Path
) -> None:
    (rules,) = re.findall(r"```yaml\n(untrusted:\n.*?)^```", GUIDE.read_text("utf-8"), re.M | re.S)
    (policy := tmp_path / "rules.yaml").write_text(rules, "utf-8")
    agent = Agent(tools=[Tool(lambda: "ok", name=name) for name in set(tools)])
    desk, model = (
        configured(agent_of(agent), "desk"),
        ScriptedModel("writer", *map(tool_call, tools), "Done."),
    )
    async with platform(desk, model, policy=policy if has_rules else None, approver=lambda _: True) as p:
        await p.call("desk/ada", "ask", prompt="Do it.")
    assert len(p.approvals) == approved
