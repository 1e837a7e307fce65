"""W1, W7 at a real server: llama.cpp with a model of 360 million parameters, which `scripts/models/install` puts there.

So small a model shows the wire and the counts. Its words are not judged.
"""

import json
import os
import runpy
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from model_kit import model
from scripted_server import Raw, Reply, scripted

import aip
from aip.errors import ApprovalNeeded, BudgetExceeded, to_record
from aip.models import ModelAgent
from aip.models.chat import Request
from aip.models.meter import bound
from aip.runtime.guard.approval import APPROVED, Grant, label
from aip.runtime.turns.agent_type import AgentType
from aip.runtime.waits import approval_in
from aip.testing import configured, platform
from aip.testing.local_platform import RUN

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

CACHE = Path(os.environ.get("AIP_MODELS_CACHE") or Path.home() / ".cache" / "aip-models") / "llama"
SERVER, MODEL = CACHE / "server" / "bin" / "llama-server", CACHE / "SmolLM2-360M-Instruct.gguf"
TEMPLATE = Path(__file__).parents[2] / "scripts" / "models" / "tools.jinja"
EXAMPLE = Path(__file__).parents[1] / "ray" / "agents_support" / "agents.py"
PATHS = {"chat": "/chat/completions", "responses": "/responses", "messages": "/messages"}
ORDER = {"type": "object", "properties": {"order_id": {"type": "string"}}, "required": ["order_id"]}
CALL_S = 600.0
CONTEXT_TOKENS = 2_048

loopback = urllib.request.build_opener(urllib.request.ProxyHandler({}))
made: list[tuple[str, Any]] = []


class Support(aip.LLMAgent):
    instructions = "You are the shop's support."
    model = "writer"
    temperature = 0

    @aip.capability
    async def order(self, order_id: str) -> str:
        """Look up an order."""
        made.append(("order", order_id))
        return f"{order_id} is a lamp for 80 dollars. Refund it."

    @aip.capability(effect=True, approval=aip.Approval("role:editor", when="usd > 50"))
    async def refund(self, order_id: str, usd: int) -> str:
        """Pay money back."""
        made.append(("refund", {"order_id": order_id, "usd": usd}))
        return "refunded"


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    if not SERVER.is_file() or not MODEL.is_file():
        pytest.skip("not run: no llama.cpp here; scripts/models/install puts it there")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = (
        f"--host 127.0.0.1 --port {port} --threads 1 --ctx-size {CONTEXT_TOKENS} --parallel 1 --jinja".split()
    )
    with subprocess.Popen([SERVER, "--model", MODEL, "--chat-template-file", TEMPLATE, *options]) as server:
        try:
            while server.poll() is None and not is_ready(f"http://127.0.0.1:{port}/health"):
                time.sleep(0.2)
            assert server.poll() is None, "the server has ended"
            yield f"http://127.0.0.1:{port}/v1"
        finally:
            server.kill()


def is_ready(url: str) -> bool:
    with suppress(OSError), loopback.open(url):
        return True
    return False


def posted(url: str, body: dict[str, Any]) -> bytes:
    request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
    with loopback.open(request) as answer:
        return answer.read()


async def test_a_loop_goes_on_in_another_cell_after_its_approval_and_pays_each_answer_once(url: str) -> None:
    answers: list[dict[str, Any]] = []

    def passed_on(body: dict[str, Any]) -> Reply:
        answers.append(json.loads(posted(url + PATHS["chat"], body)))
        return Reply(answers[-1])

    fields: dict[str, Any] = {"idempotency_key": "work"}
    given = {"prompt": "My order A17 is broken.", "timeout_s": CALL_S, "fields": fields}
    with scripted(passed_on) as counter:
        async with platform(Support, model(counter, timeout_s=CALL_S), budget={"tokens": 10**6}) as p:
            with pytest.raises(ApprovalNeeded) as needed:
                await p.call("support/a", "ask", **given)
            question = approval_in(to_record(needed.value), RUN)
            assert question is not None
            assert made == [("order", "A17")]

            await p.cells["cell-test-0"].stop()
            p.add_cell("cell-test-0", generation=2).start()
            fields["labels"] = ((APPROVED, label([Grant(question.digest, "role:editor")])),)
            answer = await p.call("support/a", "ask", **given)
    assert answer == answers[-1]["choices"][0]["message"]["content"]
    assert made == [("order", "A17"), ("refund", question.arguments)]
    assert len(answers) == 3
    assert p.spent["tokens"] == sum(one["usage"]["total_tokens"] for one in answers)


@pytest.mark.parametrize("api", PATHS)
async def test_the_support_example_refunds_through_each_api(
    url: str, api: str, capsys: pytest.CaptureFixture[str]
) -> None:
    # Without the example's MCP server, which needs a running platform.
    support = configured(runpy.run_path(str(EXAMPLE))["Support"], "support", {"tools": [], "temperature": 0})
    fields: dict[str, Any] = {"idempotency_key": "work"}
    given = {"prompt": "My order A17 is broken.", "timeout_s": CALL_S, "fields": fields}
    with scripted(lambda body: Raw(posted(url + PATHS[api], body))) as counter:
        counted = model(counter, api=api, timeout_s=CALL_S, idle_timeout_s=CALL_S)
        async with platform(support, counted, budget={"tokens": 10**6}) as p:
            with pytest.raises(ApprovalNeeded) as needed:
                await p.call("support/a", "ask", **given)
            question = approval_in(to_record(needed.value), RUN)
            assert question is not None
            fields["labels"] = ((APPROVED, label([Grant(question.digest, "role:editor")])),)
            assert await p.call("support/a", "ask", **given)
            assert capsys.readouterr().out.count("USD for A17") == 1
            assert len(counter.requests) == 3


@pytest.mark.parametrize("api", PATHS)
async def test_a_streamed_answer_has_its_text_its_calls_and_the_prompts_count_of_a_whole_one(
    url: str, api: str
) -> None:
    with scripted(lambda body: Raw(posted(url + PATHS[api], body))) as counter:
        async with platform(model(counter, api=api, timeout_s=CALL_S, idle_timeout_s=CALL_S)) as p:
            tools = [{"type": "function", "function": {"name": "order", "parameters": ORDER}}]
            again = {
                "messages": [{"role": "user", "content": "My order A17 is broken."}],
                "temperature": 0,
                "timeout_s": CALL_S,
            }
            for more in ({}, {"tools": tools}):
                whole = await p.call("models.writer/any", "chat", max_output_tokens=40, **again, **more)
                stream = p.stream("models.writer/any", "chat_stream", max_output_tokens=40, **again, **more)
                *deltas, last = [part async for part in stream]
                assert "".join(part["delta"] for part in deltas) == last["text"]
                assert [call["name"] for call in last["tool_calls"]] == ["order"] * len(more)
                assert (whole["usage"]["reported"], last["usage"]["reported"]) == (True, True)
                assert whole["usage"]["input_tokens"] == last["usage"]["input_tokens"]


def writer(url: str, **more: Any) -> AgentType:
    config = {
        "base_url": url,
        "model": "SmolLM2-360M-Instruct",
        "prices": {"input": 1_000_000, "output": 1_000_000},
        "max_output_tokens": 24,
        "context_tokens": CONTEXT_TOKENS,
        "timeout_s": CALL_S,
        "idle_timeout_s": CALL_S,
        **more,
    }
    return configured(ModelAgent, "models.writer", config)


THINKER = configured(
    aip.LLMAgent, "thinker", model="writer", instructions="Answer in one short sentence.", temperature=0
)


async def test_an_agent_answers_with_a_real_model_and_its_tokens_are_counted(url: str) -> None:
    async with platform(THINKER, writer(url), budget={"tokens": 100_000, "usd_micro": 100_000}) as p:
        parts = [
            part
            async for part in p.stream(
                "thinker/a", "ask_stream", timeout_s=CALL_S, prompt="What is the capital of France?"
            )
        ]
    assert "Paris" in parts[-1]["answer"]
    assert "".join(part["delta"] for part in parts[:-1]) == parts[-1]["answer"]
    usage = parts[-1]["usage"]
    assert 10 < usage["tokens"] < 100
    assert p.spent["tokens"] == p.spent["usd_micro"] == usage["tokens"], "one usd_micro a token"


async def test_a_real_model_keeps_to_a_schema(url: str) -> None:
    schema = {
        "type": "object",
        "properties": {"city": {"type": "string", "maxLength": 20}},
        "required": ["city"],
        "additionalProperties": False,
    }
    asked = [{"role": "user", "content": "Name the capital of France."}]
    async with platform(writer(url, max_output_tokens=100)) as p:
        answer = await p.call("models.writer/any", "chat", timeout_s=CALL_S, messages=asked, schema=schema)
    assert set(answer["parsed"]) == {"city"}


async def test_no_prompt_makes_more_tokens_than_its_bytes_allow(url: str) -> None:
    brief = writer(url, max_output_tokens=1)
    async with platform(brief) as p:
        for text in ("a", "naïve Grüße 東京 🦀🦀", "x9$#@!" * 40, "  \n\t " * 30):
            asked = {"role": "user", "content": text}
            answer = await p.call("models.writer/any", "chat", timeout_s=CALL_S, messages=[asked])
            most = bound(Request((asked,)), ModelAgent.Config.model_validate(brief.config))
            assert 0 < answer["usage"]["input_tokens"] <= most.input_tokens


async def test_a_budget_stops_an_agent_that_asks_a_real_model(url: str) -> None:
    # Room for the bound of a first call, and not for that of a second after what the first has used.
    async with platform(THINKER, writer(url), budget={"tokens": 740}) as p:
        await p.call("thinker/a", "ask", timeout_s=CALL_S, prompt="Hello")
        with pytest.raises(BudgetExceeded):
            for _ in range(20):
                await p.call("thinker/a", "ask", timeout_s=CALL_S, prompt="Hello")
    assert p.spent["tokens"] <= 740
