"""Gets a guest's attestation evidence from its kernel, and stores and reads evidence files.

Since Linux 6.7, the kernel has one interface for SEV-SNP and TDX. Creating a folder under `REPORTS` opens a request:

    mkdir aip-…       the kernel fills the folder with files
    inblob            written: 64 bytes of the guest's choice
    outblob           read: the report or quote, made by this read
    auxblob           read: certificates from the host; SEV-SNP only, and empty if the host has none
    generation        the number of writes to this request: more than one means that another program interfered
    rmdir aip-…       ends the request

Evidence is stored as a folder with copies of `outblob` and `auxblob`.

Source: Documentation/ABI/testing/configfs-tsm-report and drivers/virt/coco/guest/report.c of Linux.
"""

from __future__ import annotations

import base64
import binascii
import os
import tempfile
from pathlib import Path

import msgspec

from ...base.formats.text_file import NotText, decoded
from ...base.system import require_linux
from ...base.system.private_file import write_private
from ...errors import NotFound, Unavailable, UsageError
from .claims import NotAttested

REPORTS = Path("/sys/kernel/config/tsm/report")
REPORT, CERTIFICATES = "outblob", "auxblob"
DATA_BYTES = 64  # Both SEV-SNP and TDX sign exactly this many bytes of guest data.
# A quote takes 5 KiB and the host's certificates at most 16 KiB. Evidence saved as text is longer.
EVIDENCE_BYTES_MAX = 256 * 2**10


class Evidence(msgspec.Struct, frozen=True):
    """The evidence that a guest sends: the signed report, and the certificates from its host."""

    report: bytes
    certificates: bytes = b""


def ask_kernel(data: bytes, reports: Path = REPORTS) -> Evidence:
    """Request evidence that includes the 64 bytes of `data`, which may take seconds. Raises `Unavailable` if unsupported."""
    require_linux(
        "attestation of this machine", "`aip attest verify` checks the evidence of other machines here too"
    )
    try:
        request = Path(tempfile.mkdtemp(prefix="aip-", dir=reports))
    except OSError as error:
        raise Unavailable(
            f"this machine gives no evidence for attestation: cannot create a request in {reports}: {error.strerror}",
            hint="run as root in a SEV-SNP or TDX guest with Linux 6.7 or later and configfs mounted;"
            " Azure's virtual machines and the pods that `aip cluster` generates provide no evidence (docs/operate/security.md)",
        ) from None
    try:
        (request / "inblob").write_bytes(data)
        evidence = Evidence((request / REPORT).read_bytes(), _optional(request / CERTIFICATES))
        if (writes := int((request / "generation").read_text())) != 1:
            raise Unavailable(
                f"another program interfered with the attestation request {request}: {writes} writes instead of 1",
                hint="try again",
            )
        return evidence
    except OSError as error:
        raise Unavailable(
            f"the kernel gives no evidence for attestation: {error.strerror}",
            hint="see `dmesg` of this machine",
        ) from None
    finally:
        os.rmdir(request)


def save(evidence: Evidence, folder: Path) -> None:
    """Store evidence in a folder, creating the folder if necessary."""
    folder.mkdir(parents=True, exist_ok=True)
    write_private(folder / REPORT, evidence.report, replace=True)
    write_private(folder / CERTIFICATES, evidence.certificates, replace=True)


def read(path: Path) -> Evidence:
    """Read attestation evidence from a folder, or from a file with just the signed report. Raises `NotFound`, `NotAttested`."""
    if path.is_dir():
        return Evidence(_content(path / REPORT), _content(path / CERTIFICATES, b""))
    return Evidence(_content(path))


def _content(path: Path, default: bytes | None = None) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(EVIDENCE_BYTES_MAX + 1)
    except FileNotFoundError:
        if default is not None:
            return default
        hint = "to create it, run `aip attest show --save FOLDER` on the machine to be attested"
        raise NotFound(f"the attestation evidence file {path} does not exist", hint=hint) from None
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
    if len(data) > EVIDENCE_BYTES_MAX:
        raise NotAttested(f"{path} is not evidence: it has more than {EVIDENCE_BYTES_MAX} bytes")
    return from_text(data)


def from_text(data: bytes) -> bytes:
    """Decode evidence that was saved as hexadecimal or Base64 text. Other data is returned unchanged."""
    try:
        text = "".join(decoded(data).split())
    except NotText:
        return data
    if text.startswith("-----"):  # PEM certificates stay as they are.
        return data
    try:
        return bytes.fromhex(text.removeprefix("0x").removeprefix("0X"))
    except ValueError:
        pass
    try:
        return base64.b64decode(
            text.replace("-", "+").replace("_", "/") + "=" * (-len(text) % 4), validate=True
        )
    except binascii.Error, ValueError:
        return data


def _optional(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
