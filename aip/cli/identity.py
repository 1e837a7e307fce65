"""`aip identity card | issue | verify | revoke | status`: manages agent cards and credentials that others can verify."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..errors import NotFound, UsageError
from .audit.log import recorder
from .framework import text
from .framework.arguments import DURATION, KEY_VALUE, collect_inputs
from .framework.command import CommandGroup
from .framework.output import show_value
from .framework.session import Json, Session

if TYPE_CHECKING:
    from aip.actors.serving.issuer import Issuer

    from ..identity.credential import Issuers, Verified

PATH = click.Path(path_type=Path, dir_okay=False)
# The default lifetime: long enough to be useful, short enough that a forgotten credential expires.
LIFE_S = 30 * 86_400.0


@click.group(
    "identity",
    cls=CommandGroup,
    examples="""
    aip identity card greeter/ada
    aip identity issue greeter/ada --claim department=billing --out ada.vc.json
    aip identity verify ada.vc.json --trust did:key:z6Mk…
    """,
)
def identity() -> None:
    """Issue and verify agent cards and credentials: card, issue, verify, revoke, status.

    Cards and credentials are W3C documents, which standard tools can check.
    """


@identity.command("card", examples="aip identity card greeter/ada -o json")
@click.argument("address")
def card(session: Session, address: str) -> None:
    """Show the signed card of an agent."""
    with session.platform() as platform:
        document = platform.card(address)

    def render() -> None:
        for name in ("id", "address", "description", "project", "owner"):
            session.write(text.line(f"{name:<13}{document[name]}"))
        session.write(text.line(f"{'capabilities':<13}{', '.join(sorted(document['capabilities']))}"))
        for name, url in document["endpoints"].items():
            session.write(text.line(f"{name:<13}{url}"))
        for vc in document["credentials"]:
            session.write(text.line(f"{'credential':<13}{vc['type'][-1]} until {vc['validUntil']}"))

    show_value(session, document, render)


@identity.command(
    "issue",
    examples="""
    aip identity issue greeter/ada --claim department=billing --for 30d --out ada.vc.json
    aip identity issue greeter/ada --kind authorization --may historian.ask
    """,
)
@click.argument("address")
@click.option(
    "--kind",
    type=click.Choice(["identity", "capability", "reputation", "authorization"]),
    default="identity",
    show_default=True,
    help="What the credential is about.",
)
@click.option("--claim", "claims", type=KEY_VALUE, multiple=True, help="A claim about the agent; repeatable.")
@click.option(
    "--may",
    multiple=True,
    metavar="AGENT.CAPABILITY",
    help="Authorize only calls of this capability; repeatable.",
)
@click.option(
    "--for", "life_s", type=DURATION, default=LIFE_S, help="It expires after this long (default: 30d)."
)
@click.option("--out", type=PATH, help="The file to write (default: stdout).")
def issue(
    session: Session,
    address: str,
    kind: str,
    claims: tuple[tuple[str, str], ...],
    may: tuple[str, ...],
    life_s: float,
    out: Path | None,
) -> None:
    """Issue a credential about an agent, signed by this platform. It is recorded in the audit log first."""
    from ..identity.credential import MAY, Kind

    issuer = _issuer(session)
    statements = _claims(collect_inputs(claims), kind, may, MAY)
    credential = issuer.issue(address, Kind(kind), statements, life_s, recorder(session))
    _write(session, credential, out)
    if not issuer.list_url.startswith("http"):
        session.say("no gateway is open, so receivers also need the status list: aip identity status FILE")


def _claims(given: Mapping[str, Any], kind: str, may: tuple[str, ...], name: str) -> Json:
    from ..runtime.guard.credential import CALL, condition

    if taken := {"id", "agent", name} & given.keys():
        raise UsageError(f"--claim {taken.pop()}: this claim name is reserved", hint="rename it")
    if may and kind != "authorization":
        raise UsageError(
            "--may is only valid for an authorization credential", hint="add --kind authorization"
        )
    if may:
        condition(CALL, may)  # This raises if a capability is invalid.
    return {**given, **({name: list(may)} if may else {})}


@identity.command(
    "verify",
    examples="""
    aip identity verify ada.vc.json --trust did:key:z6Mk…
    aip identity verify ada.vc.json --trust did:web:agents.example.com --status status.json
    """,
)
@click.argument("path", metavar="FILE", type=PATH)
@click.option(
    "--trust",
    multiple=True,
    metavar="DID",
    help="An issuer that you trust: did:key:…, did:web:HOST, or a file with its DID document; repeatable "
    "(default: this platform).",
)
@click.option("--status", type=PATH, help="The issuer's status list, if it cannot be fetched.")
def verify(session: Session, path: Path, trust: tuple[str, ...], status: Path | None) -> None:
    """Verify a credential or a card. It needs no platform.

    Exit code 8 if the verification fails; the error says why.
    """
    from ..identity import credential
    from ..identity.card import verify_card

    document, now, issuers = read_file(path), session.clock(), _trusted(session, trust)
    if "owner" in document and "issuer" not in document:
        agent_card = verify_card(document, issuers, now)
        result: Json = {
            "issuer": agent_card.owner,
            "subject": agent_card.id,
            "says": {"address": agent_card.address},
        }
    else:
        verified = credential.verify(
            document,
            issuers,
            now,
            is_revoked=lambda vc: _is_revoked(session, vc, issuers, status),
        )
        result = {
            "issuer": verified.issuer,
            "subject": verified.subject,
            "types": list(verified.types),
            "says": dict(verified.claims),
            "expires_at_s": verified.valid_until,
        }

    def render() -> None:
        session.write(text.line(f"valid    {result['subject']}"))
        session.write(text.line(f"issuer   {result['issuer']}"))
        for name, value in result["says"].items():
            session.write(
                text.line(f"{name}: {value if isinstance(value, str) else text.compact_json(value)}")
            )
        if until := result.get("expires_at_s"):
            session.write(f"until    {text.moment(until)}")

    show_value(session, {"valid": True, **result}, render)


@identity.command(
    "revoke",
    examples="""
    aip identity revoke ada.vc.json
    aip identity revoke ada.vc.json --out status.json
    """,
)
@click.argument("path", metavar="FILE", type=PATH)
@click.option("--out", type=PATH, help="Write the new status list, for receivers that cannot fetch it.")
def revoke(session: Session, path: Path, out: Path | None) -> None:
    """Revoke a credential of this platform, now. It is recorded in the audit log first."""
    document, issuer = read_file(path), _issuer(session)
    issuer.revoke(document, recorder(session))
    session.say(text.line(f"{document['id']} is revoked"))
    if out:
        _write(session, issuer.status_list_of(document), out)


@identity.command("status", examples="aip identity status ada.vc.json --out status.json")
@click.argument("path", metavar="FILE", type=PATH)
@click.option("--out", type=PATH, help="The file to write (default: stdout).")
def status_list(session: Session, path: Path, out: Path | None) -> None:
    """Write the revocation status list for a credential that this platform issued.

    This is for verifiers that cannot fetch the list over HTTP. They pass the file to `aip identity verify --status`. The list
    does not expire, and does not show later revocations.
    """
    _write(session, _issuer(session).status_list_of(read_file(path)), out)


def _issuer(session: Session) -> Issuer:
    from aip.actors.serving.issuer import issuer_of

    return issuer_of(session.home, session.clock)


def read_file(path: Path) -> dict[str, Any]:
    """Read a signed document from a file, without verifying it."""
    from ..identity.proof import DOCUMENT_BYTES_MAX, read_document

    try:
        with path.open("rb") as file:
            return read_document(file.read(DOCUMENT_BYTES_MAX + 1))
    except OSError as error:
        raise NotFound(f"{path} cannot be read: {error.strerror}") from None


def _write(session: Session, document: Json, out: Path | None) -> None:
    if out is None:
        session.write(text.pretty_json(document))
        return
    out.write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    session.say(f"written to {out}")


def _trusted(session: Session, named: tuple[str, ...]) -> Issuers:
    """Return the named issuers with their public keys, or this platform as the issuer if none is named."""
    from ..client.documents import fetch_document
    from ..identity.did import DID_KEY, DID_WEB, document_url, issuers_of, keys_of

    issuers: dict[str, Any] = {}
    for name in named:
        if name.startswith(DID_KEY):
            issuers[name] = keys_of(name)
        elif name.startswith(DID_WEB):
            document = fetch_document(document_url(name))
            if document.get("id") != name:
                raise UsageError(
                    f"the DID document of {name} has the wrong id, namely {str(document.get('id'))[:100]!r}"
                )
            issuers |= issuers_of(document)
        else:
            issuers |= issuers_of(read_file(Path(name)))
    if not issuers:
        local = _own_issuer(session)
        if local is None:
            raise UsageError(
                "no trusted issuer is given", hint="name the issuer to trust: --trust did:key:z6Mk…"
            )
        issuers = dict(local.issuers)
    return issuers


def _own_issuer(session: Session) -> Any:
    """Return this platform's credential issuer, or None if the platform has no signing key yet. No key is created."""
    from aip.actors.ipc.platform_keys import whole_issuer_files
    from aip.actors.keys.issuing import is_spread

    return _issuer(session) if whole_issuer_files(session.home) or is_spread(session.home) else None


def _is_revoked(session: Session, found: Verified, issuers: Issuers, path: Path | None) -> bool:
    """Return whether a credential is revoked, using the given status file, this platform's own records, or HTTP."""
    from ..client.documents import fetch_document
    from ..identity.status import is_revoked

    local = _own_issuer(session) if path is None and found.statuses else None
    # If this platform issued the credential, read the platform's revocation records directly. Using a status list would mean
    # signing that list first, which may need a running platform.
    if local is not None and local.did == found.issuer:
        revoked = set(map(str, local.revoked()))
        return any(entry.get("statusListIndex") in revoked for entry in found.statuses)
    return is_revoked(
        found, issuers, session.clock(), fetch_document if path is None else lambda _: read_file(path)
    )
