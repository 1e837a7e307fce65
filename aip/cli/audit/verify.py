"""`aip audit verify | key | witness | root`: verifies the audit log, and stores its checkpoints where the log's operator cannot
change them.

The witness logic is in `governance/audit/witness.py`. A witness's folder holds the last cosigned checkpoint of each log, which
`aip audit verify --checkpoint` accepts, and the evidence of any inconsistency.
"""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...base.system import usable_cpus
from ...errors import Corrupt, NotFound
from ..framework import text
from ..framework.command import Command
from ..framework.output import show_value
from ..framework.session import Json, Session
from .log import PATH, log_of, trust, verifiers_of

if TYPE_CHECKING:
    from ...governance.audit import Report
    from ...governance.audit.signed_note import Checkpoint, Verifier

PROBLEMS_SHOWN_MAX = 10
NOTE_BYTES_MAX = 64 * 2**10


@click.command(
    "verify",
    cls=Command,
    examples="""
    aip audit verify
    aip audit verify --trust audit.vkey --checkpoint january.checkpoint
    aip audit verify copy-of-audit.jsonl -o json
    """,
)
@click.argument("path", metavar="[FILE]", type=PATH, required=False)
@trust
@click.option(
    "--checkpoint",
    "checkpoints",
    multiple=True,
    type=PATH,
    help="A signed checkpoint from another place, which the log must continue; repeatable.",
)
def verify(session: Session, path: Path | None, keys: tuple[str, ...], checkpoints: tuple[Path, ...]) -> None:
    """Verify the whole log: hash chain, Merkle tree and signed checkpoint.

    With --trust the log's checkpoint must be signed with that key; by default the key stored next to the log is used, which
    proves less. With --checkpoint a truncated, restored or rewritten log is detected too. Exit code 8 if the verification
    fails.
    """
    log = log_of(session, path)
    report = verify_log(log, verifiers_of(keys), checkpoints)

    def render() -> None:
        session.write(f"{'valid' if report.ok else 'NOT VALID'}: {report.entries} entries")
        if report.entries:
            session.write(f"from  {text.moment(report.first_at)} to {text.moment(report.last_at)}")
        session.write(f"head  {report.head}")
        session.write(f"root  {report.root}")
        session.write(f"valid checkpoints: {report.checkpoints_held}")

    show_value(session, {"path": str(log), **asdict(report)}, render)
    if not report.ok:
        raise Corrupt(
            f"the audit log {log} failed verification: its content is not what was written",
            hint="compare it with a backup, or with a checkpoint from another place",
            problems=report.problems[:PROBLEMS_SHOWN_MAX],
        )


def verify_log(log: Path, trusted: list[Verifier], checkpoints: tuple[Path, ...] = ()) -> Report:
    """Verify a log, and check it against the checkpoint files in `checkpoints`.

    The log also stores a checkpoint of its own. If `trusted` has keys, that checkpoint must be signed with one of them.
    """
    from ...governance.audit import verify as verify_entries
    from ...governance.audit.merkle_tree import Unverified
    from ...governance.audit.segments import checkpoint_path
    from ...governance.audit.signed_log import verifiers

    keys = trusted or verifiers(log)
    verified, unsigned = [], []
    for path in checkpoints:
        try:
            verified.append(_read_checkpoint(path, keys))
        except Unverified as error:
            unsigned.append(f"signature: {path}: {error.message}")
    report = verify_entries(log, verified, processes=usable_cpus())
    for problem in unsigned:
        report.problem(problem)
    if trusted:
        try:
            _read_checkpoint(checkpoint_path(log), trusted)
        except Unverified as error:
            report.problem(f"signature: the log's own checkpoint: {error.message}")
        except NotFound:
            report.problem("signature: the log has no signed checkpoint")
    return report


def _read_checkpoint(path: Path, keys: list[Verifier]) -> Checkpoint:
    from ...governance.audit import signed_note

    if not path.is_file():
        raise NotFound(f"there is no checkpoint {path}", hint="`aip audit witness` writes one")
    with path.open("rb") as file:
        return signed_note.verify(file.read(NOTE_BYTES_MAX + 1).decode("utf-8", "replace"), keys)


@click.command(
    "key",
    cls=Command,
    examples="""
    aip audit key
    aip audit key > audit.vkey
    aip audit key --witnesses > witnesses.vkey
    """,
)
@click.argument("path", metavar="[LOG]", type=PATH, required=False)
@click.option(
    "--witnesses", is_flag=True, help="Print the keys of the platform's witnesses instead, one a node."
)
def key(session: Session, path: Path | None, witnesses: bool) -> None:
    """Print the log's public key, for --trust.

    Distribute the key through a channel that the log's operator does not control.
    """
    from ...governance.audit.signed_log import verifiers, witness_verifiers

    log = log_of(session, path)
    keys = (witness_verifiers if witnesses else verifiers)(log)
    if not keys and witnesses:
        raise NotFound(
            f"no witness has cosigned the log {log} yet",
            hint="a platform runs witnesses on its first nodes: `aip up`",
        )
    if not keys:
        raise NotFound(f"the log {log} has no signing key yet", hint="run `aip up`, which creates the key")
    rows: list[Json] = [
        {"key": str(verifier), "name": verifier.name, "id": verifier.key_id.hex()} for verifier in keys
    ]
    show_value(session, rows, lambda: session.write("\n".join(row["key"] for row in rows)))


@click.command(
    "witness",
    cls=Command,
    examples="""
    aip audit witness --memory /mnt/other/witness --trust audit.vkey
    aip audit witness copy/audit.jsonl --memory witness --trust audit.vkey
    """,
)
@click.argument("path", metavar="[LOG]", type=PATH, required=False)
@click.option(
    "--memory",
    type=PATH,
    required=True,
    help="The witness's folder, with its key and the checkpoints it saw.",
)
@trust
def witness(session: Session, path: Path | None, memory: Path, keys: tuple[str, ...]) -> None:
    """Check that the log extends the last checkpoint that this witness saw, and cosign the log's new checkpoint.

    Run this regularly, preferably on another machine with a copy of the log. A log that was truncated, restored or rewritten
    since the last run is refused with exit code 8, and both checkpoints are kept as evidence. Without --trust, the first run
    trusts the public key stored next to the log, and later runs accept only that key.
    """
    from ...governance.audit import signed_note
    from ...governance.audit.merkle_tree import consistency_proof
    from ...governance.audit.signed_log import SignedLog, verifiers
    from ...governance.audit.signed_note import signer_of
    from ...governance.audit.witness import Inconsistent, NotTheLog, Witness, WitnessFolder

    log_file = log_of(session, path)
    log = SignedLog(log_file)
    folder = WitnessFolder(memory)
    signer = signer_of(memory / "witness.key", "witness", os.urandom, signed_note.COSIGNATURE)
    trusted = verifiers_of(keys)
    log_key = next((key for key in trusted or verifiers(log_file) if key.name == log.origin), None)
    if log_key is not None and not trusted and folder.trusted(log_key) != log_key:
        raise Corrupt(
            f"the audit log {log.origin} has a different key than when this witness first saw it",
            hint="if you trust the new key, add --trust KEY",
        )
    previous = folder.kept(log.origin)
    before = signed_note.parse(previous).size if previous is not None else 0
    proof = consistency_proof(log.tree, before, log.size) if 0 < before <= log.size else []
    try:
        if before > log.size:
            folder.evidence(log.origin, previous or "", log.note)
            raise Inconsistent(
                f"the log {log.origin} was rolled back: it had {before} entries, but its checkpoint now covers {log.size}"
            )
        line = Witness(signer, folder).add_checkpoint(before, proof, log.note, log_key, int(session.clock()))
    except (Inconsistent, NotTheLog) as error:
        raise Corrupt(error.message, hint=error.hint or "check that --trust is the key of this log") from None

    def render() -> None:
        session.write(f"{log.origin} is consistent: {before} entries were seen before, {log.size} now")
        session.write(f"checkpoint  {folder.path(log.origin)}")
        session.write(f"witness     {signer.verifier}")

    result = {"origin": log.origin, "before": before, "size": log.size, "cosignature": line.strip()}
    result |= {"checkpoint": str(folder.path(log.origin)), "key": str(signer.verifier)}
    show_value(session, result, render)


@click.command(
    "root",
    cls=Command,
    examples="""
    aip audit root berlin/audit.jsonl zurich/audit.jsonl --memory roots
    aip audit root zurich/audit.jsonl --memory roots --trust zurich.vkey
    """,
)
@click.argument("paths", metavar="LOG...", type=PATH, nargs=-1, required=True)
@click.option(
    "--memory", type=PATH, required=True, help="The root's folder, with its key and the logs it has."
)
@trust
def root(session: Session, paths: tuple[Path, ...], memory: Path, keys: tuple[str, ...]) -> None:
    """Combine the checkpoints of several platforms' logs under one signed root.

    You then need to keep only one signature elsewhere, and one key verifies entries of all these logs. Each log must extend the
    checkpoint that was last added for it. Otherwise the command stops with exit code 8, but the logs listed earlier are still
    added. Without --trust, the first run trusts the public key stored next to each log, and later runs accept only that key.
    """
    from ...governance.audit.merkle_tree import Unverified
    from ...governance.audit.root_log import RootFolder
    from ...governance.audit.signed_log import SignedLog, verifiers
    from ...governance.audit.witness import WitnessFolder

    trusted, pinned = verifiers_of(keys), WitnessFolder(memory / "keys")
    with RootFolder(memory, os.urandom) as folder:
        for path in paths:
            log = SignedLog(log_of(session, path))
            key = next((key for key in trusted or verifiers(log.path) if key.name == log.origin), None)
            if key is None or (not trusted and pinned.trusted(key) != key):
                raise Corrupt(
                    f"{path}: the audit log {log.origin} has no trusted key",
                    hint="give the log's public key with --trust KEY",
                )
            try:
                folder.accept(log, key)
            except Unverified as error:
                raise Corrupt(f"{path}: {error.message}", hint="`aip audit verify` shows details") from None
        checkpoint, logs = folder.checkpoint, folder.logs

    def render() -> None:
        for origin, log in logs.items():
            session.write(f"{origin}  {text.count(log.size, 'record')}")
        session.write(f"root  {checkpoint.root.hex()}")
        session.write(f"signed in {folder.checkpoint_path}, with the key in {folder.verifier_path}")

    result = {
        "root": checkpoint.root.hex(),
        "size": checkpoint.size,
        "checkpoint": str(folder.checkpoint_path),
        "logs": {origin: log.size for origin, log in logs.items()},
    }
    show_value(session, result, render)
