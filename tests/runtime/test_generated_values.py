"""A value of a generated class comes back equal, or AIP says that it would not (semantics D6, W14, W27)."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from contextlib import contextmanager, suppress
from logging.handlers import BufferingHandler

from hypothesis import HealthCheck, Phase, assume, event, given, settings
from pydantic import TypeAdapter
from value_kit import ROOTS, as_a_model_says, picture

import aip
from aip.client.typed_results import converter
from aip.errors import AIPError, InputNeeded
from aip.models.structured_output import Output
from aip.runtime import codec
from aip.testing import configured, platform

# Each example defines several classes, so shrinking a failure would take minutes.
quick = settings(
    max_examples=settings().max_examples // 2,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    phases=[Phase.generate],
)


@contextmanager
def warnings_logged():
    logger, handler = logging.getLogger("aip.agent"), BufferingHandler(1_000)
    logger.addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logger.removeHandler(handler)


def agent_with(body, kind, **attributes):
    async def run(self, ctx, value=None):
        return await body(ctx, value)

    run.__annotations__ = {"ctx": aip.Context, "value": kind}
    return configured(
        type("Desk", (aip.Agent,), {"run": aip.capability(durable=True)(run), **attributes}), "desk"
    )


def check(sample, way, *, is_sent):
    """Run `way`, which returns the values that have come back. A refusal or a warning must name a field or a class."""
    with warnings_logged() as warned:
        try:
            values, refusal = asyncio.run(way()), ""
        except AIPError as error:
            values, refusal = [], error.message
    warnings = " ".join(record.getMessage() for record in warned)
    event("refused" if refusal else "warned" if warnings else "equal")
    if refusal:
        assert re.search("[Ff]ield_?[0-9]|Made[0-9]", refusal), refusal
    # Only a message may change with a warning, and a state only in a secret that its class excludes.
    elif "Made" not in warnings or not (is_sent or "SecretStr" in warnings):
        assert values
        for value in values:
            assert picture(value, is_sent=is_sent) == picture(sample.value, is_sent=is_sent)


@quick
@given(ROOTS)
def test_a_state_comes_back_after_updates_and_a_restart(sample):
    seen = []

    def put(state):
        vars(state).update(vars(sample.value))
        if private := getattr(sample.value, "__pydantic_private__", None):
            state.__pydantic_private__.update(private)

    async def body(ctx, first):
        if first:
            await ctx.update(put)
        await ctx.update(repr)
        seen.append(await ctx.state())

    async def way():
        kind = agent_with(body, bool, State=sample.annotation)
        async with platform(kind) as before:
            await before.call("desk/a", "run", value=True)
        async with platform(kind) as after:
            after.checkpoints.table = before.checkpoints.table
            await after.call("desk/a", "run", value=False)
        return seen

    check(sample, way, is_sent=False)


@quick
@given(ROOTS)
def test_a_step_and_an_effect_get_and_give_the_value_also_in_a_replay(sample):
    seen = []

    async def same(value):
        return value

    async def body(ctx, _):
        seen.append(await ctx.step("read", same, sample.value))
        seen.append(await ctx.effect("act", same, sample.value))
        await ctx.question("Go on?", bool, name="go")

    async def way():
        async with platform(agent_with(body, bool)) as p:
            fields = {"idempotency_key": "work"}
            with suppress(InputNeeded):
                await p.call("desk/a", "run", fields=fields)
            p.answers["go"] = True
            await p.call("desk/a", "run", fields=fields)
        assert len(seen) == 4
        return seen

    check(sample, way, is_sent=False)


@quick
@given(ROOTS)
def test_an_argument_arrives(sample):
    seen = []

    async def body(ctx, value):
        seen.append(value)

    async def way():
        async with platform(agent_with(body, sample.annotation)) as p:
            await p.call("desk/a", "run", value=sample.value)
        return seen

    check(sample, way, is_sent=True)


@quick
@given(ROOTS)
def test_a_result_arrives_as_its_result_type(sample):
    async def way():
        # A client with a `result_type` reads the answer with its marks, which the test platform's `call` drops.
        return [converter(sample.annotation, "desk")(codec.decode_exact(codec.encode_exact(sample.value)))]

    check(sample, way, is_sent=True)


@quick
@given(ROOTS)
def test_an_event_arrives_as_its_schema(sample):
    seen = []

    async def body(ctx, _):
        seen.append(await ctx.wait_for_event("paid", sample.annotation))

    async def way():
        async with platform(agent_with(body, bool)) as p:
            p.send_event("paid", sample.value)
            await p.call("desk/a", "run")
        return seen

    check(sample, way, is_sent=True)


@quick
@given(ROOTS)
def test_typed_output_is_read_back_as_the_model_has_said_it(sample):
    text = json.dumps(as_a_model_says(sample.value))
    with warnings_logged() as warned:
        plain, problems = Output(sample.annotation).parsed(text)
    assume(not problems)
    adapter = TypeAdapter(sample.annotation)
    if not warned:
        said = picture(adapter.validate_json(text))
        assert picture(adapter.validate_json(json.dumps(plain))) == said

        async def way():
            return [converter(sample.annotation, "desk")(plain)]

        check(sample._replace(value=adapter.validate_json(text)), way, is_sent=False)
