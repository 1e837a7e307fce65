"""Pictures from tools: shown to models that take pictures, described to others, and never read as text."""

import base64
import json
from typing import Any

import pytest
from hypothesis import given, strategies as st
from model_kit import model
from scripted_server import Reply, Say, Status, scripted
from vendors import error, mistral_refuses

import aip
from aip.adapters import openai_agents
from aip.errors import InvalidPayload
from aip.models import LLMAgent, meter
from aip.models.chat import Request
from aip.models.config import ModelConfig
from aip.models.input.model_tools import PICTURE_CHARS_MAX, PICTURES_MAX, Pictures, result_text
from aip.runtime.turns.agent_type import AgentType
from aip.testing import configured, platform

PNG = b"\x89PNG\r\n\x1a\n" + bytes(60_000)
DATA = base64.b64encode(PNG).decode()
CAPTION = "the login page, with an error in red"
# As a tool server's answer reaches other agents (aip/protocols/mcp/untrusted.py).
PARTS = [{"type": "image", "mime": "image/png", "data": DATA}, {"type": "text", "text": CAPTION}]


class Camera(aip.Agent):
    @aip.capability
    async def shoot(self) -> list[dict[str, str]]:
        return PARTS


def looker(**config: Any) -> AgentType:
    return configured(LLMAgent, "looker", {"model": "writer", "tools": ["camera.shoot"], **config})


def pictures_in(request: dict[str, Any]) -> list[str]:
    """The roles of the messages that show a picture."""
    return [
        message["role"]
        for message in request["messages"]
        if isinstance(message["content"], list)
        for part in message["content"]
        if part["type"] == "image_url" and part["image_url"]["url"] == f"data:image/png;base64,{DATA}"
    ]


def texts_in(request: dict[str, Any]) -> str:
    return json.dumps(
        [
            [part for part in message["content"] if part["type"] == "text"]
            if isinstance(message["content"], list)
            else message["content"]
            for message in request["messages"]
        ]
    )


SHOOT = Say(calls=(("shoot", {}),))


async def test_a_picture_follows_the_result_of_its_tool() -> None:
    with scripted(SHOOT, Say("an error")) as server:
        async with platform(looker(), Camera, model(server)) as p:
            assert await p.call("looker/a", "ask", prompt="What is on the screen?") == "an error"
    assert pictures_in(server.requests[1]) == ["user"]
    assert CAPTION in texts_in(server.requests[1])
    assert "image/png, 60 kB" in texts_in(server.requests[1])
    assert DATA[:100] not in texts_in(server.requests[1])


async def test_model_without_vision_gets_the_caption() -> None:
    def blind(request: dict[str, Any]) -> Say | Reply:
        # Ollama, server/images.go: errCapabilities.
        return error(400, '"small-1" does not support vision') if pictures_in(request) else Say("an error")

    with scripted(SHOOT, blind) as server:
        async with platform(looker(), Camera, model(server), budget={"tokens": 10**6}) as p:
            parts = [part async for part in p.stream("looker/a", "ask_stream", prompt="x")]
            assert parts[-1]["answer"] == "an error"
            assert p.spent["tokens"] == 34, "what is refused costs nothing"
    assert [pictures_in(request) for request in server.requests[1:]] == [["user"], ["tool"], []]
    assert CAPTION in texts_in(server.requests[-1])


async def test_mistral_gets_the_picture_inside_the_tool_result() -> None:
    with scripted(
        SHOOT, lambda request: mistral_refuses({**request, "messages": _said(request)}) or Say("red")
    ) as server:
        async with platform(looker(), Camera, model(server)) as p:
            assert await p.call("looker/a", "ask", prompt="x") == "red"
    assert pictures_in(server.requests[-1]) == ["tool"]


def _said(request: dict[str, Any]) -> list[dict[str, Any]]:
    return [{**message, "tool_calls": None} for message in request["messages"]]


async def test_a_budget_without_room_for_a_picture_has_room_for_its_caption() -> None:
    with scripted(SHOOT, Say("an error")) as server:
        async with platform(
            looker(budget={"tokens": 10_000}), Camera, model(server), budget={"tokens": 20_000}
        ) as p:
            assert await p.call("looker/a", "ask", prompt="x") == "an error"
    assert pictures_in(server.requests[1]) == []


async def test_agent_of_another_framework_gets_the_picture() -> None:
    import agents

    kind = openai_agents.agent_of(agents.Agent(name="looker"), tools=["camera.shoot"])
    with scripted(SHOOT, Say("an error")) as server:
        async with platform(kind, Camera, model(server)) as p:
            assert await p.call("looker/a", "ask", prompt="x") == "an error"
    assert pictures_in(server.requests[1]) == ["user"]


async def test_an_endpoint_that_is_down_is_not_asked_without_the_picture() -> None:
    with scripted(SHOOT, Status(500)) as server:
        async with platform(looker(), Camera, model(server, retries=0)) as p:
            with pytest.raises(aip.AIPError):
                await p.call("looker/a", "ask", prompt="x")
    assert len(server.requests) == 2


@pytest.mark.parametrize(
    "result",
    [
        PNG,
        {"shot": PNG},
        f"data:image/png;base64,{DATA}",
        {"type": "image", "mimeType": "image/png", "data": DATA},
        {"shots": [PARTS[0]]},
        [{"type": "image_url", "image_url": {"url": f"data:image/png;base64,{DATA}"}}],
    ],
)
def test_picture_is_found_anywhere_in_a_tool_result(result: Any) -> None:
    pictures = Pictures()
    text = pictures.result_text(result)
    assert len(text) < 200
    (_, shown) = pictures.shown([{"role": "tool", "content": text}])
    assert shown["content"][1]["image_url"]["url"] == f"data:image/png;base64,{DATA}"


def test_sound_and_files_are_named_with_their_link() -> None:
    wav = {"type": "audio", "mime": "audio/wav", "data": DATA}
    pdf = {"type": "blob", "uri": "file:///report.pdf", "mime": "application/pdf", "data": DATA}
    assert result_text([wav, pdf]) == "[audio/wav, 60 kB]\n[application/pdf, 60 kB, file:///report.pdf]"


def test_the_newest_pictures_are_shown_and_no_more_than_a_message_holds() -> None:
    pictures = Pictures()
    texts = [pictures.result_text(b"GIF8" + bytes([n]) * 900_000) for n in range(PICTURES_MAX + 1)]
    *_, last = pictures.shown([{"role": "tool", "content": text} for text in texts])
    urls = [part["image_url"]["url"] for part in last["content"] if part["type"] == "image_url"]
    assert 1 < len(urls) < PICTURES_MAX
    assert sum(map(len, urls)) <= PICTURE_CHARS_MAX
    assert texts[-1].split()[1].rstrip(":") in last["content"][-2]["text"]


@given(
    st.recursive(
        st.none() | st.integers() | st.text(), lambda one: st.lists(one) | st.dictionaries(st.text(), one)
    )
)
def test_result_without_pictures_is_unchanged(result: Any) -> None:
    text = (
        result if isinstance(result, str) else json.dumps(result, ensure_ascii=False, separators=(",", ":"))
    )
    assert (
        json.loads(result_text(result)) == json.loads(text)
        if not isinstance(result, str)
        else result_text(result) == text
    )


def test_picture_has_a_token_bound_and_audio_is_refused() -> None:
    config = ModelConfig(base_url="http://localhost/v1", model="m")

    def tokens(part: dict[str, Any]) -> int:
        return meter.bound(Request(({"role": "user", "content": [part]},)), config).input_tokens

    picture = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{DATA}"}}
    assert meter.PICTURE_TOKENS < tokens(picture) < meter.PICTURE_TOKENS + 1_000
    with pytest.raises(InvalidPayload, match="not text"):
        tokens({"type": "input_audio", "input_audio": {"data": DATA}})
