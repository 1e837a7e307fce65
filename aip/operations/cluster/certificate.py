"""Creates TLS certificates for Ray's internal traffic: a certificate authority for the cluster, and a certificate per node.

`python -m aip.operations.cluster.certificate FOLDER` issues this node's certificate, for all its addresses, from the authority
in FOLDER. Like Ray's token, the authority's key gives access to the cluster: both are copied together, and only their owner can
read them.
"""

from __future__ import annotations

import datetime
import ipaddress
import socket
import sys
from pathlib import Path

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from ...base.system.private_file import write_private

DAYS = 825  # The longest validity that common libraries accept in a server's certificate.
AUTHORITY, AUTHORITY_KEY = "ca.crt", "ca.key"


def make_authority(folder: Path, name: str) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _name(f"{name} cluster authority")
    certificate = (
        _builder(subject, subject, key.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    write_private(folder / AUTHORITY_KEY, _key_bytes(key), replace=True)
    write_private(folder / AUTHORITY, certificate.public_bytes(serialization.Encoding.PEM), replace=True)


def make_for_node(folder: Path, names: tuple[str, ...], addresses: tuple[str, ...]) -> None:
    """Write `node.crt` and `node.key`, valid for these host names and addresses."""
    authority = x509.load_pem_x509_certificate((folder / AUTHORITY).read_bytes())
    signer = serialization.load_pem_private_key((folder / AUTHORITY_KEY).read_bytes(), None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())
    reached = [
        *map(x509.DNSName, names),
        *(x509.IPAddress(ipaddress.ip_address(address)) for address in addresses),
    ]
    certificate = (
        _builder(_name(names[0]), authority.subject, key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName(reached), critical=False)
        .sign(signer, hashes.SHA256())
    )
    write_private(folder / "node.key", _key_bytes(key), replace=True)
    write_private(folder / "node.crt", certificate.public_bytes(serialization.Encoding.PEM), replace=True)


def own_addresses() -> tuple[str, ...]:
    addresses = [nic.address for all_of in psutil.net_if_addrs().values() for nic in all_of]
    return tuple(
        sorted({address.partition("%")[0] for address in addresses if _is_address(address.partition("%")[0])})
    )


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:  # A network interface also lists its MAC address, which is not an IP address.
        return False
    return True


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))  # Allow for clock skew between nodes.
        .not_valid_after(now + datetime.timedelta(days=DAYS))
    )


def _key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def main() -> None:
    make_for_node(Path(sys.argv[1]).expanduser(), (socket.gethostname(), "localhost"), own_addresses())


if __name__ == "__main__":
    main()
