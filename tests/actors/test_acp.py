"""ACP at the gateway, with the platform's real processes.

Requests are as `acp_sdk.client` 1.0.3 writes them: pydantic's JSON with all fields, without a Content-Type. Its client itself is
tested where the package is installed, which some thirty others come with.
"""

from __future__ import annotations

import asyncio
import json
import random
import time
import uuid
from pathlib import Path
from typing import Any

import pytest
from processes_kit import POOL
from test_a2a_server import Gateway, opened

from aip.gateway.mounts import acp
from aip.governance.kill.operations import raise_order
from aip.governance.projects import ProjectStore, Role
from aip.governance.projects.project import mint
from aip.messaging import addressed
from aip.protocols.acp import runs
from aip.protocols.acp.server import stream_events
from aip.runtime.batcher import REQUESTS_MAX

A2A_STATES = {
    "created": "SUBMITTED",
    "in-progress": "WORKING",
    "awaiting": "INPUT_REQUIRED",
    "completed": "COMPLETED",
    "failed": "FAILED",
    "cancelled": "CANCELED",
}


def said(*texts: str) -> dict[str, Any]:
    parts = [
        {
            "name": None,
            "content_type": "text/plain",
            "content": text,
            "content_encoding": "plain",
            "content_url": None,
            "metadata": None,
        }
        for text in texts
    ]
    return {"role": "user", "parts": parts, "created_at": "2026-12-21T19:00:00Z", "completed_at": None}


async def post(gateway: Gateway, path: str, body: Any = None, status: int = 200) -> Any:
    content = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/x-www-form-urlencoded"} if status == 202 else {}  # As `curl -d`.
    answer = await gateway.http.post(f"/acp{path}", content=content, headers=headers)
    assert answer.status_code == status, answer.text
    if answer.headers["content-type"].startswith("text/event-stream"):
        lines = answer.text.splitlines()
        return [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: ")]
    return answer.json()


async def get(gateway: Gateway, path: str, status: int = 200) -> Any:
    answer = await gateway.http.get(path if "://" in path else f"/acp{path}")
    assert answer.status_code == status, answer.text
    return answer.json()


async def run(gateway: Gateway, *texts: str, mode: str = "sync", **more: Any) -> Any:
    body = {
        "agent_name": "talker",
        "session_id": None,
        "session": None,
        "input": [said(*texts)],
        "mode": mode,
    }
    return await post(gateway, "/runs", {**body, **more}, 202 if mode == "async" else 200)


async def settled(gateway: Gateway, id: str, *statuses: str) -> Any:
    async with asyncio.timeout(60):
        while (found := await get(gateway, f"/runs/{id}"))["status"] not in statuses:
            await asyncio.sleep(0.01)
    return found


WORKING = {
    "message": runs.message_id("019b7000-0000-7000-8000-000000000001"),
    "recipient": "talker/ada",
    "conversation": "",
    "state": "working",
    "error": None,
    "accepted_at": 1.0,
    "changed_at": 1.0,
    "ended_at": 0.0,
}


async def test_a_stream_has_the_parts_that_came_before_its_client() -> None:
    class Late:
        async def watch(self, id: str) -> Any:
            return {**WORKING, "parts": ["one ", "two "], "number": 2}

        async def updates(self, id: str, after: int) -> Any:
            done = {**WORKING, "state": "done", "answer": "one two three"}
            return [
                {"number": 3, "message": None, "text": "", "part": "three"},
                {"number": 4, "message": done},
            ]

    host: Any = Late()
    events = [one async for one in stream_events(host, "") if one]
    assert [one["part"]["content"] for one in events if "part" in one] == ["one ", "two ", "three"]
    assert [one["type"] for one in events].count("message.created") == 1


@pytest.mark.parametrize("states", [("accepted", "working"), ("working",)])
async def test_a_second_attempt_streams_into_a_new_message(states: tuple[str, ...]) -> None:
    class Crashed:
        async def watch(self, id: str) -> Any:
            return {**WORKING, "parts": ["one "], "number": 1}

        async def updates(self, id: str, after: int) -> Any:
            again = {**WORKING, "failures": 1, "changed_at": 2.0}
            return [
                *({"number": 2, "message": {**again, "state": state}} for state in states),
                *({"number": 3, "message": None, "text": "", "part": part} for part in ("one ", "two")),
                {"number": 4, "message": {**again, "state": "done", "answer": "one two"}},
            ]

    host: Any = Crashed()
    events = [event async for event in stream_events(host, "") if event][2:]
    assert [
        event.get("generic") or event.get("part", {}).get("content") or event["type"] for event in events
    ] == [
        *("message.created", "one ", {"reset": True}),
        *("message.created", "one ", "two", "message.completed", "run.completed"),
    ]


async def test_the_run_api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with opened(tmp_path, monkeypatch) as gateway:
        assert await get(gateway, "/ping") == {}
        names = [one["name"] for one in (await get(gateway, "/agents"))["agents"]]
        assert (names, names[1:3]) == (
            sorted(names),
            [one["name"] for one in (await get(gateway, "/agents?limit=2&offset=1"))["agents"]],
        )
        assert (await get(gateway, "/agents/talker"))["description"] == "Talks with people, as they say."
        assert (await get(gateway, "/agents/nobody", 404))["code"] == "not_found"
        await get(gateway, "/agents?limit=0", 400)

        # A run that is answered at once is stored nowhere.
        ended = await run(gateway, "hel", "lo")
        assert (ended["status"], ended["output"][0]["parts"][0]["content"]) == ("completed", "hello")
        assert (await get(gateway, f"/runs/{ended['run_id']}", 404))["code"] == "not_found"
        assert (await run(gateway, "fail", mode="stream"))[-1]["run"]["status"] == "failed"
        assert (await post(gateway, "/runs", {"agent_name": "talker", "input": []}, 400))[
            "code"
        ] == "invalid_input"
        await run_refused(gateway)

        # The chunks of a streaming capability are one text. ACP cannot name a capability, so the test does.
        with monkeypatch.context() as patch:
            patch.setattr(acp, "addressed", lambda manifest, _, given: addressed(manifest, "words", given))
            parts = (await run(gateway, "one two"))["output"][0]["parts"]
        assert parts == [{"content_type": "text/plain", "content": "one two "}]

        # One that asks goes on as a message.
        session = str(uuid.uuid4())
        asked = await run(gateway, "ask me", session_id=session)
        assert (asked["status"], asked["session_id"]) == ("awaiting", session)
        assert asked["await_request"]["message"]["parts"][0]["content"] == "And now?"
        resume = {"await_resume": {"type": "message", "message": said("bye")}, "mode": "stream"}
        events = await post(gateway, f"/runs/{asked['run_id']}", resume)
        assert [event["type"] for event in events][-4:] == [
            "message.created",
            "message.part",
            "message.completed",
            "run.completed",
        ]
        assert (await post(gateway, f"/runs/{asked['run_id']}", resume, 400))["code"] == "invalid_input"
        assert (await get(gateway, f"/runs/{asked['run_id']}/events"))["events"][-1] == events[-1]
        history = (await get(gateway, f"/sessions/{session}"))["history"]
        texts = [(await get(gateway, url))["parts"][0]["content"] for url in history]
        assert texts == ["ask me", "bye"]
        await get(gateway, f"/session/{uuid.uuid4()}", 404)

        # One that takes long can be cancelled.
        waiting = await run(gateway, "wait", mode="async")
        await settled(gateway, waiting["run_id"], "in-progress")
        assert (await post(gateway, f"/runs/{waiting['run_id']}/cancel", status=202))["status"] == "cancelled"
        assert (await get(gateway, "/nowhere", 404))["code"] == "not_found"


async def test_messages_have_receipts_and_a_kill_order_stops_runs_and_messages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path, monkeypatch) as gateway:
        for to, message in (("queue/orders", "tea"), ("topic/news", {"n": 1}), ("queue/orders", "coffee")):
            body = {"to": to, "message": message, "conversation": "c"}
            assert (await post(gateway, "/messages", body, 202))["receipt"] == "accepted"
        (tea,) = await post(gateway, "/messages/take", {"queue": "queue/orders"})
        settled = await post(gateway, f"/messages/{tea['message']}/settle", {"lease": tea["lease"]})
        assert settled["receipt"] == "processed"
        while (found := await get(gateway, "/messages?conversation=c"))[1]["receipt"] != "processed":
            await asyncio.sleep(0.01)
        assert [one["arguments"] for one in found] == ["tea", {"n": 1}, "coffee"]
        assert [one["receipt"] for one in found] == ["processed", "processed", "accepted"]
        assert await get(gateway, "/messages?conversation=d") == []
        again = await post(gateway, f"/messages/{tea['message']}/settle", {"lease": tea["lease"]}, 403)
        assert again["data"]["code"] == "refused.taken"
        await post(gateway, "/messages", {"to": "queue/orders"}, 400)
        await post(gateway, "/messages/take", {"queue": "queue/orders", "count": 0}, 400)

        raise_order(gateway.made.site.home, "platform", "", "user:ada", time.time())
        for mode in ("sync", "async", "stream"):
            body = {"agent_name": "talker", "input": [said("hello")], "mode": mode}
            assert (await post(gateway, "/runs", body, 403))["data"]["code"] == "refused.killed"
        for to in ("queue/orders", "topic/news"):
            stopped = await post(gateway, "/messages", {"to": to, "message": "tea"}, 403)
            assert stopped["data"]["code"] == "refused.killed"


async def test_messages_that_are_sent_together_are_each_accepted_or_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path, monkeypatch) as gateway:
        given = [
            {"to": "queue/orders", "message": "tea", "conversation": "c"},
            {"to": "queue/orders"},
            {"to": f"nobody@{POOL}/1", "message": "tea"},
            "tea",
            {"to": "queue/orders", "message": {"n": 1}, "key": "mine"},
            {"to": f"waiter@{POOL}/1", "message": {}, "capability": "dance"},
            {"to": "queue/orders", "message": {"n": 2}, "key": "mine"},
            {"to": "queue/orders", "message": "tea"},
        ]
        await post(gateway, "/messages", {"to": "queue/first", "message": "makes the journal"}, 202)
        costs = gateway.made.costs
        costs.clear()
        headers = {"Idempotency-Key": "k"}
        first = (await gateway.http.post("/acp/messages", json=given, headers=headers)).json()
        assert (costs["send"], costs["fsyncs"]) == (1, 1)
        codes = [one["error"]["data"]["code"] if "error" in one else one["receipt"] for one in first]
        assert codes == [
            "accepted",
            "user.usage",
            "user.not_found",
            "user.usage",
            "accepted",
            "capability.unknown",
            "user.usage",
            "accepted",
        ]
        assert "message" in first[1]["error"]["message"], "it says what is missing"
        again = (await gateway.http.post("/acp/messages", json=given, headers=headers)).json()
        ids = [one["message"] for one in first if "message" in one]
        assert [one["message"] for one in again if "message" in one] == ids
        taken = await post(gateway, "/messages/take", {"queue": "queue/orders", "count": 9})
        assert [(one["message"], one["content"]) for one in taken] == list(
            zip(ids, ("tea", {"n": 1}, "tea"), strict=True)
        )
        assert [one["message"] for one in await get(gateway, "/messages?conversation=c")] == ids[:1]
        await post(gateway, "/messages", [], 400)
        await post(gateway, "/messages", given[:1] * (REQUESTS_MAX + 1), 400)


async def test_projects_have_queues_and_topics_of_their_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path, monkeypatch) as gateway:
        record, shown = mint("acme", Role.OPERATOR, "user:eve", time.time())
        with ProjectStore(gateway.made.site.home).changed(lambda changes: None) as page:
            page.create("acme", time.time())
            page.add_key(record)
        await post(gateway, "/messages/subscriptions", {"topic": "topic/news", "to": "queue/orders"}, 201)
        id = (await post(gateway, "/messages", {"to": "queue/orders", "message": "tea"}, 202))["message"]
        gateway.http.headers["Authorization"] = f"Bearer {shown}"
        assert await get(gateway, "/messages/subscriptions") == []
        assert await post(gateway, "/messages/take", {"queue": "queue/orders"}) == []
        await get(gateway, f"/messages/{id}", 404)
        await post(gateway, "/messages/subscriptions", {"topic": "topic/news", "to": "queue/orders"}, 201)
        await post(gateway, "/messages", {"to": "topic/news", "message": "coffee"}, 202)
        (taken,) = await post(gateway, "/messages/take", {"queue": "queue/orders", "wait_s": 5})
        assert (taken["content"], taken["sender"]) == ("coffee", "client/user:eve")


async def run_refused(gateway: Gateway) -> None:
    body = {"agent_name": "talker", "input": [said("refuse")], "mode": "sync"}
    refused = await post(gateway, "/runs", body, 403)
    assert refused["data"]["code"] == "refused.denied"


async def test_a_task_has_the_same_state_in_every_protocol(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Begin, watch, answer and cancel by A2A, ACP and `/v1/messages`, in random order."""
    rng = random.Random(7)
    async with opened(tmp_path, monkeypatch) as gateway:
        http = gateway.http

        async def shown(id: str, run_id: str) -> str:
            """The state in ACP, which the others have as well."""
            for _ in range(100):
                status = (await get(gateway, f"/runs/{run_id}"))["status"]
                task = (await gateway.rpc("GetTask", id=id))["status"]["state"]
                own = (await http.get(f"/v1/messages/{id}")).json()["state"]
                if (await get(gateway, f"/runs/{run_id}"))["status"] == status:
                    break  # It has not changed in between.
            assert task == f"TASK_STATE_{A2A_STATES[status]}", own
            return str(status)

        for _ in range(8):
            if rng.random() < 0.5:
                id = (await gateway.task("ask me"))["id"]
                listed = (await http.get("/v1/messages?limit=1")).json()
                assert listed[0]["message"] == id
            else:
                id = runs.message_id((await run(gateway, "ask me", mode="async"))["run_id"])
            run_id = runs.run_id(id)
            await settled(gateway, run_id, "awaiting")
            assert await shown(id, run_id) == "awaiting"
            match rng.choice(["acp", "a2a", "v1", "cancel acp", "cancel a2a", "cancel v1"]):
                case "acp":
                    resume = {"await_resume": {"type": "message", "message": said("bye")}, "mode": "sync"}
                    assert (await post(gateway, f"/runs/{run_id}", resume))["status"] == "completed"
                case "a2a":
                    await gateway.task("bye", taskId=id)
                case "v1":
                    question = (await http.get(f"/v1/messages/{id}")).json()["error"]["details"]["questions"][
                        0
                    ]
                    answers = {question["id"]: "bye"}
                    await http.post(f"/v1/messages/{id}/answers", json={"answers": answers})
                case "cancel acp":
                    await post(gateway, f"/runs/{run_id}/cancel", status=202)
                case "cancel a2a":
                    await gateway.rpc("CancelTask", id=id)
                case "cancel v1":
                    await http.post(f"/v1/messages/{id}/cancel")
            await settled(gateway, run_id, "completed", "cancelled")
            assert await shown(id, run_id) in ("completed", "cancelled")


async def test_the_acp_sdk_client_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("acp_sdk", reason="pip install acp-sdk==1.0.3")
    from acp_sdk.client import Client
    from acp_sdk.models import ACPError, Message, MessageAwaitResume, MessagePart, RunStatus

    answer = MessageAwaitResume(message=Message(parts=[MessagePart(content="bye")]))
    async with opened(tmp_path, monkeypatch) as gateway:
        gateway.http.base_url = "http://127.0.0.1/acp"
        async with Client(client=gateway.http, manage_client=False) as client:
            await client.ping()
            assert "talker" in [one.name async for one in client.agents()]
            assert str((await client.run_sync("hello", agent="talker")).output[0]) == "hello"
            asked = await client.run_async("ask me", agent="talker")
            while asked.status != RunStatus.AWAITING:
                asked = await client.run_status(run_id=asked.run_id)
            ended = await client.run_resume_sync(answer, run_id=asked.run_id)
            assert str(ended.output[0]) == "bye"
            assert [event.type async for event in client.run_events(run_id=ended.run_id)][
                -1
            ] == "run.completed"
            async with client.session() as session:
                events = [event.type async for event in session.run_stream("hello", agent="talker")]
                assert events[0] == "run.created"
                assert events[-1] == "run.completed"
                assert len((await session.refresh_session()).history) == 2
            waiting = await client.run_async("wait", agent="talker")
            assert (await client.run_cancel(run_id=waiting.run_id)).status == RunStatus.CANCELLED
            with pytest.raises(ACPError):
                await client.agent(name="nobody")
