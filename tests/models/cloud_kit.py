"""Credentials of the three clouds that lead to a login service on loopback, for the vendors' real packages.

Left to themselves these packages probe metadata addresses. `isolate` switches that off, and refuses every other host too.
"""

from __future__ import annotations

import functools
import json
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

VENDORS = ("AZURE_", "IDENTITY_", "MSI_", "IMDS_", "GOOGLE_", "GCE_", "GCLOUD_", "CLOUDSDK_", "AWS_", "BOTO_")
LOOPBACK = "127.0.0.1"


def isolate(monkeypatch: pytest.MonkeyPatch, folder: Path) -> list[str]:
    """Leave the machine without credentials. Returns the list of other hosts that were asked for, and refused."""
    for name in list(os.environ):
        if name.startswith(VENDORS) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    for name, value in {
        "HOME": folder,
        "AZURE_TOKEN_CREDENTIALS": "EnvironmentCredential",
        "NO_GCE_CHECK": "true",
        "GOOGLE_APPLICATION_CREDENTIALS": folder / "google.json",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": folder / "aws-config",
        "AWS_SHARED_CREDENTIALS_FILE": folder / "aws-credentials",
        "BOTO_CONFIG": folder / "boto",
        "AWS_REGION": "eu-west-1",
    }.items():
        monkeypatch.setenv(name, str(value))
    others: list[str] = []
    resolve = socket.getaddrinfo

    def only_loopback(host: Any, *rest: Any, **more: Any) -> Any:
        if host not in (LOOPBACK, LOOPBACK.encode(), "localhost"):
            others.append(host)
            raise OSError(f"{host} is not part of this test")
        return resolve(host, *rest, **more)

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    return others


class Login:
    """Gives out `token-1`, `token-2`, … as App Service's identity endpoint (GET) and as OAuth's token endpoint (POST)."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.failure: tuple[int, dict[str, Any]] | None = None
        self.http = ThreadingHTTPServer((LOOPBACK, 0), _handler(self))
        self.url = f"http://{LOOPBACK}:{self.http.server_address[1]}/token"

    def answer(self, request: str) -> tuple[int, dict[str, Any]]:
        self.requests.append(request)
        return self.failure or (
            200,
            {
                "access_token": f"token-{len(self.requests)}",
                "token_type": "Bearer",
                "expires_in": 3_599,
                "expires_on": str(int(time.time()) + 3_599),
            },
        )


def _handler(login: Login) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._reply(*login.answer(self.path))

        def do_POST(self) -> None:
            self._reply(*login.answer(self.rfile.read(int(self.headers["content-length"])).decode()))

        def _reply(self, status: int, document: dict[str, Any]) -> None:
            self.send_response(status)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(document).encode())

        def log_message(self, format: str, *args: Any) -> None:
            """A test's output is not an access log."""

    return Handler


@contextmanager
def login_service() -> Iterator[Login]:
    login = Login()
    thread = threading.Thread(target=lambda: login.http.serve_forever(poll_interval=0.01), daemon=True)
    thread.start()
    try:
        yield login
    finally:
        login.http.shutdown()
        login.http.server_close()
        thread.join()


def log_in(cloud: str, monkeypatch: pytest.MonkeyPatch, login: Login) -> None:
    """Give the isolated machine credentials for a cloud."""
    if cloud == "azure":
        monkeypatch.setenv("IDENTITY_ENDPOINT", login.url)
        monkeypatch.setenv("IDENTITY_HEADER", "identity-secret")
        monkeypatch.setenv("AZURE_TOKEN_CREDENTIALS", "ManagedIdentityCredential")
    elif cloud == "vertex":
        account = {
            "type": "service_account",
            "project_id": "shop",
            "client_email": "writer@shop.example",
            "private_key": _private_key(),
            "token_uri": login.url,
        }
        Path(os.environ["GOOGLE_APPLICATION_CREDENTIALS"]).write_text(json.dumps(account))
    else:
        write_aws_credentials("FIRSTKEYID")


def write_aws_credentials(key_id: str) -> None:
    Path(os.environ["AWS_SHARED_CREDENTIALS_FILE"]).write_text(
        f"[default]\naws_access_key_id={key_id}\naws_secret_access_key=aws-secret\naws_session_token=session-secret\n"
    )


@functools.cache
def _private_key() -> str:
    key = rsa.generate_private_key(public_exponent=65_537, key_size=2_048)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return key.private_bytes(*form).decode()
