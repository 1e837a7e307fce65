"""An API server of Kubernetes with one Lease and one Secret, over TLS. Its answers have the form of version 1.34's."""

from __future__ import annotations

import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from aip.operations.cluster import certificate
from aip.operations.pod.api import Api

NAME = "agent-infrastructure"
MICRO_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z")


def status(code: int, reason: str, message: str) -> web.Response:
    body = {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure"}
    return web.json_response(body | {"message": message, "reason": reason, "code": code}, status=code)


class ApiServer:
    api: Api

    def __init__(self) -> None:
        self.token = "first"
        self.is_away = False
        self.loses_answer = False  # Of the next write, which takes effect.
        self.objects: dict[str, Any] = {}
        self._version = 0
        self.apply()

    def apply(self) -> None:
        """Make both objects anew, as the manifest has them."""
        metadata = {"name": NAME, "namespace": "default", "labels": {"app": "aip"}}
        self.store(
            "leases",
            {"kind": "Lease", "apiVersion": "coordination.k8s.io/v1", "metadata": metadata, "spec": {}},
        )
        self.store("secrets", {"kind": "Secret", "apiVersion": "v1", "metadata": metadata, "type": "Opaque"})

    def store(self, kind: str, body: Any) -> None:
        self._version += 1
        self.objects[kind] = body | {"metadata": body["metadata"] | {"resourceVersion": str(self._version)}}

    async def handle(self, request: web.Request) -> web.Response:
        kind, name = request.match_info["kind"], request.match_info["name"]
        if self.is_away:
            return web.Response(status=429, text="Too many requests, please try again later.\n")
        if request.headers.get("Authorization") != f"Bearer {self.token}":
            return status(401, "Unauthorized", "Unauthorized")
        if name != NAME or kind not in self.objects:
            return status(404, "NotFound", f'{kind} "{name}" not found')
        if request.method == "PUT":
            body = await request.json()
            times = (value for key, value in body.get("spec", {}).items() if key.endswith("Time"))
            if not all(map(MICRO_TIME.fullmatch, times)):
                return status(400, "BadRequest", "cannot be handled as a Lease: parsing time")
            if body["metadata"]["resourceVersion"] != self.objects[kind]["metadata"]["resourceVersion"]:
                return status(409, "Conflict", "Operation cannot be fulfilled: the object has been modified")
            self.store(kind, body)
            if self.loses_answer:
                self.loses_answer = False
                return status(504, "Timeout", "Timeout: request did not complete within the allotted timeout")
        return web.json_response(self.objects[kind])


@asynccontextmanager
async def api_server(account: Path) -> AsyncIterator[ApiServer]:
    """The server, and in `account` the files that the kubelet gives a pod."""
    account.mkdir()
    certificate.make_authority(account, "kubernetes")
    certificate.make_for_node(account, ("kubernetes",), ("127.0.0.1",))
    (account / "namespace").write_text("default")
    (account / "token").write_text("first")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(account / "node.crt", account / "node.key")
    server, app = ApiServer(), web.Application(client_max_size=3 * 2**20)
    app.router.add_route(
        "*", "/apis/coordination.k8s.io/v1/namespaces/default/{kind:leases}/{name}", server.handle
    )
    app.router.add_route("*", "/api/v1/namespaces/default/{kind:secrets}/{name}", server.handle)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    server.api = Api(f"https://127.0.0.1:{runner.addresses[0][1]}", account)
    try:
        yield server
    finally:
        await server.api.close()
        await runner.cleanup()
