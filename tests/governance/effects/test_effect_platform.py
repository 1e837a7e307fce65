"""Calls to agents behind another gateway, of which a server on loopback has the answers."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import AsyncMock

import pytest
from test_effect_web import KEY, Server, serving

from aip.errors import InvalidPayload
from aip.governance.effects.connector import EffectFailed, NotAllowed
from aip.governance.effects.platform import CallRefused, PlatformConfig, PlatformConnector
from aip.governance.effects.store_and_forward import NotTaken
from aip.governance.effects.vault import Vault

SOLD = {"target": "stock/berlin", "capability": "sold", "arguments": {"tea": 2}}


def connector(port: int = 1, **config: Any) -> PlatformConnector:
    fields = {"url": f"http://127.0.0.1:{port}", "key": "secret:HQ", "allow": ["stock.sold"], **config}
    return PlatformConnector(PlatformConfig(**fields), Vault(lambda _: "aip_a-key-of-theirs", lambda: 0.0))


def answer(status: int, body: Any) -> bytes:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(data), data)


async def called(server: Server, **config: Any) -> Any:
    async with serving(server):
        one = connector(server.port, **config)
        prepared = await one.prepare(one.check(SOLD), KEY, 0.0)
        try:
            prepared.commit()
            return await prepared.result()
        finally:
            await prepared.discard()


async def test_a_call_has_the_effects_key_and_the_answer_is_the_result() -> None:
    server = Server(answer(200, {"left": 3}))
    assert await called(server) == {"answer": {"left": 3}}
    head, _, body = server.requests[0].partition(b"\r\n\r\n")
    assert head.startswith(b"POST /v1/agents/stock/berlin/sold?timeout_s=30 HTTP/1.1\r\n")
    assert f"Idempotency-Key: {KEY}".encode() in head
    assert b"Authorization: Bearer aip_a-key-of-theirs" in head
    assert json.loads(body) == {"tea": 2}


@pytest.mark.parametrize(
    ("status", "body", "raised", "code"),
    [
        (503, {"code": "platform.unavailable", "detail": "not yet", "retryable": True}, NotTaken, "platform.unavailable"),
        (502, b"<html>a proxy</html>", NotTaken, ""),
        (502, {"code": "shop.sold_out", "detail": "no tea", "retryable": False}, CallRefused, "shop.sold_out"),
        (404, {"code": "user.not_found", "detail": "no stock"}, CallRefused, "user.not_found"),
        (302, b"", CallRefused, ""),
    ],
)  # fmt: skip
async def test_an_error_of_the_other_platform_says_whether_a_retry_helps(
    status: int, body: Any, raised: type[EffectFailed], code: str
) -> None:
    with pytest.raises(raised) as failed:
        await called(Server(answer(status, body)))
    assert type(failed.value) is raised
    assert failed.value.details["code"] == code


async def test_an_answer_that_is_too_long_ends_the_call_all_the_same() -> None:
    assert await called(Server(answer(200, "x" * 100)), response_bytes_max=50) == {
        "answer": None,
        "complete": False,
    }


@pytest.mark.parametrize(
    ("request_", "refused"),
    [
        ({**SOLD, "capability": "erase"}, NotAllowed),
        ({**SOLD, "target": "books/berlin"}, NotAllowed),
        ({**SOLD, "target": "stock"}, InvalidPayload),
        ({**SOLD, "target": "stock/../x"}, InvalidPayload),
        ({**SOLD, "capability": "a/b"}, InvalidPayload),
        ({"capability": "sold"}, InvalidPayload),
        ({**SOLD, "arguments": {"x": "y" * 2_000}}, NotAllowed),
    ],
)
def test_only_allowed_capabilities_are_called(request_: Any, refused: type[Exception]) -> None:
    with pytest.raises(refused):
        connector(request_bytes_max=1_000).check(request_)


@pytest.mark.parametrize(
    ("key", "sent"), [("Zoë K?", "Zo%C3%AB%20K%3F"), ("ada@example.org", "ada@example.org")]
)
async def test_a_key_stays_one_segment_of_the_url(
    key: str, sent: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = connector()
    monkeypatch.setattr(one, "_client", client := AsyncMock())
    await one.prepare(one.check({**SOLD, "target": f"stock/{key}"}), "k", 0.0)
    assert client.open.call_args.args[0].path == f"/v1/agents/stock/{sent}/sold"


def test_a_type_may_be_allowed_with_all_its_capabilities() -> None:
    one = connector(allow=["desk.helper.*"], url="https://hq.example.com/aip/")
    wish = one.check({"target": "desk.helper/ada", "capability": "ask"})
    assert one.describe(wish) == "call desk.helper/ada.ask at https://hq.example.com/aip/"
