"""The extra fields of endpoints come back through every framework, also after the death of a cell."""

from typing import Any

import pytest
from adapter_kit import FRAMEWORKS, LangGraph
from hypothesis import given, strategies as st
from model_kit import model
from scripted_server import scripted
from vendors import VENDORS, Vendor, endpoint

import aip
from aip.adapters.calls.turn_limits import ExtraFields, distinct
from aip.testing import platform

STRICT = [
    vendor for vendor in VENDORS if vendor.name in ("gemini", "mistral", "deepseek", "openrouter", "litellm")
]
each_framework = pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)
each_vendor = pytest.mark.parametrize("vendor", STRICT, ids=lambda vendor: vendor.name)


class Adder(aip.Agent):
    @aip.capability
    async def add(self, a: int, b: int) -> int:
        return a + b


@each_vendor
@each_framework
async def test_a_framework_sends_unknown_vendor_fields_back(framework: Any, vendor: Vendor) -> None:
    with scripted(endpoint(vendor)) as server:
        async with platform(framework.kind(tools=["adder.add"]), Adder, model(server)) as p:
            assert await p.call("reader/a", "ask", prompt="add them") == "3 30"
            parts = [part async for part in p.stream("reader/b", "ask_stream", prompt="add them")]
            assert parts[-1]["answer"] == "3 30"


@each_vendor
async def test_a_thread_keeps_vendor_fields_across_a_cell_crash(vendor: Vendor) -> None:
    asked = {"input": {"messages": [{"role": "user", "content": "add them"}]}, "thread": "sums"}
    with scripted(endpoint(vendor)) as server:
        async with platform(LangGraph().kind(tools=["adder.add"]), Adder, model(server)) as p:
            await p.call("reader/a", "invoke", **asked)
            lost = p.cells.pop("cell-test-0")
            p.add_cell("cell-test-0", generation=lost.generation + 1).start()
            before = len(server.requests)
            await p.call("reader/a", "invoke", **asked)  # Refused, were anything lost.
            assert len(server.requests) == before + 1
            await lost.stop()


own = st.dictionaries(
    st.sampled_from(["extra_content", "reasoning_content", "x"]), st.text(max_size=3), max_size=2
)
calls = st.lists(st.tuples(st.sampled_from(["a", "b"]), own), min_size=1, max_size=3)


@given(own, calls)
def test_vendor_fields_dropped_by_a_framework_are_restored(
    fields: dict[str, str], wanted: list[tuple[str, dict[str, str]]]
) -> None:
    function = {"name": "add", "arguments": "{}"}
    plain = [{"id": identity, "type": "function", "function": function} for identity, _ in wanted]
    message = {
        "role": "assistant",
        "content": None,
        **fields,
        "tool_calls": [{**one, **more} for one, (_, more) in zip(plain, wanted, strict=True)],
    }
    answer = distinct({"tool_calls": [{"id": identity} for identity, _ in wanted], "message": message}, [])
    kept = ExtraFields()
    kept.keep(answer)
    known = [{**one, "id": same["id"]} for one, same in zip(plain, answer["tool_calls"], strict=True)]
    (restored,) = kept.restored([{"role": "assistant", "content": None, "tool_calls": known}])
    expected = [{**one, "id": same["id"]} for one, same in zip(message["tool_calls"], known, strict=True)]
    assert restored == {**message, "tool_calls": expected}
