"""A full window never ends a conversation."""

import itertools
import json
import re
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st
from model_kit import model
from scripted_server import Reply, Say, Status, scripted

import aip
from aip.errors import InputNeeded
from aip.models import LLMAgent, PromptTooLong, Unreachable
from aip.models.conversation import Conversation
from aip.models.input.chat_history import Exchange
from aip.models.input.model_tools import Reference, chosen
from aip.models.input.window import GAP, Window
from aip.testing import configured, platform

TOO_LONG = Reply({"error": {"code": "context_length_exceeded", "message": "too many tokens"}}, 400)
KEY = {"idempotency_key": "work"}
words = itertools.count()


class Reader(LLMAgent):
    model = "writer"
    instructions = "You read."
    steps_max = 30

    @aip.capability
    async def page(self, number: int, chars: int) -> str:
        return f"page {number} " + "x" * chars

    @aip.capability
    async def confirm(self, ctx: aip.Context) -> bool:
        return bool(await ctx.question("Sure?", bool, name="sure"))


def chars(request: dict[str, Any]) -> int:
    return sum(len(message["content"] or "") for message in request["messages"])


def is_summary(request: dict[str, Any]) -> bool:
    return request["messages"][0]["content"].startswith("Summarise")


def paired(messages: list[dict[str, Any]]) -> bool:
    calls = [call["id"] for one in messages for call in one.get("tool_calls", ())]
    return calls == [one["tool_call_id"] for one in messages if one["role"] == "tool"]


class Endpoint:
    """Takes `chars_max` characters, and makes these calls one after the other before it answers."""

    def __init__(self, chars_max: int, *calls: tuple[str, Any]) -> None:
        self.chars_max = chars_max
        self.calls = list(calls)
        self.taken: list[dict[str, Any]] = []
        self.refused = 0

    def __call__(self, request: dict[str, Any]) -> Any:
        if chars(request) > self.chars_max:
            self.refused += 1
            return TOO_LONG
        self.taken.append(request)
        usage = {"prompt_tokens": len(json.dumps(request)) // 4, "completion_tokens": 5}
        if is_summary(request):
            return Say(f"gist {next(words)}", usage=usage)
        if self.calls:
            return Say(calls=(self.calls.pop(0),), usage=usage)
        return Say(f"answer {next(words)}", usage=usage)


def reader(**memory: Any) -> Any:
    return configured(Reader, memory={"turns_max": 50, "bytes_max": 100_000, **memory})


def pages(count: int, size: int) -> list[tuple[str, Any]]:
    return [("page", {"number": number, "chars": size}) for number in range(count)]


async def test_old_turns_are_dropped_when_the_endpoint_refuses_a_prompt() -> None:
    endpoint = Endpoint(2_000)
    with scripted(endpoint) as server:
        async with platform(reader(), model(server)) as p:
            for number in range(12):
                await p.call("reader/a", "ask", prompt=f"{number} " + "y" * 300)
    asked = [
        one["content"].removeprefix(GAP).split()[0]
        for one in endpoint.taken[-1]["messages"]
        if one["role"] == "user"
    ]
    assert 3 <= len(asked) <= 6
    assert asked == [str(number) for number in range(12 - len(asked), 12)]
    assert endpoint.refused <= 3, "turns that have left stay away"


async def test_a_known_window_keeps_room_for_the_answer_and_the_start_of_most_prompts() -> None:
    endpoint = Endpoint(10**6)  # As Ollama, it refuses nothing.
    with scripted(endpoint) as server:
        async with platform(reader(), model(server, context_tokens=4_096, max_output_tokens=500)) as p:
            for number in range(30):
                await p.call("reader/a", "ask", prompt=f"{number} " + "y" * 1_000)
    assert all(len(json.dumps(one)) // 4 + 500 <= 4_096 + 200 for one in endpoint.taken)
    assert {one["max_tokens"] for one in endpoint.taken} == {500}
    sent = [one["messages"] for one in endpoint.taken]
    changes = sum(now[: len(before)] != before for before, now in itertools.pairwise(sent))
    assert 1 <= changes <= 5


@pytest.mark.parametrize("capability", ["ask", "ask_stream"])
async def test_old_tool_results_are_cut_within_a_loop_and_stay_paired_with_calls(capability: str) -> None:
    endpoint = Endpoint(3_000, *pages(10, 900))
    with scripted(endpoint) as server:
        async with platform(reader(), model(server)) as p:
            await p.call("reader/a", capability, prompt="Read it all")
    assert all(paired(one["messages"]) for one in server.requests)
    system, prompt, _, first, *_, last = endpoint.taken[-1]["messages"]
    assert (system["content"], prompt["content"]) == ("You read.", "Read it all")
    assert first["content"].startswith("page 0")
    assert "[cut: " in first["content"]
    assert last["content"] == "page 9 " + "x" * 900


async def test_one_result_that_is_larger_than_the_window_is_cut() -> None:
    endpoint = Endpoint(3_000, *pages(1, 15_000))
    with scripted(endpoint) as server:
        async with platform(reader(), model(server)) as p:
            await p.call("reader/a", "ask", prompt="Read it")
    assert 1_500 < len(endpoint.taken[-1]["messages"][-1]["content"]) < 3_000


async def test_a_prompt_that_is_too_long_by_itself_fails_and_costs_no_turn() -> None:
    endpoint = Endpoint(1_000)
    with scripted(endpoint) as server:
        async with platform(reader(), model(server)) as p:
            await p.call("reader/a", "ask", prompt="I am Ada")
            with pytest.raises(PromptTooLong):
                await p.call("reader/a", "ask", prompt="y" * 2_000)
            await p.call("reader/a", "ask", prompt="Who am I?")
    assert endpoint.taken[-1]["messages"][1]["content"] == "I am Ada"


async def test_a_repeated_attempt_passes_its_refusals_though_the_conversation_is_gone() -> None:
    endpoint = Endpoint(1_000)
    with scripted(endpoint) as server:
        async with platform(reader(), model(server)) as p:
            await p.call("reader/a", "ask", prompt="y" * 900)
            endpoint.calls.append(("confirm", {}))
            with pytest.raises(InputNeeded):
                await p.call("reader/a", "ask", prompt="z" * 500, fields=KEY)
            assert await p.call("reader/a", "clear_conversation") == 1
            p.answers["sure"], before = True, len(server.requests)
            await p.call("reader/a", "ask", prompt="z" * 500, fields=KEY)
    (request,) = server.requests[before:]
    assert request["messages"][-1]["content"] == "true"


async def test_dropped_turns_are_summarised_once_and_charged() -> None:
    endpoint = Endpoint(10**6)
    with scripted(endpoint) as server:
        async with platform(reader(turns_max=2, summary=True), model(server), budget={"tokens": 10**6}) as p:
            used = 0
            for prompt in ("I am Ada", "two", "three"):
                used += (await p.call("reader/a", "ask_stream", prompt=prompt))[-1]["usage"]["tokens"]
            endpoint.calls.append(("confirm", {}))
            with pytest.raises(InputNeeded):
                await p.call("reader/a", "ask_stream", prompt="four", fields=KEY)
            p.answers["sure"] = True
            used += (await p.call("reader/a", "ask_stream", prompt="four", fields=KEY))[-1]["usage"]["tokens"]
            assert p.spent["tokens"] == used
            await p.call("reader/a", "ask", prompt="five")
    (summary,) = filter(is_summary, server.requests)
    assert "user: I am Ada" in summary["messages"][1]["content"]
    first, *others = (one["content"] for one in server.requests[-1]["messages"] if one["role"] == "user")
    assert "gist" in first
    assert first.endswith("\n\nthree")
    assert others == ["four", "five"]


async def test_dropped_results_are_summarised_in_requests_that_fit() -> None:
    endpoint = Endpoint(2_500, *pages(4, 2_200))
    with scripted(endpoint) as server:
        async with platform(reader(summary=True), model(server)) as p:
            await p.call("reader/a", "ask", prompt="Read it all")
    read = "".join(one["messages"][1]["content"] for one in endpoint.taken if is_summary(one))
    assert all(f"page {number} " in read for number in range(3))
    assert any("gist" in (one["content"] or "") for one in endpoint.taken[-1]["messages"])


async def test_an_outage_during_a_summary_loses_no_turn() -> None:
    with scripted(Say("a"), Say("b"), Status(503), Say("gist"), Say("c")) as server:
        async with platform(reader(turns_max=1, summary=True), model(server, retries=0)) as p:
            await p.call("reader/a", "ask", prompt="I am Ada")
            await p.call("reader/a", "ask", prompt="two")
            with pytest.raises(Unreachable):
                await p.call("reader/a", "ask", prompt="three")
            assert await p.call("reader/a", "ask", prompt="three") == "c"
    assert "I am Ada" in server.requests[3]["messages"][1]["content"]


async def test_a_cleared_conversation_is_empty_and_no_model_is_offered_to_clear_it() -> None:
    with scripted(Endpoint(10**6)) as server:
        async with platform(reader(turns_max=1, summary=True), model(server)) as p:
            for prompt in ("one", "two", "three"):
                await p.call("reader/a", "ask", prompt=prompt)
            assert await p.call("reader/a", "clear_conversation") == 2
            await p.call("reader/a", "ask", prompt="four")
            described = await p.call("reader/a", "aip.describe")
    assert [one["content"] for one in server.requests[-1]["messages"]] == ["You read.", "four"]
    assert {tool["function"]["name"] for tool in server.requests[-1]["tools"]} == {"page", "confirm"}
    assert "clear_conversation" not in [name for _, name, _ in chosen(Reference("reader", ""), described)]


def test_dropped_turns_stay_dropped_after_a_restart() -> None:
    before, after = Conversation(10, 1_000), Conversation(10, 1_000)
    for number in range(4):
        before.add(f"q{number}", "a")
    before.forget(list(before)[:1])
    before.summary = "gist"
    before.add("q4", "a")
    after.restore(before.to_state())
    assert (after.summary, [turn[0] for turn in after]) == ("gist", ["q1", "q2", "q3", "q4"])


sizes = st.integers(0, 5_000)


@settings(deadline=None, max_examples=60)
@given(st.lists(sizes, max_size=6), st.lists(st.lists(sizes, min_size=1, max_size=3), max_size=6), sizes)
def test_shortening_ends_and_leaves_a_valid_request(
    turns: list[int], rounds: list[list[int]], gist: int
) -> None:
    window = Window([], "s" * gist, [Exchange("q" * size, "a", {}) for size in turns], "now", "recalled, now")
    for number, results in enumerate(rounds):
        ids = [f"{number}-{place}" for place in range(len(results))]
        calls = [{"id": id, "function": {"name": "page", "arguments": "{}"}} for id in ids]
        window.add_round(
            {"role": "assistant", "content": None, "tool_calls": calls},
            (
                {"role": "tool", "tool_call_id": id, "content": "é" * n}
                for id, n in zip(ids, results, strict=True)
            ),
        )
    for _ in range(40):
        size = window.size_bytes()
        if not (left := window.shorten()):
            break
        # The note on missing steps can be longer than a tiny step.
        assert window.size_bytes() < size + (50 if left == "earlier calls of tools" else 0)
        assert paired(window.messages())
    first, *last = window.messages()
    assert not window.shorten()
    assert first == {"role": "user", "content": GAP + "now" if turns or gist else "now"}
    assert len(last) == (1 + len(rounds[-1]) if rounds else 0)


def turn_of_chat(number: int, prompt: str, **details: Any) -> list[dict[str, Any]]:
    said = {
        "role": "assistant",
        "content": "ok",
        "turn": {"number": number, "at_s": float(number), **details},
    }
    return [{"role": "user", "content": prompt}, said]


async def test_large_result_is_cut_before_a_turn_is_dropped_and_can_be_read_further() -> None:
    endpoint = Endpoint(12_000, *pages(1, 50_000))

    def reads_on(request: dict[str, Any]) -> Any:
        mark = re.search(r'id="(\w+)", offset=(\d+)', request["messages"][-1]["content"])
        if mark and chars(request) <= 12_000:
            assert request["tools"][-1]["function"]["name"] == "read_more"
            endpoint.calls.append(("read_more", {"id": mark[1], "offset": 50_000}))
        return endpoint(request)

    with scripted(reads_on) as server:
        async with platform(Reader, model(server)) as p:
            await p.call("reader/a", "ask_stream", prompt="Read it", history=turn_of_chat(1, "I am Ada"))
    sent = endpoint.taken[-1]["messages"]
    assert (sent[1]["content"], sent[-1]["content"]) == ("I am Ada", "x" * len("page 0 "))


def test_the_marks_of_cut_pieces_lead_through_the_whole_text() -> None:
    whole, window, seen = " ".join(map(str, range(20_000))), Window([], "", [], "go", "go"), ""
    piece = whole
    while piece:
        window.add_round({"role": "assistant"}, [{"role": "tool", "tool_call_id": "c", "content": piece}])
        window.fit(16_000)
        assert window.size_bytes() <= 16_000
        text, _, mark = window.messages()[-1]["content"].partition("\n[cut: ")
        seen, found = seen + text, re.search(r'id="(\w+)", offset=(\d+)', mark)
        piece = found and window.read({"id": found[1], "offset": int(found[2])})
    assert seen == whole


async def test_one_paste_does_not_wipe_the_memory_of_asks() -> None:
    with scripted(Endpoint(10**6)) as server:
        async with platform(configured(Reader, memory={"turns_max": 20}), model(server)) as p:
            for prompt in ("I am Ada", "contract " + "é" * 30_000, "And?"):
                await p.call("reader/a", "ask", prompt=prompt)
    assert [one["content"][:8] for one in server.requests[-1]["messages"][1::2]] == [
        "I am Ada",
        "contract",
        "And?",
    ]


async def test_the_summary_of_a_chat_is_made_once_and_holds_only_in_its_branch() -> None:
    agent = "reader/a"
    history = [one for number in (1, 2, 3) for one in turn_of_chat(number, f"q{number}")]
    with scripted(Endpoint(10**6)) as server:
        async with platform(reader(turns_max=2, summary=True), model(server)) as p:
            state = (await p.call(agent, "ask_stream", prompt="q4", history=history))[-2]["state"]
            await p.call(
                agent, "ask_stream", prompt="q5", history=history + turn_of_chat(4, "q4", state=state)
            )
            await p.call(agent, "ask_stream", prompt="edited", history=turn_of_chat(1, "q1", state=state))
    assert len(list(filter(is_summary, server.requests))) == 1
    later, edited = (
        [one["content"] for one in request["messages"][1::2]] for request in server.requests[-2:]
    )
    assert ("gist" in later[0], later[0][-2:], later[1:], edited) == (
        True,
        "q3",
        ["q4", "q5"],
        ["q1", "edited"],
    )


async def test_no_tool_runs_with_tool_choice_none_though_the_model_asks() -> None:
    with scripted(Endpoint(10**6, *pages(1, 5))) as server:
        async with platform(Reader, model(server)) as p:
            await p.call("reader/a", "ask_stream", prompt="A title", tool_choice="none")
    assert server.requests[0]["tool_choice"] == "none"
    assert server.requests[-1]["messages"][-1]["content"].startswith("refused")
