"""ANP over HTTP with two replicas: public documents, calls, signed requests, and agents that announce themselves."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx2
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from processes_kit import Processes, processes
from signing_kit import sign

from aip.actors.launch.ray_head import free_port
from aip.gateway.mounts.signatures import ACCEPTED
from aip.gateway.service import Service
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.identity import proof
from aip.identity.did import did_of, keys_of, method_of
from aip.identity.did_wba import thumbprint

KEY, OTHER = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2))
DID = did_of(KEY.public_key())
ECHO = {"jsonrpc": "2.0", "id": 1, "method": "echo", "params": {"n": 7}}
WELL_KNOWN = "/.well-known/agent-descriptions"


@asynccontextmanager
async def two_replicas(
    folder: Path, patch: pytest.MonkeyPatch, settings: str
) -> AsyncIterator[tuple[Processes, list[httpx2.AsyncClient], dict[str, str]]]:
    patch.setattr(Service, "record", lambda self, changes: None)  # There is no log that a client could ask.
    async with processes(folder, 1, patch) as made:
        (made.site.home.root / "gateway.yaml").write_text(settings)
        urls = [f"http://127.0.0.1:{free_port()}" for _ in range(2)]
        ports = [int(url.rpartition(":")[2]) for url in urls]
        async with (
            made.gateway_app(patch, ports[0]) as (_, headers),
            made.gateway_app(patch, ports[1]),
            httpx2.AsyncClient(base_url=urls[0], timeout=30) as one,
            httpx2.AsyncClient(base_url=urls[1], timeout=30) as two,
        ):
            yield made, [one, two], headers


def signed(
    http: httpx2.AsyncClient,
    path: str,
    call: Any,
    key: Ed25519PrivateKey = KEY,
    method: str = "",
    base: str = "",
) -> dict[str, Any]:
    """The arguments of a signed POST. `base`: the gateway's address, if the client calls it by another one."""
    body, url = json.dumps(call).encode(), f"{base or str(http.base_url).rstrip('/')}{path}"
    method = method or method_of(did_of(key.public_key()))
    return {
        "url": path,
        "content": body,
        "headers": {"host": httpx2.URL(url).netloc.decode()}
        | sign(key, method, "POST", url, body, time.time()),
    }


def key(made: Processes, role: Role) -> dict[str, str]:
    record, shown = mint(DEFAULT, role, "user:eve", time.time())
    with ProjectStore(made.site.home).changed(lambda changes: None) as page:
        page.add_key(record)
    return {"Authorization": f"Bearer {shown}"}


async def test_anonymous_callers_see_only_public_agents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_replicas(tmp_path, monkeypatch, "public: [echo, nobody]") as (_, (http, _two), headers):
        page = (await http.get(WELL_KNOWN)).json()
        assert (page["@type"], [one["name"] for one in page["items"]]) == ("CollectionPage", ["echo"])
        found = (await http.get(page["items"][0]["@id"])).json()
        proof.verify(found, keys_of(found["did"]), time.time())
        (interface,) = found["interfaces"]
        assert [one["name"] for one in interface["content"]["methods"]] == ["echo"]
        for path, status in (
            ("/anp/waiter/ad.json", 401),
            ("/anp/ad.json", 401),
            (f"{WELL_KNOWN}?page=2", 422),
        ):
            assert (await http.get(path)).status_code == status
        assert (await http.get("/anp/waiter/ad.json", headers=headers)).json()["name"] == "waiter"
        refused = await http.post("/anp/echo", json=ECHO)
        assert (refused.status_code, refused.json()["error"]["data"]["code"]) == (401, "refused.key")


async def test_a_call_is_one_request_of_json_rpc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_replicas(tmp_path, monkeypatch, "") as (made, (http, _two), headers):

        async def code(sent: Any, path: str = "/anp/echo") -> int:
            content = sent if isinstance(sent, bytes) else json.dumps(sent).encode()
            answer = await http.post(path, content=content, headers=headers)
            assert answer.status_code == 200
            return int(answer.json()["error"]["code"])

        answer = await http.post("/anp/echo/", json=ECHO, headers=headers)
        assert answer.json() == {"jsonrpc": "2.0", "id": 1, "result": 7}
        assert (await http.post("/anp/echo", json=ECHO | {"params": [8]}, headers=headers)).json()[
            "result"
        ] == 8
        silent = {name: value for name, value in ECHO.items() if name != "id"}
        assert (await http.post("/anp/echo", json=silent, headers=headers)).status_code == 204
        assert await code(b"{") == -32700
        assert await code([ECHO]) == await code(ECHO | {"jsonrpc": "1.0"}) == await code({"id": 1}) == -32600
        assert await code(ECHO | {"method": "sing"}) == await code(ECHO, "/anp") == -32601
        assert (
            await code(ECHO | {"params": {"n": "seven"}}) == await code(ECHO | {"params": [1, 2]}) == -32602
        )
        assert await code(ECHO, "/anp/nobody") == -32602
        viewer = key(made, role=Role.VIEWER)
        assert (await http.post("/anp/echo", json=ECHO, headers=viewer)).status_code == 403
        assert (await http.get("/anp/echo", headers=headers)).status_code == 405
        assert (await http.post("/anp/echo/more", json=ECHO, headers=headers)).status_code == 404


async def test_a_signed_request_authenticates_and_cannot_be_replayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public = "http://agents.example.com"  # The address of both replicas.
    rules = f"url: {public}\ndids: [{{did: '{DID}', project: default, may: [echo.*]}}]"
    async with two_replicas(tmp_path, monkeypatch, rules) as (_, (one, two), _headers):
        sent = signed(one, "/anp/echo", ECHO)
        answer = await one.post(**sent)
        assert answer.json()["result"] == 7
        given = dict(part.split("=", 1) for part in answer.headers["authentication-info"].split(", "))
        assert (given["token_type"], given["expires_in"]) == ('"Bearer"', "900")
        bearer = {"Authorization": f"Bearer {given['access_token'].strip(chr(34))}"}
        assert (await two.post("/anp/echo", json=ECHO, headers=bearer)).json()["result"] == 7
        waits = {"jsonrpc": "2.0", "id": 1, "method": "wait", "params": {"name": "x"}}
        assert "error" in (await two.post("/anp/waiter", json=waits, headers=bearer)).json(), "beyond `may`"

        async def refusal(http: httpx2.AsyncClient, request: dict[str, Any]) -> tuple[int, str]:
            answer = await http.post(**request)
            assert (answer.headers["cache-control"], answer.headers["accept-signature"]) == (
                "no-store",
                ACCEPTED,
            )
            return answer.status_code, answer.headers["www-authenticate"].split('"')[1]

        assert await refusal(one, sent) == (401, "invalid_nonce")
        assert await refusal(two, sent) == (401, "invalid_request"), "it was signed for another address"
        shared = signed(one, "/anp/echo", ECHO, base=public)
        assert (await two.post(**shared)).json()["result"] == 7
        assert await refusal(one, shared) == (401, "invalid_nonce")
        assert await refusal(two, signed(two, "/anp/echo", ECHO, OTHER)) == (403, "forbidden_did")
        for wrong in ("[", "127.0.0.1:x", "a b", ""):
            nowhere = signed(two, "/anp/echo", ECHO)
            nowhere["headers"]["host"] = wrong
            assert await refusal(two, nowhere) == (401, "invalid_request")
        older = signed(one, "/anp/echo", ECHO)
        older["headers"]["authorization"] = "DIDWba v=1"
        assert (await one.post(**older)).json()["result"] == 7
        changed = signed(two, "/anp/echo", ECHO) | {"content": b"{}"}
        assert await refusal(two, changed) == (401, "invalid_content_digest")


async def test_an_agent_announces_itself_and_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rules = f"dids: [{{did: '{DID}', project: default}}]"
    async with two_replicas(tmp_path, monkeypatch, rules) as (_, (one, two), headers):
        (item,) = (await one.get(WELL_KNOWN)).json()["items"]
        described = (await one.get(item["@id"])).json()
        methods = [method["name"] for method in described["interfaces"][0]["content"]["methods"]]
        assert methods == ["announce", "heartbeat", "search", "withdraw"]
        interface = {
            "type": "StructuredInterface",
            "protocol": "openrpc",
            "content": {"methods": [{"name": "bill"}]},
        }
        about = {"name": "Clerk", "description": "Writes bills", "url": "https://x.example/ad.json"}

        async def call(method: str, **params: Any) -> Any:
            sent = signed(two, "/anp", {"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
            return (await two.post(**sent)).json()

        announced = await call("announce", description=about | {"interfaces": [interface]})
        assert announced["result"] == {"agent": DID, "heartbeat_s": 30.0}
        assert (await call("heartbeat"))["result"]["agent"] == DID
        (hit,) = (await call("search", words="bills", capability="bill"))["result"]
        assert (hit["agent"], hit["name"], hit["endpoints"]) == (DID, "Clerk", {"anp": about["url"]})
        assert (await call("search", limit=0))["error"]["code"] == -32602
        assert (await call("announce", description=about | {"did": "did:key:z6MkOther"}))["error"][
            "code"
        ] == -32602
        refused = await one.post(
            "/anp", json={"jsonrpc": "2.0", "id": 1, "method": "heartbeat"}, headers=headers
        )
        assert (
            refused.json()["error"]["data"]["code"] == "refused.policy"
            or "DID" in refused.json()["error"]["message"]
        )
        assert (await call("withdraw"))["result"] is None
        assert (await call("search", capability="bill"))["result"] == []


def document(port: int) -> dict[str, Any]:
    did = f"did:wba:localhost%3A{port}:agents:eve:e1_{thumbprint(KEY.public_key())}"
    method = {"id": f"{did}#key-1", "type": "Multikey", "controller": did}
    method["publicKeyMultibase"] = DID.removeprefix("did:key:")
    made = {
        "id": did,
        "verificationMethod": [method],
        "authentication": [method["id"]],
        "assertionMethod": [method["id"]],
    }
    return proof.sign(made, KEY, method["id"], created=proof.time_text(time.time()))


@asynccontextmanager
async def host(answer: Callable[[], bytes]) -> AsyncIterator[tuple[int, list[str]]]:
    """The port of a host of documents, and the paths that were asked for."""
    asked = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.append((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
        writer.write(answer())
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(respond, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1], asked


async def test_the_keys_of_a_did_wba_are_read_from_its_host_if_that_may_be_reached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers: list[bytes] = []
    async with host(lambda: answers[-1]) as (port, asked):
        made = document(port)
        body = json.dumps(made).encode()
        answers.append(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        rule = f"{{did: 'did:wba:localhost%3A{port}', project: default"
        closed, opened = f"dids: [{rule}}}]", f"dids: [{rule}, private: [127.0.0.0/8]}}]"
        async with two_replicas(tmp_path / "closed", monkeypatch, closed) as (_, (http, _two), _headers):
            refused = await http.post(**signed(http, "/anp/echo", ECHO, method=made["authentication"][0]))
            assert refused.headers["www-authenticate"].startswith('DIDWba error="invalid_did"')
            assert asked == []
        async with two_replicas(tmp_path / "opened", monkeypatch, opened) as (_, (http, two), _headers):
            for _ in range(2):
                request = signed(http, "/anp/echo", ECHO, method=made["authentication"][0])
                assert (await http.post(**request)).json()["result"] == 7
            assert asked == [f"/{'/'.join(made['id'].split(':')[3:])}/did.json"], "read once"
            answers.append(b"HTTP/1.1 302 Found\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n")
            refused = await two.post(**signed(two, "/anp/echo", ECHO, method=made["authentication"][0]))
            assert (refused.status_code, len(asked)) == (401, 2)
