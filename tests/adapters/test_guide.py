"""The programs of docs/guides/adapters.md do what that page shows."""

from __future__ import annotations

import importlib
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from adapter_kit import results
from workspace_kit import needs_container

from aip import File
from aip.runtime.turns.frameworks import watch_imports
from aip.runtime.turns.ungoverned import UngovernedRefused
from aip.testing import ScriptedModel, configured, platform, tool_call

GUIDE = Path(__file__).parents[2] / "docs" / "guides" / "adapters.md"
FILES = dict(re.findall(r"`(\w+)\.py`:\n\n```\w+\n(.*?)^```", GUIDE.read_text("utf-8"), re.M | re.S))
Shown = Callable[[str], Any]


@pytest.fixture
def shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shown]:
    """Loads an agent of the page by its `use`, under the name `app`."""
    for name, text in FILES.items():
        (tmp_path / f"{name}.py").write_text(text, "utf-8")
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    watch_imports()

    def load(use: str) -> Any:
        module, _, name = use.partition(":")
        return configured(getattr(importlib.import_module(module), name), "app")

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
    model = ScriptedModel("writer", tool_call(tool, order_id="A17"), "Done.", serves=["gpt-4o"])
    async with platform(shown(use), model, approver=lambda _: True, ungoverned="refuse") as p:
        assert await p.call("app/ada", capability, prompt="Do it.") == "Done."
    assert (results(model.requests[-1]), len(p.approvals)) == ([result], 1)


async def test_the_analyst_shares_what_its_command_has_made(shown: Shown) -> None:
    needs_container()
    calls = [tool_call("execute", command="echo 9 > total"), tool_call("share", path="total")]
    model = ScriptedModel("writer", calls, "Done.", serves=["gpt-4o"])
    async with platform(shown("analyst:analyst"), model, ungoverned="refuse") as p:
        await p.call("app/ada", "ask", prompt="Total it.")
    assert results(model.requests[-1])[-1] == File("total", "9\n").link


async def test_the_cashier_gets_a_wallet(shown: Shown) -> None:
    model = ScriptedModel("writer", *[tool_call("spend", usd=30)] * 2, "Done.")
    async with platform(shown("wallets:cashier"), model, ungoverned="refuse") as p:
        await p.call("app/ada", "ask", prompt="Spend 30 twice.")
    assert results(model.requests[-1]) == ["70 USD are left", "40 USD are left"]


async def test_a_request_of_the_sdk_is_served_or_refused(shown: Shown) -> None:
    model = ScriptedModel("writer", "Hi.", serves=["gpt-4o"])
    async with platform(shown("notes:Notes"), model, ungoverned="refuse") as p:
        assert await p.call("app/ada", "ask", prompt="Hello", model="gpt-4o") == "Hi."
        with pytest.raises(UngovernedRefused):
            await p.call("app/ada", "ask", prompt="Hello", model="o3")
