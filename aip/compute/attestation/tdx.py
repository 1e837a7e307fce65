"""Verifies quotes of Intel TDX with `dcap-qvl`, and with Intel's collateral: certificates, revocation lists, known versions.

Intel's collateral is valid for 30 days, and for one kind of machine.
"""

from __future__ import annotations

import contextlib
import json
from typing import Any

from ...base.system.extras import install_command
from ...errors import Unavailable
from .claims import TDX, Claims, NotAttested, refuse_debug

REGISTERS = ("mr_td", "rtmr0", "rtmr1", "rtmr2", "rtmr3")
DEBUG = 0xFF  # The debug bits of a TDX guest's attributes. If any is set, the host can access the guest.
# The TEE type of TDX, which follows the version and the key type in a quote's header.
TEE_TYPE = b"\x81\0\0\0"


def claims_of(quote: bytes) -> Claims:
    """Return a quote's claims, without verifying it. Raises `NotAttested` if the data is not a quote."""
    parsed = None
    if quote[4:8] == TEE_TYPE:
        with contextlib.suppress(ValueError):
            parsed = _library().parse_quote(quote)
    if parsed is None:
        raise NotAttested(
            "the evidence is truncated, or is neither a report of SEV-SNP nor a quote of TDX",
            hint="evidence is binary: copy it as it is, or as hexadecimal or Base64 text",
        )
    report = parsed.report
    registers = (report.mr_td, report.rt_mr0, report.rt_mr1, report.rt_mr2, report.rt_mr3)
    return Claims(
        TDX,
        image={name: bytes(value).hex() for name, value in zip(REGISTERS, registers, strict=True)},
        data=bytes(report.report_data).hex(),
        debug=bool(report.td_attributes[0] & DEBUG),
    )


def verify(quote: bytes, collateral: str, at_s: float) -> Claims:
    """Verify that a genuine processor has signed a quote, and return the quote's claims. Raises `NotAttested`."""
    claims, library = claims_of(quote), _library()
    refuse_debug(claims)
    if not collateral:
        raise NotAttested(
            "Intel's collateral for this quote is missing",
            hint=f"fetch it, and name the file under `{TDX}.collateral` in the rules (docs/operate/security.md)",
        )
    at = int(at_s)
    try:
        parsed = library.QuoteCollateralV3.from_json(collateral)
    except ValueError as error:
        raise NotAttested(
            f"the collateral is not valid: {error}", hint="fetch it again (docs/operate/security.md)"
        ) from None
    try:
        verified = library.QuoteVerifier().verify_with_policy(
            quote, parsed, at, library.QuotePolicy.claims_only(at)
        )
    except ValueError as error:
        raise NotAttested(
            f"the quote is not valid: {str(error).removeprefix('Verification failed: ')}",
            hint="collateral is valid for 30 days and one kind of machine: fetch it again, or set `--at` to the quote's time",
        ) from None
    verdict = json.loads(verified.to_json())["tcb"]
    return Claims(
        TDX,
        image=claims.image,
        data=claims.data,
        debug=False,
        tcb=verdict["status"],
        advisories=tuple(verdict["advisory_ids"]),
    )


def _library() -> Any:
    try:
        import dcap_qvl  # type: ignore[import-untyped]
    except ImportError:
        raise Unavailable(
            "cannot read Intel TDX quotes: the package dcap-qvl is not installed",
            hint=install_command("tee"),
        ) from None
    return dcap_qvl
