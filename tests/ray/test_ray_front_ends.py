"""OpenAI's SDK and a client of AG-UI at the gateway's app, on the real platform. `scripts/conformance` has more clients."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any

import httpx2
import openai
import pytest
import pytest_asyncio
from ray_kit import CommandLine

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import free_port
from aip.client import connect
from aip.gateway.app import application
from aip.gateway.mounts.front_ends import AG_UI, OPENAI
from aip.gateway.transport.listen import Endpoint
from aip.messaging.chat_context import STANDS
from aip.protocols.front_ends.completion_turns import REPEATED
from aip.storage.settings import Home

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "tests" / "conformance"))

from conformance import desk  # noqa: E402  # `scripts` is no package
from openai_client import NAMES, Scenarios, raised, read_in  # noqa: E402

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.asyncio(loop_scope="module")]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Home, dict[str, str]]]:
    """A platform of its own, since the shop adds people and grants."""
    home = Home(tmp_path_factory.mktemp("home"))
    try:
        with (
            connect(home, start=True, idle_stop_s=0) as platform,
            desk.opened(platform, lambda: None) as found,
        ):
            yield home, found
    finally:
        launcher.stop(home)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def scenarios(shop: tuple[Home, dict[str, str]]) -> AsyncIterator[Scenarios]:
    (home, found), place = shop, Endpoint("127.0.0.1", free_port())
    app = application(home, [place], mounts=[OPENAI, AG_UI])
    async with app.router.lifespan_context(app):
        yield Scenarios({**found, "gateway": place.url})


@pytest.mark.parametrize("name", NAMES)
async def test_the_sdk_of_openai_talks_with_an_agent(scenarios: Scenarios, name: str) -> None:
    await getattr(scenarios, name)()


@pytest.mark.parametrize("stream", [False, True])
async def test_a_regenerated_first_message_says_that_it_has_repeated_an_effect(
    scenarios: Scenarios, stream: bool
) -> None:
    async def say(*said: str) -> str:
        return await (scenarios.rest(await scenarios.stream(*said)) if stream else scenarios.say(*said))

    prompt, note = f"order Z{stream:d}", f"\n\n{REPEATED}order.]"
    answers = [await say(prompt) for _ in range(3)]
    assert [one.endswith(note) for one in answers] == [False, True, True]
    read = read_in(await say(prompt, answers[-1], "And now?"))
    assert (read.count(STANDS), REPEATED in str(read)) == (2, False)
    assert sorted(await scenarios.turn_counts(prompt)) == [1, 1, 2]


async def test_a_repeated_effect_of_another_agent_is_noticed(scenarios: Scenarios) -> None:
    answers = [await scenarios.say("delegate D") for _ in range(2)]
    assert [one.endswith(f"{REPEATED}order.]") for one in answers] == [False, True]
    assert read_in(await scenarios.say("delegate D", answers[-1], "And now?")).count(STANDS) == 1


@pytest.mark.parametrize(
    ("how", "name"),
    [("send", "order"), ("timer", "order"), ("tell", "idle"), ("spawn", "support"), ("nothing", "")],
)
async def test_work_that_a_turn_only_starts_counts_as_an_effect(
    scenarios: Scenarios, how: str, name: str
) -> None:
    answers = [await scenarios.say(f"start {how}") for _ in range(2)]
    note = name and f"\n\n{REPEATED}{name} in the background.]"
    assert [one.partition(": ")[2] for one in answers] == ["begun", f"begun{note}"]


async def test_a_repeated_effect_is_noticed_when_the_turns_fail(scenarios: Scenarios) -> None:
    errors = [await raised(openai.APIError, scenarios.say("break F")) for _ in range(2)]
    assert [f"{REPEATED}order.]" in one.message for one in errors] == [False, True]


async def test_each_user_of_an_application_is_a_person(
    shop: tuple[Home, dict[str, str]], scenarios: Scenarios
) -> None:
    words = (
        "project",
        "key",
        "default",
        "--role",
        "user",
        "--for",
        "user:shop",
        "--names-users",
        "-o",
        "json",
    )
    headers = {
        "Authorization": f"Bearer {json.loads(await asyncio.to_thread(CommandLine(shop[0]), *words))['key']}"
    }
    async with httpx2.AsyncClient(base_url=scenarios.desk["gateway"], timeout=120, headers=headers) as http:

        async def titles(user: str) -> list[str]:
            return [
                one["title"]
                for one in (await http.get("/v1/chat/conversations", headers={"AIP-User": user})).json()
            ]

        for user, status in (("uma", 200), (7, 200), ("a b", 400)):
            asked = {
                "model": "shop.support",
                "messages": [{"role": "user", "content": f"I am {user}"}],
                "user": user,
            }
            assert (await http.post("/openai/v1/chat/completions", json=asked)).status_code == status
        assert (await titles("uma"), await titles("7")) == (["I am uma"], ["I am 7"])
        for person, status in (("7", 403), ("uma", 200)):
            erased = await http.delete(
                f"/v1/conversations/user:app/shop/{person}", headers={"AIP-User": "uma"}
            )
            assert erased.status_code == status
        assert (await titles("uma"), await titles("7")) == ([], ["I am 7"])


async def run(
    scenarios: Scenarios, text: str, *resume: Any, then: Sequence[Any] = (), id: str = "r-1"
) -> Any:
    """The events of a run on the thread of this text, or the status that refuses it."""
    messages = [{"id": "u-1", "role": "user", "content": text}, *then]
    given = {"threadId": text, "runId": id, "messages": messages, "resume": resume}
    async with httpx2.AsyncClient(
        timeout=120, headers={"Authorization": f"Bearer {scenarios.desk['ada']}"}
    ) as http:
        answer = await http.post(f"{scenarios.desk['gateway']}/ag-ui/shop.support", json=given)
    if answer.is_error:
        return answer.status_code
    return [json.loads(line[5:]) for line in answer.text.splitlines() if line.startswith("data:")]


def approval_of(events: Any) -> dict[str, Any]:
    (asked,) = events[-1]["outcome"]["interrupts"]
    return {"interruptId": asked["id"], "status": "resolved", "payload": {"approved": True}}


async def test_a_repeated_resume_of_ag_ui_has_one_effect(scenarios: Scenarios) -> None:
    entry = approval_of(await run(scenarios, "renew club"))
    ends = [(await run(scenarios, "renew club", entry))[-1] for _ in range(2)]
    assert ends[0] == ends[1]
    assert ends[0]["result"].endswith("renew of club is done")
    assert await scenarios.effects("renew club") == 1


async def test_a_resume_of_ag_ui_approves_only_for_an_approver(scenarios: Scenarios) -> None:
    entry = approval_of(await run(scenarios, "refund rug"))
    assert await run(scenarios, "refund rug", entry) == 403
    cancelled = await run(
        scenarios, "refund rug", {"interruptId": entry["interruptId"], "status": "cancelled"}
    )
    assert cancelled[-1]["outcome"] == {"type": "cancelled"}
    assert await scenarios.effects("refund rug") == 0


def messages_in(events: Any) -> list[Any]:
    found: dict[str, Any] = {}
    for one in events:
        if id := one.get("messageId"):
            message = found.setdefault(id, {"id": id, "role": one.get("role"), "content": ""})
            message["content"] += one.get("delta") or one.get("content") or ""
    return list(found.values())


async def test_the_last_step_of_an_answer_is_regenerated_without_its_tool(scenarios: Scenarios) -> None:
    *steps, first = messages_in(await run(scenarios, "order fan"))
    assert messages_in(await run(scenarios, "order fan", then=steps))[-1] == first  # The same run again.
    (second,) = messages_in(await run(scenarios, "order fan", then=steps, id="r-2"))
    assert second["content"] != first["content"]
    assert "order of fan is done" in second["content"]
    assert await scenarios.effects("order fan") == 1

    await run(scenarios, "order fan", then=[*steps, second, {"id": "u-2", "role": "user", "content": "on"}])
    conversation, turn, _ = second["id"].split("/")
    shown = await scenarios.http("GET", f"/v1/chat/conversations/{conversation}", "ada")
    assert (shown["turn_count"], shown["turns"][0]["turn"]) == (2, turn)


async def test_a_run_from_within_an_answer_gets_no_later_answers(scenarios: Scenarios) -> None:
    said = messages_in(await run(scenarios, "order jug"))
    await run(scenarios, "order jug", then=[*said, {"id": "u-2", "role": "user", "content": "on"}])
    assert messages_in(await run(scenarios, "order jug", then=said[:1], id="r-2")) == said[1:]
