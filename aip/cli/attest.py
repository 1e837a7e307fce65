"""`aip attest show | verify`: checks the attestation evidence of confidential VMs (docs/operate/security.md)."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path

import click

from ..errors import UsageError
from .framework import text
from .framework.arguments import TIME
from .framework.command import CommandGroup
from .framework.output import show_value
from .framework.session import Session

PATH = click.Path(path_type=Path)


@click.group(
    "attest",
    cls=CommandGroup,
    examples="""
    aip attest show --save evidence > rules.yaml
    aip attest verify evidence --rules rules.yaml
    """,
)
def attest() -> None:
    """Check which image a confidential virtual machine runs: show, verify.

    Works for guests of AMD SEV-SNP and Intel TDX.
    """


@attest.command(
    "show",
    examples="""
    aip attest show > rules.yaml
    aip attest show --save evidence
    aip attest show evidence -o json
    """,
)
@click.argument("path", metavar="[FILE]", type=PATH, required=False)
@click.option("--save", type=PATH, metavar="FOLDER", help="Also store the evidence, for `aip attest verify`.")
def show(session: Session, path: Path | None, save: Path | None) -> None:
    """Print attestation rules that allow this machine, based on its live evidence or on stored evidence.

    Nothing is verified. With -o json it prints the evidence's claims.
    """
    import yaml

    from ..compute.attestation import evidence, rules

    report = evidence.ask_kernel(os.urandom(evidence.DATA_BYTES)) if path is None else evidence.read(path)
    claims = rules.claims_of(report)
    if save is not None:
        evidence.save(report, save)
    allowed = yaml.safe_dump(rules.rules_for(claims), sort_keys=False, default_flow_style=False)
    show_value(session, asdict(claims), lambda: session.write(allowed.rstrip()))
    if claims.debug:
        session.say("this machine may be debugged, so no rules allow it")


@attest.command(
    "verify",
    examples="""
    aip attest verify evidence --rules rules.yaml
    aip attest verify report.bin --rules rules.yaml --at 2027-01-31
    """,
)
@click.argument("path", metavar="FILE", type=PATH)
@click.option(
    "--rules", "rules_path", type=PATH, required=True, metavar="FILE", help="The guests that you allow."
)
@click.option("--data", metavar="HEX", help="The data that the evidence must be bound to, at most 64 bytes.")
@click.option("--at", type=TIME, help="The time at which the evidence must be valid (default: now).")
def verify(session: Session, path: Path, rules_path: Path, data: str | None, at: float | None) -> None:
    """Verify attestation evidence and print its claims as JSON. Exit code 8 if the rules do not allow it.

    FILE is a folder written by `aip attest show --save`, or just the report or quote, in binary, hexadecimal or Base64. Nothing
    is fetched from the network.
    """
    from ..compute.attestation import evidence, rules

    wanted = None if data is None else _data(data)
    allowed = rules.load(rules_path)
    claims = rules.verify(evidence.read(path), allowed, session.clock() if at is None else at, wanted)
    show_value(session, asdict(claims), lambda: session.write(text.pretty_json(asdict(claims))))


def _data(given: str) -> bytes:
    from ..compute.attestation.evidence import DATA_BYTES

    try:
        data = bytes.fromhex(given.removeprefix("0x"))
    except ValueError:
        data = b""
    if not 0 < len(data) <= DATA_BYTES:
        raise UsageError(f"--data takes 1 to {DATA_BYTES} bytes as hexadecimal digits")
    return data
