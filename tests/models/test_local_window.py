"""A model's limits follow the model, and a prompt that a server has cut is reported.

The documents of Ollama and llama.cpp are those of Ollama 0.24.0 and llama.cpp b9222, shortened.
"""

import json
import time

import pytest
from model_kit import model
from scripted_server import Reply, Say, Status, scripted

from aip.client.deployment.model_settings import with_prices
from aip.errors import BudgetExceeded
from aip.models import PromptTooLong, meter
from aip.models.chat import Request
from aip.models.config import ModelConfig
from aip.models.local_window import LocalWindow, tokens_min
from aip.models.profiles.names import cloud_of, with_defaults
from aip.orchestration.parse import parse
from aip.telemetry.otel import real_model
from aip.telemetry.trace import trace_of
from aip.testing import platform

WRITER = "models.writer/any"
OLLAMA = {"provider": "ollama", "model": "qwen3"}


def lamps(count):
    return "".join(f"The lamp number {number} costs {7 * number} USD.\n" for number in range(count))


def asking(text):
    return [{"role": "user", "content": text}]


def counted(tokens):
    return Say("Read.", usage={"prompt_tokens": tokens, "completion_tokens": 2})


def running(tokens):
    return {
        "models": [
            {"name": "other:8b", "context_length": 99},
            {"name": "qwen3:latest", "context_length": tokens},
        ]
    }


@pytest.mark.parametrize(
    "name",
    [
        "anthropic.claude-sonnet-5-5",
        "us.anthropic.claude-sonnet-5-5-v1:0",
        "claude-sonnet-5-5@20261001",
        "google/gemini-2.5-flash",
        "gpt-5",
    ],
)
def test_a_model_at_a_cloud_gets_its_room_its_time_and_its_window(name):
    settings = {"base_url": "https://llm.example.com/v1", "model": name, "prices": {"input": 1, "output": 1}}
    written = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "p"}, "models": {"m": settings}}
    plan = parse(json.dumps(written | {"agents": {"a": {"use": "a:A"}}}).encode(), "plan.yaml")
    config = ModelConfig(**with_prices(plan, time.time(), {})[0].agents["models.m"].config)
    assert (config.max_output_tokens, config.timeout_s, config.idle_timeout_s) == (16_384, 600, 300)
    assert config.is_context_approximate
    assert config.context_tokens >= 200_000


def test_a_model_at_a_cloud_is_not_asked_for_more_than_it_can_write():
    config = ModelConfig(
        base_url="https://llm.example.com", model="anthropic.claude-haiku-4-5", max_output_tokens=10**5
    )
    assert meter.output_limit(Request(tuple(asking("hi"))), config) == 64_000


async def test_a_small_server_that_refuses_the_room_for_thinking_gets_the_usual_limit():
    with scripted(
        Status(400, message="max_tokens cannot be greater than max_model_len"), Say("Hi.")
    ) as server:
        config = with_defaults({"base_url": server.url, "model": "Qwen/Qwen3-8B"})
        async with platform(model(server, **config)) as p:
            await p.call(WRITER, "chat", messages=asking("hi"))
    assert [sent["max_tokens"] for sent in server.requests] == [16_384, 4_096]


@pytest.mark.parametrize(
    ("config", "provider"),
    [
        ({"base_url": "https://shop.openai.azure.com/openai/v1"}, "azure.ai.openai"),
        ({"base_url": "https://bedrock-mantle.us-east-1.api.aws/anthropic/v1"}, "aws.bedrock"),
        ({"base_url": "https://llm.example.com", "api_key": "cloud:vertex"}, "gcp.vertex_ai"),
        ({"base_url": "https://llm.example.com"}, "aip"),
    ],
)
def test_a_span_names_the_cloud_of_its_model(config, provider):
    trace = trace_of("r-1", {"models": {"writer": {"model": "m", "cloud": cloud_of(config)}}}, [])
    assert real_model(trace, "writer") == (provider, "m")


@pytest.mark.parametrize(
    ("stated", "written", "window"),
    [(32_768, None, 32_768), (None, None, 4_096), (2_048, 32_768, 2_048), (None, 32_768, 32_768)],
)
async def test_ollamas_window_is_read_or_assumed(stated, written, window):
    with scripted(counted(20)) as server:
        server.pages = {"/api/ps": running(stated)} if stated else {}
        async with platform(model(server, **OLLAMA, context_tokens=written)) as p:
            answer = await p.call(WRITER, "chat", messages=asking("hi"))
    assert (answer["window"]["tokens"], "left_out" in answer) == (window, False)


async def test_a_model_is_loaded_to_read_its_window_and_a_longer_prompt_is_not_sent():
    def loads(_):
        server.pages["/api/ps"] = running(512)
        return Reply({"done_reason": "load"})

    with scripted(loads) as server:
        server.pages["/api/ps"] = {"models": []}
        async with platform(model(server, **OLLAMA)) as p:
            with pytest.raises(PromptTooLong, match="window of 512") as raised:
                await p.call(WRITER, "chat", messages=asking(lamps(100)))
    assert (server.paths, server.requests) == (["/api/generate"], [{"model": "qwen3"}])
    assert "OLLAMA_CONTEXT_LENGTH" in raised.value.hint


@pytest.mark.parametrize(
    ("config", "lines", "tokens", "is_cut"),
    [
        (OLLAMA, 320, 4_096, True),  # The beginning is gone.
        (OLLAMA, 320, 27, True),  # Whole messages are gone.
        (OLLAMA, 280, 3_900, False),
        ({}, 1_000, 4_096, True),
        ({}, 1_000, 9_000, False),
        ({}, 1_000, 12, False),  # A placeholder.
    ],
)
async def test_a_cut_prompt_is_reported_whole_and_streamed(config, lines, tokens, is_cut):
    with scripted(counted(tokens)) as server:
        async with platform(model(server, **config)) as p:
            whole = await p.call(WRITER, "chat", messages=asking(lamps(lines)))
            *_, last = [part async for part in p.stream(WRITER, "chat_stream", messages=asking(lamps(lines)))]
    assert ["dropped a part of the prompt" in str(answer.get("left_out")) for answer in (whole, last)] == [
        is_cut
    ] * 2


@pytest.mark.parametrize(
    "entry",
    [{"id": "m.gguf", "meta": {"n_ctx": 512, "n_ctx_train": 8_192}}, {"id": "m", "max_model_len": 512}],
)
async def test_the_window_of_llama_cpp_and_vllm_is_read_for_a_request_with_files(entry):
    async def fetch(url, *_):
        return {"data": [entry]} if url == "http://here/v1/models" else {}

    window = LocalWindow(ModelConfig(base_url="http://here/v1", model="m"), fetch)
    assert [(await window.config(has_files=has)).context_tokens for has in (False, True)] == [None, 512]


def test_the_least_count_is_below_that_of_the_real_tokenizer():
    assert (
        1_382 // 2 <= tokens_min(Request(tuple(asking(lamps(100))))) <= 1_382
    )  # As Ollama counted it for SmolLM2.


@pytest.mark.parametrize(
    ("budget", "limit", "sent"),
    [(10**6, None, 16_384), (10_000, None, 4_096), (10**6, {"tokens": 10_000}, 4_096)],
)
async def test_room_for_thinking_that_only_the_name_implies_yields_to_a_tight_budget(budget, limit, sent):
    with scripted(Say("Hi.")) as server:
        config = with_defaults({"base_url": server.url, "model": "gpt-5"})
        async with platform(model(server, **config), budget={"tokens": budget}) as p:
            await p.call(WRITER, "chat", messages=asking("hi"), limit=limit)
            _ = [part async for part in p.stream(WRITER, "chat_stream", messages=asking("hi"), limit=limit)]
    assert [body["max_tokens"] for body in server.requests] == [sent] * 2


@pytest.mark.parametrize(("written", "budget"), [({"max_output_tokens": 16_384}, 10_000), ({}, 4_000)])
async def test_a_budget_refuses_a_written_limit_and_one_that_it_cannot_cover_at_all(written, budget):
    with scripted(Say("Hi.")) as server:
        config = with_defaults({"base_url": server.url, "model": "gpt-5", **written})
        async with platform(model(server, **config), budget={"tokens": budget}) as p:
            with pytest.raises(BudgetExceeded):
                await p.call(WRITER, "chat", messages=asking("hi"))
    assert not server.requests


@pytest.mark.parametrize(("kept", "is_cut"), [(2, True), (3, False)])
async def test_ollama_at_any_port_is_asked_whether_it_drops_the_oldest_message(kept, is_cut):
    def ollama(body):
        if body.get("_debug_render_only"):
            return Reply({"_debug_info": {"rendered_template": str(body["messages"][-kept:])}})
        choice = {"message": {"content": "Read."}, "finish_reason": "stop"}
        return Reply({"choices": [choice], "usage": counted(490).usage, "system_fingerprint": "fp_ollama"})

    messages = [*asking("I am Ada."), {"role": "assistant", "content": "Hello."}, *asking(lamps(35))]
    with scripted(ollama) as server:
        server.pages = {"/api/ps": running(512)}
        async with platform(model(server, model="qwen3")) as p:
            answer = await p.call(WRITER, "chat", messages=messages)
    assert ("oldest messages" in str(answer.get("left_out"))) == is_cut


@pytest.mark.parametrize(
    ("lines", "again", "is_cut"),
    [
        (1, None, False),
        (30, Reply({"embeddings": [[1.0]]}), False),
        (60, Reply({"error": "the input length exceeds the context length"}, 400), True),
    ],
)
async def test_a_text_that_ollama_has_cut_for_its_vector_is_reported(lines, again, is_cut):
    vectors = Reply({"data": [{"embedding": [1.0]}] * 2, "usage": {"prompt_tokens": 512}})
    with scripted(vectors, again) as server:
        server.pages = {"/api/ps": running(512)}
        async with platform(model(server, **OLLAMA)) as p:
            answer = await p.call(WRITER, "embed", texts=["a lamp", lamps(lines)])
    assert ("texts[1]" in str(answer.get("left_out"))) == is_cut
    assert server.paths == ["/v1/embeddings", *(["/api/embed"] if again else [])]
