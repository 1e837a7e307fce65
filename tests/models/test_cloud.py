"""Models at Azure, Vertex and Bedrock: the vendors' packages get the keys, and the keys go only where they belong."""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import pytest
from cloud_kit import Login, isolate, log_in, login_service, write_aws_credentials
from model_kit import KEY, model
from scripted_server import Reply, Say, Server, Status, scripted

import aip
from aip.cli.plan.models import missing_keys
from aip.errors import Denied, NotFound
from aip.governance.projects.project import check_use
from aip.models import ModelConfig, Rejected, Unreachable
from aip.models.cloud import CLOUDS, check_destination, key_headers, key_of
from aip.models.config import CLOUD_KEYS
from aip.orchestration.parse import parse, vocabulary
from aip.storage.settings import DEFAULT_LIMITS, Home
from aip.testing import platform

HELLO = [{"role": "user", "content": "hello"}]
BUDGET = {"tokens": 10**6, "usd_micro": 10**6}


@pytest.fixture(autouse=True)
def isolated(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    others = isolate(monkeypatch, tmp_path)
    yield
    assert others == []


@pytest.fixture
def login() -> Iterator[Login]:
    with login_service() as service:
        yield service


def at(cloud: str, server: Server, monkeypatch: pytest.MonkeyPatch, **config: Any) -> Any:
    monkeypatch.setenv("AIP_CLOUD_ORIGINS", f"https://proxy.example, {server.url.removesuffix('/v1')}")
    return model(server, api_key=f"cloud:{cloud}", **config)


async def chat(p: Any) -> str:
    return str((await p.call("models.writer/any", "chat", messages=HELLO))["text"])


def keys(server: Server) -> list[str]:
    return [one["authorization"].removeprefix("Bearer ") for one in server.headers]


def signed(key: str) -> dict[str, list[str]]:
    """The query of the request that a key of Bedrock is."""
    return parse_qs(urlsplit(base64.b64decode(key.removeprefix("bedrock-api-key-")).decode()).query)


def test_plans_grants_and_models_know_the_same_clouds() -> None:
    assert tuple(check_use(f"cloud:{name}") for name in CLOUDS) == CLOUD_KEYS == vocabulary.CLOUD_KEYS


@pytest.mark.parametrize("cloud", ["azure", "vertex"])
async def test_a_token_serves_many_calls_and_is_renewed_after_a_401(
    cloud: str, login: Login, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    log_in(cloud, monkeypatch, login)
    with scripted(*[Say("hi")] * 4, Status(401, message="token-1 has expired"), Say("again")) as server:
        async with platform(at(cloud, server, monkeypatch, retries=0), budget=BUDGET) as p:
            assert await asyncio.gather(*(chat(p) for _ in range(4))) == ["hi"] * 4
            assert await chat(p) == "again"
    assert keys(server) == ["token-1"] * 5 + ["token-2"]
    assert p.spent["tokens"] == 5 * 17
    assert "token-" not in caplog.text
    if cloud == "azure":
        assert "resource=https://cognitiveservices.azure.com" in unquote(login.requests[0])


@pytest.mark.parametrize("cloud", ["azure", "vertex"])
def test_a_token_ends_when_its_login_service_says(
    cloud: str, login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    log_in(cloud, monkeypatch, login)
    before_s = time.time()
    assert before_s + 3_590 < CLOUDS[cloud].token("").expires_at_s < time.time() + 3_600


async def test_bedrock_gets_a_key_of_the_current_credentials_after_a_403(
    login: Login, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    log_in("bedrock", monkeypatch, login)
    with scripted(Say("hi"), Reply({"message": "Bearer Token has expired"}, 403), Say("again")) as server:
        async with platform(at("bedrock", server, monkeypatch)) as p:
            await chat(p)
            write_aws_credentials("SECONDKEYID")
            assert await chat(p) == "again"
    scopes = [signed(key)["X-Amz-Credential"][0].split("/") for key in keys(server)]
    assert [(one[0], one[2]) for one in scopes] == [("FIRSTKEYID", "eu-west-1")] * 2 + [
        ("SECONDKEYID", "eu-west-1")
    ]
    assert "session-secret" not in caplog.text


def test_the_region_of_bedrock_is_that_of_its_host(monkeypatch: pytest.MonkeyPatch) -> None:
    write_aws_credentials("FIRSTKEYID")
    token = CLOUDS["bedrock"].token("bedrock-mantle.us-east-2.api.aws")
    assert "/us-east-2/bedrock/" in signed(token.value)["X-Amz-Credential"][0]
    monkeypatch.delenv("AWS_REGION")
    with pytest.raises(Rejected, match="does not name a region"):
        CLOUDS["bedrock"].token("proxy.example")


@pytest.mark.parametrize(
    ("cloud", "cure"), [("azure", "az login"), ("vertex", "gcloud auth"), ("bedrock", "aws sso login")]
)
async def test_missing_credentials_cost_nothing_and_are_picked_up_later(
    cloud: str, cure: str, login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    with scripted(Say("hi")) as server:
        async with platform(at(cloud, server, monkeypatch), budget=BUDGET) as p:
            with pytest.raises(Rejected, match=f"no usable credentials for {cloud}") as raised:
                await chat(p)
            assert cure in raised.value.hint
            assert (server.requests, p.spent.get("tokens", 0)) == ([], 0)
            log_in(cloud, monkeypatch, login)
            assert await chat(p) == "hi"


async def test_login_refusal_quotes_only_the_error_code(
    login: Login, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    log_in("vertex", monkeypatch, login)
    login.failure = 400, {"error": "invalid_grant", "error_description": "assertion-secret is revoked"}
    with scripted(Say("hi")) as server:
        async with platform(at("vertex", server, monkeypatch)) as p:
            with pytest.raises(Rejected, match="refuses this machine's credentials: invalid_grant") as raised:
                await chat(p)
    assert "assertion-secret" not in json.dumps(raised.value.details) + str(raised.value) + caplog.text


async def test_a_login_service_that_is_down_is_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed, login_service() as login, scripted(Say("hi")) as server:
        closed.bind(("127.0.0.1", 0))
        login.url = f"http://127.0.0.1:{closed.getsockname()[1]}/token"
        log_in("vertex", monkeypatch, login)
        async with platform(at("vertex", server, monkeypatch, retries=0), budget=BUDGET) as p:
            with pytest.raises(Unreachable, match="login service of vertex"):
                await chat(p)
    assert p.spent.get("tokens", 0) == 0


@pytest.mark.parametrize("cloud", CLOUDS)
def test_a_missing_extra_is_named(cloud: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AIP_CLOUD_ORIGINS", "http://127.0.0.1:1")
    monkeypatch.setitem(sys.modules, CLOUDS[cloud].modules[0], None)
    with pytest.raises(NotFound) as raised:
        key_of(ModelConfig(base_url="http://127.0.0.1:1/v1", model="m", api_key=f"cloud:{cloud}"))
    assert raised.value.hint == f"pip install 'agent-infrastructure-platform[{cloud}]'"


def test_the_check_of_a_plan_warns_of_a_host_that_gets_no_key(tmp_path: Path) -> None:
    text = """
apiVersion: aip/v3
kind: Plan
metadata: {name: two}
models:
  right: {base_url: "https://shop.openai.azure.com/openai/v1", model: m, api_key: "cloud:azure"}
  wrong: {base_url: "https://other.example/v1", model: m, api_key: "cloud:azure"}
tasks: {ask: {agent: models.right, capability: chat}}
"""
    (problem,) = missing_keys(parse(text.encode(), "plan.yaml", DEFAULT_LIMITS), Home(tmp_path))
    assert problem.message.startswith("models.wrong: the machine's credentials for azure are not sent")


async def test_a_plan_cannot_send_the_machines_credentials_to_a_host_of_its_choice(
    login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    log_in("vertex", monkeypatch, login)
    with scripted(Say("hi")) as server:
        async with platform(model(server, api_key="cloud:vertex")) as p:
            with pytest.raises(aip.AIPError, match="are not sent to http://127") as raised:
                await chat(p)
    assert "AIP_CLOUD_ORIGINS=http://127" in raised.value.hint
    assert server.requests == login.requests == []


@pytest.mark.parametrize(
    ("cloud", "url"),
    [
        ("azure", "https://shop.openai.azure.com/openai/v1"),
        ("azure", "https://Shop.services.ai.azure.com:443/anthropic/v1"),
        ("vertex", "https://aiplatform.googleapis.com/v1/projects/p"),
        ("vertex", "https://europe-west4-aiplatform.googleapis.com/v1"),
        ("vertex", "https://aiplatform.eu.rep.googleapis.com/v1"),
        ("bedrock", "https://bedrock-mantle.us-east-1.api.aws/anthropic/v1"),
        ("bedrock", "https://bedrock-runtime.us-gov-west-1.amazonaws.com/openai/v1"),
        ("azure", "https://proxy.example/v1"),
    ],
)
def test_a_key_goes_to_its_vendor_and_to_the_owners_origins(cloud: str, url: str) -> None:
    check_destination(cloud, url, "https://proxy.example/")
    with pytest.raises(Denied):
        check_destination(cloud, url.replace("https", "http"), "https://proxy.example/")


@pytest.mark.parametrize(
    ("cloud", "url"),
    [
        ("azure", "https://shop.openai.azure.com.example/v1"),
        ("azure", "https://other.example\\.openai.azure.com/v1"),
        ("azure", "https://other.example/shop.openai.azure.com"),
        ("azure", "https://shop.azure-api.net/v1"),
        ("azure", "https://shop.openai.azure.com:8443/v1"),
        ("vertex", "https://shop.openai.azure.com/v1"),
        ("vertex", "https://storage.googleapis.com/v1"),
        ("vertex", "https://aiplatform.storage.googleapis.com/v1"),
        ("bedrock", "https://bedrock-runtime.s3-us-west-2.amazonaws.com/v1"),
        ("bedrock", "https://abc.execute-api.us-east-1.amazonaws.com/v1"),
        ("bedrock", "https://proxy.example:444/v1"),
    ],
)
def test_key_is_not_sent_to_lookalike_hosts(cloud: str, url: str) -> None:
    with pytest.raises(Denied):
        check_destination(cloud, url, "https://proxy.example")


@pytest.mark.parametrize(
    ("config", "header"),
    [
        ({}, "authorization"),
        ({"api_version": "2024-10-21"}, "api-key"),
        ({"api_version": "2024-10-21", "api_key": "cloud:azure"}, "authorization"),
        ({"api": "messages"}, "x-api-key"),
        ({"api": "messages", "api_key": "cloud:azure"}, "authorization"),
        ({"api": "messages", "base_url": "https://bedrock-mantle.us-east-1.api.aws/x"}, "authorization"),
    ],
)
def test_each_endpoint_gets_its_key_in_its_header(config: dict[str, Any], header: str) -> None:
    given = {"base_url": "https://api.example.com/v1", "model": "m", "api_key": "secret:K", **config}
    assert list(key_headers(ModelConfig(**given), "k")) == [header]


async def test_azures_version_is_sent_as_the_openai_package_sends_it() -> None:
    import openai

    with scripted(Say("hi")) as server:
        root = server.url.removesuffix("/v1")
        async with openai.AsyncAzureOpenAI(
            azure_endpoint=root, api_key=KEY, api_version="2024-10-21"
        ) as theirs:
            await theirs.chat.completions.create(model="small-1", messages=HELLO)
        ours = model(server, base_url=f"{root}/openai/deployments/small-1", api_version="2024-10-21")
        async with platform(ours) as p:
            await chat(p)
    assert server.paths == ["/openai/deployments/small-1/chat/completions?api-version=2024-10-21"] * 2
    assert [one["api-key"] for one in server.headers] == [KEY, KEY]
    assert "authorization" not in server.headers[1]


@pytest.mark.parametrize("streamed", [False, True])
async def test_claude_on_vertex_is_asked_as_the_anthropic_package_asks(
    streamed: bool, login: Login, monkeypatch: pytest.MonkeyPatch
) -> None:
    import anthropic

    log_in("vertex", monkeypatch, login)
    name = "claude-small@20260101"
    with scripted(Status(404)) as server:
        place = {"region": "global", "project_id": "shop", "base_url": server.url}
        async with anthropic.AsyncAnthropicVertex(**place, access_token="token-1") as theirs:
            with pytest.raises(anthropic.NotFoundError):
                await theirs.messages.create(model=name, messages=HELLO, max_tokens=100, stream=streamed)
        url = f"{server.url}/projects/shop/locations/global"
        async with platform(at("vertex", server, monkeypatch, api="messages", base_url=url, model=name)) as p:
            with pytest.raises(Rejected):
                await (
                    anext(p.stream("models.writer/any", "chat_stream", messages=HELLO))
                    if streamed
                    else chat(p)
                )
    assert server.paths[1] == server.paths[0]
    assert keys(server) == ["token-1", "token-1"]
    assert "x-api-key" not in server.headers[1]
    assert "model" not in server.requests[1]
    assert server.requests[1]["anthropic_version"] == "vertex-2023-10-16"
