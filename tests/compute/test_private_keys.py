"""A private key beside a plan is recognised in its usual forms, and named when it is copied."""

from __future__ import annotations

import base64
import io
import json
import random
import shutil
import zipfile
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    pkcs12,
)
from jwt.algorithms import ECAlgorithm

from aip.client.deployment.plan_code import AIP_FOLDER
from aip.compute.bundle import digest_of, files_of, pack, packed, temporary_copy
from aip.compute.private_keys import has_private_key, private_keys

EC, ED = ec.generate_private_key(ec.SECP256R1()), ed25519.Ed25519PrivateKey.generate()
RSA = rsa.generate_private_key(65_537, 2_048)
PLAIN, LOCKED = NoEncryption(), BestAvailableEncryption(b"a passphrase")
PEM = ED.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, PLAIN)
PUBLIC = EC.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
KEYS = {
    "PKCS #8": PEM,
    "encrypted": EC.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, LOCKED),
    "RSA with headers": RSA.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, LOCKED),
    "OpenSSH": ED.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, PLAIN),
    "PGP's armour": PEM.replace(b"PRIVATE KEY-----\n", b"PGP PRIVATE KEY BLOCK-----\nVersion: 2\n\n"),
    "behind a long chain": PUBLIC * 1_000 + PEM,
    "service account": json.dumps({"type": "service_account", "private_key": PEM.decode()}).encode(),
    "escaped slashes": json.dumps(PEM.decode()).replace("/", "\\/").encode(),
    "indented, from Windows": b"key: |\r\n  " + PEM.replace(b"\n", b"\r\n  "),
    "UTF-16": PEM.decode().encode("utf-16"),
    "kubeconfig": b"client-key-data: " + base64.b64encode(PEM),
    "JWK": ECAlgorithm.to_jwk(EC).encode(),
    "DER": ED.private_bytes(Encoding.DER, PrivateFormat.PKCS8, PLAIN),
    "DER of RSA": RSA.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, PLAIN),
    "DER of EC": EC.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, PLAIN),
    "PKCS #12": pkcs12.serialize_key_and_certificates(b"k", EC, None, None, LOCKED),
}


@pytest.mark.parametrize("form", KEYS)
def test_a_private_key_is_recognised(form: str) -> None:
    assert has_private_key(KEYS[form])


def test_public_keys_code_and_noise_are_not_private_keys() -> None:
    rng = random.Random(1)
    others = [
        b"",
        PUBLIC,
        base64.b64encode(PUBLIC),
        EC.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
        ECAlgorithm.to_jwk(EC.public_key()).encode(),
        b'if text.startswith("-----BEGIN PRIVATE KEY-----"):\n    return True\n',
        b"-----BEGIN PRIVATE KEY-----\n...\n-----END PRIVATE KEY-----\n" + PUBLIC,
        *(rng.randbytes(rng.randrange(2_000)) for _ in range(200)),
    ]
    assert not [data for data in others if has_private_key(data)]
    assert private_keys(AIP_FOLDER, files_of(AIP_FOLDER)) == []


def test_keys_and_env_files_are_left_out_and_named_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("here", "sent"):
        (tmp_path / name / "tls").mkdir(parents=True)
        (tmp_path / name / ".hidden.pem").write_bytes(PEM)
        (tmp_path / name / "public.pem").write_bytes(PUBLIC)
    pack(tmp_path / "here", tmp_path / "code")
    assert not caplog.messages
    for name in ("here", "sent"):
        (tmp_path / name / "tls" / "client.key").write_bytes(PEM)
        (tmp_path / name / "prod.env").write_text("A=b")
    for _ in range(2):
        _, place = pack(tmp_path / "here", tmp_path / "code")
    assert files_of(place) == [Path("public.pem")]
    assert zipfile.ZipFile(io.BytesIO(packed(tmp_path / "sent"))).namelist() == ["public.pem"]
    with temporary_copy(tmp_path / "here") as checked:
        assert files_of(checked) == [Path("public.pem")]
    assert len(caplog.messages) == 2
    assert all("'prod.env', 'tls/client.key'" in one and ".pem" not in one for one in caplog.messages)


def test_a_bundle_that_an_earlier_release_has_stored_with_a_key_stays_the_folders_version(
    tmp_path: Path,
) -> None:
    (folder := tmp_path / "app").mkdir()
    (folder / "agents.py").write_text("")
    (folder / "client.key").write_bytes(PEM)
    digest = digest_of(folder, [Path("agents.py"), Path("client.key")])
    stored = shutil.copytree(folder, tmp_path / "code" / digest)
    assert pack(folder, tmp_path / "code") == (digest, stored)
    assert (stored / "client.key").exists()
