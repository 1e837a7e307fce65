"""Listening replicas: TLS 1.3 only, client certificates if required, one platform for each port."""

from __future__ import annotations

import datetime
import os
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from aip.actors.launch.ray_head import free_port
from aip.actors.records.platform import MARKER, PlatformRecord, write_record
from aip.actors.serving import shared_port
from aip.actors.serving.shared_port import PortTaken
from aip.errors import UsageError
from aip.gateway.access.auth import certified_person, name_in
from aip.gateway.transport.listen import Endpoint, listening
from aip.storage.settings import Home


def certificate(folder: Path, name: str) -> str:
    """Signed by itself, so that it is its own authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    made = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(hours=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    file = folder / f"{name}.pem"
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    file.write_bytes(private + made.public_bytes(serialization.Encoding.PEM))
    return str(file)


async def hello(request: Request) -> PlainTextResponse:
    return PlainTextResponse("hello")


async def person(request: Request) -> PlainTextResponse:
    return PlainTextResponse(certified_person(request.scope) or "nobody")


APP = Starlette(routes=[Route("/", hello), Route("/person", person)])


async def asked(port: int, trust: ssl.SSLContext) -> str:
    async with httpx2.AsyncClient(verify=trust) as http:
        return (await http.get(f"https://localhost:{port}/")).text


async def test_tls_is_1_3_and_a_client_without_a_certificate_is_refused(tmp_path: Path, home: Home) -> None:
    server, client, stranger = (certificate(tmp_path, name) for name in ("server", "client", "stranger"))
    port = free_port()
    place = Endpoint("127.0.0.1", port, certificate=server, client_ca=client)
    async with listening(APP, [place], home):
        known = ssl.create_default_context(cafile=server)
        known.load_cert_chain(client)
        assert await asked(port, known) == "hello"
        for bring in (None, stranger):
            other = ssl.create_default_context(cafile=server)
            if bring:
                other.load_cert_chain(bring)
            with pytest.raises(httpx2.TransportError):
                await asked(port, other)
        old = ssl.create_default_context(cafile=server)
        old.load_cert_chain(client)
        old.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises(httpx2.TransportError):
            await asked(port, old)
    with pytest.raises(httpx2.ConnectError):
        await asked(port, known)


async def test_the_name_in_a_client_s_certificate_is_the_person(tmp_path: Path, home: Home) -> None:
    server, client = certificate(tmp_path, "server"), certificate(tmp_path, "ada")
    known = ssl.create_default_context(cafile=server)
    known.load_cert_chain(client)
    for client_ca, expected in ((client, "user:ada"), ("", "nobody")):
        place = Endpoint("127.0.0.1", free_port(), certificate=server, client_ca=client_ca)
        async with listening(APP, [place], home), httpx2.AsyncClient(verify=known) as http:
            assert (await http.get(f"https://localhost:{place.port}/person")).text == expected


@pytest.mark.parametrize(
    ("certificate", "name"),
    [
        ({"subject": ((("organizationName", "Acme"),), (("commonName", "ada"),))}, "ada"),
        (
            {"subject": (), "subjectAltName": (("DNS", "a.example"), ("email", "ada@example.org"))},
            "ada@example.org",
        ),
        (
            {"subjectAltName": (("URI", "spiffe://acme/agent"), ("URI", "spiffe://acme/other"))},
            "spiffe://acme/agent",
        ),
        ({}, ""),
    ],
)
def test_a_certificate_without_a_common_name_has_its_alternative_one(certificate: Any, name: str) -> None:
    assert name_in(certificate) == name


async def test_shared_port_still_serves_after_a_replica_stops(home: Home) -> None:
    place = Endpoint("127.0.0.1", free_port())
    async with listening(APP, [place], home):
        async with listening(APP, [place], home):
            pass
        async with httpx2.AsyncClient() as http:
            for _ in range(5):
                assert (await http.get(f"http://127.0.0.1:{place.port}/")).text == "hello"


# It shares the port, as a replica does, or not, as most programs do.
OTHER = """
import socket, sys
there = socket.socket()
there.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
if sys.argv[2] == "shares":
    there.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
there.bind(("127.0.0.1", int(sys.argv[1])))
there.listen()
print("listening", flush=True)
sys.stdin.read()
"""
Program = Callable[..., int]


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "home")
    home.make()
    home.platform.mkdir(exist_ok=True)
    return home


@pytest.fixture
def program() -> Iterator[Program]:
    """Starts a program that listens at a port; its pid."""
    begun = []

    def start(port: int, how: str = "shares", **environment: str) -> int:
        process = subprocess.Popen(
            [sys.executable, "-c", OTHER, str(port), how],
            env={**os.environ, **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        begun.append(process)
        assert process.stdout is not None
        assert process.stdout.readline() == b"listening\n"
        return process.pid

    yield start
    for process in begun:
        process.communicate()


@pytest.mark.parametrize("how", ["shares", "shares not"])
async def test_a_port_that_another_program_has_is_refused_with_its_name(
    home: Home, program: Program, how: str
) -> None:
    port = free_port()
    pid = program(port, how)
    with pytest.raises(PortTaken, match=rf"port {port} .* \(process {pid}\)") as refusal:
        async with listening(APP, [Endpoint("127.0.0.1", port)], home):
            pass
    assert "--port" in refusal.value.hint


async def test_a_port_that_another_platform_has_is_refused_with_its_home(
    home: Home, program: Program
) -> None:
    port = free_port()
    program(port, **{MARKER: "theirs", "AIP_HOME": "/home/eve/.aip"})
    for host in ("127.0.0.1", "0.0.0.0"):  # The clients of one would reach the other.
        with pytest.raises(PortTaken, match=r"the platform of /home/eve/\.aip"):
            async with listening(APP, [Endpoint(host, port)], home):
                pass


async def test_replicas_in_other_processes_of_the_platform_share_its_port(
    home: Home, program: Program
) -> None:
    port = free_port()
    pid = program(port, **{MARKER: "ours"})
    write_record(home, PlatformRecord("ours", "127.0.0.1:1", "", pid, time.time(), str(home.root / "ray")))
    async with listening(APP, [Endpoint("127.0.0.1", port)], home):
        pass


@pytest.mark.parametrize(
    ("one", "other", "meet"),
    [
        ("127.0.0.1", "127.0.0.1", True),
        ("127.0.0.1", "0.0.0.0", True),
        ("127.0.0.1", "::", True),
        ("127.0.0.1", "192.0.2.1", False),
        ("::1", "0.0.0.0", False),
        ("::1", "::", True),
    ],
)
def test_addresses_overlap_where_one_client_reaches_both(one: str, other: str, meet: bool) -> None:
    assert shared_port.overlap(one, other) is shared_port.overlap(other, one) is meet


def test_binding_a_non_local_address_raises_with_a_hint() -> None:
    with pytest.raises(UsageError, match=r"192\.0\.2\.254") as refusal:
        shared_port.bind_shared("192.0.2.254", free_port())
    assert "--host" in refusal.value.hint
