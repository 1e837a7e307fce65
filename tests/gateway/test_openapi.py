"""The documentation of `/v1`: complete, valid, and without anything from another host."""

from __future__ import annotations

import re
from pathlib import Path

import httpx2
import pytest
from fastapi.openapi.models import OpenAPI

from aip.gateway.app import application
from aip.gateway.rest.routes import ROUTES
from aip.storage.settings import Home


@pytest.fixture
def http(tmp_path: Path) -> httpx2.AsyncClient:
    transport = httpx2.ASGITransport(app=application(Home(tmp_path)), client=("192.0.2.1", 1))
    return httpx2.AsyncClient(transport=transport, base_url="http://gateway")


async def test_every_route_is_described(http: httpx2.AsyncClient) -> None:
    document = (await http.get("/openapi.json")).json()
    OpenAPI.model_validate(document)
    for route in ROUTES:
        (method,) = (route.methods or set()) - {"HEAD"}
        entry = document["paths"][f"/v1{route.path}"][method.lower()]
        assert entry["summary"]
        assert ("requestBody" in entry) is (method in ("POST", "PATCH"))
        named = {one["name"] for one in entry["parameters"] if one["in"] == "path"}
        assert named == set(re.findall(r"{(\w+)}", route.path))
        assert ("401" in entry["responses"]) is (
            route.path not in ("/health", "/ready", "/credentials/status")
        )
    references = set(re.findall(r"#/components/schemas/(\w+)", str(document)))
    assert references <= set(document["components"]["schemas"])


async def test_the_page_loads_nothing_and_names_every_path(http: httpx2.AsyncClient) -> None:
    answer = await http.get("/docs")
    assert answer.headers["content-security-policy"].startswith("default-src 'none'")
    assert not re.search(r"<script|<link|<img|src=|https?://", answer.text)
    for route in ROUTES:
        assert f"/v1{route.path}" in answer.text
