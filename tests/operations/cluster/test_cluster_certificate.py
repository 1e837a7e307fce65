"""Certificates of a cluster fit the rules of TLS libraries."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from aip.operations.cluster import certificate


def context(folder: Path, side: int) -> ssl.SSLContext:
    made = ssl.SSLContext(side)
    made.load_cert_chain(folder / "node.crt", folder / "node.key")
    made.load_verify_locations(folder / "ca.crt")
    made.verify_mode = ssl.CERT_REQUIRED
    return made


def greet(server: Path, client: Path, reached_as: str) -> None:
    """A handshake in memory, both sides with certificates, as Ray's gRPC has it."""
    ours, theirs = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        context(client, ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ours, theirs, server_hostname=reached_as),
        context(server, ssl.PROTOCOL_TLS_SERVER).wrap_bio(theirs, ours, server_side=True),
    ]
    for _ in range(4):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    for end in ends:
        end.do_handshake()


@pytest.fixture
def node(tmp_path: Path) -> Path:
    certificate.make_authority(tmp_path, "lab")
    certificate.make_for_node(tmp_path, ("worker-1", "localhost"), ("10.0.0.2", "fe80::1"))
    return tmp_path


def test_nodes_of_one_cluster_trust_each_others_certificates(node: Path) -> None:
    greet(node, node, "10.0.0.2")
    greet(node, node, "worker-1")


def test_an_address_that_is_not_the_nodes_is_refused(node: Path) -> None:
    with pytest.raises(ssl.SSLCertVerificationError, match=r"10\.0\.0\.3"):
        greet(node, node, "10.0.0.3")


def test_a_node_of_another_cluster_is_refused(node: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    other = tmp_path_factory.mktemp("other")
    certificate.make_authority(other, "other")
    certificate.make_for_node(other, ("worker-1",), ())
    with pytest.raises(ssl.SSLError):
        greet(other, node, "worker-1")


def test_keys_are_for_their_owner_alone(node: Path) -> None:
    assert {path.name: path.stat().st_mode & 0o777 for path in node.glob("*.key")} == {
        "ca.key": 0o600,
        "node.key": 0o600,
    }


def test_own_addresses_include_loopback() -> None:
    assert "127.0.0.1" in certificate.own_addresses()
