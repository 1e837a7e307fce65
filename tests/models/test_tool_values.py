"""Arguments, results, errors and descriptions of tools arrive whole, or with a mark."""

from collections.abc import Sequence
from datetime import datetime
from enum import Enum
from typing import Annotated, Any
from uuid import uuid4

import numpy as np
import pytest
from pydantic import BaseModel, Field

import aip
from aip.models.input.model_tools import DOC_CHARS_MAX, result_text
from aip.testing import ScriptedModel, platform, tool_call

EVENING = datetime.fromisoformat("2027-01-04T18:00:00-08:00")


async def asked(tool, *calls, others=(), **options):
    class Clerk(aip.LLMAgent):
        model = "writer"
        tools = (tool,)

    model = ScriptedModel("writer", *calls, "done")
    async with platform(Clerk, model, *others, **options) as p:
        await p.call("clerk/1", "ask", prompt="go")
    return model.requests[-1]


async def read(*given, **options):
    messages = (await asked(*given, **options))["messages"]
    return [message["content"] for message in messages if message["role"] == "tool"]


class Row(BaseModel):
    value: Any


@pytest.mark.parametrize(
    ("kind", "result", "text"),
    [
        (Any, {"at": EVENING}, '{"at":"2027-01-04T18:00:00-08:00"}'),
        (
            Any,
            {np.int64(1): [np.int32(2), np.float32(0.1), np.float64(2.5), np.True_]},
            '{"1":[2,0.1,2.5,true]}',
        ),
        (int, np.int64(2**60 + 1), str(2**60 + 1)),
        (bool, np.True_, "true"),
        (int | float, np.int64(3), "3"),
        (list[float], np.array([0.5, 1]), "[0.5,1.0]"),
        (Row, Row(value=np.eye(1)), '{"value":[[1.0]]}'),
        (Any, np.array(["2027-01-04"], "datetime64[ns]"), '["2027-01-04T00:00:00.000000000"]'),
        (int, 10**30, str(10**30)),
        (Any, {("a", 1): 2, True: 3}, '{"a,1":2,"true":3}'),
        (Row, Row(value=[b"\xff", EVENING]), '{"value":["[data, 1 kB]","2027-01-04T18:00:00-08:00"]}'),
    ],
)
async def test_a_model_reads_the_result_of_an_effect_as_it_was_returned(kind, result, text):
    @aip.capability(effect=True)
    async def act() -> kind:
        return result

    assert await read(act, tool_call("act")) == [text]


async def test_a_model_gets_another_agents_local_time_and_code_still_gets_a_datetime():
    class Calendar(aip.Agent):
        @aip.capability
        async def when(self) -> datetime:
            return EVENING

    async def relay(ctx: aip.Context) -> bool:
        at = await ctx.call("calendar", "when", idempotency_key=ctx.idempotency_key)
        return at.isoformat() == EVENING.isoformat()

    assert await read("calendar", tool_call("when"), others=[Calendar]) == [EVENING.isoformat()]
    assert await read(relay, tool_call("relay"), others=[Calendar]) == ["true"]


async def test_a_list_in_a_text_is_read_before_approvals_judge_it():
    @aip.capability(approval=aip.Approval("role:boss", when="3 in ids"))
    def delete(ids: list[int], note: str) -> str:
        return repr((ids, note))

    calls = (tool_call("delete", ids=ids, note="[1]") for ids in ("[13]", "[3]", "[1,"))
    done, refused, broken = await read(delete, *calls, approver=lambda _: False)
    assert (done, refused[:8], broken[:6]) == ("([13], '[1]')", "refused:", "error:")


async def test_an_approval_judges_the_default_of_a_field():
    @aip.capability(effect=True, approval=aip.Approval("role:boss", when="usd > 50"))
    def refund(usd: int = Field(60), id: str = Field(default_factory=lambda: uuid4().hex)) -> int:
        return usd

    seen, calls = [], [tool_call("refund"), tool_call("refund", id="a")]
    changing, done = await read(refund, *calls, approver=lambda asked: seen.append(asked) or len(seen) == 1)
    assert "id has a default that changes" in changing
    assert (done, len(seen)) == ("60", 1)


async def test_a_field_without_a_default_is_required_as_in_fastapi():
    def grant(percent: int = Field(le=20)) -> int:
        return percent

    assert await read(grant, tool_call("grant")) == ["error: grant takes: percent: Field required"]


async def test_calls_share_no_mutable_default():
    def add(cart: list[int] = []) -> list[int]:  # noqa: B006
        cart.append(1)
        return cart

    assert await read(add, tool_call("add"), tool_call("add")) == ["[1]", "[1]"]


async def test_a_long_error_keeps_its_end_and_a_long_description_has_a_mark():
    def build() -> None:
        raise ValueError("compiling\n" * 2_000 + "the disk is full")

    build.__doc__ = "x" * (DOC_CHARS_MAX + 7)
    request = await asked(build, tool_call("build"))
    assert request["tools"][0]["function"]["description"].endswith("[cut: 7 more characters]")
    error = request["messages"][-1]["content"]
    assert "[cut: " in error
    assert error.endswith("the disk is full")


@pytest.mark.parametrize(
    "result",
    [
        {"type": "image", "mime": "image/png", "data": "AAAA", "caption": "in cents"},
        "data:image/png;base64,AAAA\nin cents",
        {"type": "audio", "data": "a talk on prices in cents"},
        [b"x", {"type": "text", "text": "7", "unit": "in cents"}],
    ],
)
def test_the_words_beside_a_picture_are_kept(result):
    assert "in cents" in result_text(result)


async def test_models_within_unions_and_sequences_arrive_as_objects():
    """After Agent-Field/agentfield 1034."""

    class Note(BaseModel):
        text: str

    def keep(
        item: Row | Note | None, items: list[Row] | list[Note] | None, more: Sequence[Note | None]
    ) -> bool:
        return item == items[0] == more[1] == Note(text="a")

    note = {"text": "a"}
    assert await read(keep, tool_call("keep", item=note, items=[note], more=[None, note])) == ["true"]


async def test_lone_surrogate_does_not_fail_the_ask():
    """After pydantic/pydantic-ai 6073. File names that are not UTF-8 have such characters."""

    def files() -> list[str]:
        return ["caf\udce9.txt"]

    files.__doc__ = "List the folder caf\udce9."
    assert await read(files, tool_call("files")) == [r'["caf\\udce9.txt"]']


async def test_a_parameter_may_have_a_name_that_pydantic_reserves():
    """After openai/openai-agents-python 4861."""

    def configure(model_config: str, schema: int) -> str:
        return f"{model_config} {schema}"

    assert await read(configure, tool_call("configure", model_config="fast", schema=2)) == ["fast 2"]


async def test_an_annotated_enum_arrives_as_its_member():
    """After nowireless4u/hpe-networking-mcp 181."""

    class Kind(Enum):
        SITES = "org_sites"

    def look(kind: Annotated[Kind, Field(description="The objects to list.")]) -> str:
        return kind.name

    assert await read(look, tool_call("look", kind="org_sites")) == ["SITES"]
