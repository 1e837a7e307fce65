"""The `output` of an `LLMAgent` is validated by its own class."""

import asyncio
import json
from typing import Any

import pytest
from pydantic import BaseModel, Field, SecretStr, field_validator

import aip
from aip.models.errors import Unstructured
from aip.models.structured_output import Output
from aip.testing import ScriptedModel, configured, platform


class Refund(BaseModel):
    order: str
    currency: str = "usd"

    @field_validator("order")
    @classmethod
    def known(cls, order: str) -> str:
        if not order.lower().startswith("a"):
            raise ValueError("orders begin with A")
        return order.upper()


class Plain(aip.LLMAgent):
    model = "writer"
    output = Refund


class WithTools(Plain):
    @aip.capability
    async def orders(self) -> str:
        """List the orders."""
        return "A17"


def parts_of(kind: type[Plain], model: ScriptedModel) -> Any:
    async def scene() -> Any:
        async with platform(configured(kind, "support"), model) as running:
            return await running.call("support/a", "ask_stream", prompt="Refund it.")

    return asyncio.run(scene())


@pytest.mark.parametrize("kind", [Plain, WithTools])
def test_a_refused_value_is_repaired_and_never_shown(kind: type[Plain]) -> None:
    model = ScriptedModel("writer", {"order": "17"}, {"order": "a17"})
    parts = parts_of(kind, model)
    assert parts[-1]["answer"] == {"order": "A17", "currency": "usd"}
    assert json.loads("".join(part.get("delta", "") for part in parts)) == parts[-1]["answer"]
    assert "orders begin with A" in model.requests[1]["messages"][-1]["content"]


@pytest.mark.parametrize("kind", [Plain, WithTools])
def test_a_value_that_stays_invalid_fails_the_ask(kind: type[Plain]) -> None:
    with pytest.raises(Unstructured, match="orders begin with A"):
        parts_of(kind, ScriptedModel("writer", *[{"order": "17"}] * 3))


class Renamed(BaseModel):
    word: str = Field(serialization_alias="other")


class Hidden(BaseModel):
    word: SecretStr


@pytest.mark.parametrize("kind", [Renamed, Hidden])
def test_a_type_that_writes_another_form_leaves_the_value_as_it_is(kind: type) -> None:
    assert Output(kind).parsed('{"word": "x"}') == ({"word": "x"}, [])
