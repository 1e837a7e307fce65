"""Verifies attestation reports of AMD SEV-SNP.

    AMD root key (ARK) ─ signs ─► ASK or ASVK ─ signs ─► VCEK or VLEK ─ signs ─► report

The VCEK is specific to one chip and one firmware version; a cloud provider may use a VLEK instead. Flawed old firmware can sign
any report, but only with the key of its own version. The versions in the certificate must therefore match those in the report.

The roots are pinned by the SHA-256 of their public keys. Certificates come from the host with the report, or from the owner.
Revocation lists of AMD are not read. Processors after Turin are refused: their roots and the layout of their versions differ.

Sources: AMD 56860 revision 1.58, table 23 (report) and section 3.1 (versions); AMD 57230 (certificates and their extensions).
"""

from __future__ import annotations

import hashlib
import struct
import warnings
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.utils import CryptographyDeprecationWarning

from .claims import SEV_SNP, Claims, NotAttested, refuse_debug

ROOTS = frozenset(
    {
        "9f056bee44377e29308cb5ffa895bdfb62d18881fa6bed8d6f075b0204089cb9",  # ARK-Milan
        "429a69c9422aa258ee4d8db5fcda9c6470ef15f8cd5a9cebd6cbc7d90b863831",  # ARK-Genoa
        "4f125410563a2ab9a50356f9243f6fe0b6f73de98603f53f90339c70e9d7ad08",  # ARK-Turin
    }
)
REPORT_BYTES, SIGNED_BYTES = 1184, 0x2A0
NUMBER_BYTES = 72  # The size of each of the signature's two numbers, r and s.
VERSIONS = range(2, 6)
ECDSA_P384_SHA384 = 1
DEBUG, MIGRATION = 1 << 19, 1 << 18  # Bits of the guest's policy.
ZEN_5 = 0x1A  # From this processor family on, a TCB_VERSION has a different layout.
# The first model number of Venice, which is in the same family as Turin (see `Generation` in VirTEE's `sev` crate).
VENICE_MODEL = 0x50
VLEK = 1  # The SIGNING_KEY value of a report signed with a cloud provider's key.
CERTIFICATES_MAX = 16  # A host normally sends three certificates.
TABLE_ENTRY = struct.Struct("<16sII")

# The byte offset of each component's version in a TCB_VERSION.
BEFORE_ZEN_5 = {"bootloader": 0, "tee": 1, "snp": 6, "microcode": 7}
SINCE_ZEN_5 = {"fmc": 0, "bootloader": 1, "tee": 2, "snp": 3, "microcode": 7}
# The OIDs of the extensions in AMD's certificates.
AMD = "1.3.6.1.4.1.3704.1"
COMPONENTS = {"bootloader": "3.1", "tee": "3.2", "snp": "3.3", "microcode": "3.8", "fmc": "3.9"}
CHIP = "4"
KEY_SERVER = "https://kdsintf.amd.com/vcek/v1"
VLEK_SERVER = "https://kdsintf.amd.com/vlek/v1"
URL_NAMES = {
    "fmc": "fmcSPL",
    "bootloader": "blSPL",
    "tee": "teeSPL",
    "snp": "snpSPL",
    "microcode": "ucodeSPL",
}


def is_report(report: bytes) -> bool:
    return len(report) == REPORT_BYTES


def claims_of(report: bytes) -> Claims:
    """Return a report's claims, without verifying it. Raises `NotAttested` for an unknown version or processor."""
    (version,) = struct.unpack_from("<I", report)
    if version not in VERSIONS:
        raise NotAttested(
            f"this is not a SEV-SNP report, or its format is too new (version {version})",
            hint="evidence is binary: copy it whole, or as hexadecimal text",
        )
    if version > 2 and (report[0x188], report[0x189]) >= (ZEN_5, VENICE_MODEL):
        raise NotAttested(
            f"unsupported processor: AMD's Venice or later (family {report[0x188]:#x}, model {report[0x189]:#x})",
            hint="AIP verifies evidence of Milan, Genoa and Turin only: use a machine with one of these processors",
        )
    (policy,) = struct.unpack_from("<Q", report, 0x08)
    reported, launched = _versions(report, 0x180), _versions(report, 0x1F0)
    return Claims(
        SEV_SNP,
        image={"measurement": report[0x90:0xC0].hex(), "host_data": report[0xC0:0xE0].hex()},
        data=report[0x50:0x90].hex(),
        debug=bool(policy & (DEBUG | MIGRATION)),  # A migration agent can read the memory, too.
        # The report has two firmware versions: the current one, and the one at the guest's launch. Use the lower, because a
        # later update does not make a running guest safe.
        firmware={name: min(reported[name], launched[name]) for name in reported},
        chip=report[0x1A0:0x1E0].hex(),
    )


def verify(report: bytes, certificates: Sequence[x509.Certificate], at_s: float) -> Claims:
    """Verify that a genuine processor has signed a report, and return the report's claims. Raises `NotAttested`."""
    claims = claims_of(report)
    key = _signer(report, certificates)
    issuer = _issuer(key, certificates, report)
    root = _issuer(issuer, certificates, report)
    if _fingerprint(root) not in ROOTS:
        raise NotAttested(
            f"the report is signed under a root certificate that is not AMD's: {_name(root)}",
            hint="the evidence may come from a simulated machine",
        )
    at = datetime.fromtimestamp(at_s, UTC)
    for certificate in (key, issuer, root):
        if not certificate.not_valid_before_utc <= at <= certificate.not_valid_after_utc:
            until = (
                f"{certificate.not_valid_before_utc:%Y-%m-%d} to {certificate.not_valid_after_utc:%Y-%m-%d}"
            )
            raise NotAttested(
                f"the certificate {_name(certificate)} is valid from {until}, not on {at:%Y-%m-%d}",
                hint="to verify stored evidence, pass its creation time as `--at`; otherwise check this machine's clock",
            )
    _check_binding(key, report)
    refuse_debug(claims)
    return claims


def certificates_in(data: bytes) -> list[x509.Certificate]:
    """Parse the certificates in PEM, DER, or the table that a host gives its guests. Other content gives an empty list."""
    with warnings.catch_warnings():
        # Every VCEK has the serial number 0, which violates RFC 5280 and triggers a warning.
        warnings.simplefilter("ignore", CryptographyDeprecationWarning)
        if b"-----BEGIN CERTIFICATE" in data:
            try:
                return [
                    cert
                    for cert in x509.load_pem_x509_certificates(data)[:CERTIFICATES_MAX]
                    if _is_whole(cert)
                ]
            except ValueError:
                return []
        try:
            return [cert for cert in (x509.load_der_x509_certificate(data),) if _is_whole(cert)]
        except ValueError:
            return [cert for entry in _entries(data) for cert in certificates_in(entry)]


def _is_whole(certificate: x509.Certificate) -> bool:
    """Return whether a certificate's fields can be read. The library parses them only on first use."""
    try:
        return bool(certificate.subject and certificate.issuer and certificate.public_key())
    except ValueError, UnsupportedAlgorithm:
        return False


def _entries(table: bytes) -> Iterator[bytes]:
    """Yield the entries of a host's certificate table: (id, offset, length) rows, then an empty row, then the content."""
    for number in range(CERTIFICATES_MAX):
        if (number + 1) * TABLE_ENTRY.size > len(table):
            return
        id_, offset, length = TABLE_ENTRY.unpack_from(table, number * TABLE_ENTRY.size)
        if not any(id_) and not offset and not length:
            return
        entry = table[offset : offset + length]
        if 0 < len(entry) < len(table):  # An entry as large as the table would cause endless recursion.
            yield entry


def _versions(report: bytes, offset: int) -> dict[str, int]:
    """Return the component versions in one of a report's TCB_VERSION fields.

    The field's layout changed with Zen 5 processors. Reports before version 3 do not name their processor. They never come from
    Zen 5, so they have the older layout.
    """
    places = SINCE_ZEN_5 if report[0] > 2 and report[0x188] >= ZEN_5 else BEFORE_ZEN_5
    return {name: report[offset + place] for name, place in places.items()}


def _signer(report: bytes, certificates: Iterable[x509.Certificate]) -> x509.Certificate:
    """Return the certificate of the key that signed the report."""
    (algorithm,) = struct.unpack_from("<I", report, 0x34)
    numbers = report[SIGNED_BYTES : SIGNED_BYTES + 2 * NUMBER_BYTES]
    r, s = (int.from_bytes(half, "little") for half in (numbers[:NUMBER_BYTES], numbers[NUMBER_BYTES:]))
    signature = utils.encode_dss_signature(r, s)
    has_candidate = False
    for certificate in certificates:
        key = certificate.public_key()
        if algorithm == ECDSA_P384_SHA384 and isinstance(key, ec.EllipticCurvePublicKey):
            has_candidate = True
            try:
                key.verify(signature, report[:SIGNED_BYTES], ec.ECDSA(hashes.SHA384()))
            except InvalidSignature:
                continue
            return certificate
    if has_candidate:
        raise NotAttested(
            "the signature of the report is not valid: it was altered, or the certificate belongs to another chip or firmware",
            hint=_certificate_hint(report),
        )
    raise NotAttested("the certificate of the chip's key is missing", hint=_certificate_hint(report))


def _issuer(
    certificate: x509.Certificate, known: Iterable[x509.Certificate], report: bytes
) -> x509.Certificate:
    for issuer in known:
        if issuer.subject == certificate.issuer:
            try:
                certificate.verify_directly_issued_by(issuer)
            except InvalidSignature, TypeError, ValueError:
                continue
            return issuer
    raise NotAttested(
        f"the issuer's certificate for {_name(certificate)} is missing", hint=_certificate_hint(report)
    )


def _check_binding(certificate: x509.Certificate, report: bytes) -> None:
    """Raise `NotAttested` unless `certificate` was issued for the chip and the firmware versions named in `report`."""
    extensions = {extension.oid.dotted_string: extension.value for extension in certificate.extensions}

    def value(name: str) -> bytes:
        extension = extensions.get(f"{AMD}.{name}")
        return extension.value if isinstance(extension, x509.UnrecognizedExtension) else b""

    for name, version in _versions(report, 0x180).items():
        # Skip the tag and length bytes of the DER INTEGER.
        if int.from_bytes(value(COMPONENTS[name])[2:], "big") != version:
            raise NotAttested(
                f"the report claims {name} {version}, but its signing key was issued for another firmware version",
                hint="do not trust this machine: its firmware reports a false version",
            )
    chip = value(CHIP)
    # The chip id may be stored with or without DER tag and length bytes.
    chip = chip[2:] if len(chip) in (10, 66) else chip
    named = report[0x1A0 : 0x1A0 + len(chip)]
    if any(named) and named != chip:
        raise NotAttested("the report names another chip than the one whose key signed it")


def _certificate_hint(report: bytes) -> str:
    """Return a hint on where to get the certificates for this report."""
    family, model = report[0x188], report[0x189]
    line = "Turin" if family >= ZEN_5 else "Milan" if model < 0x10 else "Genoa"
    if report[0x48] >> 2 & 0b111 == VLEK:  # AMD gives a VLEK's certificate only to the cloud provider.
        chain = f"{VLEK_SERVER}/{'PROCESSOR' if report[0] == 2 else line}/cert_chain"
        return (
            f"a cloud provider's key (VLEK) has signed: its certificate comes from the host, in `auxblob`; save {chain},"
            f" and name the files under `{SEV_SNP}.certificates` in the rules"
        )
    if report[0] == 2 or not any(report[0x1A0:0x1E0]):
        return f"name AMD's certificates of this processor under `{SEV_SNP}.certificates` in the rules"
    chip = report[0x1A0 : 0x1A0 + (8 if family >= ZEN_5 else 64)].hex()
    versions = "&".join(f"{URL_NAMES[name]}={version}" for name, version in _versions(report, 0x180).items())
    return (
        f"save {KEY_SERVER}/{line}/{chip}?{versions} and {KEY_SERVER}/{line}/cert_chain, and name the files under"
        f" `{SEV_SNP}.certificates` in the rules"
    )


def _name(certificate: x509.Certificate) -> str:
    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(names[0].value)[:100] if names else "without a name"


def _fingerprint(certificate: x509.Certificate) -> str:
    public = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(public).hexdigest()
