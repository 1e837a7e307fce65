"""The HTTP side of the model proxy, as the vendors' own clients see it."""

import asyncio
import json
import random
from itertools import pairwise

import anthropic
import httpx2
import openai
import pytest

from aip.errors import BudgetExceeded, Killed, PlatformUnavailable
from aip.gateway.proxy_app import keyed_app

KEY = "local-key"
EVENTS = {"status": 200, "headers": {"content-type": "text/event-stream; charset=utf-8"}}
WHOLE = {"status": 200, "headers": {"content-type": "application/json", "x-request-id": "r1"}}
HELLO = [{"role": "user", "content": "hello"}]


class Script:
    """A `forward` that yields these parts, and raises those that are errors."""

    def __init__(self, *parts):
        self.parts, self.asked = parts, []

    async def __call__(self, vendor, request):
        self.asked.append((vendor, request))
        for part in self.parts:
            if isinstance(part, Exception):
                raise part
            yield part

    def http(self):
        return httpx2.AsyncClient(
            transport=httpx2.ASGITransport(keyed_app(self, KEY)), base_url="http://here"
        )

    async def ask(self, api, key=KEY, **more):
        if api == "messages":
            client = anthropic.AsyncAnthropic(
                api_key=key, base_url="http://here/anthropic", http_client=self.http()
            )
            return await client.messages.create(model="m", messages=HELLO, max_tokens=5, **more)
        client = openai.AsyncOpenAI(api_key=key, base_url="http://here/openai/v1", http_client=self.http())
        if api == "responses":
            return await client.responses.create(model="m", input="hello", **more)
        return await client.chat.completions.create(model="m", messages=HELLO, **more)


APIS = pytest.mark.parametrize("api", ["chat", "responses", "messages"])
STATUS_ERRORS = (openai.APIStatusError, anthropic.APIStatusError)


async def test_a_request_and_its_answer_pass_unchanged_and_without_the_key():
    script = Script({**WHOLE, "status": 418}, b'{"new":', b" 1}")
    headers = [("x-api-key", KEY), ("cookie", "a=b"), ("anthropic-beta", "a"), ("anthropic-beta", "b")]
    answer = await script.http().post(
        "/anthropic/v1/messages?beta=true", content=b'{ "x":1}', headers=headers
    )
    assert (answer.status_code, answer.content, answer.headers["x-request-id"]) == (418, b'{"new": 1}', "r1")
    [(vendor, request)] = script.asked
    assert (vendor, request["path"], request["body"]) == ("anthropic", "/messages?beta=true", b'{ "x":1}')
    assert request["headers"]["anthropic-beta"] == "a,b"
    assert not {"x-api-key", "cookie"} & request["headers"].keys()


@APIS
async def test_a_wrong_key_reaches_no_model(api):
    script = Script(WHOLE, b"{}")
    with pytest.raises((openai.AuthenticationError, anthropic.AuthenticationError)):
        await script.ask(api, key="other")
    assert not script.asked


@APIS
@pytest.mark.parametrize(
    ("error", "status"), [(BudgetExceeded("it is spent"), 402), (Killed("it is stopped"), 403)]
)
async def test_a_refusal_is_raised_by_the_client_and_not_retried(api, error, status):
    script = Script(error)
    with pytest.raises(STATUS_ERRORS, match=error.message) as raised:
        await script.ask(api)
    assert (raised.value.status_code, len(script.asked)) == (status, 1)


async def test_an_answer_that_is_cut_off_becomes_an_error_that_may_be_retried():
    script = Script(WHOLE, b'{"half', PlatformUnavailable("it is gone"))
    answer = await script.http().post("/openai/v1/responses", headers={"authorization": f"Bearer {KEY}"})
    assert (answer.status_code, answer.headers["x-should-retry"]) == (503, "true")
    assert answer.json()["error"]["code"] == "platform.unavailable"


@APIS
async def test_a_kill_in_the_middle_of_an_event_is_raised_by_the_client(api):
    script = Script(EVENTS, b': ping\n\ndata: {"ha', Killed("it is stopped"))
    with pytest.raises((openai.APIError, anthropic.APIError), match="it is stopped"):
        async for _ in await script.ask(api, stream=True):
            pass


@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
async def test_events_keep_their_bytes_however_they_are_cut(end):
    chance = random.Random(1)
    whole = b"".join(b"data: %d" % number + end * 2 for number in range(30)) + b"data: rest"
    for _ in range(20):
        cuts = [0, *sorted(chance.sample(range(len(whole)), 40)), len(whole)]
        script = Script(EVENTS, *(whole[a:b] for a, b in pairwise(cuts)))
        answer = await script.http().post("/openai/v1/responses", headers={"x-api-key": KEY})
        assert answer.content == whole


async def test_another_path_names_the_base_urls():
    answer = await Script().http().post("/v1/messages", headers={"x-api-key": KEY})
    assert answer.status_code == 404
    assert "/anthropic" in json.loads(answer.content)["error"]["message"]


async def test_a_client_that_hangs_up_cancels_the_call():
    received = [{"type": "http.disconnect"}, {"type": "http.request", "body": b"{}"}]
    ended = []

    async def forward(vendor, request):
        try:
            yield EVENTS
            await asyncio.Event().wait()
        finally:
            ended.append(vendor)

    async def receive():
        return received.pop()

    async def send(message):
        pass

    scope = {"type": "http", "method": "POST", "path": "/openai/v1/responses", "query_string": b""}
    await keyed_app(forward, KEY)({**scope, "headers": [(b"x-api-key", KEY.encode())]}, receive, send)
    assert ended == ["openai"]
