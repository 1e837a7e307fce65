"""An agent asks its caller: the call ends with the question, and is sent again with the answer."""

import asyncio
from enum import Enum
from typing import Any, Literal

import pydantic
import pytest
from pydantic import BaseModel

import aip
from aip.errors import AIPError, InputDeclined, InputNeeded, UsageError
from aip.runtime.guard.question import QUESTIONS_MAX, Question, encode_answers, form, questions_in
from aip.testing import platform


class Seat(BaseModel):
    row: int = pydantic.Field(ge=1)
    side: Literal["window", "aisle"] = "window"

    @pydantic.field_validator("row")
    @classmethod
    def _no_bad_luck(cls, row: int) -> int:
        if row == 13:
            raise ValueError("there is no row 13")
        return row


class Steward(aip.Agent):
    @aip.capability
    async def greet(self, ctx: aip.Context) -> str:
        return f"hello, {await ctx.question('What is your name?', name='name')}"

    @aip.capability
    async def seat(self, ctx: aip.Context) -> str:
        seat = await ctx.question("Where do you want to sit?", Seat)
        return f"{seat.row} {seat.side}"

    @aip.capability
    async def delete(self, path: str, ctx: aip.Context) -> bool:
        return bool(await ctx.question("Delete it?", bool))

    @aip.capability
    async def together(self, ctx: aip.Context) -> list[Any]:
        return await asyncio.gather(
            ctx.question("How old are you?", int), ctx.sample("Say hello.", tokens_max=20), ctx.roots()
        )

    @aip.capability
    async def all_of(self, ctx: aip.Context) -> int:
        count = 0
        while await ctx.question("Another one?", bool):
            count += 1
        return count

    @aip.capability
    async def or_else(self, ctx: aip.Context) -> str:
        try:
            return await ctx.sample("Say hello.")
        except InputDeclined:
            return "hello"


class Captain(aip.Agent):
    """Calls another agent, in another cell, that asks."""

    @aip.capability
    async def greet(self, ctx: aip.Context) -> str:
        return f"captain: {await ctx.call('steward/b', 'greet')}"

    @aip.capability
    async def delete(self, ctx: aip.Context) -> list[bool]:
        return [await ctx.call("steward/b", "delete", {"path": path}) for path in ("one", "two")]


async def converse(p: Any, target: str, capability: str, answers: list[Any], **arguments: Any) -> Any:
    """Call again with one more answer for each question, as a client does."""
    given: dict[str, Any] = {}
    left, told = list(answers), []
    while True:
        fields = {"answers": encode_answers(given), "idempotency_key": "k-1"}
        try:
            return await p.call(target, capability, fields=fields, **arguments), told
        except InputNeeded as needed:
            for one in questions_in(needed):
                told.append(one.text)
                given[one.id] = left.pop(0)


async def test_a_call_ends_with_the_question_and_goes_on_with_the_answer() -> None:
    """D5′."""
    async with platform(Steward) as p:
        with pytest.raises(InputNeeded, match="What is your name") as raised:
            await p.call("steward/a", "greet")
        (asked,) = questions_in(raised.value)
        assert (asked.kind, asked.name, asked.schema) == ("question", "name", {"type": "string"})
        answer = {"answers": encode_answers({asked.id: "Ada"})}
        assert await p.call("steward/a", "greet", fields=answer) == "hello, Ada"


async def test_a_question_passes_through_its_caller_in_another_cell() -> None:
    async with platform(Steward, Captain, cells=4) as p:
        assert await converse(p, "captain/a", "greet", ["Ada"]) == (
            "captain: hello, Ada",
            ["What is your name?"],
        )


async def test_an_answer_counts_for_its_own_question_only() -> None:
    async with platform(Steward, Captain) as p:
        result, asked = await converse(p, "captain/a", "delete", [True, False])
        assert (result, len(asked)) == ([True, False], 2)


async def test_effect_before_a_question_is_not_repeated() -> None:
    class Shop(aip.Agent):
        charged = 0

        @aip.capability
        async def buy(self, ctx: aip.Context) -> int:
            await ctx.effect("charge", self._charge)
            await ctx.question("Gift wrapping?", bool)
            return self.charged

        def _charge(self) -> None:
            self.charged += 1

    async with platform(Shop) as p:
        assert await converse(p, "shop/a", "buy", [True]) == (1, ["Gift wrapping?"])


async def test_concurrent_questions_are_asked_together() -> None:
    async with platform(Steward) as p:
        with pytest.raises(InputNeeded) as raised:
            await p.call("steward/a", "together")
        assert [one.kind for one in questions_in(raised.value)] == ["question", "sample", "roots"]
        roots = [{"uri": "file:///srv"}]
        result, _ = await converse(p, "steward/a", "together", [36, "hi", roots])
        assert result == [36, "hi", roots]


async def test_repeated_question_needs_a_new_answer() -> None:
    async with platform(Steward) as p:
        assert await converse(p, "steward/a", "all_of", [True, True, False]) == (2, ["Another one?"] * 3)


async def test_an_answer_that_does_not_fit_is_asked_for_again() -> None:
    async with platform(Steward) as p:
        result, asked = await converse(
            p, "steward/a", "seat", ["12", {"row": 0}, {"row": 13}, {"row": 12, "side": "aisle"}]
        )
        assert result == "12 aisle"
        assert [text.removeprefix("Where do you want to sit?")[:8] for text in asked] == [
            "",
            " ($: is ",
            " ($.row:",
            " (the an",
        ]


async def test_omitted_answer_fields_get_their_defaults() -> None:
    class Clerk(aip.Agent):
        @aip.capability
        async def run(self, ctx: aip.Context) -> Any:
            fields = {"age": {"type": "integer", "default": 30}, "name": {"type": "string"}}
            return await ctx.question("Who are you?", {"type": "object", "properties": fields})

    async with platform(Clerk, Steward) as p:
        assert (await converse(p, "clerk/a", "run", [{}]))[0] == {"age": 30}
        assert (await converse(p, "steward/a", "seat", [{"row": 3}]))[0] == "3 window"


async def test_a_caller_can_answer_in_advance_by_name_and_decline() -> None:
    async with platform(Steward, answers={"name": "Ada"}) as p:
        assert await p.call("steward/a", "greet") == "hello, Ada"
        p.answers["name"] = None
        with pytest.raises(InputDeclined):
            await p.call("steward/a", "greet")
    async with platform(Steward) as p:
        assert await converse(p, "steward/a", "or_else", [None]) == ("hello", ["Say hello."])


async def test_a_message_without_a_caller_cannot_ask() -> None:
    class Early(aip.Agent):
        async def on_start(self, ctx: aip.Context) -> None:
            await ctx.question("Are you there?")

        @aip.capability
        async def run(self) -> None: ...

    async with platform(Early) as p:
        with pytest.raises(AIPError, match="no caller to ask"):
            await p.call("early/a", "run")


async def test_a_loop_of_questions_ends() -> None:
    async with platform(Steward) as p:
        with pytest.raises(UsageError, match="the limit"):
            await converse(p, "steward/a", "all_of", [True] * (QUESTIONS_MAX + 1))


async def test_narrowed_context_asks_questions_like_its_turn() -> None:
    class Parts(aip.Agent):
        @aip.capability
        async def run(self, ctx: aip.Context) -> list[str]:
            narrow = ctx.only("models.*")
            return [await ctx.question("Name?"), await narrow.question("Name?")]

    async with platform(Parts) as p:
        assert await converse(p, "parts/a", "run", ["Ada", "Bob"]) == (["Ada", "Bob"], ["Name?"] * 2)


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


class Wish(BaseModel):
    colour: Colour = pydantic.Field(Colour.RED, description="Of the box")
    more: list[Colour] = []
    count: int | None = None


def test_a_form_has_no_references_and_no_null() -> None:
    assert form(Wish.model_json_schema()) == {
        "type": "object",
        "title": "Wish",
        "properties": {
            "colour": {
                "type": "string",
                "title": "Colour",
                "enum": ["red", "blue"],
                "default": "red",
                "description": "Of the box",
            },
            "more": {
                "type": "array",
                "title": "More",
                "default": [],
                "items": {"type": "string", "title": "Colour", "enum": ["red", "blue"]},
            },
            "count": {"type": "integer", "title": "Count"},
        },
    }


@pytest.mark.parametrize(
    "schema",
    [
        {},
        {"type": "array", "items": {"type": "string"}},
        {"type": "object"},
        {"type": "object", "properties": {"a": {"type": "object", "properties": {"b": {}}}}},
        {"$ref": "#/nowhere"},
        {"type": "string", "description": "x" * 20_000},
    ],
)
def test_schema_unsuitable_for_a_form_is_refused(schema: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        form(schema)


def test_only_well_formed_input_needed_errors_have_questions() -> None:
    assert questions_in(InputNeeded("x", questions="all of them")) == ()
    assert questions_in(UsageError("x", questions=[{"text": "y"}])) == ()
    assert questions_in(InputNeeded("x", questions=[{"text": "y"}])) == (Question(text="y"),)
