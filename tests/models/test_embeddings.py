"""`embed`: vectors from a model's endpoint, under guarantees L1 to L5."""

import asyncio
import json
import zlib
from typing import Any

import pytest
from hypothesis import given, strategies as st
from model_kit import KEY, model
from scripted_server import Drop, Raw, Reply, Status, scripted

import aip
from aip.cli.transcript import _Page
from aip.errors import BudgetExceeded, BulkheadFull, InputNeeded, InvalidPayload
from aip.models import (
    CallLimitReached,
    Garbage,
    ModelFailed,
    Rejected,
    Unpriced,
    Unreachable,
    WrongDimensions,
    embeddings,
)
from aip.models.embeddings import NUMBERS_MAX, TEXT_TOKENS, TEXTS_BYTES_MAX, TEXTS_MAX, EmbedRequest
from aip.orchestration.stored_runs.transcript_view import view
from aip.runtime import codec
from aip.storage.settings import DEFAULT_LIMITS
from aip.testing import ScriptedModel, platform, play

BUDGET = {"tokens": 10**6, "usd_micro": 10**6}
TEXTS = ["a lamp", "a chair"]
BOUND = len("".join(TEXTS)) + 2 * TEXT_TOKENS


def vector(text: str, dimensions: int = 3) -> list[float]:
    return [zlib.crc32(f"{place}{text}".encode()) / 2**32 for place in range(dimensions)]


def document(request: dict[str, Any], **changes: Any) -> dict[str, Any]:
    data = [
        {"object": "embedding", "index": index, "embedding": vector(text, request.get("dimensions", 3))}
        for index, text in enumerate(request["input"])
    ]
    tokens = sum(len(text.split()) for text in request["input"])
    usage = {"prompt_tokens": tokens, "total_tokens": tokens}
    return {"object": "list", "model": request["model"], "data": data[::-1], "usage": usage, **changes}


def embedded(request: dict[str, Any]) -> Reply:
    return Reply(document(request))


async def embed(p: Any, **arguments: Any) -> Any:
    return await p.call("models.writer/any", "embed", **{"texts": TEXTS, **arguments})


class Finder(aip.Agent):
    texts = TEXTS
    interrupts = 0

    @aip.capability(durable=True)
    async def find(self, ctx: aip.Context) -> list[list[float]]:
        answer = await ctx.model("writer").embed(self.texts)
        if Finder.interrupts:
            Finder.interrupts -= 1
            await ctx.question("Go on?", bool, name="on")
        return list(answer["vectors"])

    @aip.capability(durable=True)
    async def talk(self, ctx: aip.Context) -> str:
        messages = [{"role": "user", "content": "first"}]
        await ctx.model("writer").chat(messages=messages)
        await ctx.model("writer").embed(self.texts)
        more = [*messages, {"role": "user", "content": "second"}]
        return str((await ctx.model("writer").chat(messages=more))["text"])


async def test_an_agent_gets_vectors_in_the_order_of_its_texts_and_pays_the_input_price() -> None:
    with scripted(embedded) as server:
        async with platform(Finder, model(server), budget=BUDGET) as p:
            assert await p.call("finder/a", "find") == [vector(text) for text in TEXTS]
    assert (p.spent["tokens"], p.spent["usd_micro"]) == (4, 4)
    assert (server.paths, server.headers[0]["authorization"]) == (["/v1/embeddings"], f"Bearer {KEY}")


async def test_the_openai_package_sends_the_same_request_and_reads_the_same_answer() -> None:
    import openai
    from openai.types import CreateEmbeddingResponse

    with scripted(embedded) as server:
        async with openai.AsyncOpenAI(base_url=server.url, api_key=KEY) as client:
            theirs = await client.embeddings.create(model="small-1", input=TEXTS, dimensions=5)
        async with platform(model(server)) as p:
            ours = await embed(p, dimensions=5)
    CreateEmbeddingResponse.model_validate(document(server.requests[1]), strict=True)
    assert ours["vectors"] == [one.embedding for one in sorted(theirs.data, key=lambda one: one.index)]
    assert ours["usage"]["input_tokens"] == theirs.usage.prompt_tokens
    assert server.requests[1].items() <= server.requests[0].items()


async def test_l1_nothing_is_sent_without_room_in_the_budget_or_in_the_calls_limit() -> None:
    with scripted(embedded) as server:
        async with platform(model(server), budget={"usd_micro": BOUND - 1}) as p:
            with pytest.raises(BudgetExceeded):
                await embed(p)
            with pytest.raises(CallLimitReached):
                await embed(p, texts=["a"], limit={"tokens": TEXT_TOKENS})
    assert server.requests == []


async def test_l1_callers_that_share_a_budget_never_overspend_it() -> None:
    with scripted(lambda request: Reply(document(request, usage=None))) as server:
        async with platform(model(server), budget={"usd_micro": 3 * BOUND}) as p:
            outcomes = await asyncio.gather(*(embed(p) for _ in range(10)), return_exceptions=True)
    assert sum(isinstance(one, BudgetExceeded) for one in outcomes) == 7
    assert (len(server.requests), p.spent["usd_micro"]) == (3, 3 * BOUND)


@pytest.mark.parametrize(
    ("usage", "charged"),
    [
        ({"total_tokens": 9}, 9),
        ({"prompt_tokens": 0, "total_tokens": 0}, BOUND),
        ({"prompt_tokens": -4}, BOUND),
        ({"prompt_tokens": True}, BOUND),
        ({"prompt_tokens": 10**12}, BOUND),
        ("many", BOUND),
    ],
)
async def test_l2_without_a_plausible_report_the_bound_is_charged(usage: Any, charged: int) -> None:
    with scripted(lambda request: Reply(document(request, usage=usage))) as server:
        async with platform(model(server), budget=BUDGET) as p:
            assert (await embed(p))["usage"]["usd_micro"] == charged
    assert p.spent["usd_micro"] == charged


async def test_l3_l4_each_attempt_is_charged_its_known_cost_or_the_bound() -> None:
    with scripted(Status(429, {"retry-after": "0"}), Drop(), Raw(b"<html>"), embedded) as server:
        async with platform(model(server), budget=BUDGET) as p:
            assert (await embed(p))["usage"]["tokens"] == 2 * BOUND + 4
    assert p.spent["tokens"] == 2 * BOUND + 4


async def test_l5_a_model_without_prices_is_refused_where_money_is_limited() -> None:
    with scripted(embedded) as server:
        async with platform(model(server, prices=None), budget=BUDGET) as p:
            with pytest.raises(Unpriced):
                await embed(p)
    assert server.requests == []


async def test_embeddings_never_fall_back_to_another_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with scripted(Status(503)) as first, scripted(embedded) as second:
        models = model(first, retries=0, fallback=["spare"]), model(second, "models.spare")
        async with platform(Finder, *models) as p:
            with pytest.raises(Unreachable):
                await p.call("finder/a", "find")
            monkeypatch.setattr("aip.models.agent.WAITING_MAX", 0)
            with pytest.raises(BulkheadFull) as raised:
                await p.call("finder/a", "find")
    assert (second.requests, raised.value.details.get("models")) == ([], None)


async def test_an_endpoint_that_ignores_dimensions_is_paid_once() -> None:
    with scripted(lambda request: Reply(document({**request, "dimensions": 3}))) as server:
        async with platform(model(server), budget=BUDGET) as p:
            with pytest.raises(WrongDimensions, match="3 dimensions instead of 2"):
                await embed(p, dimensions=2)
    assert (len(server.requests), p.spent["tokens"]) == (1, 4)


async def test_an_error_does_not_quote_the_key_and_the_messages_api_has_no_embeddings() -> None:
    with scripted(Reply({"error": {"message": f"bad {KEY}", "code": 400}})) as server:
        async with platform(model(server), model(server, "models.claude", api="messages")) as p:
            with pytest.raises(Rejected, match=r"bad \[secret\]"):
                await embed(p)
            with pytest.raises(Rejected, match="has no embeddings"):
                await p.call("models.claude/any", "embed", texts=TEXTS)
    assert len(server.requests) == 1


@pytest.mark.parametrize(
    "arguments",
    [
        {"texts": []},
        {"texts": "a lamp"},
        {"texts": ["a", ""]},
        {"texts": [1]},
        {"texts": ["a"] * (TEXTS_MAX + 1)},
        {"texts": ["é" * (TEXTS_BYTES_MAX // 2 + 1)]},
        {"texts": TEXTS, "dimensions": 0},
        {"texts": TEXTS, "dimensions": NUMBERS_MAX},
    ],
)
async def test_bad_requests_are_refused_by_a_real_and_by_a_scripted_model(arguments: dict[str, Any]) -> None:
    with scripted(embedded) as server:
        async with platform(model(server), ScriptedModel("other")) as p:
            for name in ("writer", "other"):
                with pytest.raises(InvalidPayload):
                    await p.call(f"models.{name}/any", "embed", **arguments)
    assert server.requests == []


def test_the_largest_answer_fits_into_a_message_and_a_larger_one_is_an_error() -> None:
    request = EmbedRequest(("a",) * TEXTS_MAX)
    vectors = [[0.1] * (NUMBERS_MAX // TEXTS_MAX)] * TEXTS_MAX
    assert embeddings.answer_error(vectors, request) is None
    assert len(codec.encode(vectors)) < DEFAULT_LIMITS.payload_bytes_max - 2**16
    assert "at most 192 texts" in embeddings.answer_error([[0.1] * 4_096] * TEXTS_MAX, request).hint


@pytest.mark.parametrize(
    "data",
    [
        '[{"index": 0, "embedding": [1]}]',
        '[{"index": 1, "embedding": [1]}, {"index": 1, "embedding": [2]}]',
        '[{"embedding": [1]}, {"embedding": [1, 2]}]',
        '[{"embedding": []}, {"embedding": []}]',
        '[{"embedding": [null]}, {"embedding": [1]}]',
        '[{"embedding": [NaN]}, {"embedding": [1]}]',
        '[{"embedding": [1e999]}, {"embedding": [1]}]',
        "[" * 5_000,
    ],
    ids=lambda data: data[:60],
)
def test_an_answer_without_one_vector_for_each_text_is_garbage(data: str) -> None:
    with pytest.raises(Garbage):
        embeddings.read_answer(f'{{"data": {data}}}'.encode(), EmbedRequest(("a", "b")))


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["data", "embedding", "index", "usage", "error"]), inner)
    ),
    max_leaves=8,
)


@given(JSON | st.fixed_dictionaries({"data": st.lists(st.fixed_dictionaries({"embedding": JSON}))}))
def test_any_document_is_an_answer_or_a_typed_error(value: Any) -> None:
    try:
        answer = embeddings.read_answer(json.dumps(value).encode(), EmbedRequest(("a",)))
    except ModelFailed:
        return
    assert [{type(number) for number in one} for one in answer.vectors] == [{float}]


async def test_a_repeated_attempt_gets_the_recorded_vectors_and_other_texts_get_their_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Finder, "interrupts", 2)
    with scripted(embedded) as server:
        async with platform(Finder, model(server), budget=BUDGET) as p:
            for _ in range(2):
                with pytest.raises(InputNeeded):
                    await p.call("finder/a", "find", fields={"idempotency_key": "work"})
            assert len(server.requests) == 1
            monkeypatch.setattr(Finder, "texts", ["a desk"])
            assert await p.call("finder/a", "find", fields={"idempotency_key": "work"}) == [vector("a desk")]
            (log,) = p.steps.table.logs.values()
    assert view(log)["usage"]["usd_micro"] == p.spent["usd_micro"] == 6


async def test_a_scripted_model_embeds_and_its_transcript_is_played(monkeypatch: pytest.MonkeyPatch) -> None:
    writer = ScriptedModel("writer", "one", lambda request: [vector(one) for one in request["texts"]], "two")
    async with platform(Finder, writer) as p:
        assert await p.call("finder/a", "talk") == "two"
        (log,) = p.steps.table.logs.values()
    _, between, second = view(log)["steps"]
    assert writer.requests[1] == between["request"] == {"texts": TEXTS}
    assert "     result    2 vectors of 3 dimensions" in _Page(100).lines(view(log))
    assert second["continues"] == {"step": 1, "messages": 1}
    assert await play(Finder, view(log, whole=True)) == "two"
    monkeypatch.setattr(Finder, "texts", ["a desk"])
    with pytest.raises(AssertionError, match=r"embed with .*a desk.* is not on record"):
        await play(Finder, view(log, whole=True))


@pytest.mark.parametrize("entry", ["a text", [[1.0]]])
async def test_a_script_needs_a_vector_for_each_text(entry: Any) -> None:
    async with platform(ScriptedModel("writer", entry)) as p:
        with pytest.raises(Garbage):
            await embed(p)
