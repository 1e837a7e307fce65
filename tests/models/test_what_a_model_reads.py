"""A conversation stays valid for its vendor and marks what it loses, and a failed call tells the model the cure."""

import hashlib
import json
import re
from typing import Literal

import pytest
from model_kit import model
from pydantic import BaseModel, field_validator
from scripted_server import Reply, Say, Status, scripted

import aip
from aip.errors import Denied, NotFound, UsageError
from aip.models import llm_agent, team
from aip.models.attachments import HANDED_BY_LINK
from aip.models.input.model_tools import GONE_PICTURE
from aip.models.input.window import GAP
from aip.models.summary import FAILURES_MAX, LACKING
from aip.runtime.turns import turn
from aip.testing import ScriptedModel, configured, platform, tool_call

STALE = "Invalid `signature` in `thinking` block. The block is bound to a different conversation."
BILL = {"type": "object", "properties": {"usd": {"type": "integer"}}, "required": ["usd"]}
HISTORY = {"turns_max": 20, "bytes_max": 200_000}


class Clerk(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def page(self, words: int) -> str:
        return "lamp " * words

    @aip.capability
    async def draw(self) -> bytes:
        return b"GIF8" + bytes(9)

    @aip.capability
    async def book(self, room: Literal["a", "b"], days: list[int]) -> str:
        raise NotFound(f"room {room} is taken", hint="try the other room")

    @aip.capability(effect=True)
    async def send(self, kind: str) -> str:
        raise {
            "form": UsageError("the form is wrong", problems=[{"where": "zip", "message": "missing"}]),
            "effect": aip.errors.EffectFailed("the card is refused", hint="ask for another card"),
            "denied": Denied("not on Sundays", hint="wait for Monday"),
            "operator": aip.errors.MailboxFull("it is busy"),
            "developer": ModuleNotFoundError("No module named 'docx'", name="docx"),
        }[kind]


def clerk(**config):
    return configured(Clerk, "clerk", config)


def names(request):
    return [tool.get("function", tool)["name"] for tool in request["tools"]]


# Thinking ---------------------------------------------------------------------------------------------------------------


def signature(request, before):
    blocks = [block for message in request["messages"][:before] for block in message["content"]]
    plain = [{**block, "cache_control": None} for block in blocks if block["type"] != "thinking"]
    return hashlib.sha256(json.dumps([request["tools"], plain], sort_keys=True).encode()).hexdigest()


class Claude:
    """Binds each thinking block to the tools and messages before it. Each prompt gets one of the `calls`, then an answer."""

    def __init__(self, *calls):
        self.calls, self.refused = list(calls), 0

    def __call__(self, request):
        messages = request["messages"]
        for place, message in enumerate(messages):
            if message["content"][0].get("signature") not in (None, signature(request, place)):
                self.refused += 1
                return Status(400, message=STALE)
        block = {"type": "text", "text": "Done."}
        if messages[-1]["content"][0]["type"] == "text":
            name, given = self.calls.pop(0) if self.calls else ("page", {"words": 1})
            block = {"type": "tool_use", "id": f"toolu_{len(messages)}", "name": name, "input": given}
        thought = {"type": "thinking", "thinking": "", "signature": signature(request, len(messages))}
        reason = "end_turn" if "text" in block else "tool_use"
        usage = {"input_tokens": 9, "output_tokens": 1}
        return Reply({"stop_reason": reason, "content": [thought, block], "usage": usage})


async def test_a_cut_result_changes_no_tool_of_a_thinking_model():
    with scripted(claude := Claude(("page", {"words": 9_000}))) as server:
        async with platform(clerk(), model(server, api="messages")) as p:
            await p.call("clerk/a", "ask", prompt="Read.")
    assert "read_more" in names(server.requests[0])
    assert claude.refused == 0


async def test_other_models_get_read_more_with_the_first_cut():
    with scripted(Say(calls=(("page", {"words": 9_000}),)), Say("Done.")) as server:
        async with platform(clerk(), model(server)) as p:
            await p.call("clerk/a", "ask", prompt="Read.")
    async with platform(clerk(), writer := ScriptedModel("writer", "Done.")) as p:
        await p.call("clerk/a", "ask", prompt="Read.")
    offered = ["read_more" in names(request) for request in (*server.requests, *writer.requests)]
    assert offered == [False, True, False]


@pytest.mark.parametrize("files", [[], [aip.File("a.txt", "lamp " * 90_000)]], ids=["plain", "cut file"])
async def test_the_repair_of_typed_output_changes_no_tool(files):
    def repaired(request):
        reply = claude(request)
        if "output_config" in request and not claude.refused:
            usage = {"input_tokens": 9, "output_tokens": 1}
            return Reply(
                {
                    "stop_reason": "end_turn",
                    "content": [{"type": "text", "text": '{"usd": 2}'}],
                    "usage": usage,
                }
            )
        return reply

    claude = Claude()
    with scripted(repaired) as server:
        async with platform(clerk(output=BILL), model(server, api="messages")) as p:
            assert await p.call("clerk/a", "ask", prompt="Bill.", files=files) == {"usd": 2}
    first, _, repair = server.requests
    assert (repair["tools"], repair["tool_choice"]) == (first["tools"], {"type": "none"})
    assert ("open_page" in names(repair)) == bool(files)


async def test_a_repair_drops_its_tools_if_the_endpoint_refuses_them_beside_a_schema():
    with scripted(Say("Two."), Status(400), Say('{"usd": 2}')) as server:
        async with platform(clerk(output=BILL), model(server, model="gpt-5")) as p:
            assert await p.call("clerk/a", "ask", prompt="Bill.") == {"usd": 2}
    assert server.requests[1]["tool_choice"] == "none"
    assert server.requests[-1].keys() & {"tools", "tool_choice", "response_format"} == {"response_format"}


async def test_a_tool_call_in_a_repair_is_neither_made_nor_sent_back():
    with scripted(Say("Two."), Say(calls=(("draw", {}),)), Say('{"usd": 2}')) as server:
        async with platform(clerk(output=BILL), model(server)) as p:
            assert await p.call("clerk/a", "ask", prompt="Bill.") == {"usd": 2}
    assert not any("tool_calls" in message for message in server.requests[-1]["messages"])


async def test_a_picture_of_an_earlier_turn_is_marked_and_costs_one_refusal():
    with scripted(claude := Claude(("draw", {}))) as server:
        async with platform(clerk(memory=HISTORY), model(server, api="messages")) as p:
            for prompt in "abcd":
                await p.call("clerk/a", "ask", prompt=prompt)
    messages = server.requests[-1]["messages"]
    result = messages[2]["content"][0]["content"][0]["text"]
    assert result.endswith(GONE_PICTURE.format(re.findall(r"picture (\w+):", result)[0]))
    assert claude.refused == 1
    kept = [message["content"][0]["type"] == "thinking" for message in messages[1::2]]
    assert kept == [False] * 2 + [True] * 5


@pytest.mark.parametrize("field", ["thinking_blocks", "reasoning_details"])
async def test_stale_thinking_behind_a_gateway_is_dropped_for_its_conversation_only(field):
    def gateway(request):
        return Status(400, message=STALE) if "old" in str(request) else Say("Done.")

    def talk(word):
        answer = {"role": "assistant", "content": "Hi", field: [{"signature": word}]}
        return [{"role": "user", "content": "Hi"}, answer, {"role": "user", "content": "And?"}]

    with scripted(gateway) as server:
        async with platform(model(server)) as p:
            for word in ("old", "old", "new"):
                await p.call("models.writer/a", "chat", messages=talk(word))
    assert [field in request["messages"][1] for request in server.requests] == [True, False, False, True]


async def test_an_ask_that_began_without_read_more_and_hints_goes_on(monkeypatch, tmp_path):
    (rules := tmp_path / "rules.yaml").write_text(
        "rules: [{name: held, capability: clerk.page, then: approval}]"
    )
    monkeypatch.setattr(llm_agent, "TOOLS_MAX", 0)
    monkeypatch.setattr(turn, "note_cure", lambda _: None)
    calls = [("book", {"room": "a", "days": []}), ("page", {"words": 1})]
    with scripted(*(Say(calls=(call,)) for call in calls), Say("Done.")) as server:
        kinds = clerk(), model(server, model="gpt-6-sol", api_key="")
        async with platform(*kinds, policy=rules, approver=lambda _: not monkeypatch.undo()) as p:
            assert await p.call("clerk/a", "ask", prompt="Book.") == "Done."
    assert ["read_more" in names(request) for request in server.requests] == [False, False, True]
    assert server.requests[-1]["messages"][2]["content"] == "error: room a is taken"


# Files ------------------------------------------------------------------------------------------------------------------


async def test_a_lead_is_told_how_to_hand_on_a_file():
    def delegate(request):
        text = request["messages"][0]["content"]
        assert text.endswith(HANDED_BY_LINK)
        return tool_call("member", prompt=re.findall(r"\[a.csv\]\(\S+\)", text)[0])

    writer = ScriptedModel("writer", delegate, "Seen.", "Done.")
    member = configured(aip.LLMAgent, "member", {"model": "writer"})
    async with platform(clerk(team=["member"]), member, writer) as p:
        await p.call("clerk/a", "ask", prompt="Have it read.", files=[aip.File("a.csv", "4711")])
    assert writer.requests[1]["messages"][0]["content"].endswith("4711\n[end of a.csv]")
    assert team.NOT_HANDED not in writer.requests[1]["messages"][0]["content"]


@pytest.mark.parametrize(("setting", "tool"), [("team", "member"), ("tools", "ask")])
async def test_an_attachment_that_is_not_handed_on_is_marked(setting, tool):
    kept, handed = aip.File("a.csv", "4711"), aip.File("b.csv", "4712")
    writer = ScriptedModel("writer", "Stored.", tool_call(tool, prompt=handed.link), "Which?", "Done.")
    member = configured(aip.LLMAgent, "member", {"model": "writer"})
    async with platform(clerk(**{setting: ["member"]}), member, writer) as p:
        await p.call("clerk/a", "ask", prompt="Store.", files=[kept, handed])
        history = [{"role": "user", "content": kept.link}, {"role": "assistant", "content": "Stored."}]
        *_, last = await p.call("clerk/a", "ask_stream", prompt=handed.link, history=history)
    read = writer.requests[2]["messages"][0]["content"]
    assert (team.NOT_HANDED in read, "4712" in read, "a.csv" in read) == (True, True, False)
    assert last["left_out"] == ["a.csv: It was not handed on to member."]


async def test_a_lead_reads_what_its_member_did_not_get():
    long = aip.File("a.txt", "lamp " * 90_000)
    writer = ScriptedModel("writer", tool_call("member", prompt=long.link), "42", "Done.")
    member = configured(aip.LLMAgent, "member", {"model": "writer"})
    async with platform(clerk(team=["member"]), member, writer) as p:
        await p.call("clerk/a", "ask", prompt="Sum.", files=[long])
    assert writer.requests[2]["messages"][-1]["content"].startswith("42\n\n[Left out: a.txt")


@pytest.mark.parametrize("is_older", [False, True])
async def test_a_delegate_that_waits_goes_on_with_the_prompt_that_it_began_with(
    is_older, monkeypatch, tmp_path
):
    async def unmarked(self, ctx, calls):
        return calls

    (rules := tmp_path / "rules.yaml").write_text(
        "rules: [{name: held, capability: clerk.page, then: approval}]"
    )
    if is_older:
        monkeypatch.setattr(team.Handover, "marked", unmarked)
    writer = ScriptedModel(
        "writer", tool_call("clerk", prompt="Read."), tool_call("page", words=1), "Read.", "Done."
    )
    lead = configured(aip.LLMAgent, "lead", {"model": "writer", "team": ["clerk"]})
    async with platform(lead, clerk(), writer, policy=rules, approver=lambda _: not monkeypatch.undo()) as p:
        assert await p.call("lead/a", "ask", prompt="Go.", files=[aip.File("a.csv", "4711")]) == "Done."
        assert len(p.approvals) == 1
    prompts = [request["messages"][0]["content"] for request in writer.requests[1:3]]
    assert prompts == ["Read." + ("" if is_older else team.NOT_HANDED)] * 2


# Summaries --------------------------------------------------------------------------------------------------------------


async def talk(is_chat, failure, failures):
    """Return the requests of 12 turns whose summaries fail `failures` times after the first."""
    left = [False, *[True] * failures]

    def endpoint(request):
        if "Summarise" not in str(request):
            return Say("Noted.")
        orders = sorted(set(re.findall(r"order-\d+", str(request))))
        return failure if left and left.pop(0) else Say(" ".join(orders))

    history, state = [], {}
    with scripted(endpoint) as server:
        async with platform(clerk(memory={"turns_max": 2, "summary": True}), model(server)) as p:
            for number in range(1, 13):
                more = {"history": history} if is_chat and history else {}
                parts = await p.call("clerk/a", "ask_stream", prompt=f"order-{number}", **more)
                state = next((part["state"] for part in parts if "state" in part), state)
                details = {"number": number, "at_s": 2e9 + number, "state": state}
                history += [
                    {"role": "user", "content": f"order-{number}"},
                    {"role": "assistant", "content": "Noted.", "turn": details},
                ]
    return [json.dumps(request["messages"]) for request in server.requests if "Summarise" not in str(request)]


@pytest.mark.parametrize("is_chat", [False, True])
@pytest.mark.parametrize("failure", [Say(" "), Status(400)], ids=["empty", "refused"])
async def test_the_turns_of_a_failed_summary_are_marked_and_summarised_later(is_chat, failure):
    requests = await talk(is_chat, failure, FAILURES_MAX - 1)
    for number, request in enumerate(requests, 1):
        assert (len(set(re.findall(r"order-\d+", request))) < number) == (GAP.strip() in request)
    assert GAP.strip() in str(requests)
    assert GAP.strip() not in requests[-1]


@pytest.mark.parametrize("is_chat", [False, True])
async def test_turns_that_no_summary_takes_are_given_up_with_a_lasting_mark(is_chat):
    *_, last = await talk(is_chat, Status(400), FAILURES_MAX)
    assert last.count(LACKING.strip()) == 1
    assert len(set(re.findall(r"order-\d+", last))) == 8


# Failed calls -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "arguments", "ending"),
    [
        ("book", {"room": "c", "days": []}, "room: Input should be 'a' or 'b'"),
        ("book", {"room": "a", "days": [None] * 6}, "and 1 more\n- days.5: Input should be a valid integer"),
        ("book", '{"room": a, "days": []}', """not '{"room": a' (Expecting value at the end of this text)"""),
        ("book", "[1]", "must be one JSON object, not '[1]'"),
        ("bok", {}, "there is no tool 'bok'. There are: page, draw, book, send"),
        ("book", {"room": "a", "days": []}, "error: room a is taken\nhint: try the other room"),
        ("send", {"kind": "form"}, "error: the form is wrong\n- zip: missing"),
        ("send", {"kind": "effect"}, "error: the card is refused\nhint: ask for another card"),
        ("send", {"kind": "denied"}, "refused: not on Sundays\nhint: wait for Monday"),
        ("send", {"kind": "operator"}, "error: it is busy"),
        ("send", {"kind": "developer"}, "No module named 'docx'"),
        ("draw", {}, "refused: policy: pictures need a licence [rules.plain] (rules.yaml:1)"),
    ],
)
async def test_a_failed_call_names_its_cause_and_its_cure(name, arguments, ending, tmp_path):
    (rules := tmp_path / "rules.yaml").write_text(
        "rules: [{name: plain, capability: clerk.draw, then: deny, message: pictures need a licence}]"
    )
    with scripted(Say(calls=((name, arguments),)), Say("Sorry.")) as server:
        async with platform(clerk(), model(server), policy=rules if name == "draw" else None) as p:
            await p.call("clerk/a", "ask", prompt="Book.")
    assert server.requests[-1]["messages"][-1]["content"].partition("\n[note")[0].endswith(ending)


async def test_a_lead_reads_the_hint_of_its_member():
    writer = ScriptedModel("writer", tool_call("clerk_book", room="a", days=[]), "Sorry.")
    lead = configured(aip.LLMAgent, "lead", {"model": "writer", "team": ["clerk.book"]})
    async with platform(lead, clerk(), writer) as p:
        await p.call("lead/a", "ask", prompt="Book.")
    assert writer.requests[-1]["messages"][-1]["content"].endswith("\nhint: try the other room")


async def test_invalid_output_comes_back_with_its_field_and_the_words_of_its_validator():
    class Bill(BaseModel):
        usd: int

        @field_validator("usd")
        @classmethod
        def even(cls, usd):
            assert usd % 2 == 0, "round it to an even sum"
            return usd

    writer = ScriptedModel("writer", {"usd": 1}, {"usd": 2})
    async with platform(configured(type("Biller", (Clerk,), {"output": Bill}), "biller"), writer) as p:
        assert await p.call("biller/a", "ask", prompt="Bill.") == {"usd": 2}
    assert "usd: Assertion failed, round it to an even sum" in writer.requests[-1]["messages"][-1]["content"]
