"""`aip council`: manages councils, which are groups of projects that vote on approval gates (docs/advanced.md)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click
import msgspec

from ..errors import NotFound, UsageError
from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, Row, show_rows, show_value
from .framework.platforms import GatewayClient
from .framework.session import Json, Session

if TYPE_CHECKING:
    from ..consensus.council.members import Council

NUMBER = click.IntRange(1, 10**15 - 1)


def _voters(question: Row, *, approve: bool) -> str:
    return ", ".join(member for member, vote in question["votes"].items() if vote["approve"] == approve)


COUNCILS = (
    Column("COUNCIL", lambda row: row["name"]),
    Column("MEMBERS", lambda row: ", ".join(member["project"] for member in row["members"])),
    Column("NEEDED", lambda row: row["needed"], right=True),
)
REPLICAS = (
    Column("MEMBER", lambda row: row["member"]),
    Column("REPLICA", lambda row: row["role"]),
    Column("VIEW", lambda row: "-" if row["view"] is None else row["view"], right=True),
    Column("EXECUTED", lambda row: "-" if row["executed"] is None else row["executed"], right=True),
)
QUESTIONS = (
    Column("NUMBER", lambda row: row["number"], right=True),
    Column("STATE", lambda row: row["state"]),
    Column("FROM", lambda row: row["project"]),
    Column("FOR", lambda row: _voters(row, approve=True)),
    Column("AGAINST", lambda row: _voters(row, approve=False)),
    Column("QUESTION", lambda row: text.line(row["text"])),
)


@click.group(
    "council",
    cls=CommandGroup,
    examples="""
    aip council make trade --members acme,globex,initech,umbrella
    aip council show trade
    aip council vote trade 1 --member globex
    """,
)
def council() -> None:
    """Let projects that do not trust each other vote on approvals: make, list, show, vote, export, verify.

    A plan requests a council's approval with `approvers: ["council:NAME"]`. Each member has a replica with its own key, and the
    replicas reach consensus by PBFT.
    """


@council.command("make", examples="aip council make trade --members acme,globex,initech,umbrella")
@click.argument("name")
@click.option("--members", required=True, metavar="PROJECTS", help="4 or 7 projects, separated by commas.")
@click.option("--needed", type=int, help="Votes that approve a question (default: 3 of 4, 5 of 7).")
def make(session: Session, name: str, members: str, needed: int | None) -> None:
    """Make a council, with a new key for each member. It cannot be changed afterwards."""
    from ..consensus.council.store import CouncilStore
    from ..governance.projects import ProjectStore
    from .audit.log import recorder

    page = ProjectStore(session.home).page()
    projects = [page.project(member.strip()).name for member in members.split(",") if member.strip()]

    def record(new: Council) -> None:
        recorder(session)([("council.made", f"council:{name}", msgspec.to_builtins(new))])

    created = CouncilStore(session.home).make(name, projects, needed, record)
    line = f'made {name}: {created.needed} of {len(projects)} votes approve a gate with approvers: ["council:{name}"]'
    show_value(session, msgspec.to_builtins(created), lambda: session.say(line))


@council.command("list", examples="aip council list -o json")
def list_councils(session: Session) -> None:
    """List councils with their members."""
    show_rows(session, _councils(session), COUNCILS, nothing="no councils")


@council.command(
    "show",
    examples="""
    aip council show trade
    aip council show trade 1 -o json
    """,
)
@click.argument("name")
@click.argument("number", type=NUMBER, required=False)
def show(session: Session, name: str, number: int | None) -> None:
    """Show the voting processes and questions of a council, or one question in full with its votes."""
    _council(session, name)  # Check the name first, so that an unknown council does not start a platform.
    with session.started_platform() as platform:
        state = platform.council(name)

    def render() -> None:
        show_rows(session, state["replicas"], REPLICAS, nothing="")
        session.write("")
        show_rows(session, state["questions"], QUESTIONS, nothing="no questions")

    if number is None:
        show_value(session, state, render)
    elif question := next((q for q in state["questions"] if q["number"] == number), None):
        _show_question(session, question)
    else:
        raise NotFound(f"{name} has no question {number}", hint=f"see `aip council show {name}`")


@council.command(
    "vote",
    examples="""
    aip council vote trade 1 --member globex
    aip council vote trade 1 --deny --comment "too expensive"
    """,
)
@click.argument("name")
@click.argument("number", type=NUMBER)
@click.option("--deny", is_flag=True, help="Vote against it instead.")
@click.option("--comment", default="", metavar="TEXT", help="A comment, which all members can read.")
@click.option(
    "--member",
    default="",
    metavar="PROJECT",
    help="The project that votes. At a gateway it is that of your key.",
)
def vote(session: Session, name: str, number: int, deny: bool, comment: str, member: str) -> None:
    """Approve or deny a question for one member. A vote is final."""
    if any("\ud800" <= letter <= "\udfff" for letter in name + member + comment):
        raise UsageError(
            "the council name, member or comment has bytes that are not UTF-8",
            hint="check the encoding of your terminal",
        )
    if not member and not isinstance(session.client, GatewayClient):
        raise UsageError("a vote on this machine must name the voting project", hint="name it with --member")
    with session.started_platform(lambda: _council(session, name)) as platform:
        question = platform.council_vote(name, number, not deny, comment=comment, member=member)
    _show_question(session, question)


@council.command(
    "export",
    examples="""
    aip council export trade > trade.json
    aip council export trade 1 > decision.json
    """,
)
@click.argument("name")
@click.argument("number", type=NUMBER, required=False)
def export(session: Session, name: str, number: int | None) -> None:
    """Print the public keys of a council, or the signed decision of one question, for `aip council verify`."""
    document = _council(session, name)
    if number is not None:
        with session.started_platform() as platform:
            document = platform.council_decision(name, number)
    show_value(session, document, lambda: session.write(text.pretty_json(document)))


@council.command("verify", examples="aip council verify decision.json --council trade.json")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.option(
    "--council",
    "keys",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="The council's public keys (default: those that the platform has).",
)
def verify(session: Session, file: str, keys: str | None) -> None:
    """Verify a council's signed decision, or a proof that a member signed contradictory messages.

    With --council this needs no platform.
    """
    from ..consensus.council.proofs import Decision, read_council, read_proof

    proof = read_proof(_read(file))
    council = read_council(_read(keys) if keys else msgspec.json.encode(_council(session, proof.council)))
    proof.verify(council)
    if isinstance(proof, Decision):
        outcome = proof.outcome
        verb = "approved" if outcome.decision == "approve" else "denied"
        summary = f"{council.name} {verb} question {outcome.number}, signed by {', '.join(sorted(proof.signatures))}"
        summary += f"\n{_indented(outcome.question.text)}"
    else:
        summary = f"{proof.member} signed two {proof.messages[0].kind} messages that contradict each other"
    result = {"verified": True, "council_id": council.id, **msgspec.to_builtins(proof)}
    show_value(session, result, lambda: session.write(f"verified: {summary}"))


def _read(path: str) -> bytes:
    from ..consensus.council.proofs import DOCUMENT_BYTES_MAX

    try:
        with click.open_file(path, "rb") as file:
            return bytes(file.read(DOCUMENT_BYTES_MAX + 1))
    except OSError as error:
        raise UsageError(
            f"cannot read {path}: {error.strerror}", hint="see `aip council export --help`"
        ) from None


def _councils(session: Session) -> Sequence[Json]:
    if isinstance(session.client, GatewayClient):
        with session.platform() as platform:
            return platform.councils()
    from ..consensus.council.store import CouncilStore

    return [msgspec.to_builtins(council) for council in CouncilStore(session.home).all()]


def _council(session: Session, name: str) -> Json:
    for council in _councils(session):
        if council["name"] == name:
            return council
    raise NotFound(f"there is no council {name[:80]!r}", hint="see `aip council list`")


def _indented(question: str) -> str:
    """Quote another project's question in full, prefixing each line so that no line can be mistaken for a vote."""
    return "\n".join(f"  > {line}" for line in text.block(question, len(question) + 1).splitlines())


def _show_question(session: Session, question: Json) -> None:
    def render() -> None:
        session.write(text.line("question {number} of {project} ({run}/{task}): {state}".format(**question)))
        session.write(_indented(question["text"]))
        for member, ballot in question["votes"].items():
            line = f"{member} {'approves' if ballot['approve'] else 'denies'} ({ballot['by']}) {ballot['comment']}"
            session.write(text.line(line.strip(), len(line)))

    show_value(session, question, render)
