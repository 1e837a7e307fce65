"""`aip secret`: stores the secrets that plans refer to by name.

Values are never passed as arguments, since those would stay in the shell's history.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing
from typing import TYPE_CHECKING

import click

from .. import secret as secrets
from ..base.system import keyring_note
from ..errors import UsageError
from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Session

if TYPE_CHECKING:
    from ..client import Place, RemotePlatform

COLUMNS = (
    Column("NAME", lambda row: row["name"]),
    Column("REFERENCE", lambda row: row["reference"]),
    Column("FILE", lambda row: row["file"]),
)


@click.group(
    "secret",
    cls=CommandGroup,
    examples="""
    aip secret set EXAMPLE_KEY
    pass show example | aip secret set EXAMPLE_KEY
    aip secret list
    aip secret rm EXAMPLE_KEY
    """,
)
def secret() -> None:
    """Manage keys for models and tools, which plans refer to as secret:NAME: set, list, rm."""


@secret.command(
    "set",
    examples="""
    aip secret set EXAMPLE_KEY
    aip secret set EXAMPLE_KEY --keyring
    """,
)
@click.argument("name")
@click.option("--keyring", is_flag=True, help="Store it in the system's keyring instead of a file.")
def set_secret(session: Session, name: str, keyring: bool) -> None:
    """Store a secret, read from stdin or from a prompt. Through a gateway this needs a deploy key."""
    secrets.check_name(name)
    value = read_value(name)
    if place := session.place[1]:
        if keyring:
            raise UsageError("--keyring works only on the platform's machine", hint="leave it out")
        with _gateway(place) as platform:
            platform.set_secret(name, value)
        where = place.url
    elif keyring:
        secrets.keep_in_keyring(name, value, session.home)
        where = "the keyring"
    else:
        _audit(session, "secret.set", name)
        where = str(secrets.keep_in_file(name, value, session.home))
        where = "the database" if session.home.has_database else where
    result = {"name": name, "reference": f"{secrets.PREFIX}{name}", "kept_in": where}
    show_value(session, result, lambda: session.say(text.line(f"{name} is stored in {where}")))
    if not place and os.environ.get(name):
        session.say(
            f"warning: the variable {name} is set here, and overrides the secret in each process that has it"
        )
    if not session.machine:
        session.say(text.line(f"next  refer to it in a plan as {secrets.PREFIX}{name}"))


@secret.command(
    "list",
    examples="""
    aip secret list
    aip secret list -o json
    """,
)
def list_secrets(session: Session) -> None:
    """List the names of secrets that are stored in files. Secrets in a keyring cannot be listed."""
    if place := session.place[1]:
        with _gateway(place) as platform:
            files = dict.fromkeys(platform.secret_names(), "")
    else:
        files = {name: str(secrets.file_of(name, session.home)) for name in secrets.names(session.home)}
    rows = [{"name": name, "reference": f"{secrets.PREFIX}{name}", "file": files[name]} for name in files]
    show_rows(session, rows, COLUMNS, nothing="no secret is stored in a file")


@secret.command("rm", examples="aip secret rm EXAMPLE_KEY")
@click.argument("name")
def remove_secret(session: Session, name: str) -> None:
    """Remove a secret, from its file and from the keyring."""
    if place := session.place[1]:
        with _gateway(place) as platform:
            platform.remove_secret(secrets.check_name(name))
    else:
        _audit(session, "secret.removed", secrets.check_name(name))
    places = [place.url] if place else secrets.forget(name, session.home)
    result = {"name": name, "removed_from": places}
    said = f"{name} is removed from {' and '.join(places)}{'' if place else keyring_note()}"
    show_value(session, result, lambda: session.say(text.line(said)))


def _audit(session: Session, kind: str, name: str) -> None:
    """Log that a stored value is about to go, so that a restore does not bring it back."""
    from ..governance.audit.segments import is_log, log_path
    from .audit.log import recorder

    if secrets.file_of(name, session.home).exists() and is_log(log_path(session.home.audit)):
        recorder(session)([(kind, name, {})])


def _gateway(place: Place) -> closing[RemotePlatform]:
    from ..client import RemotePlatform

    return closing(RemotePlatform(place))


def read_value(name: str, hint: str = "", *, twice: bool = False) -> str:
    """Read a secret from a hidden prompt, or from stdin. With `twice`, the prompt asks again to catch typos."""
    if sys.stdin.isatty():
        return click.prompt(name, hide_input=True, confirmation_prompt=twice, err=True)

    value = sys.stdin.read(secrets.SECRET_BYTES_MAX + 2).removesuffix("\n")
    if not value:
        raise UsageError(f"no value for {name} on stdin", hint=hint or f"aip secret set {name} < key.txt")
    return value
