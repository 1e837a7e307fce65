"""Loads the owner's rules for guests, and verifies evidence against them.

    sev_snp:
      images: [{measurement: "5fee…"}]
      firmware: {bootloader: 4, tee: 0, snp: 24, microcode: 219}
    tdx:
      images: [{mr_td: "91eb…", rtmr1: "0084…", rtmr2: "d833…"}]
      collateral: tdx.json

A kind of processor without a section is refused, as is every guest that can be debugged. Files are looked up relative to the
rules and read on each use, so certificates and collateral can be renewed at any time.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field

from ...errors import NotFound
from ...storage.settings.file import Section, SettingsInvalid, read_other
from . import sev_snp, tdx
from .claims import SEV_SNP, TDX, Claims, NotAttested
from .evidence import Evidence

IMAGES_MAX = 100  # The maximum number of image versions that the rules can allow at the same time.
FILES_MAX = 100
FILE_BYTES_MAX = 2**20
EXAMPLE = "docs/operate/security.md has an example; `aip attest show` on the machine prints rules for it"


def _hex(digits: int) -> Callable[[Any], str]:
    def check(value: Any) -> str:
        # A register that was never extended is all zeros, which YAML parses as a number.
        if isinstance(value, int):
            raise ValueError("YAML reads this hexadecimal value as a number: put it in quotes")
        if not isinstance(value, str) or not re.fullmatch(r"[0-9a-fA-F]*", value):
            raise ValueError(f"not hexadecimal: write {digits} hexadecimal digits")
        if len(value) != digits:
            raise ValueError(f"write {digits} hexadecimal digits; these are {len(value)}")
        return value.lower()

    return check


def _some(values: tuple[Any, ...]) -> tuple[Any, ...]:
    if not values:
        raise ValueError(
            "the list is empty, which would refuse every virtual machine: name at least one entry"
        )
    return values


Measurement = Annotated[str, BeforeValidator(_hex(96))]
HostData = Annotated[str, BeforeValidator(_hex(64))]
Version = Annotated[int, Field(ge=0, le=255)]


class SnpImage(Section):
    measurement: Measurement
    host_data: HostData | None = None


class Firmware(Section):
    """The minimum version of each firmware component. `fmc` exists on Turin and later processors."""

    bootloader: Version = 0
    tee: Version = 0
    snp: Version = 0
    microcode: Version = 0
    fmc: Version = 0


class SnpRules(Section):
    images: Annotated[tuple[SnpImage, ...], Field(max_length=IMAGES_MAX, strict=False), AfterValidator(_some)]
    firmware: Firmware
    certificates: Annotated[tuple[str, ...], Field(max_length=FILES_MAX, strict=False)] = ()


class TdxImage(Section):
    """The measurements of an allowed TDX image.

    `mr_td` covers only the virtual firmware; `rtmr1` and `rtmr2` cover the kernel and its command line.
    """

    mr_td: Measurement
    rtmr1: Measurement
    rtmr2: Measurement
    rtmr0: Measurement | None = None
    rtmr3: Measurement | None = None


# Intel's ratings of a machine's firmware (TCB statuses) that rules may allow: all except `Revoked`.
Verdict = Literal[
    "UpToDate",
    "SWHardeningNeeded",
    "ConfigurationNeeded",
    "ConfigurationAndSWHardeningNeeded",
    "OutOfDate",
    "OutOfDateConfigurationNeeded",
    "TDRelaunchAdvised",
    "TDRelaunchAdvisedConfigurationNeeded",
]


class TdxRules(Section):
    images: Annotated[tuple[TdxImage, ...], Field(max_length=IMAGES_MAX, strict=False), AfterValidator(_some)]
    tcb: Annotated[tuple[Verdict, ...], Field(strict=False), AfterValidator(_some)] = ("UpToDate",)
    collateral: Annotated[str, Field(min_length=1)]


@dataclass(frozen=True, slots=True)
class Rules:
    path: Path
    sev_snp: SnpRules | None = None
    tdx: TdxRules | None = None


def load(path: Path) -> Rules:
    """Load a rules file. Raises `NotFound`, or `SettingsInvalid` with all problems and their positions."""
    if not path.is_file():
        raise NotFound(f"there are no rules for attestation: the file {path} does not exist", hint=EXAMPLE)
    try:
        sections: dict[str, Any] = read_other(path, {SEV_SNP: SnpRules, TDX: TdxRules})
    except SettingsInvalid as error:
        if error.hint == SettingsInvalid.default_hint:
            error.hint = EXAMPLE
        raise
    return Rules(path, **sections)


def claims_of(evidence: Evidence) -> Claims:
    """Return the claims in evidence, without verifying it. Raises `NotAttested` if the data is not evidence."""
    report = evidence.report
    return sev_snp.claims_of(report) if sev_snp.is_report(report) else tdx.claims_of(report)


def verify(evidence: Evidence, rules: Rules, at_s: float, data: bytes | None = None) -> Claims:
    """Verify evidence against the rules, and against `data` if given, and return its claims. Raises `NotAttested`."""
    if sev_snp.is_report(evidence.report):
        claims = _verify_snp(evidence, rules, at_s)
    else:
        claims = _verify_tdx(evidence, rules, at_s)
    if data is not None and data.hex().ljust(len(claims.data), "0") != claims.data:
        raise NotAttested(
            "the attestation evidence covers other data than expected: it was made for another challenge or another node's key",
            hint="evidence cannot be used twice: ask the machine for new evidence",
            data=claims.data,
        )
    return claims


def _verify_snp(evidence: Evidence, rules: Rules, at_s: float) -> Claims:
    allowed = rules.sev_snp
    if allowed is None:
        raise _not_allowed(rules, SEV_SNP)
    files = [_file(rules, name) for name in allowed.certificates]
    certificates = [
        certificate
        for source in (evidence.certificates, *files)
        for certificate in sev_snp.certificates_in(source)
    ]
    claims = sev_snp.verify(evidence.report, certificates, at_s)
    _check_image(claims, allowed.images)
    lowest = allowed.firmware.model_dump()
    for name, version in claims.firmware.items():
        if version < lowest[name]:
            raise NotAttested(
                f"the firmware is too old: {name} {version}, and the rules demand {lowest[name]}",
                hint="update the machine's firmware, then restart the guest",
            )
    return claims


def _verify_tdx(evidence: Evidence, rules: Rules, at_s: float) -> Claims:
    tdx.claims_of(evidence.report)  # Raise the clearer error first if the data is not evidence at all.
    allowed = rules.tdx
    if allowed is None:
        raise _not_allowed(rules, TDX)
    collateral = _file(rules, allowed.collateral).decode("utf-8-sig", "replace")
    claims = tdx.verify(evidence.report, collateral, at_s)
    _check_image(claims, allowed.images)
    if claims.tcb not in allowed.tcb:
        because = f" ({', '.join(claims.advisories)})" if claims.advisories else ""
        raise NotAttested(
            f"Intel's verdict on this machine is {claims.tcb}{because}, but the rules allow only {', '.join(allowed.tcb)}",
            hint="update the machine's firmware, or allow this verdict under `tdx.tcb`",
        )
    return claims


def _not_allowed(rules: Rules, kind: str) -> NotAttested:
    return NotAttested(f"{rules.path} has no section `{kind}`, so it allows no such guest", hint=EXAMPLE)


def _check_image(claims: Claims, images: Sequence[Section]) -> None:
    """Raise `NotAttested` unless the guest's registers match all the measurements of one allowed image."""
    for image in images:
        wanted: Mapping[str, str] = image.model_dump(exclude_none=True)
        if all(claims.image[name] == value for name, value in wanted.items()):
            return
    named = {name for image in images for name in image.model_dump(exclude_none=True)}
    measured = {name: value for name, value in claims.image.items() if name in named}
    raise NotAttested(
        f"no rule matches: the guest runs another image: {', '.join(f'{name} {value}' for name, value in measured.items())}",
        hint="start an image that the rules allow, or add these measurements to the rules if you trust the image",
        image=dict(measured),
    )


def _file(rules: Rules, name: str) -> bytes:
    path = rules.path.parent / name
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise NotFound(
            f"{rules.path} names {path}, which cannot be read: {error.strerror}",
            hint="docs/operate/security.md explains how to get this file",
        ) from None
    if len(data) > FILE_BYTES_MAX:
        raise NotFound(
            f"{rules.path} names {path}, which has more than {FILE_BYTES_MAX} bytes: it must be the wrong file"
        )
    return data


def rules_for(claims: Claims) -> dict[str, Any]:
    """Return rules that allow this guest, and other guests with the same image and the same or newer firmware."""
    if claims.kind == SEV_SNP:
        image = {"measurement": claims.image["measurement"]}
        return {SEV_SNP: {"images": [image], "firmware": dict(claims.firmware)}}
    image = {name: claims.image[name] for name in ("mr_td", "rtmr1", "rtmr2")}
    return {TDX: {"images": [image], "collateral": "tdx.json"}}
