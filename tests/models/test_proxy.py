"""The model proxy between the vendors' own clients and scripted endpoints, without a platform."""

import gzip
import json
import random
import re
from contextlib import asynccontextmanager, suppress
from itertools import pairwise

import anthropic
import httpx2
import openai
import pytest
from api_fakes import FAKES, TOKENS, sse
from hypothesis import given, strategies as st
from scripted_server import USAGE, Drop, Half, Raw, Reply, Say, Status, scripted

from aip.errors import BudgetExceeded, InvalidPayload
from aip.gateway.mounts.proxy_http import keyed_app
from aip.models.api_key import ApiKey
from aip.models.config import ModelConfig
from aip.models.prices import Prices
from aip.models.profiles.traits import traits_of
from aip.models.proxy.exchange import AnswerReader, ProxyExchange, output_limits
from aip.models.proxy.request import PromptBound, ProxyRequest
from aip.models.proxy.upstream import Upstream

KEY, REAL = "local-key", "sk-the-real-key-of-the-vendor"
HELLO = [{"role": "user", "content": "héllo"}]
PATHS = {
    "chat": "/openai/v1/chat/completions",
    "responses": "/openai/v1/responses",
    "messages": "/anthropic/v1/messages",
}
APIS = pytest.mark.parametrize("api", PATHS)


class Proxy:
    """The app with a budget that keeps what it is asked. Each token of the model `m` costs a micro-dollar."""

    account = "test"

    def __init__(self, server, limits):
        self.server, self.limits, self.held, self.spent = server, limits, [], []
        prices = {"m": Prices(input=10**6, output=10**6)}
        self.upstreams = {
            name: Upstream(name, server.url, ApiKey.fixed(REAL), prices) for name in ("openai", "anthropic")
        }
        self.http = httpx2.AsyncClient(
            transport=httpx2.ASGITransport(keyed_app(self.forward, KEY)), base_url="http://here"
        )

    async def forward(self, request, reply):
        await ProxyExchange(self.upstreams[request.vendor], request, self, reply).run()

    async def hold(self, amounts, *, waits=True):
        self.held.append(amounts)
        if any(amounts[unit] > limit for unit, limit in self.limits.items()):
            raise BudgetExceeded("it is spent")
        return "hold"

    def settle(self, hold, spent):
        self.spent.append(spent)

    async def post(self, api="chat", **fields):
        return await self.http.post(
            PATHS.get(api, api), json={"model": "m", **fields}, headers={"x-api-key": KEY}
        )


@asynccontextmanager
async def proxied(*script, usd_micro=10**6):
    with scripted(*script) as server:
        proxy = Proxy(server, {"usd_micro": usd_micro} if usd_micro else {})
        yield proxy
        for one in proxy.upstreams.values():
            await one.close()


async def ask(api, http, url="", key=KEY, stream=False):
    """The bytes of the answer, as the vendor's client has read them."""
    more = {
        "model": "m",
        "stream": stream,
        "extra_body": {"new": {"field": 1.50}},
        "extra_headers": {"anthropic-beta": "a,b"},
    }
    if api == "messages":
        client = anthropic.AsyncAnthropic(
            api_key=key, base_url=url.removesuffix("/v1") or "http://here/anthropic", http_client=http
        )
        raw = await client.messages.with_raw_response.create(messages=HELLO, max_tokens=50, **more)
    else:
        client = openai.AsyncOpenAI(api_key=key, base_url=url or "http://here/openai/v1", http_client=http)
        if api == "responses":
            raw = await client.responses.with_raw_response.create(input=HELLO, max_output_tokens=50, **more)
        else:
            more |= {"stream_options": {"include_usage": True}} if stream else {}
            raw = await client.chat.completions.with_raw_response.create(
                messages=HELLO, max_tokens=50, **more
            )
    return await raw.http_response.aread()


def answer_of(api, stream):
    if api == "chat":
        return Say("the wide sea")
    fake = FAKES[api]()
    document = fake.document(Say("the wide sea")) | {"unknown": [1]}
    return Raw(sse(list(fake.events(document))), "text/event-stream") if stream else Reply(document)


@APIS
@pytest.mark.parametrize("stream", [False, True])
async def test_the_vendors_clients_send_and_get_the_same_bytes_as_without_the_proxy(api, stream):
    async with proxied(answer_of(api, stream)) as proxy, httpx2.AsyncClient() as direct:
        server = proxy.server
        assert await ask(api, direct, server.url, REAL, stream) == await ask(api, proxy.http, stream=stream)
    assert (server.bodies[0], server.paths[0]) == (server.bodies[1], server.paths[1])
    for name in server.headers[0].keys() - {"accept-encoding", "connection"}:
        assert server.headers[0][name] == server.headers[1][name]
    tokens = USAGE["total_tokens"] if api == "chat" else TOKENS
    assert proxy.spent == [{"usd_micro": tokens, "tokens": tokens, "model_calls": 1}]


@APIS
async def test_a_refusal_is_raised_by_the_client_and_not_retried(api):
    async with proxied(Say("no"), usd_micro=1) as proxy:
        with pytest.raises((openai.AuthenticationError, anthropic.AuthenticationError)):
            await ask(api, proxy.http, key="other")
        with pytest.raises((openai.APIStatusError, anthropic.APIStatusError), match="it is spent") as raised:
            await ask(api, proxy.http)
    assert (raised.value.status_code, len(proxy.held), proxy.server.requests) == (402, 1, [])


async def test_an_error_of_the_vendor_passes_without_its_key_and_costs_nothing():
    async with proxied(
        Reply({"odd": f"not {REAL}"}, 429, {"retry-after": "7", "set-cookie": "a=b"})
    ) as proxy:
        answer = await proxy.post()
    assert (answer.status_code, answer.content) == (429, b'{"odd": "not [secret]"}')
    assert (answer.headers["retry-after"], answer.headers.get("set-cookie")) == ("7", None)
    assert not any(proxy.spent[0].values())


async def test_a_redirect_is_neither_followed_nor_passed_on():
    async with proxied(Status(307, {"location": "/elsewhere"})) as proxy:
        assert (await proxy.post()).status_code == 502
    assert len(proxy.server.requests) == 1


@pytest.mark.parametrize("entry", [Half("the wide"), Drop(), Say("sea", usage=None), Raw(b"<html>")])
async def test_an_answer_without_its_usage_costs_the_whole_reservation(entry):
    """X2."""
    async with proxied(entry) as proxy:
        await proxy.post(stream=True, max_tokens=1_000, n=3)
    assert proxy.spent == proxy.held
    assert proxy.held[0]["usd_micro"] > 3_000
    assert len(proxy.server.requests) == 1


async def test_the_usage_that_the_proxy_asks_for_does_not_reach_the_client():
    async with proxied(
        Say("the sea"), Status(422, message="stream_options"), Say("the sea", usage=None)
    ) as proxy:
        with_usage, without = await proxy.post(stream=True), await proxy.post(stream=True)
    assert with_usage.content == without.content
    assert ["stream_options" in one for one in proxy.server.requests] == [True, True, False]
    assert proxy.spent[0]["tokens"] == USAGE["total_tokens"]


OPUS = {"model": "claude-opus-5-5", "max_tokens": 128_000}


@pytest.mark.parametrize(
    ("api", "fields", "usd", "changed"),
    [
        ("chat", {"model": "gpt-4o"}, 2, {}),
        ("chat", {"model": "gpt-4o"}, 0.2, {"max_completion_tokens": 4_096}),
        ("chat", {"model": "m"}, 1, {"max_tokens": 4_096}),
        ("chat", {"model": "other"}, 0, {}),
        ("chat", {"model": "m", "max_tokens": 10**6, "max_completion_tokens": 9}, 1, {"max_tokens": 250_000}),
        ("responses", {"model": "gpt-5"}, 2, {"max_output_tokens": 32_000}),
        ("messages", OPUS, 0, {}),
        ("messages", OPUS, 20, {}),
        ("messages", OPUS, 2, {"max_tokens": 16_384}),
        ("messages", OPUS, 0.1, {"max_tokens": 4_096}),
        ("messages", OPUS | {"max_tokens": 90_000}, 2, {}),
        ("messages", OPUS | {"max_tokens": 90_000}, 1, {"max_tokens": 16_384}),
        ("messages", OPUS | {"thinking": {"budget_tokens": 30_000}}, 2, {"max_tokens": 34_096}),
    ],
)
async def test_a_limit_is_set_or_lowered_only_as_the_budget_needs_it(api, fields, usd, changed):
    async with proxied(Drop(), usd_micro=int(usd * 10**6)) as proxy:
        await proxy.post(api, **fields)
    assert proxy.server.requests == [fields | changed]


async def test_an_abandoned_call_costs_the_longest_answer_and_not_the_window():
    async with proxied(Drop(), usd_micro=2 * 10**6) as proxy:
        await proxy.post(model="gpt-4.1-mini")
    assert 32_768 < proxy.spent[0]["tokens"] < 34_000


SOME = st.none() | st.integers(1, 200_000)


@given(st.sampled_from(["gpt-4o", "gpt-5", "m"]), SOME, SOME, SOME, st.integers(0, 10**6))
def test_each_limit_that_is_reserved_binds_the_vendor(model, own, thinking, configured, tokens):
    fields = {"model": model, "max_tokens": own, "thinking": {"budget_tokens": thinking}}
    request = ProxyRequest.read("openai", "POST", "/chat/completions", "", [], json.dumps(fields).encode())
    config = ModelConfig(model=model, base_url="http://here")
    tried = list(output_limits(request, config, {"tokens": tokens}, configured))
    assert tried
    assert all(a[0] > b[0] for a, b in pairwise(tried))
    for limit, is_new in tried:
        sent = json.loads(request.with_fields(request.limited_to(limit, "max_tokens") if is_new else {}))
        assert (sent["max_tokens"] or traits_of(model).output_tokens_max) == limit
        assert not is_new or limit > (thinking or 0)


@pytest.mark.parametrize(
    "path", ["/anthropic/messages", "/anthropic/v1/v1/messages", "/anthropic//v1/messages"]
)
async def test_a_client_may_add_the_version_to_the_base_url_or_not(path):
    async with proxied(answer_of("messages", False)) as proxy:
        assert (await proxy.post(path)).is_success
    assert proxy.server.paths == ["/v1/messages"]


@pytest.mark.parametrize(
    ("api", "fields", "said"),
    [
        ("chat", {"model": "other"}, "--price other="),
        ("chat", {"web_search_options": {}}, "web_search_options"),
        ("chat", {"service_tier": "priority"}, "other rates"),
        ("chat", {"max_tokens": -1}, "whole number"),
        ("chat", {"max_tokens": 1, "Max_Tokens": 9}, "by case"),
        ("chat", {"N": 100}, "by case"),
        ("chat", {"messages": [{"content": [{"type": "file"}]}]}, "send its text"),
        ("responses", {"tools": [{"type": "web_search"}]}, "runs at the vendor"),
        ("responses", {"input": [{"type": "additional_tools", "tools": [{"type": "mcp"}]}]}, "`mcp`"),
        ("responses", {"input": [{"id": "msg_1"}]}, "unknown size"),
        ("responses", {"background": True}, "no kill order"),
        ("messages", {"tools": [{"type": "of_next_year"}]}, "of_next_year"),
        ("messages", {"context_management": {"edits": [{"type": "compact_20260112"}]}}, "compaction"),
        ("messages", {"messages": [{"content": [{"content": [{"type": "document"}]}]}]}, "document"),
        ("/openai/v1/batches", {}, "/chat/completions"),
        ("/v1/messages", {}, "/anthropic"),
    ],
)
async def test_a_request_without_a_bound_is_refused_with_its_cause(api, fields, said):
    async with proxied(Say("no")) as proxy:
        answer = await proxy.post(api, **fields)
    assert answer.status_code in (400, 404)
    assert said in answer.json()["error"]["message"]
    assert not proxy.server.requests


@pytest.mark.parametrize("stream", [False, True])
async def test_a_response_can_be_continued_by_the_account_that_has_received_it(stream):
    async with proxied(answer_of("responses", stream)) as proxy:
        first = await proxy.post("responses", stream=stream)
        id = re.search(r'"(resp_\w+)"', first.text)[1]
        assert (await proxy.post("responses", previous_response_id=id)).is_success
        assert proxy.held[1]["tokens"] > proxy.held[0]["tokens"] + TOKENS
        proxy.account = "another"
        assert (await proxy.post("responses", previous_response_id=id)).status_code == 400


@pytest.mark.parametrize("usd_micro", [0, 2 * 10**6])
async def test_a_configured_limit_is_added_even_if_the_window_fits(usd_micro):
    async with proxied(Say("sea"), usd_micro=usd_micro) as proxy:
        proxy.upstreams["openai"].output_tokens_max = 300
        await proxy.post(model="gpt-4o")
    assert proxy.server.requests == [{"model": "gpt-4o", "max_completion_tokens": 300}]
    assert proxy.held[0]["tokens"] < 1_000


async def test_a_compressed_request_is_refused():
    async with proxied(Say("no")) as proxy:
        headers = {"x-api-key": KEY, "content-encoding": "gzip"}
        answer = await proxy.http.post(
            PATHS["chat"], content=gzip.compress(b'{"model":"m"}'), headers=headers
        )
    assert (answer.status_code, proxy.server.requests) == (415, [])


async def test_embeddings_are_charged_and_counting_tokens_is_free():
    async with proxied(Reply({"data": [], "usage": {"prompt_tokens": 3}})) as proxy:
        await proxy.post("/openai/v1/embeddings", input=["a", "b"])
        await proxy.post("/anthropic/v1/messages/count_tokens?beta=true")
    assert [one["usd_micro"] for one in proxy.spent] == [3]
    assert [one.get("x-api-key") for one in proxy.server.headers] == [None, REAL]
    assert proxy.server.paths[1] == "/v1/messages/count_tokens?beta=true"


@pytest.mark.parametrize("end", [b"\n\n", b"\r\n\r\n"])
def test_events_stay_whole_however_their_bytes_are_cut(end):
    word = b'data: {"choices":[{"delta":{"content":",\\"usage\\":null"}}]%s}' + end
    last = b'data: {"choices":[],"usage":%s}' % json.dumps(USAGE).encode() + end
    done, chance = b"data: [DONE]" + end, random.Random(1)
    whole = word % b',"usage":null' * 9 + last + done
    for _ in range(50):
        reader = AnswerReader("chat", is_stream=True, hides_usage=True)
        cuts = [0, *sorted(chance.sample(range(len(whole)), 40)), len(whole)]
        parts = [part for a, b in pairwise(cuts) if (part := reader.feed(whole[a:b]))]
        assert all(part.endswith(end) for part in parts)
        assert b"".join(parts) == word % b"" * 9 + done
        assert reader.usage(is_whole=False) == USAGE


@pytest.mark.parametrize(
    "body", [b"", b"[]", b"\xff", b"[" * 10**5, b'{"model":"a","mod\\u0065l":"b"}'], ids=range(5)
)
def test_a_body_that_the_vendor_might_read_differently_is_refused(body):
    with pytest.raises(InvalidPayload):
        ProxyRequest.read("openai", "POST", "/responses", "", [], body)


WORDS = st.sampled_from(
    [
        *(
            "type",
            "tools",
            "input",
            "content",
            "source",
            "image_url",
            "reasoning",
            "id",
            "n",
            "max_tokens",
            "usage",
        ),
        *(
            "context_management",
            "choices",
            "delta",
            "output",
            "error",
            "message_start",
            "response.completed",
            "response",
        ),
    ]
)
VALUES = st.recursive(
    st.none() | st.integers(-1, 9) | WORDS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner, max_size=4),
    max_leaves=12,
)


@given(st.dictionaries(WORDS, VALUES, max_size=5))
def test_any_document_is_read_or_refused(fields):
    body = json.dumps({"model": "m", **fields}).encode()
    request = ProxyRequest.read("openai", "POST", "/chat/completions", "", [], body)
    assert PromptBound(request, lambda id: None, 100).tokens > len(body)
    assert json.loads(request.with_fields({"n": 1})) == request.document | {"n": 1}
    with suppress(InvalidPayload):
        assert request.output_tokens_max(request.output_limit() or 1) > 0
    for api in (*PATHS, "embeddings"):
        for data in (body, b"data: %s\n\n" % body):
            reader = AnswerReader(api, is_stream=data != body)
            assert reader.feed(data) + reader.rest == data
            reader.usage(is_whole=True)


async def test_the_first_answer_of_ollama_brings_a_warning_of_its_cuts(caplog):
    choice = {"index": 0, "message": {"role": "assistant", "content": "Hi"}, "finish_reason": "stop"}
    answer = Reply({"system_fingerprint": "fp_ollama", "choices": [choice], "usage": USAGE})
    async with proxied(answer, answer) as proxy:
        for _ in range(2):
            await proxy.post(messages=HELLO)
    assert caplog.text.count("Ollama cuts a prompt that exceeds the window of m") == 1
