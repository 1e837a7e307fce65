"""Agents ask the person and the model of an MCP client, over real stdio, in both eras of the protocol."""

from __future__ import annotations

from typing import Any

import mcp_types as types
import pytest
from mcp.shared.exceptions import MCPError
from test_agent_server import ERAS, connected

from aip.protocols.mcp.questions import Answers
from aip.runtime.guard.question import Question

pytestmark = pytest.mark.usefixtures("fork_server")

Said = list[tuple[str, dict[str, Any]]]


@pytest.fixture(scope="module", params=ERAS)
def era(request: pytest.FixtureRequest) -> Any:
    return request.param


def person(said: Said, *responses: types.ElicitResult) -> dict[str, Any]:
    """A client whose user gives these responses, one after the other."""
    left = list(responses)

    async def elicit(context: Any, params: types.ElicitRequestParams) -> types.ElicitResult:
        assert isinstance(params, types.ElicitRequestFormParams)
        said.append((params.message, params.requested_schema))
        return left.pop(0)

    return {"elicitation_callback": elicit}


def accept(**content: Any) -> types.ElicitResult:
    return types.ElicitResult(action="accept", content=content)


def text_of(result: Any) -> str:
    return str(result.content[0].text)


async def test_a_tool_asks_the_person_one_question_after_the_other(era: Any) -> None:
    said: Said = []
    async with connected(
        era, **person(said, accept(answer="cake"), accept(table="x"), accept(table=12))
    ) as client:
        assert text_of(await client.call_tool("serve")) == "cake for table 12"
    assert [message.partition(" (")[0] for message, _ in said] == [
        "What would you like?",
        "Where do you sit?",
        "Where do you sit?",
    ]
    assert said[0][1]["properties"] == {"answer": {"type": "string", "enum": ["soup", "cake"]}}
    assert said[1][1]["properties"] == {"table": {"type": "integer"}}


async def test_resources_and_prompts_ask_as_well(era: Any) -> None:
    async with connected(era, **person([], accept(answer="Ada"), accept(answer="soup"))) as client:
        (menu,) = (await client.read_resource("menu://today")).contents
        assert isinstance(menu, types.TextResourceContents)
        assert menu.text == "menu for Ada"
        (message,) = (await client.get_prompt("complain")).messages
        assert message.content.type == "text"
        assert message.content.text == "Complain about soup"


async def test_a_declined_question_is_the_tool_s_error(era: Any) -> None:
    async with connected(era, **person([], types.ElicitResult(action="decline"))) as client:
        result = await client.call_tool("serve")
        assert result.is_error
        assert "What would you like?" in text_of(result)


async def test_client_without_elicitation_gets_a_missing_capability_error() -> None:
    async with connected("legacy") as client:
        assert "What would you like?" in text_of(await client.call_tool("serve"))
    async with connected("2026-07-28") as client:
        with pytest.raises(MCPError) as refused:
            await client.call_tool("serve")
        assert refused.value.code == types.MISSING_REQUIRED_CLIENT_CAPABILITY
        assert refused.value.data == {"requiredCapabilities": {"elicitation": {}}}


async def test_an_agent_uses_the_client_s_model_and_learns_its_folders(era: Any) -> None:
    prompts: list[types.CreateMessageRequestParams] = []

    async def sample(context: Any, params: types.CreateMessageRequestParams) -> types.CreateMessageResult:
        prompts.append(params)
        return types.CreateMessageResult(
            role="assistant", content=types.TextContent(text="An old silent pond"), model="m"
        )

    async def roots(context: Any) -> types.ListRootsResult:
        return types.ListRootsResult(roots=[types.Root(uri="file:///srv/notes")])

    async with connected(era, sampling_callback=sample, list_roots_callback=roots) as client:
        result = await client.call_tool("entertain")
        assert "An old silent pond" in text_of(result)
        assert "file:///srv/notes" in text_of(result)
    assert (prompts[0].system_prompt, prompts[0].max_tokens) == ("You rhyme", 50)
    async with connected(era, list_roots_callback=roots) as client:
        assert "no poem" in text_of(await client.call_tool("entertain"))


async def test_a_changed_state_is_refused() -> None:
    async with connected("2026-07-28", **person([])) as client:
        asked = await client.session.call_tool("serve", allow_input_required=True)
        assert isinstance(asked, types.InputRequiredResult)
        with pytest.raises(MCPError) as refused:
            await client.session.call_tool(
                "serve",
                input_responses={"dish": accept(answer="soup")},
                request_state=f"{asked.request_state}x",
            )
        assert refused.value.code == types.INVALID_PARAMS


def test_questions_that_share_a_name_are_kept_apart() -> None:
    asked = {
        "same": Question(id="1", name="same", schema={"type": "string"}),
        "2": Question(id="2", name="same", schema={"type": "object"}),
    }
    state = Answers("k", {"0": "before"}).state(asked)
    params = types.CallToolRequestParams(
        name="serve",
        request_state=state,
        input_responses={"same": accept(answer="a"), "2": accept(), "x": accept(y=1)},
    )
    found = Answers.of(params)
    assert (found.key, found.given) == ("k", {"0": "before", "1": "a", "2": {}, "x": {"y": 1}})
