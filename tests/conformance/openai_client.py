"""OpenAI's SDK for Python as a client of a gateway (`scenarios.py`).

    python openai_client.py '{"gateway": URL, "shop": URL, "ada": KEY, "bob": KEY, "admin": KEY}'

scripts/src/conformance/desk.py says what the agents answer.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
from collections.abc import Awaitable, Mapping
from typing import Any, TypeVar

import httpx2
import openai
from scenarios import run

E = TypeVar("E", bound=Exception)

AGENT = "shop.support"
WAIT_S = 60.0
WORDS = [f"w{number}" for number in range(1, 41)]


def chat(*texts: str) -> list[Any]:
    """The messages of user and assistant by turns."""
    return [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(texts)]


def read_in(answer: str) -> list[str]:
    """The messages that the model has read for an answer."""
    found: list[str] = json.loads(re.split(r"Answer \d+: (?=\[)", answer, maxsplit=1)[1])
    return found


async def raised(kind: type[E], work: Awaitable[Any]) -> E:
    try:
        found = await work
    except kind as error:
        return error
    raise AssertionError(f"no {kind.__name__}, but {found!r}")


class Scenarios:
    def __init__(self, desk: Mapping[str, str]) -> None:
        self.desk = desk
        self.ada = self.client("ada")

    def client(self, person: str, **options: Any) -> openai.AsyncOpenAI:
        url, key = f"{self.desk['gateway']}/openai/v1", self.desk.get(person, "none")
        # Each request has a connection of its own, which the kernel gives to any replica.
        return openai.AsyncOpenAI(
            base_url=url, api_key=key, default_headers={"Connection": "close"}, **options
        )

    async def say(self, *texts: str, model: str = AGENT, person: str = "ada", **more: Any) -> str:
        answer = await self.client(person).chat.completions.create(model=model, messages=chat(*texts), **more)
        return str(answer.choices[0].message.content)

    async def stream(self, *texts: str, model: str = AGENT, **more: Any) -> Any:
        return await self.ada.chat.completions.create(model=model, messages=chat(*texts), stream=True, **more)

    async def rest(self, stream: Any) -> str:
        return "".join([chunk.choices[0].delta.content or "" async for chunk in stream])

    async def http(self, method: str, path: str, person: str = "", body: Any = None) -> Any:
        """A request to the gateway as a person, else to the shop."""
        url = self.desk["gateway" if person else "shop"] + path
        async with httpx2.AsyncClient(timeout=60) as http:
            headers = {"Authorization": f"Bearer {self.desk[person]}"} if person else {}
            return (await http.request(method, url, json=body, headers=headers)).raise_for_status().json()

    async def effects(self, effect: str) -> int:
        return int((await self.http("GET", "/effects")).count(effect))

    async def turn_counts(self, title: str, person: str = "ada") -> list[int]:
        found = await self.http("GET", "/v1/chat/conversations", person)
        return sorted(one["turn_count"] for one in found if one["title"] == title)

    async def states(self, title: str) -> list[str]:
        """The states of the turns of the one conversation with this title."""
        found = await self.http("GET", "/v1/chat/conversations", "ada")
        (id,) = [one["conversation"] for one in found if one["title"] == title]
        return [
            one["state"] for one in (await self.http("GET", f"/v1/chat/conversations/{id}", "ada"))["turns"]
        ]

    async def hang_up(self, item: str, *, stream: bool, **more: Any) -> None:
        """Close the connection while the tool ships an item."""
        async with self.client("ada") as client:
            asking = asyncio.ensure_future(
                client.chat.completions.create(
                    model=AGENT, messages=chat(f"ship {item}"), stream=stream, **more
                )
            )
            async with asyncio.timeout(WAIT_S):
                while not await self.effects(f"ship {item}"):
                    await asyncio.sleep(0.05)
            asking.cancel()
            await asyncio.wait([asking])

    async def deliver_once_stopped(self, item: str) -> None:
        async with asyncio.timeout(WAIT_S):
            while (await self.states(f"ship {item}"))[0] != "cancelled":
                await asyncio.sleep(0.1)
        await self.http("POST", f"/go/{item}")

    async def decide(self, answer: str, *, approve: bool) -> None:
        (id,) = re.findall(r"aip approve ([^`]+)`", answer)
        await self.http("POST", f"/v1/approvals/{id}", "admin", {"approve": approve})

    async def models_are_the_offered_agents(self) -> None:
        names = [one.id async for one in self.ada.models.list()]
        assert (AGENT in names, "shop.staff" in names) == (True, False), names
        assert (await self.ada.models.retrieve(AGENT)).object == "model"

    async def whole_answer_with_usage(self) -> None:
        answer = await self.ada.chat.completions.create(model=AGENT, messages=chat("order lamp"))
        type(answer).model_validate(answer.to_dict())
        assert re.fullmatch(
            r"One moment\.\n\nAnswer \d+: order of lamp is done", str(answer.choices[0].message.content)
        )
        assert answer.usage is not None
        assert answer.usage.to_dict() == {"prompt_tokens": 24, "completion_tokens": 10, "total_tokens": 34}

    async def streamed_answer_with_usage(self) -> None:
        usage: Any = {"include_usage": True}
        async with self.ada.chat.completions.stream(
            model=AGENT, messages=chat("Hi"), stream_options=usage
        ) as stream:
            answer = await stream.get_final_completion()
        (choice,) = answer.choices
        assert (choice.message.role, choice.finish_reason) == ("assistant", "stop")
        assert read_in(str(choice.message.content)) == ["Hi"]
        assert answer.usage is not None
        assert answer.usage.total_tokens == 17

    async def history_is_not_doubled(self) -> None:
        said = ["plain"]
        for text in ("two", "three"):
            said += [await self.say(*said), text]
        assert read_in(await self.rest(await self.stream(*said))) == said
        assert await self.turn_counts("plain") == [3]

    async def edit_and_regeneration_are_branches(self) -> None:
        first = await self.say("fork")
        second = await self.say("fork", first, "left")
        assert read_in(await self.say("fork", first, "right")) == ["fork", first, "right"]
        again = await self.say("fork", first, "left")
        assert again != second
        assert read_in(again) == ["fork", first, "left"]
        for said in (["fork", first, "left", second, "on"], ["fork", "My own words.", "left", second, "on"]):
            assert read_in(await self.say(*said)) == said

    async def chats_with_the_same_words_do_not_mix(self) -> None:
        assert await asyncio.gather(self.say("same"), self.say("same")) == ["The same."] * 2
        chats = [["same", "The same.", text] for text in ("one", "other")]
        for said in chats:
            said += [await self.say(*said), "next"]
        for said in chats:
            assert read_in(await self.say(*said)) == said
        await self.say(*chats[0][:3], person="bob")
        assert await self.turn_counts("same", "bob") == [2]

    async def fields_of_front_ends(self) -> None:
        async def say(now: str, *more: Any) -> str:
            parts = [{"role": "user", "name": "ada", "content": [{"type": "text", "text": "parts"}]}]
            messages: Any = [{"role": "system", "content": f"It is {now}."}, *parts, *more]
            answer = await self.ada.chat.completions.create(
                model=AGENT,
                messages=messages,
                temperature=1,
                user="u-1",
                tools=[{"type": "function", "function": {"name": "search_web"}}],
                extra_body={"chat_id": "1", "stop": None},
            )
            return str(answer.choices[0].message.content)

        first = await say("noon")
        second = await say("night", *chat("", first, "more")[1:])
        assert read_in(second) == ["parts", first, "It is night.\n\nmore"]
        assert await self.turn_counts("parts") == [2]
        assert (await raised(openai.BadRequestError, self.say("Hi", n=2))).param == "n"

    async def retry_repeats_no_effect(self) -> None:
        shop = self

        class Breaking(httpx2.AsyncHTTPTransport):
            """The first attempt's connection breaks when the tool has acted."""

            async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
                sending = asyncio.ensure_future(super().handle_async_request(request))
                if request.headers["x-stainless-retry-count"] == "0":
                    while not sending.done() and not await shop.effects("order desk"):
                        await asyncio.sleep(0.05)
                    sending.cancel()
                    await shop.http("POST", "/go/desk")
                    raise httpx2.ReadError("reset by peer")
                return await sending

        client = self.client("ada", http_client=httpx2.AsyncClient(transport=Breaking(), timeout=120))
        answer = await client.chat.completions.create(model=AGENT, messages=chat("stall desk"))
        assert str(answer.choices[0].message.content).endswith("order of desk is done")
        assert (await self.effects("order desk"), await self.turn_counts("stall desk")) == (1, [1])

    async def idempotency_key_gives_the_same_answer(self) -> None:
        key = {"Idempotency-Key": "k-1"}
        assert await self.say("order pen", extra_headers=key) == await self.say(
            "order pen", extra_headers=key
        )
        assert await self.effects("order pen") == 1
        await raised(openai.BadRequestError, self.say("order ink", extra_headers=key))

    async def hang_up_stops_only_a_stream_without_a_key(self) -> None:
        key, retry = {"Idempotency-Key": "k-2"}, {"x-stainless-retry-count": "1"}
        await self.hang_up("bed", stream=False)
        await self.hang_up("cot", stream=True, extra_headers=key)
        await self.hang_up("box", stream=True)  # The last, so the others would be stopped before it.
        await self.deliver_once_stopped("box")
        for item, headers in (("bed", retry), ("cot", key)):
            assert await self.states(f"ship {item}") == ["working"], item
            await self.http("POST", f"/go/{item}")
            assert (await self.say(f"ship {item}", extra_headers=headers)).endswith(f"ship of {item} is done")
        assert [await self.effects(f"ship {item}") for item in ("bed", "cot", "box")] == [1, 1, 1]

    async def next_message_stops_the_turn_that_was_left(self) -> None:
        await self.hang_up("bag", stream=False)
        said = "ship bag", "One moment.", "never mind"
        answer, _ = await asyncio.gather(self.say(*said), self.deliver_once_stopped("bag"))
        assert read_in(answer)[:3] == [*said[:2], "ship of bag is done"], answer
        assert await self.states("ship bag") == ["cancelled", "done"]

    async def user_keeps_people_behind_one_key_apart(self) -> None:
        said = ["order ring", await self.say("order ring", user="u-1"), "which?"]
        assert read_in(await self.say(*said, user="u-2")) == said
        assert "order of ring is done" in read_in(await self.say(*said, user="u-1"))
        assert await self.turn_counts("order ring") == [2, 2]

    async def tool_choice_none_runs_no_tool(self) -> None:
        assert read_in(await self.say("order bell", tool_choice="none")) == ["order bell"]
        assert await self.effects("order bell") == 0

    async def next_turn_has_the_outcome_of_an_approval(self) -> None:
        said = ["refund vase", await self.say("refund vase"), "yes, approved"]
        other = await self.say("refund vase")
        assert "waits for the approval of role:admin" in said[1]
        said += [await self.say(*said), "and now?"]
        assert "waits for the approval" in said[3]
        assert await self.effects("refund vase") == 0
        await self.decide(said[1], approve=True)
        outcome = await self.rest(await self.stream(*said))
        assert re.match(r"Answer \d+: refund of vase is done\n\n", outcome), outcome
        assert "refund of vase is done" in read_in(await self.say(*said, outcome, "thanks"))[2]
        await self.decide(other, approve=False)
        assert "is done" not in await self.say("refund vase", other, "and now?")
        assert (await self.effects("refund vase"), await self.turn_counts("refund vase")) == (1, [2, 4])

    async def next_message_answers_a_question(self) -> None:
        said = ["book table", await self.say("book table"), "4"]
        assert "For how many?" in said[1]
        said += [await self.say(*said), "thanks"]
        assert re.fullmatch(r"Answer \d+: table is booked for 4", said[3]), said[3]
        await self.say(*said)
        assert await self.turn_counts("book table") == [2]

    async def unknown_model_and_key(self) -> None:
        for model in ("gpt-6-sol", "shop.staff", "no such/model"):
            assert (await raised(openai.NotFoundError, self.say("Hi", model=model))).code == "model_not_found"
        assert (
            await raised(openai.AuthenticationError, self.say("Hi", person="eve"))
        ).code == "invalid_api_key"

    async def spent_budget(self) -> None:
        for work in (self.say, self.stream):
            error = await raised(openai.RateLimitError, work("Hi", model="broke.support"))
            assert error.code == "insufficient_quota"

    async def failed_turn_is_not_repeated(self) -> None:
        assert (await raised(openai.APIStatusError, self.say("break cup"))).code == "model.rejected"
        assert (
            await raised(openai.APIError, self.rest(await self.stream("break mug")))
        ).code == "model.rejected"
        assert [await self.effects(f"order {one}") for one in ("cup", "mug")] == [1, 1]

    async def kill_order_in_a_stream(self) -> None:
        stream = await self.stream("count doom", model="shop.doomed")
        await self.http("POST", "/v1/kill", "admin", {"target": "shop.doomed"})
        assert (await raised(openai.APIError, self.rest(stream))).code == "refused.killed"
        await raised(openai.PermissionDeniedError, self.say("Hi", model="shop.doomed"))

    async def killed_gateway_gives_each_word_once(self) -> None:
        patient = self.client("ada", max_retries=40)
        answer = asyncio.ensure_future(
            patient.chat.completions.create(model=AGENT, messages=chat("count sheep"))
        )
        while not await self.turn_counts("count sheep"):
            await asyncio.sleep(0.1)
        await self.http("POST", "/kill")
        await self.http("POST", "/go/sheep")
        assert str((await answer).choices[0].message.content).split() == WORDS
        assert await self.turn_counts("count sheep") == [1]


NAMES = [
    "models_are_the_offered_agents",
    "whole_answer_with_usage",
    "streamed_answer_with_usage",
    "history_is_not_doubled",
    "edit_and_regeneration_are_branches",
    "chats_with_the_same_words_do_not_mix",
    "fields_of_front_ends",
    "retry_repeats_no_effect",
    "idempotency_key_gives_the_same_answer",
    "hang_up_stops_only_a_stream_without_a_key",
    "next_message_stops_the_turn_that_was_left",
    "user_keeps_people_behind_one_key_apart",
    "tool_choice_none_runs_no_tool",
    "next_turn_has_the_outcome_of_an_approval",
    "next_message_answers_a_question",
    "unknown_model_and_key",
    "spent_budget",
    "failed_turn_is_not_repeated",
]
KILLING = ["kill_order_in_a_stream", "killed_gateway_gives_each_word_once"]

if __name__ == "__main__":
    scenarios = Scenarios(json.loads(sys.argv[1]))
    asyncio.run(run(*(getattr(scenarios, name) for name in (*NAMES, *KILLING))))
