"""Outside agents of A2A as agents of a plan, against a server of the protocol's authors."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from sdk_server import Outside, serving
from skipped_deadlines import DEADLINE_S, expired
from starlette.responses import RedirectResponse, Response

from aip import testing
from aip.errors import AIPError, DeadlineExceeded, Denied, InputNeeded
from aip.protocols.a2a import remote_agent
from aip.protocols.a2a.remote_agent import RemoteAgent, RemoteAgentFailed, RemoteAgentRefused
from aip.runtime.guard.question import encode_answers, questions_in

AGENT = "historian/any"
WAYS = [(binding, version) for binding in ("JSONRPC", "HTTP+JSON") for version in ("1.0", "0.3.0")]


def platform(outside: Outside, **more: Any) -> Any:
    config = {"name": "historian", "url": outside.url, **more}
    return testing.platform(
        testing.configured(RemoteAgent, "historian", config=config), budget={"tool_calls": 9}
    )


@pytest.mark.parametrize(("binding", "version"), WAYS)
async def test_an_outside_agent_answers_like_any_other(
    binding: str, version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HISTORIAN_KEY", "a-long-key")
    headers = {"Authorization": "Bearer secret:HISTORIAN_KEY"}
    async with (
        serving(binding, version=version) as outside,
        platform(outside, headers=headers, timeout_s=3_600) as p,
    ):
        assert await p.call(AGENT, "find_book", text="Emma", year=1815) == "heard Emma"
        assert outside.heard == [("Emma", [{"year": 1815}])]
        assert set(outside.headers) == {"Bearer a-long-key"}
        assert (await p.call(AGENT, "aip.describe"))["capabilities"]["find_book"]["doc"] == "Finds a book"
        assert p.spent["tool_calls"] == 1
        assert (await p.call(AGENT, "aip.describe"))["protocol"] == f"A2A {version[:3]}"


@pytest.mark.parametrize(("binding", "version"), WAYS)
async def test_answers_keep_their_parts_names_and_whole_numbers(binding: str, version: str) -> None:
    async with serving(binding, version=version) as outside, platform(outside) as p:
        assert await p.call(AGENT, "ask", text="chunks") == "Jane Austen"
        assert [part["text"] for part in await p.call(AGENT, "ask", text="reply")] == ["4", "2 left"]
        found = await p.call(AGENT, "ask", text="count")
        assert found == [
            {"type": "data", "data": {"copies": 12, "price": 7.5}, "artifact": "stock"},
            {"type": "text", "text": "shelf 4", "artifact": "place"},
            {"type": "text", "text": "heard count"},
        ]
        assert type(found[0]["data"]["copies"]) is int
        with pytest.raises(RemoteAgentRefused, match="not for you"):
            await p.call(AGENT, "ask", text="reject")


@pytest.mark.parametrize("binding", ["JSONRPC", "HTTP+JSON"])
async def test_the_tenant_of_the_card_is_sent(binding: str) -> None:
    async with serving(binding, tenant="acme") as outside, platform(outside) as p:
        assert await p.call(AGENT, "ask", text="think") == "heard think"
        assert outside.tenants == ["acme"]


@pytest.mark.parametrize("card_at", ["", "/agent"])
async def test_the_card_is_below_the_address_or_at_the_root_of_its_host(card_at: str) -> None:
    async with serving(card_at=card_at) as outside:
        async with platform(outside, url=f"{outside.url}/agent") as p:
            assert await p.call(AGENT, "ask", text="Emma") == "heard Emma"
        async with platform(outside, url=f"{outside.url}/age") as p:
            with pytest.raises(RemoteAgentRefused, match=r"HTTP 404 from .*/age/\.well-known"):
                await p.call(AGENT, "ask", text="Emma")
        assert len(outside.heard) == 1


async def test_the_error_for_another_version_names_it() -> None:
    async with serving(version="0.2.5") as outside, platform(outside) as p:
        with pytest.raises(RemoteAgentRefused, match=r"its card names JSONRPC 0\.2\.5"):
            await p.call(AGENT, "ask", text="Emma")


async def test_errors_of_http_name_their_status_and_pass_the_pause_on() -> None:
    async with serving() as outside, platform(outside) as p:
        await p.call(AGENT, "ask", text="Emma")
        outside.lost, outside.refusal = 1, Response("Slow down", 429, {"Retry-After": "7"})
        with pytest.raises(RemoteAgentFailed, match="HTTP 429") as busy:
            await p.call(AGENT, "ask", text="Emma")
        assert busy.value.details["retry_after_s"] == 7
        outside.lost, outside.refusal = 1, RedirectResponse("/moved")
        with pytest.raises(RemoteAgentRefused, match="HTTP 307") as moved:
            await p.call(AGENT, "ask", text="Emma")
        assert "/moved" in moved.value.hint


async def test_a_poll_waits_as_long_as_the_agent_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    class Hurried:
        """`asyncio`, whose pauses are noted and cut short."""

        def __getattr__(self, name: str) -> Any:
            return getattr(asyncio, name)

        async def sleep(self, pause_s: float) -> None:
            pauses.append(pause_s)
            await asyncio.sleep(0.05)

    monkeypatch.setattr(remote_agent, "asyncio", Hurried())
    async with serving() as outside, platform(outside) as p:
        outside.lost, outside.refusal = 1, Response(None, 429, {"Retry-After": "40"})
        assert await p.call(AGENT, "ask", text="think") == "heard think"
        assert pauses.count(40) == 1


@pytest.mark.parametrize(("text", "error"), [("fail", RemoteAgentFailed), ("reject", RemoteAgentRefused)])
async def test_failures_and_refusals_are_typed_errors_with_the_agents_words(
    text: str, error: type[AIPError]
) -> None:
    async with serving() as outside, platform(outside) as p:
        with pytest.raises(error, match=r"no such book|not for you"):
            await p.call(AGENT, "ask", text=text)


@pytest.mark.parametrize(("binding", "version"), WAYS)
async def test_a_question_goes_to_the_caller_and_its_answer_to_the_same_task(
    binding: str, version: str
) -> None:
    async with serving(binding, version=version) as outside, platform(outside) as p:
        fields: dict[str, Any] = {"idempotency_key": "k"}
        with pytest.raises(InputNeeded) as needed:
            await p.call(AGENT, "ask", fields=fields, text="ask")
        (question,) = questions_in(needed.value)
        assert question.text == "historian asks: Which year?"
        answers = {question.id: "ask"}
        with pytest.raises(InputNeeded) as again:
            await p.call(AGENT, "ask", fields={**fields, "answers": encode_answers(answers)}, text="ask")
        (other,) = questions_in(again.value)
        assert other.id != question.id
        answers[other.id] = "1815"
        fields["answers"] = encode_answers(answers)
        assert await p.call(AGENT, "ask", fields=fields, text="ask") == "heard 1815"
        assert [text for text, _ in outside.heard] == ["ask", "ask", "1815"]


async def test_lost_answers_do_not_begin_a_task_anew() -> None:
    async with serving() as outside, platform(outside) as p:
        outside.lost = 3
        assert await p.call(AGENT, "ask", text="think") == "heard think"
        assert (outside.lost, len(outside.heard)) == (0, 1)


@pytest.mark.parametrize("version", ["1.0", "0.3"])
async def test_a_call_ends_in_time_and_with_it_the_task_outside(version: str) -> None:
    async with serving(version=version) as outside, platform(outside, timeout_s=DEADLINE_S) as p:
        reports = []
        call = p.watch(AGENT, "ask", lambda _, text: reports.append(text), text="wait")
        with pytest.raises(DeadlineExceeded, match="no answer within 25 s"):
            await expired(call, once=lambda: "reading" in reports)
        async with asyncio.timeout(30):
            while not outside.cancelled:
                await asyncio.sleep(0.01)


async def test_a_kill_order_ends_the_call_and_cancels_the_task_outside() -> None:
    async with serving() as outside, platform(outside) as p:
        reports = []
        call = asyncio.create_task(p.watch(AGENT, "ask", lambda _, text: reports.append(text), text="wait"))
        async with asyncio.timeout(30):
            while "reading" not in reports:  # Only a task whose id has arrived can be cancelled.
                await asyncio.sleep(0.01)
            p.kill(AGENT)
            with pytest.raises(AIPError):
                await call
            while not outside.cancelled:
                await asyncio.sleep(0.01)


async def test_requests_go_to_the_address_of_the_plan_only(tmp_path: Path) -> None:
    async with serving(url="http://127.0.0.2:1") as outside, platform(outside) as p:
        with pytest.raises(Denied, match="leads to another host"):
            await p.call(AGENT, "ask", text="x")
        assert outside.heard == []
