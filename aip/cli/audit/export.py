"""`aip audit export | verify-export | prove | receipt | report`: exports audit entries, proofs and compliance reports."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click
import msgspec

from ...base.ids import RUN as WHOLE_ID
from ...base.system.private_file import private_file
from ...errors import NotFound, UsageError
from ..framework import text
from ..framework.arguments import RUN
from ..framework.command import Command
from ..framework.output import show_value
from ..framework.session import Session, person
from .log import (
    PATH,
    LogReader,
    check_kinds,
    disclosure,
    filters,
    log_of,
    selection_of,
    times,
    trust,
    verifiers_of,
)
from .query import message_fields
from .verify import PROBLEMS_SHOWN_MAX, verify_log

if TYPE_CHECKING:
    from ...governance.audit.root_log import ShardProof
    from ...governance.audit.signed_note import Verifier
    from ...governance.audit_export.compliance_report import LogState

FORMS = ("jsonl", "csv", "ocsf")
FRAMEWORKS = ("ai-act", "soc2", "iso42001")


@click.command(
    "export",
    cls=Command,
    examples="""
    aip audit export --format jsonl --since 2027-01-01 --until 2027-02-01 --out january.jsonl
    aip audit export --format csv --refused --since 7d --out refusals.csv
    aip audit export --format ocsf --out events.ocsf.jsonl
    """,
)
@click.argument("path", metavar="[LOG]", type=PATH, required=False)
@click.option(
    "--format",
    "form",
    type=click.Choice(FORMS),
    default="jsonl",
    show_default=True,
    help="The file's format.",
)
@click.option("--out", type=PATH, required=True, help="The file to write; its proof is written beside it.")
@click.option("--witnessed", is_flag=True, help="Only up to the last checkpoint that witnesses cosigned.")
@click.option(
    "--personal",
    is_flag=True,
    help="Also write FILE.personal.jsonl with decrypted personal values, which `erase` cannot reach.",
)
@click.option("--force", is_flag=True, help="Replace an existing file.")
@filters
def export(
    session: Session,
    path: Path | None,
    form: str,
    out: Path,
    witnessed: bool,
    personal: bool,
    force: bool,
    **options: Any,
) -> None:
    """Write entries to a file, with a proof that they are from the log.

    The proof, FILE.proof.jsonl, contains the signed checkpoint, the hashes of omitted entries, the policy revisions in force
    and a statement of how complete the export is. `aip audit verify-export` checks both files without a platform. Personal
    values stay encrypted; --personal writes them decrypted to a separate file, keyed by entry number.
    """
    from ...governance.audit.signed_log import SignedLog
    from ...governance.audit_export.export import ExportRequest, proof_path, write_export

    check_kinds(log_file := log_of(session, path), options["kinds"])
    log = SignedLog(log_file, witnessed=witnessed)
    order = ExportRequest(selection_of(options), form, out.name, session.clock(), person())
    proof = proof_path(out)
    with ExitStack() as files:
        data, parts = files.enter_context(_create(out, force)), files.enter_context(_create(proof, force))
        if personal:
            opened = files.enter_context(_create(out.with_name(f"{out.name}.personal.jsonl"), force))
            end = write_export(log, order, data, parts, _personal_writer(session, log_file, opened))
        else:
            end = write_export(log, order, data, parts)

    def render() -> None:
        session.write(f"{out}: {text.count(end.entries, 'record')}, {text.size(end.bytes)}")
        session.write(f"from {text.moment(end.first_at)} to {text.moment(end.last_at)}")
        session.write(f"{proof}: its proof")
        session.write(end.statement)

    show_value(session, {"file": str(out), "proof": str(proof), **msgspec.to_builtins(end)}, render)


def _personal_writer(session: Session, log: Path, out: BinaryIO) -> Callable[[dict[str, Any]], None]:
    """Return a function that writes the decrypted personal values of an entry as one JSON line."""
    from ...governance.audit.content import CONTENT
    from ...runtime.turns.audit_note import PERSONAL

    disclosed = disclosure(session, log)

    def write(entry: dict[str, Any]) -> None:
        if PERSONAL in entry["detail"]:
            values = disclosed(entry)["detail"][PERSONAL]
            out.write(msgspec.json.encode({"index": entry["index"], PERSONAL: values}) + b"\n")
        elif CONTENT in entry["detail"]:
            out.write(
                msgspec.json.encode({"index": entry["index"], "detail": disclosed(entry)["detail"]}) + b"\n"
            )

    return write


@click.command(
    "verify-export",
    cls=Command,
    examples="""
    aip audit verify-export january.jsonl --trust audit.vkey
    aip audit verify-export refusals.csv --trust audit.vkey --trust witness.vkey --witnesses 1
    aip audit verify-export entry-42.tlog-proof --trust audit.vkey
    """,
)
@click.argument("file", metavar="FILE", type=PATH)
@trust
@click.option(
    "--witnesses",
    type=click.IntRange(0, 16),
    default=0,
    help="The number of trusted witnesses that must have cosigned.",
)
def verify_export(session: Session, file: Path, keys: tuple[str, ...], witnesses: int) -> None:
    """Verify an export, a receipt or the proof of one entry, using only the log's public key. Exit code 8 if that fails."""
    from ...governance.audit_export import receipt as receipts
    from ...governance.audit_export.entry_proof import SUFFIX

    trusted = verifiers_of(keys)
    if not trusted:
        raise UsageError("--trust is missing", hint="get the log's key from its platform: `aip audit key`")
    if file.suffix == SUFFIX:
        _verify_entry(session, file, trusted, witnesses)
    elif file.suffix == receipts.SUFFIX and file.is_file():
        with file.open("rb") as data:
            _show_receipt(session, receipts.verify(data.read(receipts.BYTES_MAX), trusted, witnesses))
    else:
        _verify_file(session, file, trusted, witnesses)


def _verify_file(session: Session, file: Path, trusted: list[Verifier], witnesses: int) -> None:
    from ...governance.audit_export.verify_export import verify_export as verify

    result = verify(file, trusted, witnesses)

    def render() -> None:
        session.write(
            f"valid: {file}, {text.count(result.entries, 'record')}, {'complete' if result.complete else 'partial'}"
        )
        session.write(result.statement)
        session.write(f"from  {text.moment(result.first_at)} to {text.moment(result.last_at)}")
        session.write(f"log   {result.origin}, {result.size} entries, root {result.root}")
        if result.lost:
            session.write(f"lost  {result.lost} entries that producers sent and the log did not receive")
        for revision in result.revisions:
            session.write(
                f"policy {revision.revision} since {text.moment(revision.at)} (entry {revision.index})"
            )
        for name in result.witnesses:
            session.write(f"witness {name}")

    show_value(session, msgspec.to_builtins(result), render)


def _verify_entry(session: Session, file: Path, trusted: list[Verifier], witnesses: int) -> None:
    from ...governance.audit_export.entry_proof import PROOF_CHARS_MAX, verify_proof

    if not file.is_file():
        raise NotFound(f"there is no file {file}")
    with file.open("rb") as data:
        proof = data.read(PROOF_CHARS_MAX + 1).decode("utf-8", "replace")
    proven = verify_proof(proof, trusted, witnesses)
    entry, checkpoint = proven.entry, proven.checkpoint
    message = None if proven.message is None else message_fields(proven.message)

    def render() -> None:
        session.write(f"valid: entry {entry['index']} of {checkpoint.origin}, of {text.moment(entry['at'])}")
        session.write(f"       {entry['kind']} {entry['subject']}")
        if message is not None:
            session.write(
                f"       with {message['id']}, {message['sender']} to {message['recipient']}: {message['capability']}"
            )

    value = {
        "entry": entry,
        "origin": checkpoint.origin,
        "size": checkpoint.size,
        "root": checkpoint.root.hex(),
    }
    show_value(session, {**value, "message": message, "witnesses": proven.witnesses}, render)


@click.command(
    "prove",
    cls=Command,
    examples="""
    aip audit prove 42 --out entry-42.tlog-proof
    aip audit prove 42 > entry-42.tlog-proof
    aip audit prove 42 --message cell-1.6f2c.17 --out message.tlog-proof
    aip audit prove 42 berlin/audit.jsonl --root roots --out entry-42.tlog-proof
    """,
)
@click.argument("index", metavar="INDEX", type=click.IntRange(min=0))
@click.argument("path", metavar="[LOG]", type=PATH, required=False)
@click.option(
    "--message",
    default="",
    metavar="ID",
    help="Prove one message of a `flush` entry, by its id as `query --messages` lists it.",
)
@click.option("--out", type=PATH, help="The file to write, with the ending .tlog-proof (default: stdout).")
@click.option("--witnessed", is_flag=True, help="Only up to the last checkpoint that witnesses cosigned.")
@click.option("--root", type=PATH, help="Prove it under the root in this folder (`aip audit root`).")
@click.option("--force", is_flag=True, help="Replace an existing file.")
def prove(
    session: Session,
    index: int,
    path: Path | None,
    message: str,
    out: Path | None,
    witnessed: bool,
    root: Path | None,
    force: bool,
) -> None:
    """Write one entry with the proof that it is in the signed log (C2SP tlog-proof)."""
    from ...governance.audit.signed_log import SignedLog
    from ...governance.audit_export.entry_proof import prove as make, prove_under

    log = SignedLog(log_of(session, path), witnessed=witnessed)
    if root is None:
        proof = make(log, index, message)
    elif witnessed:
        raise UsageError(
            "--witnessed and --root exclude each other",
            hint="leave out --witnessed: with --root, the proof uses the checkpoint stored in that folder",
        )
    else:
        checkpoint, shard, root_note = _root_of(root, log.origin)
        proof = prove_under(SignedLog(log.path, note_text=checkpoint), index, message, shard, root_note)
    if out is None:
        click.echo(proof, nl=False)
        return
    with _create(out, force) as file:
        file.write(proof.encode())
    session.say(f"{out}: entry {index} and its proof")


@click.command(
    "receipt",
    cls=Command,
    examples="""
    aip audit receipt last/pay.approval-1 --out pay.receipt
    aip audit receipt m-01jd3q8k2m5n7p9r0s -o json
    """,
)
@click.argument("id", metavar="ID")
@click.option(
    "--out", type=PATH, help="Write it with its proofs, for verify-export: a file ending in .receipt."
)
@click.option("--force", is_flag=True, help="Replace an existing file.")
def receipt(session: Session, id: str, out: Path | None, force: bool) -> None:
    """Write a receipt that proves who requested an action, which rule applied, who approved it, and how it ended.

    ID identifies the action's approval, or a message or run that has exactly one approved action.
    """
    from ...governance.audit.signed_log import SignedLog, verifiers
    from ...governance.audit_export import receipt as receipts

    if out is not None and out.suffix != receipts.SUFFIX:
        raise UsageError(
            f"--out: {out} does not end in {receipts.SUFFIX}",
            hint="verify-export detects the format by the file extension",
        )
    log, (work, _, name) = log_of(session, None), id.partition("/")
    if not work.startswith("m-") and not WHOLE_ID.match(work):
        with session.runs() as runs:
            work = RUN.convert(work, None, None).find(runs)
    with session.platform_if_any() as platform:
        # Force a checkpoint, since the platform signs new entries only once a second.
        if platform is not None:
            platform.get(platform.audit.checkpoint())
    data = receipts.make(SignedLog(log), f"{work}/{name}".rstrip("/"), disclosure(session, log))
    verified = receipts.verify(data, verifiers(log))
    if out is not None:
        with _create(out, force) as file:
            file.write(data)
    _show_receipt(session, verified)


def _show_receipt(session: Session, found: dict[str, Any]) -> None:
    lines = [
        ("action", f"{found['action']} of {found['agent']}"),
        ("work", found["work"]),
        ("requester", found["requester"]),
    ]
    for approval in found["approvals"]:
        details = (
            approval["by"],
            approval["role"],
            text.moment(approval["at_s"]),
            approval["is_corrected"] and "with corrected arguments",
        )
        lines.append(("rule", approval["rule"] or "none of rules.yaml: the capability or the policy asked"))
        lines.append(("decision", ", ".join(filter(None, (approval["decision"], *details)))))
    lines += [("outcome", found["outcome"]), ("verified", f"entries {found['entries']} of {found['origin']}")]
    show_value(
        session,
        found,
        lambda: session.write("\n".join(f"{name:<9}  {text.line(value)}" for name, value in lines)),
    )


def _root_of(folder: Path, origin: str) -> tuple[str, ShardProof, str]:
    from ...governance.audit.merkle_tree import Unverified
    from ...governance.audit.root_log import LEAVES, RootFolder

    if not (folder / LEAVES).is_file():  # Check now, since opening a `RootFolder` creates missing files.
        raise NotFound(
            f"--root: {folder} has no root checkpoint that combines audit logs",
            hint="create one with `aip audit root LOG --memory DIR`",
        )
    with RootFolder(folder, os.urandom) as root:
        try:
            return root.prove(origin)
        except Unverified as error:
            raise NotFound(error.message, hint="add the log first: `aip audit root LOG`") from None


@click.command(
    "report",
    cls=Command,
    examples="""
    aip audit report --for ai-act --since 2027-01-01 --out ai-act.html
    aip audit report --for soc2 --since 90d --out soc2.md --trust audit.vkey
    aip audit report --for iso42001
    """,
)
@click.argument("path", metavar="[LOG]", type=PATH, required=False)
@click.option("--for", "framework", type=click.Choice(FRAMEWORKS), required=True, help="The law or standard.")
@click.option("--out", type=PATH, help="A file that ends in .md or .html (default: Markdown on stdout).")
@click.option("--force", is_flag=True, help="Replace an existing file.")
@times
@trust
def report(
    session: Session,
    path: Path | None,
    framework: str,
    out: Path | None,
    force: bool,
    since: float | None,
    until: float | None,
    keys: tuple[str, ...],
) -> None:
    """Report, for each clause of a law or standard, what the log proves, how to verify that, and what it cannot prove."""
    from ...governance.audit_export import compliance_report
    from ...governance.audit_export.compliance_clauses import FRAMEWORKS as KNOWN

    if out is not None and out.suffix not in (".md", ".html"):
        raise UsageError(
            f"--out: {out.name} is neither .md nor .html", hint="the file extension selects the format"
        )
    selection = selection_of({"since": since, "until": until})
    log = log_of(session, path)
    log_state = _verified_state(log, verifiers_of(keys))
    facts = compliance_report.log_facts(LogReader(log).new(), selection)
    basis = compliance_report.Basis(facts, log_state, since, until, session.clock(), person())
    document = compliance_report.report(KNOWN[framework], basis)
    if out is None:
        click.echo(compliance_report.render_markdown(document), nl=False)
        return
    render = compliance_report.render_html if out.suffix == ".html" else compliance_report.render_markdown
    with _create(out, force) as file:
        file.write(render(document).encode())
    session.say(f"{out}: {document.framework.title}, {text.count(len(document.findings), 'clause')}")


def _verified_state(log: Path, trusted: list[Verifier]) -> LogState:
    """Verify the whole log, and return the outcome with the log's size and root hash, for a compliance report."""
    from ...governance.audit import signed_note
    from ...governance.audit.segments import checkpoint_path
    from ...governance.audit.signed_log import verifiers
    from ...governance.audit_export.compliance_report import LogState

    result = verify_log(log, trusted)
    signed = checkpoint_path(log)
    opened = None
    if signed.is_file() and result.ok:
        opened = signed_note.open_note(signed.read_text(encoding="utf-8"), trusted or verifiers(log))
    problems = list(result.problems[:PROBLEMS_SHOWN_MAX])
    if not signed.is_file():
        problems.append("no signed checkpoint: anybody who can write the file can rewrite all of it")
    return LogState(
        origin=opened.checkpoint.origin if opened else str(log),
        size=opened.checkpoint.size if opened else result.first + result.entries,
        root=opened.checkpoint.root.hex() if opened else result.root,
        verified=result.ok and opened is not None,
        problems=tuple(problems),
        trusted_key=bool(trusted),
        witnesses=len(opened.witnessed) if opened else 0,
        oldest_at=result.first_at,
        dropped=result.first,
    )


@contextmanager
def _create(path: Path, force: bool) -> Iterator[BinaryIO]:
    """Open a new file that only its owner can read. An existing file is replaced only with `force`."""
    with ExitStack() as stack:
        try:
            file = stack.enter_context(private_file(path, replace=force))
        except FileExistsError:
            raise UsageError(f"{path} exists already", hint="choose another name, or add --force") from None
        except OSError as error:
            raise UsageError(f"cannot write {path}: {error.strerror}") from None
        yield file
