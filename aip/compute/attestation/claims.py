"""The claims that attestation evidence makes about a guest, in one form for both AMD and Intel."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ...errors import Refused

SEV_SNP, TDX = "sev_snp", "tdx"


class NotAttested(Refused):
    """A node's attestation evidence does not meet the owner's rules."""

    code = "refused.attestation"


@dataclass(frozen=True, slots=True)
class Claims:
    """The claims that attestation evidence makes about a guest. Byte values are lower-case hexadecimal strings."""

    kind: str  # SEV_SNP or TDX.
    image: Mapping[str, str]  # Measurements by the name of their register.
    data: str  # The 64 bytes that the guest put into the signed evidence, such as a challenge's hash.
    debug: bool  # True if the host can read and change the guest's memory.
    firmware: Mapping[str, int] = field(default_factory=dict)  # SEV-SNP: security versions by component.
    tcb: str = ""  # TDX: Intel's verdict on the firmware, such as `UpToDate`.
    advisories: tuple[str, ...] = ()  # TDX: Intel's security advisories that concern this machine.
    chip: str = ""  # SEV-SNP: the processor's id, zeros if the host hides it.


def refuse_debug(claims: Claims) -> None:
    """Raise `NotAttested` if the host can read the guest's memory. No rule can allow such a guest."""
    if claims.debug:
        raise NotAttested(
            "insecure virtual machine: this guest may be debugged, which lets its host read its memory",
            hint="start the machine without the debug flag, and for SEV-SNP without a migration agent",
        )
