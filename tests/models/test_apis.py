"""Responses and Messages behind `chat`: agents and L1 to L4 are the same with each API (`api_fakes.py`)."""

import json
from typing import Any

import anthropic
import openai
import pytest
from api_fakes import FAKES, SUMS, TOKENS, Messages, Responses, fits, sse
from model_kit import KEY, model
from scripted_server import Raw, Reply, Say, Server, scripted
from vendors import VENDORS, endpoint, error

import aip
from aip import models
from aip.errors import ApprovalNeeded, to_record
from aip.models import LLMAgent
from aip.runtime.guard.approval import APPROVED, Grant, label
from aip.runtime.waits import approval_in
from aip.testing import configured, platform
from aip.testing.local_platform import RUN

HELLO = [{"role": "user", "content": "hello"}]
ADD = {"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}
BUDGET = {"tokens": 10**6, "usd_micro": 10**7}
each_api = pytest.mark.parametrize("api", FAKES)
whole_and_streamed = pytest.mark.parametrize("streamed", [False, True], ids=["whole", "streamed"])


class Adder(aip.Agent):
    @aip.capability
    async def add(self, a: int, b: int) -> int:
        return a + b


def thinker(**config: Any) -> Any:
    return configured(LLMAgent, "thinker", {"model": "writer", "tools": ["adder.add"], **config})


async def chat(p: Any, streamed: bool = False, to: str = "writer", **given: Any) -> dict[str, Any]:
    given = {"messages": HELLO, **given}
    if not streamed:
        return await p.call(f"models.{to}/any", "chat", **given)
    *deltas, answer = [part async for part in p.stream(f"models.{to}/any", "chat_stream", **given)]
    assert "".join(part["delta"] for part in deltas) == answer["text"]
    return answer


def results(answer: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"role": "tool", "tool_call_id": call["id"], "content": "3"} for call in answer["tool_calls"]]


def test_the_official_packages_read_the_fakes_whole_and_streamed() -> None:
    with scripted(Responses(SUMS[0])) as server, openai.OpenAI(base_url=server.url, api_key="k") as client:
        given: dict[str, Any] = {"model": "m", "input": [], "store": False}
        with client.responses.stream(**given) as stream:
            for response in (stream.get_final_response(), client.responses.create(**given)):
                assert (response.output_text, len(response.output)) == ("Two sums.", 4)
    with (
        scripted(Messages(SUMS[0])) as server,
        anthropic.Anthropic(base_url=server.url, api_key="k") as other,
    ):
        given = {"model": "m", "max_tokens": 9, "messages": []}
        with other.messages.stream(**given) as events:
            for message in (events.get_final_message(), other.messages.create(**given)):
                assert [one.input["a"] for one in message.content if one.type == "tool_use"] == [1, 10]


def test_the_check_of_types_refuses_unknown_missing_and_wrong_fields() -> None:
    good = {"model": "m", "max_tokens": 9, "messages": HELLO}
    assert fits(good, Messages.parameters[0])
    for wrong in (
        {"seed": 1},
        {"messages": [{"role": "user"}]},
        {"messages": [{"role": "tool", "content": ""}]},
    ):
        assert not fits(good | wrong, Messages.parameters[0])


@each_api
@whole_and_streamed
async def test_parallel_calls_are_made_and_reasoning_goes_back_unchanged(api: str, streamed: bool) -> None:
    fake = FAKES[api](*SUMS)
    prices = {"input": 10**6, "cached_input": 10**5, "cache_write": 2 * 10**6, "output": 5 * 10**6}
    with scripted(fake) as server:
        writer = model(server, api=api, prices=prices, reasoning="low")
        async with platform(thinker(instructions="Add."), Adder, writer, budget=BUDGET) as p:
            if streamed:
                parts = [part async for part in p.stream("thinker/a", "ask_stream", prompt="add them")]
                assert [part["result"] for part in parts if "tool" in part] == ["3", "30"]
                assert parts[-1]["answer"] == "3 and 30"
            else:
                assert await p.call("thinker/a", "ask", prompt="add them") == "3 and 30"
            assert (p.spent["tokens"], p.spent["usd_micro"]) == (2 * TOKENS, 2 * (10 + 6 + 60 + 100))
    assert (fake.refused, len(server.requests)) == ([], 2)
    sent = {name: value for name, value in server.headers[0].items() if KEY in value}
    assert sent == ({"x-api-key": KEY} if api == "messages" else {"authorization": f"Bearer {KEY}"})


@each_api
async def test_a_remembered_answer_keeps_its_reasoning_over_the_death_of_its_cell(api: str) -> None:
    fake = FAKES[api](*SUMS)
    with scripted(fake) as server:
        async with platform(thinker(memory={"turns_max": 4}), Adder, model(server, api=api)) as p:
            await p.call("thinker/a", "ask", prompt="add them")
            await p.cells["cell-test-0"].stop()
            p.add_cell("cell-test-0", generation=2).start()
            await p.call("thinker/a", "ask", prompt="and again")
    assert fake.refused == []
    assert json.dumps(fake.said[1][0]) in json.dumps(server.requests[-1])


class Cashier(LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, usd: int) -> str:
        return "refunded"


@each_api
async def test_a_recorded_step_keeps_its_reasoning_over_an_approval(api: str) -> None:
    fake = FAKES[api](Say(calls=(("refund", {"usd": 80}),)), Say("done"))
    fields: dict[str, Any] = {"idempotency_key": "work"}
    with scripted(fake) as server:
        async with platform(Cashier, model(server, api=api)) as p:
            with pytest.raises(ApprovalNeeded) as needed:
                await p.call("cashier/a", "ask", prompt="refund", fields=fields)
            question = approval_in(to_record(needed.value), RUN)
            fields["labels"] = ((APPROVED, label([Grant(question.digest, "role:editor")])),)
            assert await p.call("cashier/a", "ask", prompt="refund", fields=fields) == "done"
    assert (fake.refused, len(server.requests)) == ([], 2)


@each_api
async def test_structured_output_uses_the_apis_field_and_is_repaired(api: str) -> None:
    schema = {"type": "object", "properties": {"sum": {"type": "integer"}}, "required": ["sum"]}
    fake = FAKES[api](*SUMS, Say('{"sum": "x"}'), Say('{"sum": 33}'))
    with scripted(fake) as server:
        async with platform(thinker(output=schema), Adder, model(server, api=api)) as p:
            assert await p.call("thinker/a", "ask", prompt="add them") == {"sum": 33}
    assert fake.refused == []
    if api == "messages":
        assert server.requests[2]["output_config"]["format"]["schema"] == {
            **schema,
            "additionalProperties": False,
        }
        assert server.requests[2]["tool_choice"] == {"type": "none"}
    else:
        assert server.requests[2]["text"]["format"]["schema"] == schema


async def test_ignored_schema_is_put_in_the_prompt_from_then_on() -> None:
    with scripted(lambda request: Say("7" if "JSON" in str(request["messages"]) else "Seven.")) as server:
        async with platform(model(server)) as p:
            for streamed in (False, False, True):
                assert (await chat(p, streamed, schema={"type": "integer"}))["parsed"] == 7
    assert ["response_format" in one for one in server.requests] == [True, False, False, False]


@each_api
@pytest.mark.parametrize("choice", ["none", "required", {"type": "function", "function": {"name": "add"}}])
async def test_pictures_and_a_choice_of_tools_fit_the_types_of_the_vendor(api: str, choice: Any) -> None:
    urls = ("data:image/png;base64,AAAA", "https://pictures.example/a.png")
    content = [
        {"type": "text", "text": "See."},
        *({"type": "image_url", "image_url": {"url": url}} for url in urls),
    ]
    messages = [{"role": "developer", "content": "Be brief."}, {"role": "user", "content": content}]
    with scripted(FAKES[api](Say("a lamp"))) as server:
        async with platform(model(server, api=api)) as p:
            assert (await chat(p, messages=messages, tools=[ADD], tool_choice=choice))["text"] == "a lamp"
    assert all(text in json.dumps(server.requests) for text in ("AAAA", urls[1], "Be brief.", "tool_choice"))


@pytest.mark.parametrize(
    ("api", "given"),
    [
        ("responses", {"stop": ["END"]}),
        ("responses", {"tools": [{"type": "web_search"}]}),
        ("messages", {"tools": [{"type": "web_search_20250305", "name": "web_search"}]}),
        ("messages", {"messages": [{"role": "user", "content": 7}]}),
        ("messages", {"messages": [*HELLO, {"role": "assistant", "tool_calls": ["add"]}]}),
    ],
)
async def test_a_request_that_the_api_cannot_take_is_refused_for_free(
    api: str, given: dict[str, Any]
) -> None:
    with scripted(Say("no")) as server:
        async with platform(model(server, api=api), budget=BUDGET) as p:
            with pytest.raises(models.Rejected, match="could not be made"):
                await chat(p, **given)
            assert not p.spent.get("tokens")
    assert server.requests == []


# Opaque fields ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "first", ["responses", "messages", "gemini", "deepseek", "mistral", "openrouter", "litellm"]
)
async def test_opaque_fields_reach_no_other_endpoint_and_come_back_to_their_own(first: str) -> None:
    vendor = next((one for one in VENDORS if one.name == first), None)
    own = endpoint(vendor) if vendor else FAKES[first](*SUMS)
    with scripted(own) as home, scripted(lambda request: others[request["model"]](request)) as away:
        others = {"chat": lambda _: Say("fine"), **{api: fake(Say("fine")) for api, fake in FAKES.items()}}
        abroad = [model(away, f"models.{api}", api=api, model=api) for api in others]
        async with platform(model(home, api="chat" if vendor else first), *abroad) as p:
            answer = await chat(p, tools=[ADD])
            messages = [*HELLO, answer["message"], *results(answer)]
            for api in others:
                assert (await chat(p, to=api, messages=messages, tools=[ADD]))["text"] == "fine"
            before = len(home.requests)
            await chat(p, messages=messages, tools=[ADD])  # Refused, were anything lost.
            assert len(home.requests) == before + 1
    sent = json.dumps(away.requests).lower()
    for word in ("opaque", "signature", "thought", "thinking", "reasoning_", "aip_"):
        assert word not in sent
    assert "aip_" not in json.dumps(home.requests)


@pytest.mark.parametrize("missed", ["reasoning_content", "thought_signature"])
async def test_a_vendor_that_misses_its_reasoning_in_anothers_answer_gets_a_placeholder(missed: str) -> None:
    def strict(request: dict[str, Any]) -> Any:
        return Say("fine") if missed in json.dumps(request) else error(400, f"missing {missed}", "invalid")

    with scripted(Messages(*SUMS)) as first, scripted(strict) as second:
        async with platform(model(first, api="messages"), model(second, "models.second")) as p:
            answer = await chat(p, tools=[ADD])
            messages = [*HELLO, answer["message"], *results(answer)]
            assert (await chat(p, to="second", messages=messages, tools=[ADD]))["text"] == "fine"


@pytest.mark.parametrize(
    ("api", "says"),
    [
        (
            "messages",
            "messages.1.content.0: Invalid `signature` in `thinking` block. It is bound to another history.",
        ),
        ("responses", "The encrypted content for item rs_1 could not be verified."),
    ],
)
async def test_reasoning_that_is_refused_is_left_out_the_older_first(api: str, says: str) -> None:
    fake, refusal = (
        FAKES[api](Say("one"), Say(calls=(("add", {}),))),
        error(400, says, "invalid_request_error"),
    )
    with scripted(fake, fake, refusal) as server:
        async with platform(model(server, api=api)) as p:
            messages = [*HELLO, (await chat(p))["message"], *HELLO]
            answer = await chat(p, messages=messages)
            with pytest.raises(models.Rejected):
                await chat(p, messages=[*messages, answer["message"], *results(answer)])
    assert [json.dumps(one).count("opaque") for one in server.requests[2:]] == [2, 1, 0]


async def test_a_model_without_reasoning_is_not_asked_for_its_encrypted_content_again() -> None:
    refusal = error(400, "Encrypted content is not supported with this model.", "invalid_request_error")
    with scripted(refusal, Responses(Say("hi"), thinks=False)) as server:
        async with platform(model(server, api="responses")) as p:
            for _ in range(2):
                assert (await chat(p))["message"] == {"role": "assistant", "content": "hi"}
    assert ["include" in one for one in server.requests] == [True, False, False]


# Failures ---------------------------------------------------------------------------------------------------------------


async def failure_of(server: Server, api: str, streamed: bool) -> tuple[Any, int]:
    """The error of one attempt, and the tokens that it cost."""
    async with platform(model(server, api=api, retries=0), budget=BUDGET) as p:
        with pytest.raises(models.ModelFailed) as caught:
            await chat(p, streamed)
        return caught.value, p.spent.get("tokens", 0)


@pytest.mark.parametrize(
    ("status", "kind", "says", "expected"),
    [
        (
            400,
            "invalid_request_error",
            "prompt is too long: 210000 tokens > 200000 maximum",
            models.PromptTooLong,
        ),
        (
            400,
            "invalid_request_error",
            "input length and `max_tokens` exceed context limit",
            models.PromptTooLong,
        ),
        (
            400,
            "invalid_request_error",
            "Your credit balance is too low to access the API.",
            models.QuotaExhausted,
        ),
        (400, "invalid_request_error", "Output blocked by content filtering policy", models.Filtered),
        (401, "authentication_error", f"invalid x-api-key {KEY}", models.Rejected),
        (402, "billing_error", "no", models.QuotaExhausted),
        (413, "request_too_large", "no", models.PromptTooLong),
        (429, "rate_limit_error", "slow down", models.RateLimited),
        (529, "overloaded_error", "Overloaded", models.Unreachable),
    ],
)
async def test_errors_of_messages_are_free_and_the_same_as_a_status_and_as_an_event(
    status: int, kind: str, says: str, expected: type
) -> None:
    document = {"type": "error", "error": {"type": kind, "message": says}}
    for reply in (Reply(document, status), Raw(sse([document]))):
        with scripted(reply) as server:
            failed, tokens = await failure_of(server, "messages", streamed=True)
        assert (type(failed), tokens, KEY in failed.message) == (expected, 0, False)


@pytest.mark.parametrize(
    ("code", "expected", "after_s"),
    [
        ("rate_limit_exceeded", models.RateLimited, 0.015),
        ("insufficient_quota", models.QuotaExhausted, None),
        ("context_length_exceeded", models.PromptTooLong, None),
        ("bio_policy", models.Filtered, None),
        ("invalid_image", models.Rejected, None),
    ],
)
async def test_a_response_that_is_refused_within_its_stream_is_free(
    code: str, expected: type, after_s: Any
) -> None:
    said = {"code": code, "message": "No. Please try again in 15ms."}
    failed_response = {
        "type": "response.failed",
        "response": {"status": "failed", "error": said, "output": []},
    }
    for event in ({"type": "error", **said}, {"type": "error", "error": said}, failed_response):
        with scripted(Raw(sse([{"type": "response.created", "response": {}}, event]))) as server:
            failed, tokens = await failure_of(server, "responses", streamed=True)
        assert (type(failed), tokens, failed.details.get("retry_after_s")) == (expected, 0, after_s)


@each_api
@pytest.mark.parametrize("ending", [[], [{"type": "error", "error": {"type": "overloaded_error"}}]])
async def test_a_stream_that_breaks_off_is_charged_in_full(api: str, ending: list[Any]) -> None:
    fake = FAKES[api]()
    with scripted(Raw(sse([*list(fake.events(fake.document(Say("hi"))))[:-1], *ending]))) as server:
        failed, tokens = await failure_of(server, api, streamed=True)
    assert type(failed) is (models.Unreachable if ending else models.CutOff)
    assert tokens > 600


@pytest.mark.parametrize(
    ("api", "say", "expected"),
    [
        ("messages", Say(finish="max_tokens"), models.OutputLimitReached),
        ("messages", Say(calls=(("add", {}),), finish="max_tokens"), models.OutputLimitReached),
        ("messages", Say("Well", finish="refusal"), models.Filtered),
        ("messages", Say(), models.EmptyAnswer),
        ("responses", Say(finish="max_output_tokens"), models.OutputLimitReached),
        ("responses", Say("Well", finish="content_filter"), models.Filtered),
    ],
)
@whole_and_streamed
async def test_unusable_answer_is_charged_as_reported(
    api: str, say: Say, expected: type, streamed: bool
) -> None:
    with scripted(FAKES[api](say)) as server:
        failed, tokens = await failure_of(server, api, streamed)
    assert (type(failed), tokens) == (expected, TOKENS)


@each_api
async def test_wrong_api_format_is_garbage_and_missing_usage_costs_the_reservation(api: str) -> None:
    with scripted(Say("hi"), Reply({**FAKES[api]().document(Say("hi")), "usage": None})) as server:
        failed, tokens = await failure_of(server, api, streamed=False)
        async with platform(model(server, api=api)) as p:
            usage = (await chat(p))["usage"]
    assert (type(failed), usage["reported"], usage["tokens"]) == (models.Garbage, False, tokens)


async def test_a_model_that_takes_tools_only_through_responses_names_the_setting() -> None:
    says = (
        "Function tools with reasoning_effort are not supported in /v1/chat/completions. Use /v1/responses."
    )
    with scripted(error(400, says, "invalid_request_error")) as server:
        failed, _ = await failure_of(server, "chat", streamed=False)
    assert "api: responses" in failed.hint
    assert "reasoning: none" in failed.hint


async def test_a_redirect_is_followed_only_where_no_header_would_go_along() -> None:
    with scripted(Say("hi")) as there, scripted(Reply({}, 307, {"location": there.url})) as here:
        failed, tokens = await failure_of(here, "messages", streamed=False)
        assert (type(failed), tokens, there.requests) == (models.Rejected, 0, [])
        async with platform(model(here)) as p:
            assert (await chat(p))["text"] == "hi"
    assert KEY not in str(there.headers)


@pytest.mark.parametrize(
    ("header", "kept"), [("secret:PROXY", "Bearer proxy-4711"), ("Bearer secret:PROXY", "proxy-4711")]
)
async def test_a_secret_in_a_header_is_sent_and_never_shown(
    header: str, kept: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROXY", kept)
    with scripted(error(400, "bad token proxy-4711", "invalid")) as server:
        async with platform(model(server, headers={"Proxy-Auth": header, "X-Title": "shop"})) as p:
            with pytest.raises(models.Rejected, match=r"bad token \[secret\]"):
                await chat(p)
    assert (server.headers[0]["proxy-auth"], server.headers[0]["x-title"]) == ("Bearer proxy-4711", "shop")
