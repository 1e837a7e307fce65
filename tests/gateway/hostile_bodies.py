"""Sends floods of wrong values to every route that takes a body, and prints what each request has cost.

`test_cheap_refusals.py` runs this in a process of its own, whose memory is capped.
"""

import gc
import json
import os
import resource
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import msgspec
import psutil
from pydantic import BaseModel, ConfigDict
from starlette.testclient import TestClient

import aip
from aip.gateway.app import V1_ROUTES, application
from aip.gateway.mounts.protocols import MOUNTS
from aip.gateway.rest.hooks import HOOK_ROUTES
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

ROOM_BYTES = 2**30
FLOOD = "a flood"
FLOODS = {
    "numbers": (list, [1] * 100_000),
    "objects": (list, [{}] * 10_000),
    "fields": (dict, {f"{n:x}": 1 for n in range(40_000)}),
}
BEYOND_THE_LIMITS = [{}] * 200_000
PACKED = msgspec.msgpack.encode([BEYOND_THE_LIMITS] * 5)
AGENT = "shop.till"


class Line(BaseModel):
    model_config = ConfigDict(extra="forbid")
    names: list[str] = []


@dataclass
class Parcel:
    lines: list[Line]


class Till(aip.Agent):
    @aip.capability
    async def ask(self, prompt: str) -> str:
        return "hello"

    @aip.capability
    async def order(
        self, parcel: Parcel, notes: dict[str, str], grid: list[list[str]], tags: set[str]
    ) -> None:
        pass


ORDER = {"parcel": {"lines": [{"names": []}]}, "notes": {}, "grid": [[]], "tags": [], "unknown": 1}
USER = {"id": "u", "role": "user"}
PARTS = [{"type": "text"}]


def rpc(method, **params):
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


def mcp(method, **params):
    meta = {"protocolVersion": "2026-07-28", "clientCapabilities": {}}
    meta = {f"io.modelcontextprotocol/{name}": value for name, value in meta.items()}
    headers = {"MCP-Protocol-Version": "2026-07-28", "Mcp-Method": method, "Mcp-Name": params["name"]}
    return "", rpc(method, _meta=meta, **params), headers


A2A_1 = {"A2A-Version": "1.0"}
A2A_MESSAGE = {"messageId": "m", "role": "ROLE_USER", "parts": [{"data": {"list": []}}], "taskId": "none"}
# For each mount, requests with each of their lists and maps: a path, a body and headers. Each has a fault besides the flood.
SAMPLES = {
    "/mcp": [
        ("", rpc("initialize", capabilities={"experimental": {}}, clientInfo={"icons": []}), {}),
        mcp("tools/call", name="order", arguments=ORDER),
        mcp("prompts/get", name="none", arguments={}),
    ],
    "/a2a": [
        (f"/{AGENT}", rpc("message/send", message={"messageId": "m", "parts": [], "extensions": []}), {}),
        (f"/{AGENT}", rpc("SendMessage", message=A2A_MESSAGE), A2A_1),
        (f"/{AGENT}/message:send", {"message": A2A_MESSAGE}, A2A_1),
    ],
    "/acp": [
        ("/runs", {"input": [{"parts": []}]}, {}),
        ("/runs/r", {"await_resume": {"message": {"parts": []}}}, {}),
        ("/messages", {"message": {}}, {}),
        *((f"/messages/{path}", {}, {}) for path in ("take", "subscriptions", "m/settle")),
    ],
    "/anp": [(f"/{AGENT}", rpc("order", **ORDER), {}), ("", rpc("search", unknown=1), {})],
    "/openai": [("/v1/chat/completions", {"messages": [USER | {"content": PARTS}], "modalities": []}, {})],
    "/ag-ui": [
        (
            f"/{AGENT}",
            {"messages": [USER | {"content": PARTS, "toolCalls": []}], "context": [], "resume": []},
            {},
        )
    ],
    "/ai-sdk": [(f"/{AGENT}", {"messages": [USER | {"parts": [{"providerMetadata": {}}]}]}, {})],
    "/proxy": [("/openai/v1/chat/completions", {"messages": []}, {})],
}


def sample_of(schema, definitions):
    """Return a value that has each list and map of a JSON Schema, and none of its other fields."""
    if "$ref" in schema:
        return sample_of(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    if "anyOf" in schema:
        samples = (sample_of(choice, definitions) for choice in schema["anyOf"])
        return next((sample for sample in samples if sample is not None), None)
    if schema.get("type") == "array":
        return [item] if (item := sample_of(schema.get("items", {}), definitions)) is not None else []
    if schema.get("type") == "object":
        fields = {name: sample_of(field, definitions) for name, field in schema.get("properties", {}).items()}
        return {name: field for name, field in fields.items() if field is not None}
    return None


def requests():
    """Yield the method, path, sample and headers of each route that takes a body."""
    for route in V1_ROUTES:
        if route.body is not None:
            schema = route.body.model_json_schema() if isinstance(route.body, type) else route.body
            sample = (sample_of(schema, schema.get("$defs", {})) or {}) | {"unknown": 1}
            names = dict.fromkeys(route.param_convertors, "order") | {"type": AGENT}
            is_call = route.path.endswith("{capability}")
            yield route.method, f"/v1{route.path.format(**names)}", ORDER if is_call else sample, {}
    for mount in MOUNTS:
        for path, sample, headers in SAMPLES[mount.path]:
            yield "POST", mount.path + path, sample, headers
    for route in HOOK_ROUTES:
        yield "POST", route.path.format(project="default", service="shop", trigger="orders"), {}, {}


def places(sample):
    """Yield, for each list and map of a sample, its type and a copy of the sample that has `FLOOD` in its place."""
    if isinstance(sample, list | dict):
        yield type(sample), FLOOD
        for key, item in sample.items() if isinstance(sample, dict) else enumerate(sample):
            for kind, changed in places(item):
                (copy := sample.copy())[key] = changed
                yield kind, copy


def bodies(path, sample):
    """Yield the name, the bytes and the media type of each hostile body."""
    for kind, holed in places(sample):
        text = msgspec.json.encode(holed)
        for name, (flood_kind, flood) in FLOODS.items():
            if flood_kind is kind:
                body = text.replace(msgspec.json.encode(FLOOD), msgspec.json.encode(flood))
                yield f"{name} in {text.decode()}", body, "application/json"
    yield "too many values", msgspec.json.encode(sample | {"more": BEYOND_THE_LIMITS}), "application/json"
    if path.startswith("/v1/"):
        yield (
            "too many values, packed",
            PACKED,
            "application/vnd.msgpack",
        )


def peak_mib():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> (20 if sys.platform == "darwin" else 10)


def main(home):
    plan = {
        "metadata": {"name": "shop"},
        "agents": {"till": Till},
        "triggers": {
            "orders": {"webhook": "standard", "secret": "secret:HOOK", "agent": "till", "capability": "ask"}
        },
    }
    os.environ["HOOK"] = "whsec_" + "c3RvcmVk" * 4
    home.mkdir(mode=0o700)
    (home / "gateway.yaml").write_text("limits: {strangers_per_s: 1000}")
    with (
        aip.embed(plan, home=home) as platform,
        TestClient(application(platform.home), "http://localhost") as http,
    ):
        record, key = mint(DEFAULT, Role.ADMIN, "user:ada", time.time())
        with ProjectStore(platform.home).changed(lambda changes: None) as page:
            page.add_key(record)
        http.headers |= {"Authorization": f"Bearer {key}", "Accept": "application/json, text/event-stream"}
        for method, path, sample, headers in requests():  # Load the code of each route.
            http.request(method, path, json=sample, headers=headers)
        cap = psutil.Process().memory_info().vms + ROOM_BYTES
        resource.setrlimit(resource.RLIMIT_DATA, (cap, cap))
        gc.freeze()
        first_mib = peak_mib()
        for method, path, sample, headers in requests():
            for name, body, media_type in bodies(path, sample):
                gc.collect()
                answer = http.request(
                    method, path, content=body, headers=headers | {"Content-Type": media_type}
                )
                row = {"path": path, "body": name, "status": answer.status_code, "text": answer.text[:200]}
                print(
                    json.dumps(row | {"answer_bytes": len(answer.content), "mib": peak_mib() - first_mib}),
                    flush=True,
                )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
