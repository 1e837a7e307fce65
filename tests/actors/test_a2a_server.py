"""A2A at the gateway, with the platform's real processes and the SDK's own client."""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import jwt
import pytest
import pytest_asyncio
from a2a.client import ClientConfig, ClientFactory
from a2a.client.card_resolver import parse_agent_card
from a2a.compat.v0_3 import types as legacy
from a2a.server.routes.jsonrpc_dispatcher import JsonRpcDispatcher
from a2a.types import GetTaskRequest, Message, Part, SendMessageRequest, TaskState
from a2a.utils.signing import create_signature_verifier
from fastapi import FastAPI
from processes_kit import Processes, Waiter, processes
from test_webhooks import grant, receiver

from aip.actors.broker.process import Broker
from aip.actors.clients.broker import BrokerClient
from aip.governance.kill import Fence
from aip.governance.kill.orders import KillOrder
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.identity.did import keys_of
from aip.identity.proof import verify_jws
from aip.protocols.a2a import server

VERSION = {"A2A-Version": "1.0"}
NO_VERSION = {"A2A-Version": ""}  # As clients of 0.3 send it.
NUMBERS = {"count": 3, "id": 2**53 + 1, "price": 7.5}
pytestmark = pytest.mark.asyncio(loop_scope="module")


@dataclass
class Gateway:
    made: Processes
    app: FastAPI
    http: httpx.AsyncClient
    broker: Broker

    async def rpc(self, method: str, path: str = "/a2a/talker", **params: Any) -> Any:
        body = {"jsonrpc": "2.0", "id": 7, "method": method, "params": params}
        answer = await self.http.post(path, json=body)
        assert answer.status_code == 200, answer.text
        told = answer.json()
        assert told["id"] == 7
        return told.get("result") or told["error"]

    async def send(self, *texts: str, **more: Any) -> Any:
        return await self.rpc("SendMessage", message=message(*texts, **more))

    async def task(self, *texts: str, **more: Any) -> Any:
        told = await self.send(*texts, **more)
        assert "task" in told, told
        return told["task"]

    async def stream(self, path: str, body: Any = None) -> AsyncIterator[Any]:
        async with self.http.stream("POST", path, json=body) as answer:
            assert answer.status_code == 200, await answer.aread()
            async for line in answer.aiter_lines():
                if line.startswith("data:"):
                    yield json.loads(line.removeprefix("data:"))


def message(*texts: str, **more: Any) -> dict[str, Any]:
    return {"messageId": "m-1", "role": "ROLE_USER", "parts": [{"text": text} for text in texts], **more}


@asynccontextmanager
async def opened(folder: Path, patch: pytest.MonkeyPatch) -> AsyncIterator[Gateway]:
    async with processes(folder, 1, patch) as made:
        (made.site.home.root / "gateway.yaml").write_text("public: [talker, echo]\n")
        broker = Broker(made.site, BrokerClient.process, 1)
        await broker.open()
        async with made.gateway_app(patch) as (app, headers):
            transport = httpx.ASGITransport(app=app, client=("192.0.2.1", 1))
            async with httpx.AsyncClient(
                transport=transport, base_url="http://127.0.0.1", headers={**headers, **VERSION}, timeout=60
            ) as http:
                yield Gateway(made, app, http, broker)
        await broker.closing()
        for task in list(broker._tasks):
            task.cancel()
        await broker.endpoint.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Gateway]:
    """One platform for all tests. It is opened and closed by one task, as the gateway's parts demand."""
    loop = asyncio.get_running_loop()
    ready, done = loop.create_future(), asyncio.Event()

    async def host() -> None:
        with pytest.MonkeyPatch.context() as patch:
            async with opened(tmp_path_factory.mktemp("home"), patch) as found:
                ready.set_result(found)
                await done.wait()

    task = asyncio.create_task(host())
    await asyncio.wait({task, ready}, return_when=asyncio.FIRST_COMPLETED)
    if task.done():
        await task
    yield ready.result()
    done.set()
    await task


async def test_a_task_is_a_message_of_the_broker_and_ends_with_the_answer(gateway: Gateway) -> None:
    task = await gateway.task("hello", "you")
    assert task["status"]["state"] == "TASK_STATE_COMPLETED"
    assert [part["text"] for part in task["artifacts"][0]["parts"]] == ["hello", "you"]
    assert [one["messageId"] for one in task["history"]] == ["m-1"]
    assert await gateway.rpc("GetTask", id=task["id"]) == task
    shown = (await gateway.http.get(f"/v1/messages/{task['id']}")).json()
    assert (shown["state"], shown["conversation"]) == ("done", task["contextId"])


async def test_a_task_costs_one_request_to_the_broker_one_fsync_and_one_delivery(gateway: Gateway) -> None:
    await gateway.task("hello", contextId="warm")
    costs = gateway.made.costs
    costs.clear()
    for _ in range(20):
        await gateway.task("hello", contextId="warm")
    assert {name: costs[name] for name in ("exchange", "fsyncs", "deliver", "watch", "settled")} == {
        "exchange": 20,
        "fsyncs": 20,
        "deliver": 20,
        "watch": 0,
        "settled": 0,
    }


async def test_each_conversation_of_each_person_has_an_agent_of_its_own(gateway: Gateway) -> None:
    tasks = [await gateway.task("hello", contextId=one) for one in ("a", "a", "b")]
    agents = [
        (await gateway.http.get(f"/v1/messages/{one['id']}")).json()["recipient"].partition("/")[2]
        for one in tasks
    ]
    assert agents[0] == agents[1] != agents[2]
    assert all(one.startswith("user:ada+") for one in agents)


async def test_a_question_is_answered_by_the_next_message(gateway: Gateway) -> None:
    task = await gateway.task("ask me")
    assert task["status"]["state"] == "TASK_STATE_INPUT_REQUIRED"
    assert task["status"]["message"]["parts"] == [{"text": "And now?"}]
    wrong = await gateway.send("x", taskId=task["id"], contextId="another")
    assert wrong["code"] == -32602
    again = await gateway.task("ask me", taskId=task["id"])
    assert again["status"]["state"] == "TASK_STATE_INPUT_REQUIRED"
    done = await gateway.task("thank you", taskId=task["id"])
    assert done["status"]["state"] == "TASK_STATE_COMPLETED"
    said = [part["text"] for one in done["history"] for part in one["parts"]]
    assert said == ["ask me", "And now?", "ask me", "And now?", "thank you"]
    assert len({one["messageId"] for one in done["history"] if one["role"] == "ROLE_AGENT"}) == 2
    assert (await gateway.send("more", taskId=task["id"]))["code"] == -32004
    assert len((await gateway.rpc("GetTask", id=task["id"], historyLength=2))["history"]) == 2
    assert "history" not in await gateway.rpc("GetTask", id=task["id"], historyLength=0)


async def test_plain_answers_have_the_type_that_the_agent_asks_for(gateway: Gateway) -> None:
    task = await gateway.task(metadata={"capability": "guess"}, parts=[{"data": {}}])
    assert task["status"]["message"]["parts"][1]["data"]["schemas"]
    task = await gateway.task("12", taskId=task["id"])
    task = await gateway.task("yes", taskId=task["id"])
    assert task["artifacts"][0]["parts"] == [{"text": "12 True"}]


async def test_refusals_failures_and_replies_have_states_of_their_own(gateway: Gateway) -> None:
    refused, failed = await gateway.task("refuse"), await gateway.task("fail")
    assert refused["status"]["state"] == "TASK_STATE_REJECTED"
    assert "not today" in refused["status"]["message"]["parts"][0]["text"]
    assert failed["status"]["state"] == "TASK_STATE_FAILED"
    reply = (await gateway.send("reply"))["message"]
    assert (reply["role"], reply["parts"]) == ("ROLE_AGENT", [{"text": "a direct reply"}])


async def test_a_stream_has_every_part_of_an_answer_as_it_comes(gateway: Gateway) -> None:
    body = {"message": message("one two three", metadata={"capability": "words"})}
    events = [one async for one in gateway.stream("/a2a/talker/message:stream", body)]
    assert "task" in events[0]
    task = await gateway.rpc("GetTask", id=events[0]["task"]["id"])
    assert task["artifacts"][0]["parts"] == [{"text": "one two three "}]
    told = events[0]["task"].get("artifacts", [{"parts": []}])[0]["parts"]
    updates = [one["artifactUpdate"] for one in events if "artifactUpdate" in one]
    told = [*told, *(part for one in updates for part in one["artifact"]["parts"])]
    assert "".join(part["text"] for part in told) == "one two three "
    last = events[-1].get("statusUpdate") or events[-1]["task"]
    assert last["status"]["state"] == "TASK_STATE_COMPLETED"


async def test_all_subscribers_get_the_same_events_until_a_task_is_cancelled(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    updates = gateway.broker.store.project("").updates
    monkeypatch.setattr(updates, "tell", progress := Mock(wraps=updates.tell))
    task = (
        await gateway.rpc(
            "SendMessage", message=message("wait", contextId="w"), configuration={"returnImmediately": True}
        )
    )["task"]
    async with asyncio.timeout(60):
        while "w" not in Waiter.begun or not progress.called:
            await asyncio.sleep(0.01)

    async def watch() -> list[Any]:
        return [one async for one in gateway.stream(f"/a2a/talker/tasks/{task['id']}:subscribe")]

    # The transport holds a stream back until its end, so only the server can tell that a subscriber has got the task.
    monkeypatch.setattr(server, "task_of", shown := Mock(wraps=server.task_of))
    watchers = [asyncio.create_task(watch()) for _ in range(2)]
    async with asyncio.timeout(60):
        while shown.call_count < 2:
            await asyncio.sleep(0.01)
    cancelled = await gateway.rpc("CancelTask", id=task["id"])
    assert cancelled["status"]["state"] == "TASK_STATE_CANCELED"
    first, second = await asyncio.gather(*watchers)
    assert first == second
    assert first[0]["task"]["status"]["state"] == "TASK_STATE_WORKING"
    assert first[-1]["statusUpdate"]["status"]["state"] == "TASK_STATE_CANCELED"
    assert (await gateway.rpc("CancelTask", id=task["id"]))["code"] == -32002
    answer = await gateway.http.post(f"/a2a/talker/tasks/{task['id']}:subscribe")
    assert (answer.status_code, answer.json()["error"]["code"]) == (400, 400)


async def test_task_list_is_paginated_and_omits_other_peoples_tasks(gateway: Gateway) -> None:
    ids = [(await gateway.task("hello", contextId="c"))["id"] for _ in range(3)]
    await gateway.task("hello", contextId="d")
    found, token = [], ""
    for _ in range(2):
        page = await gateway.rpc("ListTasks", contextId="c", pageSize=2, pageToken=token)
        assert page["totalSize"] == 3
        found += [one["id"] for one in page["tasks"]]
        token = page["nextPageToken"]
    assert (found, token) == (ids[::-1], "")
    assert "artifacts" not in page["tasks"][0]
    assert (await gateway.rpc("ListTasks", status="TASK_STATE_WORKING"))["tasks"] == []
    assert (await gateway.rpc("GetTask", "/a2a/echo", id=ids[0]))["code"] == -32001
    assert (await gateway.http.get("/a2a/talker/tasks?pageSize=0")).status_code == 400
    assert (await gateway.http.get("/a2a/talker/tasks?pageToken=x")).status_code == 400


@pytest.mark.parametrize(
    ("path", "body", "status", "reason"),
    [
        ("/a2a/nobody/message:send", {"message": message("x")}, 404, "USER_NOT_FOUND"),
        ("/a2a/talker/message:send", {}, 400, "INVALID_PARAMS"),
        (
            "/a2a/talker/message:send",
            {"message": message("x", metadata={"capability": "dance"})},
            400,
            "INVALID_PARAMS",
        ),
        (
            "/a2a/echo/message:send",
            {"message": message(parts=[{"raw": "eA=="}])},
            400,
            "CONTENT_TYPE_NOT_SUPPORTED",
        ),
        ("/a2a/talker/message:send", {"message": message("x", taskId="m-0")}, 404, "TASK_NOT_FOUND"),
        ("/a2a/talker/nothing", {}, 404, "USER_NOT_FOUND"),
        ("/a2a/talker/tasks", {}, 405, "USER_METHOD"),
        ("/a2a", {}, 404, "USER_NOT_FOUND"),
    ],
)
async def test_errors_have_the_form_of_the_protocol(
    gateway: Gateway, path: str, body: Any, status: int, reason: str
) -> None:
    answer = await gateway.http.post(path, json=body)
    if path == "/a2a":
        assert answer.json()["error"]["data"][0]["reason"] == reason
        return
    told = answer.json()["error"]
    assert (answer.status_code, told["code"], told["details"][0]["reason"]) == (status, status, reason)
    assert answer.headers["content-type"] == "application/json"


async def test_http_level_errors_use_the_a2a_error_format(gateway: Gateway) -> None:
    http = gateway.http
    told = (await http.post("/a2a/talker/", headers={"Authorization": "Bearer x"})).json()
    assert (told["id"], told["error"]["data"][0]["reason"]) == (None, "REFUSED_KEY")
    answer = await http.post("/a2a/talker", content=b"{'a': 1}", headers={"Content-Type": "text/plain"})
    assert (answer.status_code, answer.json()["error"]["code"]) == (415, -32005)
    old = await http.get("/a2a/talker/tasks", headers={"A2A-Version": "0.3"})
    assert (old.status_code, old.json()["error"]["details"][0]["reason"]) == (400, "VERSION_NOT_SUPPORTED")
    assert (
        await http.get("/a2a/talker/tasks?A2A-Version=1.0", headers={"A2A-Version": ""})
    ).status_code == 200
    theirs = {"Accept": "application/a2a+json"}
    assert (await http.get("/a2a/talker/tasks", headers=theirs)).headers["content-type"] == theirs["Accept"]


async def test_cards_are_public_for_public_types_and_say_where_they_were_read(gateway: Gateway) -> None:
    http = gateway.http
    card = (await http.get("/.well-known/agent-card.json", headers={"Authorization": ""})).json()
    assert card["name"] == "talker"
    assert card["supportedInterfaces"][0]["url"] == "http://127.0.0.1/a2a/talker"
    assert card["signatures"]
    own = await http.get("/a2a/echo/.well-known/agent-card.json/")
    assert own.json()["name"] == "echo"
    tag = {"If-None-Match": own.headers["etag"]}
    assert (await http.get("/a2a/echo/.well-known/agent-card.json", headers=tag)).status_code == 304
    secret = {"Authorization": ""}
    assert (await http.get("/a2a/waiter/.well-known/agent-card.json", headers=secret)).status_code == 401
    assert (await http.get("/a2a/waiter/.well-known/agent-card.json")).json()["name"] == "waiter"
    # Anybody can name another host in a request. The platform does not sign for it.
    other = await http.get("/a2a/echo/.well-known/agent-card.json", headers={"Host": "192.0.2.9"})
    assert "signatures" not in other.json()
    assert (await gateway.rpc("GetExtendedAgentCard"))["name"] == "talker"


async def test_webhooks_receive_task_updates(gateway: Gateway) -> None:
    async with receiver() as (origin, heard):
        hook = {"url": origin, "token": "t", "authentication": {"scheme": "Bearer", "credentials": "c"}}
        first = {"message": message("ask me"), "configuration": {"taskPushNotificationConfig": hook}}
        refused = await gateway.http.post("/a2a/talker/message:send", json=first)
        assert refused.status_code == 403
        assert "aip project grant" in refused.json()["error"]["details"][0]["metadata"]["hint"]
        grant(gateway.made.site.home, origin)
        task = (await gateway.http.post("/a2a/talker/message:send", json=first)).json()["task"]
        path = f"/a2a/talker/tasks/{task['id']}/pushNotificationConfigs"
        (known,) = (await gateway.http.get(path)).json()["configs"]
        assert {name: known[name] for name in hook} == hook
        assert (await gateway.http.get(f"{path}/{known['id']}")).json() == known
        await gateway.task("done", taskId=task["id"])
        async with asyncio.timeout(30):
            while not heard or "task" not in heard[-1][1]:
                await asyncio.sleep(0.01)
        states = [(one.get("statusUpdate") or one["task"])["status"]["state"] for _, one in heard]
        assert states[-1] == "TASK_STATE_COMPLETED"
        assert "TASK_STATE_INPUT_REQUIRED" in states
        assert {(headers["authorization"], headers["x-a2a-notification-token"]) for headers, _ in heard} == {
            ("Bearer c", "t")
        }
        for _ in range(2):
            assert (await gateway.http.delete(f"{path}/{known['id']}")).status_code == 200
        assert (await gateway.http.get(f"{path}/{known['id']}")).status_code == 404


@pytest.mark.parametrize("seed", range(4))
async def test_fuzzed_requests_cause_no_server_error(gateway: Gateway, seed: int) -> None:
    """Requests of valid parts in wrong places: each is answered, or refused in the form of the protocol."""
    rng = random.Random(seed)
    words: list[Any] = [
        *(
            "",
            "talker",
            "echo",
            "ask me",
            "hello",
            "m-0",
            "ROLE_USER",
            "TASK_STATE_WORKING",
            "\x00",
            "é" * 300,
        ),
        *(
            None,
            True,
            -1,
            10**30,
            1.5,
            [],
            {},
            [1],
            {"text": "hello"},
            {"raw": "!"},
            {"data": [None]},
            {"url": ""},
        ),
    ]
    fields = [
        *("message", "parts", "messageId", "taskId", "contextId", "role", "metadata", "configuration", "id"),
        *(
            "pageSize",
            "pageToken",
            "status",
            "historyLength",
            "returnImmediately",
            "capability",
            "url",
            "token",
        ),
        *("taskPushNotificationConfig", "authentication", "statusTimestampAfter", "tenant"),
    ]

    def value(depth: int) -> Any:
        if depth == 0 or rng.random() < 0.4:
            return rng.choice(words)
        if rng.random() < 0.3:
            return [value(depth - 1) for _ in range(rng.randint(0, 2))]
        return {rng.choice(fields): value(depth - 1) for _ in range(rng.randint(0, 4))}

    methods = list(JsonRpcDispatcher.METHOD_TO_MODEL)
    paths = ("message:send", "message:stream", "tasks", "tasks/m-0", "tasks/m-0:cancel", "extendedAgentCard")
    for _ in range(150):
        params = value(3)
        if rng.random() < 0.5 and isinstance(params, dict):
            params = {**message("hello"), **params}
        params = {"message": params} if rng.random() < 0.5 else params
        if rng.random() < 0.5:
            body = {"jsonrpc": "2.0", "id": 1, "method": rng.choice(methods), "params": params}
            answer = await gateway.http.post("/a2a/talker", json=body)
            assert "-32603" not in answer.text, (body, answer.text)
        else:
            answer = await gateway.http.post(f"/a2a/talker/{rng.choice(paths)}", json=params)
        assert answer.status_code < 500, (params, answer.text)


async def test_a_kill_order_stops_tasks(gateway: Gateway) -> None:
    order = KillOrder("waiter", time.time(), "user:ada", "test")
    Fence(gateway.made.site.fence).write(order)
    refused = await gateway.rpc(
        "SendMessage", "/a2a/waiter", message=message("x", metadata={"capability": "wait"})
    )
    assert refused["data"][0]["reason"] == "REFUSED_KILLED"


async def test_a_key_is_limited_to_its_capabilities_and_its_own_tasks(gateway: Gateway) -> None:
    home = gateway.made.site.home
    record, shown = mint(DEFAULT, Role.OPERATOR, "user:eve", time.time(), may=("talker.words",))
    viewer, theirs = mint(DEFAULT, Role.VIEWER, "user:vic", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
        page.add_key(viewer)
    mine = await gateway.task("hello")
    body, eve = {"message": message("hello")}, {"Authorization": f"Bearer {shown}"}
    refused = await gateway.http.post("/a2a/talker/message:send", json=body, headers=eve)
    assert (refused.status_code, refused.json()["error"]["status"]) == (403, "PERMISSION_DENIED")
    card = (await gateway.http.get("/a2a/talker/extendedAgentCard", headers=eve)).json()
    assert [skill["id"] for skill in card["skills"]] == ["words"]
    assert (await gateway.http.get(f"/a2a/talker/tasks/{mine['id']}", headers=eve)).status_code == 404
    vic = {"Authorization": f"Bearer {theirs}"}
    assert (await gateway.http.get("/a2a/talker/tasks", headers=vic)).status_code == 403


async def test_whole_numbers_keep_their_type_and_their_digits(gateway: Gateway) -> None:
    body = {"message": message(parts=[{"data": NUMBERS}], metadata=NUMBERS)}
    task = (await gateway.rpc("SendMessage", **body))["task"]
    stored = (await gateway.http.get(f"/v1/messages/{task['id']}")).json()
    events = [one async for one in gateway.stream("/a2a/talker/message:stream", body)]
    for found in (
        task["artifacts"][0]["parts"][0]["data"],
        task["history"][0]["metadata"],
        stored["answer"][0]["data"],
        events[0]["task"]["history"][0]["parts"][0]["data"],
    ):
        assert json.dumps(found, sort_keys=True) == json.dumps(NUMBERS)
    call = {"jsonrpc": "2.0", "id": 2**60 + 1, "method": "GetTask", "params": {"id": task["id"]}}
    assert (await gateway.http.post("/a2a/talker", json=call)).json()["id"] == call["id"]


async def test_an_unversioned_card_is_verified_by_0_3_and_1_0_clients(gateway: Gateway) -> None:
    for version, is_legacy in (("", False), ("1.0", False), ("0.3", True)):
        hosts = await gateway.http.get("/.well-known/agent-card.json", headers={"A2A-Version": version})
        assert ("url" in hosts.json()) == is_legacy
    answer = await gateway.http.get("/a2a/talker/.well-known/agent-card.json", headers=NO_VERSION)
    assert "A2A-Version" in answer.headers["vary"]
    old = legacy.AgentCard.model_validate(answer.json())
    assert (old.url, old.protocol_version) == ("http://127.0.0.1/a2a/talker", "0.3")
    card = answer.json()
    signature = card.pop("signatures")[0]
    kid = jwt.get_unverified_header(f"{signature['protected']}..")["kid"]
    keys: Any = keys_of(kid.partition("#")[0])
    verify_jws(card, signature, keys)
    create_signature_verifier(lambda kid, jku: keys[kid], ["EdDSA"])(parse_agent_card(answer.json()))


async def test_a_0_3_client_gets_questions_files_and_notifications_in_0_3_format(
    gateway: Gateway,
) -> None:
    async def rpc(method: str, **params: Any) -> Any:
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        answer = (await gateway.http.post("/a2a/talker", json=body, headers=NO_VERSION)).json()
        return answer.get("result") or answer["error"]

    def said(part: dict[str, Any], **more: Any) -> dict[str, Any]:
        return {"kind": "message", "messageId": "m-1", "role": "user", "parts": [part], **more}

    async with receiver() as (origin, heard):
        grant(gateway.made.site.home, origin)
        hook = {"pushNotificationConfig": {"url": origin}}
        task = await rpc("message/send", message=said({"kind": "text", "text": "ask me"}), configuration=hook)
        assert task["status"]["state"] == "input-required"
        task = await rpc("message/send", message=said({"kind": "data", "data": NUMBERS}, taskId=task["id"]))
        async with asyncio.timeout(30):
            while not heard or heard[-1][1]["status"]["state"] != "completed":
                await asyncio.sleep(0.01)
        for found in (task, heard[-1][1]):
            data = found["artifacts"][0]["parts"][0]["data"]
            assert json.dumps(data, sort_keys=True) == json.dumps(NUMBERS)
        assert {one["kind"] for _, one in heard} == {"task"}
    named = await gateway.task(parts=[{"text": "x", "filename": "a.csv", "mediaType": "text/csv"}])
    assert named["artifacts"][0]["parts"] == [{"text": "x", "filename": "a.csv", "mediaType": "text/csv"}]
    (part,) = (await rpc("tasks/get", id=named["id"]))["artifacts"][0]["parts"]
    assert part == {"kind": "file", "file": {"bytes": "eA==", "name": "a.csv", "mimeType": "text/csv"}}
    assert (await rpc("tasks/get", id="m-0"))["code"] == -32001
    assert (await rpc("agent/getAuthenticatedExtendedCard"))["name"] == "talker"


@pytest.mark.parametrize("version", ["1.0", "0.3"])
@pytest.mark.parametrize("binding", ["JSONRPC", "HTTP+JSON"])
async def test_the_sdks_client_works_with_both_bindings(gateway: Gateway, binding: str, version: str) -> None:
    card = (await gateway.http.get("/.well-known/agent-card.json")).json()
    card["supportedInterfaces"] = [
        one for one in card["supportedInterfaces"] if one["protocolVersion"] == version
    ]
    config = ClientConfig(httpx_client=gateway.http, supported_protocol_bindings=[binding])
    client = ClientFactory(config).create(parse_agent_card(card))
    said = Message(message_id="m-1", role="ROLE_USER", parts=[Part(text="hello")])
    states = []
    async for event in client.send_message(SendMessageRequest(message=said)):
        kind = event.WhichOneof("payload")
        if kind in ("task", "status_update"):
            states.append(getattr(event, kind).status.state)
            id = event.task.id if kind == "task" else event.status_update.task_id
    assert states[-1] == TaskState.TASK_STATE_COMPLETED
    task = await client.get_task(GetTaskRequest(id=id))
    assert task.artifacts[0].parts[0].text == "hello"
