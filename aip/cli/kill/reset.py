"""`aip kill reset`: lowers a kill order with the signatures of several operators, who pass a file to each other."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...errors import UsageError
from ..framework import text
from ..framework.command import CommandGroup
from ..framework.output import Column, show_rows, show_value
from ..framework.session import Json, Session, current_session
from .orders import LEVELS, operator, target_of

if TYPE_CHECKING:
    from ...governance.kill.reset import SignedReset

FILE = click.Path(path_type=Path, dir_okay=False)
LOWER_LEVELS = LEVELS[:-1]
SIGNER = click.option("--as", "name", metavar="NAME", help="Who signs (default: your account's name).")
KEY = click.option(
    "--key", "key_path", type=FILE, help="The private key (default: the one in AIP_HOME/operators)."
)
OPERATOR_COLUMNS = (
    Column("OPERATOR", lambda row: row["operator"]),
    Column("PUBLIC KEY", lambda row: row["public_key"]),
)


@click.group(
    "reset",
    cls=CommandGroup,
    examples='\n    aip kill reset key ada\n    aip kill reset make --all --reason "the cause is fixed" --out reset.json\n    '
    "aip kill reset sign reset.json --as eve --key eve.key\n    aip kill reset submit reset.json\n    ",
)
def reset() -> None:
    """Lower or revoke a kill order with a reset, a request that operators sign: make, sign, submit.

    A reset needs one signature on a single machine, and signatures of two different operators on a cluster, unless
    `kill.reset_signers` in aip.yaml sets another number. Register operators in advance with `aip kill reset key`.
    """


@reset.command(
    "key",
    examples="""
    aip kill reset key ada
    aip kill reset key eve --key eve.key
    """,
)
@click.argument("name")
@click.option(
    "--key", "key_path", type=FILE, help="The file for the private key (default: beside the public one)."
)
def make_key(session: Session, name: str, key_path: Path | None) -> None:
    """Register an operator and create a key pair."""
    from ...governance.kill import reset, settings

    private = reset.create_operator(session.home, name, key_path)
    result = {
        "operator": name,
        "private_key": str(private),
        "register": str(reset.operators_folder(session.home)),
    }
    show_value(session, result, lambda: session.say(text.line(f"{name} can sign with {private}")))
    if lacking := settings.signers_lacking(session.home):
        session.say(text.line(lacking))


@reset.command("operators", examples="aip kill reset operators")
def list_operators(session: Session) -> None:
    """List the operators who may sign a reset."""
    import base64

    from ...governance.kill import reset, settings

    keys = reset.operator_keys(session.home)
    rows = [{"operator": name, "public_key": base64.b64encode(key).decode()} for name, key in keys.items()]
    show_rows(session, rows, OPERATOR_COLUMNS, nothing="no operator is registered")
    session.say(f"lowering an order takes {text.count(settings.signers_needed(session.home), 'signature')}")


@reset.command(
    "make",
    examples="""
    aip kill reset make run/last --reason "restarted too soon" --out reset.json
    aip kill reset make --all --to pause --out reset.json
    """,
)
@click.argument("target", metavar="[TARGET]", required=False)
@click.option("--all", "everything", is_flag=True, help="The whole platform.")
@click.option(
    "--to", "level", type=click.Choice(LOWER_LEVELS), help="The level that remains (default: none)."
)
@click.option("--rate", type=click.IntRange(1), default=None, help="For --to throttle: turns a second.")
@click.option("--reason", default="", metavar="TEXT", help="The reason, which is signed and recorded.")
@click.option(
    "--for",
    "life_s",
    type=click.IntRange(1, 86_400),
    default=3_600,
    metavar="SECONDS",
    help="How long the reset is valid (default: 3600).",
)
@click.option("--out", type=FILE, required=True, help="The file to write.")
@click.option("--unsigned", is_flag=True, help="Do not sign it yourself.")
@SIGNER
@KEY
def make(
    session: Session,
    target: str | None,
    everything: bool,
    level: str | None,
    rate: int | None,
    reason: str,
    life_s: int,
    out: Path,
    unsigned: bool,
    name: str | None,
    key_path: Path | None,
) -> None:
    """Write and sign a reset: a request to revoke or lower the kill order on a target."""
    import msgspec

    from ...governance.kill import reset
    from ...governance.kill.reset import Reset, SignedReset

    full_target = target_of(target, everything)
    with session.kill_switch() as switch:
        request = switch.reset_of(full_target, reason, life_s, level, rate or 0)
    signed = SignedReset(msgspec.convert(request, Reset))
    if not unsigned:
        signer = name or operator()
        signed = signed.signed(signer, reset.operator_private_key(session.home, signer, key_path))
    if out.exists():
        raise UsageError(f"{out} exists already", hint="choose another --out, or remove the file")
    out.write_bytes(signed.encode())
    _show(session, signed, out)


@reset.command(
    "sign",
    examples="""
    aip kill reset sign reset.json
    aip kill reset sign reset.json --as eve --key eve.key
    """,
)
@click.argument("file", type=FILE)
@SIGNER
@KEY
def sign(session: Session, file: Path, name: str | None, key_path: Path | None) -> None:
    """Add your signature to a reset, and print the reset. Review it with `show` first."""
    from ...governance.kill import reset

    signer = name or operator()
    signed = _read(file).signed(signer, reset.operator_private_key(session.home, signer, key_path))
    file.write_bytes(signed.encode())
    _show(session, signed, file)


@reset.command("show", examples="aip kill reset show reset.json")
@click.argument("file", type=FILE)
def show(file: Path) -> None:
    """Show a reset (a request to lower or revoke a kill order) and its signatures."""
    _show(current_session(), _read(file), file)


@reset.command("submit", examples="aip kill reset submit reset.json")
@click.argument("file", type=FILE)
def submit(session: Session, file: Path) -> None:
    """Lower or revoke a kill order with a signed reset file.

    The file works once, and is refused if it is incomplete, expired or changed.
    """
    with session.kill_switch() as switch:
        order = switch.submit_reset(_read(file))
    left = f"lowered to {order['remains']}" if order["remains"] else "the kill order is revoked"
    line = f"{order['target']}: {left}, signed by {', '.join(order['signers'])}"
    show_value(session, order, lambda: session.say(text.line(line)))


def _read(file: Path) -> SignedReset:
    from ...governance.kill.reset import DOCUMENT_BYTES_MAX, decode_reset

    try:
        with file.open("rb") as opened:
            return decode_reset(opened.read(DOCUMENT_BYTES_MAX + 1))
    except OSError as error:
        raise UsageError(f"{file}: {error.strerror}") from None


def _show(session: Session, signed: SignedReset, file: Path) -> None:
    from ...governance.kill import operations

    reset = signed.reset
    needed = operations.needed_by(session.home, reset)
    result: Json = {
        "file": str(file),
        "scope": reset.scope,
        "epoch": reset.epoch,
        "remains": str(reset.level) if reset.level else None,
        "reason": reset.reason,
        "expires_at": reset.expires_at,
        "signed_by": [signature.operator for signature in signed.signatures],
        "signatures_needed": needed,
    }

    def render() -> None:
        session.write(
            text.line(f"lowers     {reset.scope} (epoch {reset.epoch}) to {result['remains'] or 'nothing'}")
        )
        session.write(text.line(f"because    {reset.reason}"))
        session.write(f"valid      until {text.moment(reset.expires_at)}")
        session.write(text.line(f"signed by  {', '.join(result['signed_by']) or 'nobody'}"))
        session.say(text.line(f"next  {_next(file, len(result['signed_by']), needed)}"))

    show_value(session, result, render)


def _next(file: Path, signed: int, needed: int | None) -> str:
    sign, submit = f"aip kill reset sign {file}", f"aip kill reset submit {file}"
    if needed is None:
        return f"{sign}   or, on the platform:   {submit}"
    if signed >= needed:
        return submit
    return f"{needed - signed} of {needed} signatures are missing. Another operator:   {sign} --as NAME --key FILE"
