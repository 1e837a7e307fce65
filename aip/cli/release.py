"""`aip release key | make | publish | root`: signs code releases, and writes a repository that a web server can serve."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from .framework import text
from .framework.arguments import DURATION
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Session, current_session

if TYPE_CHECKING:
    from securesystemslib.signer import Signer

    from ..client.deployment.releases.repository import Repository

SOON_S = 30 * 86_400.0  # Warn this long before expiry, to leave time to collect signatures.
FILE = click.Path(path_type=Path, dir_okay=False)
FOLDER = click.Path(path_type=Path, file_okay=False)


def _key(**options: Any) -> Callable[..., Any]:
    return click.option("--key", "key_path", type=FILE, metavar="FILE", help="Your private key.", **options)


def _expires(default: str) -> Callable[..., Any]:
    return click.option(
        "--expires", type=DURATION, help=f"The signature is valid for this long (default: {default})."
    )


REPLACE = click.option(
    "--replace", is_flag=True, help="Drop a draft with other content that others have signed."
)


COLUMNS = (
    Column("PART", lambda row: row["part"]),
    Column("VERSION", lambda row: row["version"], right=True),
    Column("STATE", lambda row: row["state"]),
    Column("EXPIRES", lambda row: text.moment(row["expires_at_s"])),
    Column("SIGNED BY", lambda row: ", ".join(row["signed_by"]) or "-"),
    Column("NEEDS", lambda row: f"{row['threshold']} of {', '.join(row['keys'])}"),
)


@click.group(
    "release",
    cls=CommandGroup,
    examples="""
    aip release key ops.pem
    aip release make agents releases --key ops.pem
    aip release publish releases --key ops.pem
    aip upgrade --from https://example.com/releases
    """,
)
def release() -> None:
    """Sign releases of code for `aip upgrade --from`: key, make, publish, root."""


@release.command(
    "key",
    examples="""
    aip release key ada.pem
    aip release key ada.pem --passphrase
    """,
)
@click.argument("path", metavar="FILE", type=FILE)
@click.option(
    "--passphrase", is_flag=True, help="Encrypt it. The passphrase is asked for, or read from stdin."
)
def key(session: Session, path: Path, passphrase: bool) -> None:
    """Create a key that signs releases (Ed25519), and write the public key beside it."""
    from ..client.deployment.releases import require_tuf
    from ..storage.crypto.key_pair import create

    require_tuf()
    from ..client.deployment.releases.keys import label, public_key

    public = create(path, _passphrase(path, twice=True) if passphrase else "")
    result = {"key": str(path), "public": str(public), "id": label(public_key(public))}
    line = f"{path} is the private key, {public} the public key; its id is {result['id']}"
    show_value(session, result, lambda: session.say(text.line(line)))


@release.command(
    "make",
    examples="""
    aip release make agents releases --key ada.pem
    aip release make agents releases --key bob.pem --expires 90d
    """,
)
@click.argument("code", metavar="CODE", type=FOLDER)
@click.argument("folder", metavar="FOLDER", type=FOLDER)
@_key(required=True)
@_expires("365d")
@REPLACE
def make(code: Path, folder: Path, key_path: Path, expires: float | None, replace: bool) -> None:
    """Sign the code of the folder CODE as the next release of the repository FOLDER.

    In a new repository your key becomes the only signer; `aip release root` adds others. Each signer then repeats the command,
    which signs only if their copy of the code is identical.
    """
    with _repository(folder, new=True) as repo:
        repo.make(code, _signer(key_path), **_valid(expires), replace=replace)
        _show(repo)


@release.command(
    "publish",
    examples="""
    aip release publish releases --key ada.pem
    aip release publish releases --key ci.pem --expires 7d
    """,
)
@click.argument("folder", metavar="FOLDER", type=FOLDER)
@_key(required=True)
@_expires("30d")
def publish(session: Session, folder: Path, key_path: Path, expires: float | None) -> None:
    """Publish drafts that have enough signatures, and renew the published release.

    Serve FOLDER with a web server, and repeat this command before the release expires, even if there is no new release.
    """
    with _repository(folder) as repo:
        waits = repo.publish(_signer(key_path), **_valid(expires))
        _show(repo)
        parts = repo.parts()
    if waits:
        session.say(text.line(f"a draft waits: {waits}"))
    for part in parts:
        if part["part"] != "timestamp" and part["expires_at_s"] < session.clock() + SOON_S:
            until = text.moment(part["expires_at_s"])
            session.say(
                f"{part['part']} {part['version']} expires on {until}: platforms then refuse it. Sign it again"
            )
    if parts[-1]["version"] == 1 and not session.machine:
        session.say(
            f"next  copy {folder}/metadata/1.root.json to each platform, as releases/root.json in its data directory"
        )


@release.command(
    "root",
    examples="""
    aip release root releases
    aip release root releases --signer ada.pub.pem --signer bob.pub.pem --signer eve.pub.pem --key ada.pem
    aip release root releases --key bob.pem
    """,
)
@click.argument("folder", metavar="FOLDER", type=FOLDER)
@click.option(
    "--signer",
    "signers",
    type=FILE,
    multiple=True,
    help="The public key of a signer of releases; repeatable.",
)
@click.option(
    "--threshold",
    type=click.IntRange(1),
    help="The number of signatures required (default: more than half, and no fewer than before).",
)
@click.option(
    "--root-signer",
    "root_signers",
    type=FILE,
    multiple=True,
    help="The public key of a signer of the root; repeatable (default: those who sign releases).",
)
@click.option(
    "--publisher",
    "publishers",
    type=FILE,
    multiple=True,
    help="The public key of a publisher, such as a CI job; repeatable (default: those who sign releases).",
)
@_key()
@_expires("365d")
@REPLACE
def root(
    folder: Path,
    signers: tuple[Path, ...],
    threshold: int | None,
    root_signers: tuple[Path, ...],
    publishers: tuple[Path, ...],
    key_path: Path | None,
    expires: float | None,
    replace: bool,
) -> None:
    """Show or change the signers of a repository.

    A change is first saved as a draft. It needs enough signatures from the old signers, and also from the new signers. To sign
    an existing draft, review it and then run this command with no option but `--key`.
    """
    changes = bool(signers or threshold or root_signers or publishers or expires)
    with _repository(folder, new=changes) as repo:
        from ..client.deployment.releases.keys import public_key
        from ..client.deployment.releases.repository import Keys

        change = Keys(
            *(list(map(public_key, signers)), threshold or 0),
            *(list(map(public_key, root_signers)), list(map(public_key, publishers))),
        )
        if changes or key_path:
            signer = _signer(key_path) if key_path else None
            repo.sign_root(signer, change if changes else None, **_valid(expires), replace=replace)
        _show(repo)


@contextmanager
def _repository(folder: Path, *, new: bool = False) -> Iterator[Repository]:
    from ..client.deployment.releases import require_tuf

    require_tuf()
    from ..client.deployment.releases.repository import repository

    with repository(folder, datetime.fromtimestamp(current_session().clock(), UTC), new=new) as repo:
        yield repo


def _signer(path: Path) -> Signer:
    from ..client.deployment.releases.keys import signer

    return signer(path, lambda: _passphrase(path))


def _passphrase(path: Path, *, twice: bool = False) -> str:
    from .secret import read_value

    return read_value(f"passphrase of {path}", "type it, or give it on stdin", twice=twice)


def _valid(expires: float | None) -> dict[str, timedelta]:
    return {} if expires is None else {"valid": timedelta(seconds=min(expires, timedelta.max.days * 86_400))}


def _show(found: Repository) -> None:
    nothing = f"{found.folder} is empty; next  aip release make CODE {found.folder} --key FILE"
    show_rows(current_session(), found.parts(), COLUMNS, nothing=nothing)
