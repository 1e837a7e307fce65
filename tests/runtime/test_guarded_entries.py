"""G1: the places where AIP's code can reach the code of an agent. A new one fails here until it is known to be guarded."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
AGENTS = {"instance", "agent", "self", "kind"}  # Variables for which `handle` is that of an agent.
KNOWN = {
    # Turns, which only a mailbox and `Cell.dispatch_own` start.
    "aip/runtime/hosting/starts.py:incarnate:instance",
    "aip/runtime/hosting/host.py:_next_turn:turn",
    "aip/runtime/hosting/starts.py:incarnate:turn",
    "aip/runtime/hosting/starts.py:_import:turn",
    "aip/runtime/hosting/host.py:stop:turn",
    "aip/runtime/hosting/host.py:_run:perform",
    "aip/runtime/hosting/cell.py:dispatch_own:turn",
    "aip/runtime/hosting/own_call.py:_outcome:perform",
    "aip/runtime/turns/handling.py:_handle:handle",
    "aip/runtime/turns/handling.py:_invoke:method",
    # A view of a turn that only sends calls, each through the guard.
    "aip/runtime/turns/clean_up.py:cancel_calls:turn",
    # In a sandbox, for a turn of its cell.
    "aip/compute/sandbox/guest.py:_answer:perform",
    "aip/compute/sandbox/guest.py:_load:instance",
    "aip/compute/sandbox/guest.py:_perform:handle",
    "aip/compute/sandbox/guest.py:_invoke:method",
    # The trial of a deployment: only `on_start`, without a platform.
    "actors/root/preflight.py:start:instance",
    "actors/root/preflight.py:try_agents:instance",
    # Within the turn of the same message.
    "aip/agent/base.py:handle_stream:handle",
    # These read the signature, or wrap the method for a debugger, and call nothing.
    "aip/runtime/durable/branches.py:is_authors_capability:method",
    "aip/agent/contract.py:_build:method",
    "aip/agent/functions.py:_is_method_of:method",
    "aip/cli/run/replay/debugger.py:attach:method",
}


def entries(source: str) -> Iterator[str]:
    """FUNCTION:KIND for each place that makes an agent or a turn, performs a turn, or gets at the method of a capability."""
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        nodes = list(ast.walk(function))
        names_method = any(isinstance(one, ast.Attribute) and one.attr == "method" for one in nodes)
        for call in (one for one in nodes if isinstance(one, ast.Call)):
            owner, _, name = ast.unparse(call.func).rpartition(".")
            is_agent = owner.rpartition(".")[2].strip("_") in AGENTS
            if name == "getattr" and names_method and not isinstance(call.args[1], ast.Constant):
                yield f"{function.name}:method"
            elif name in ("handle", "handle_stream") and is_agent and len(call.args) == 3:
                yield f"{function.name}:handle"
            elif name == "make" and owner.endswith("kind"):
                yield f"{function.name}:instance"
            elif name in ("CellTurn", "OwnTurn"):
                yield f"{function.name}:turn"
            elif (
                name.lstrip("_") == "perform"
                and len(call.args) <= 2
                and ast.unparse(call).partition("(")[2].startswith(("turn)", "turn,", "self,"))
            ):
                yield f"{function.name}:perform"


def test_no_other_place_reaches_the_code_of_an_agent() -> None:
    files = [path for folder in ("aip", "actors") for path in (ROOT / folder).rglob("*.py")]
    found = {
        f"{path.relative_to(ROOT)}:{entry}"
        for path in files
        if "aip/actors/" not in path.as_posix()  # A link to actors/.
        for entry in entries(path.read_text(encoding="utf-8"))
    }
    assert found - KNOWN == set(), "send a message instead, or use `ctx.call_own`"
    assert KNOWN - found == set()


@pytest.mark.parametrize(
    "line",
    [
        "getattr(self, spec.method)(**given)",
        "agent.handle(name, given, ctx)",
        "kind.make()",
        "perform(turn)",
    ],
)
def test_a_way_around_the_guard_is_found(line: str) -> None:
    assert list(entries(f"def shortcut():\n    {line}"))
