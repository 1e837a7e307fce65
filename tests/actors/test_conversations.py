"""A person's conversation answers that person only, and is shown to nobody else."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx2
import pytest
from hypothesis import given, strategies as st
from processes_kit import POOL, Processes, processes

from aip.actors.base.run_log import RunLogs
from aip.actors.broker.process import Broker
from aip.actors.clients.broker import BrokerClient
from aip.actors.guard.principal import OtherPerson, PrincipalCheck
from aip.actors.records.deployed_types import TypeRecord
from aip.base.ids import KEY, key_of, memory_address, name_of_key, served_key
from aip.base.system import user_name
from aip.client.api.caller import Caller
from aip.client.api.privacy import reads_line
from aip.gateway.service import unnamed_agent
from aip.governance.audit.feed import AuditFeed
from aip.governance.projects import DEFAULT, Project, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.orchestration.stored_runs import last_logs
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.conversations import conversation_key, conversation_owner, is_of_another
from aip.runtime.guard.credential import Claims, Credentials
from aip.storage.settings import Home

RUN = "r-01jd8vz3e5m2k9q7xa"
HERS = f"talker@{POOL}/{conversation_key('user:ada', 'c1')}"
CREDENTIALS = Credentials(b"k" * 32, "user:root")
PERSONS = st.text(min_size=1, max_size=150).map("user:{}".format)


def relatives(key: str) -> list[str]:
    """The agents that hold what is said in the conversation with this key."""
    agent, served = f"talker@{POOL}/{key}", f"talker@{POOL}/{served_key(RUN, 'h', key)}"
    return [agent, f"{agent}.1-2", served, f"{served}.1-2", memory_address(agent), memory_address(served)]


def caller(person: str, role: Role = Role.OPERATOR) -> Caller:
    return Caller(person, Project(DEFAULT), role)


def refusal(
    recipient: str,
    person: str = "",
    role: Role = Role.OPERATOR,
    sender: str = "client/1",
    capability: str = "ask",
) -> Any:
    credential = CREDENTIALS.issue(Claims(person, role.included, expires_at=1.0)) if person else ""
    message = Envelope("m-1", Kind.CALL, sender, recipient, capability, b"", credential=credential)
    return PrincipalCheck(CREDENTIALS).peek(message, 0.0)


@given(PERSONS, st.text())
def test_the_key_of_a_conversation_names_its_person(person: str, conversation: str) -> None:
    key = conversation_key(person, conversation)
    assert KEY.match(key)
    assert key_of(name_of_key(key)) == key
    assert not is_of_another(f"talker/{key}", person)
    assert is_of_another(f"talker/{key}", f"{person}x")


def test_keys_of_earlier_versions_stay_and_other_keys_have_no_owner() -> None:
    assert conversation_key("user:ada@example.org", "c1").startswith("user:ada=40example.org+")
    for key in (
        "ada",
        "any",
        "user:ada",
        f"order+{'0' * 32}",
        "user:ada+news=40example.org",
        f"{RUN}.helper.0",
    ):
        assert conversation_owner(f"talker/{key}") == ""


@pytest.mark.parametrize("person", ["user:ada", "user:wei.li+x@example.org", f"user:did:wba:{'a' * 80}:1"])
def test_the_guard_lets_only_its_person_reach_a_conversation(person: str) -> None:
    """B11."""
    for agent in relatives(conversation_key(person, "c1")):
        for sender in ("client/1", f"run/{RUN}", f"asker@{POOL}/any"):
            assert refusal(agent, person, sender=sender) is None
            for other in (f"{person}2", person.upper(), "user:root", ""):
                for capability in ("ask", "aip.start", "aip.describe"):
                    assert isinstance(refusal(agent, other, Role.ADMIN, sender, capability), OtherPerson)


def test_a_conversation_reaches_its_own_memory_while_it_starts() -> None:
    assert refusal(memory_address(HERS), sender=HERS) is None
    his = f"talker@{POOL}/{conversation_key('user:bob', 'c1')}"
    assert isinstance(refusal(memory_address(HERS), sender=his), OtherPerson)


def test_admins_and_the_owner_of_the_platform_may_erase_its_memory() -> None:
    memory = memory_address(HERS)
    assert refusal(memory, "user:eve", Role.ADMIN, capability="erase") is None
    assert refusal(memory, capability="erase") is None
    assert refusal(memory, "user:eve", capability="erase") is not None
    assert refusal(memory, sender=f"asker@{POOL}/any", capability="erase") is not None
    assert refusal(HERS, "user:eve", Role.ADMIN, capability="erase") is not None


@pytest.mark.parametrize(
    ("manifest", "person", "is_own"),
    [
        ({}, "user:ada", True),
        ({}, f"user:{user_name()}", False),
        ({"shared_by_all": True}, "user:ada", False),
        ({"keeps_conversation": True}, f"user:{user_name()}", True),
    ],
)
def test_a_call_without_a_key_gets_the_persons_own_agent(
    manifest: dict[str, bool], person: str, is_own: bool
) -> None:
    address = unnamed_agent(caller(person), TypeRecord(f"talker@{POOL}", POOL, manifest, 0.0))
    assert conversation_owner(address) == person if is_own else address == f"talker@{POOL}/any"


def test_conversation_log_lines_are_visible_only_to_their_person(tmp_path: Path) -> None:
    home = Home(tmp_path)
    logs = RunLogs(home.runs, time.time)
    for text, agent, chain in (
        ("hers", HERS, ()),
        ("for her", "tool/1", (HERS, "tool/0")),
        ("shared", "tool/1", ()),
    ):
        envelope = SimpleNamespace(sender=f"run/{RUN}", chain=chain, credential="")
        logs.write("INFO", text, SimpleNamespace(run=RUN, agent=agent, labels={}, envelope=envelope))
    lines = last_logs(home, RUN, None, 10)
    assert [one["text"] for one in lines if reads_line(caller("user:ada"), one)] == [
        "hers",
        "for her",
        "shared",
    ]
    assert [one["text"] for one in lines if reads_line(caller("user:eve", Role.ADMIN), one)] == ["shared"]


# Through the gateway -----------------------------------------------------------------------------------------------------


@asynccontextmanager
async def gateway(
    folder: Path, patch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Processes, httpx2.AsyncClient]]:
    """A client with Ada's key."""
    async with processes(folder, 1, patch) as made:
        broker = Broker(made.site, BrokerClient.process, 1)
        await broker.open()
        async with made.gateway_app(patch) as (app, headers):
            agents = made.cell_processes()[0].cell.host.agents
            app.state.service.platform._monitor = SimpleNamespace(
                agents=lambda run: [{"address": address} for address in agents], agent=lambda address: {}
            )
            transport = httpx2.ASGITransport(app=app)
            async with httpx2.AsyncClient(
                transport=transport, base_url="http://127.0.0.1", headers=headers
            ) as http:
                yield made, http
        await broker.closing()
        for task in list(broker._tasks):
            task.cancel()
        await broker.endpoint.close()


def key(made: Processes, person: str, role: Role = Role.OPERATOR, **more: Any) -> dict[str, str]:
    record, shown = mint(DEFAULT, role, person, time.time(), **more)
    with ProjectStore(made.site.home).changed(lambda changes: None) as page:
        page.add_key(record)
    return {"Authorization": f"Bearer {shown}"}


async def test_queues_and_topics_under_v1_have_the_limits_of_those_under_acp(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway(tmp_path, monkeypatch) as (made, http):
        bob = key(made, "user:bob", scopes=("acp",))
        record, shown = mint("acme", Role.OPERATOR, "user:eve", time.time())
        with ProjectStore(made.site.home).changed(lambda changes: None) as page:
            page.create("acme", time.time())
            page.add_key(record)
        eve = {"Authorization": f"Bearer {shown}"}
        hers, shared = {"topic": "topic/hers", "to": HERS}, {"topic": "topic/news", "to": "queue/orders"}
        for subscription in (hers, shared):
            assert (await http.post("/v1/subscriptions", json=subscription)).status_code == 201

        for who, seen in (({}, [HERS, "queue/orders"]), (bob, ["queue/orders"]), (eve, [])):
            listed = (await http.get("/v1/subscriptions", headers=who)).json()
            assert [one["to"] for one in listed] == seen
            assert listed == (await http.get("/acp/messages/subscriptions", headers=who)).json()
        assert (await http.post("/v1/subscriptions", json=hers, headers=bob)).status_code == 404
        assert (await http.delete("/v1/subscriptions", params=hers, headers=bob)).status_code == 404
        assert (await http.delete("/v1/subscriptions", params=shared, headers=eve)).status_code == 404

        await http.post("/v1/messages", json={"target": "topic/news", "message": "tea"})
        queue = {"queue": "queue/orders"}
        async with asyncio.timeout(60):
            while not (await http.get("/v1/messages?state=done")).json():
                await asyncio.sleep(0.01)
        assert (await http.post("/v1/messages/take", json=queue, headers=eve)).json() == []
        (taken,) = (await http.post("/v1/messages/take", json=queue, headers=bob)).json()
        assert (taken["content"], taken["sender"]) == ("tea", "client/user:ada")
        settle, lease = f"/v1/messages/{taken['message']}/settle", {"lease": taken["lease"]}

        for who in (key(made, "user:vic", Role.VIEWER), key(made, "user:bob", scopes=("agents",))):
            for refused in (
                await http.post("/v1/messages/take", json=queue, headers=who),
                await http.post(settle, json=lease, headers=who),
                await http.get("/v1/subscriptions", headers=who),
                await http.post("/v1/subscriptions", json=shared, headers=who),
                await http.delete("/v1/subscriptions", params=shared, headers=who),
            ):
                assert (refused.status_code, refused.json()["code"]) == (403, "refused.role")
        assert (await http.post(settle, json=lease, headers=eve)).status_code == 404
        assert (await http.post(settle, json={"lease": "another"})).json()["code"] == "refused.taken"
        assert (await http.post(settle, json=lease, headers=bob)).json()["state"] == "done"

        assert (await http.post("/v1/messages/take", json={**queue, "count": 0})).json()[
            "code"
        ] == "user.usage"
        assert (await http.delete("/v1/subscriptions?topic=topic/news")).json()["code"] == "user.usage"
        assert (await http.delete("/v1/subscriptions", params=shared, headers=bob)).status_code == 204
        assert (await http.get("/v1/subscriptions?topic=topic/news")).json() == []


async def test_no_route_exposes_a_conversation_to_another_person(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway(tmp_path, monkeypatch) as (made, http):
        bob, admin = key(made, "user:bob"), key(made, "user:eve", Role.ADMIN)
        said = {"messageId": "1", "contextId": "c1", "role": "ROLE_USER", "parts": [{"text": "ask me"}]}
        sent = await http.post(
            "/a2a/talker/message:send", json={"message": said}, headers={"A2A-Version": "1.0"}
        )
        message = f"/v1/messages/{sent.json()['task']['id']}"
        assert (await http.get(message)).json()["recipient"] == HERS
        assert (await http.post(f"/v1/agents/{HERS}/words", json={"text": "a"})).status_code == 200
        subscription = {"topic": "topic/news", "to": HERS}
        assert (await http.post("/acp/messages/subscriptions", json=subscription)).status_code == 201

        noted: list[Any] = []
        monkeypatch.setattr(AuditFeed, "note", lambda _, kind, subject, detail: noted.append((kind, detail)))
        letter = {"to": HERS, "letters": [["words", {"text": "a"}]]}
        for other in (bob, admin):
            for path, body in (
                (f"/v1/agents/{HERS}/words", {"text": "a"}),
                ("/v1/messages", {"target": HERS, "message": "a"}),
                (f"/v1/agents/asker@{POOL}/any/post", letter),
            ):
                for accept in ("application/json", "text/event-stream"):
                    answer = await http.post(path, json=body, headers={**other, "Accept": accept})
                    assert (answer.status_code, answer.json()["code"]) == (403, "refused.person"), path
            for path, body in (
                ("answers", {"answers": {}}),
                ("retry", {}),
                ("webhooks", {"url": "https://example.com"}),
            ):
                assert (await http.post(f"{message}/{path}", json=body, headers=other)).status_code == 404

        persons = [detail["person"] for kind, detail in noted if kind == "message.refused"]
        assert persons == ["user:bob"] * 6 + ["user:eve"] * 6

        published = await http.post(
            "/v1/messages", json={"target": "topic/news", "message": "a"}, headers=bob
        )
        async with asyncio.timeout(60):
            while not (shown := (await http.get(f"/v1/messages/{published.json()['message']}")).json())[
                "answer"
            ]:
                await asyncio.sleep(0.01)
        assert "belongs to another person" in shown["answer"][0]["error"]

        for path in ("/v1/agents", "/v1/messages", "/acp/messages/subscriptions"):
            seen = [HERS in (await http.get(path, headers=one)).text for one in ({}, bob, admin)]
            assert seen == [True, False, True], path
        for path in (f"/v1/agents/{HERS}", f"/v1/agents/{HERS}/card", message, f"/acp{message[3:]}"):
            assert (await http.get(path, headers=bob)).status_code == 404, path
        assert (
            await http.post("/acp/messages/subscriptions", json=subscription, headers=bob)
        ).status_code == 404
        assert (await http.post(f"{message}/cancel", headers=bob)).status_code == 404

        assert "ask me" not in (await http.get(message, headers=admin)).text
        cancelled = await http.post(f"{message}/cancel", headers=admin)
        assert (cancelled.json()["state"], "ask me" in cancelled.text) == ("cancelled", False)
