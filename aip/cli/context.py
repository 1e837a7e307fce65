"""`aip login` and `aip context`: manage named connections to remote platforms behind a gateway."""

from __future__ import annotations

import platform as machine
import sys
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import click

from ..base.system.extras import version_of
from ..errors import Unavailable, UsageError
from ..storage.settings import VERSION
from .framework import platforms, text
from .framework.command import Command, CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Json, Session

if TYPE_CHECKING:
    from ..client import Place


@click.command(
    "login",
    cls=Command,
    examples="""
    aip login https://agents.example.com --key aip_…
    aip login https://agents.example.com --name prod --ca ca.pem
    aip login https://partner.example --credential ada.vc.json
    """,
)
@click.argument("url")
@click.option("--key", default="", help="A key or a token (default: ask for it, or read it from stdin).")
@click.option(
    "--credential",
    default="",
    metavar="FILE",
    help="Instead of a key: a credential of an agent of this machine, for which the gateway gives a key for 15 minutes.",
)
@click.option("--name", default="", help="The name of the context (default: the host).")
@click.option("--project", default="", help="Your project, if the token is valid for several.")
@click.option("--ca", default="", metavar="FILE", help="The CA certificate that verifies the gateway's.")
@click.option(
    "--cert", default="", metavar="FILE", help="Your client certificate, if the gateway requires one."
)
@click.option("--cert-key", default="", metavar="FILE", help="The key of --cert, if it is in another file.")
def login(
    session: Session,
    url: str,
    key: str,
    credential: str,
    name: str,
    project: str,
    ca: str,
    cert: str,
    cert_key: str,
) -> None:
    """Log in to the platform behind a gateway, and use it from now on.

    The key is checked, and stored with the URL in your configuration, which only you can read. Any version differences between
    the platform and this machine are printed.
    """
    from ..client import Place, RemotePlatform

    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise UsageError(
            f"not the URL of a gateway: {url!r}", hint="give a URL such as https://agents.example.com"
        )
    if parts.scheme == "http" and parts.hostname not in ("localhost", "127.0.0.1", "::1"):
        session.say("warning: this is http, so others on the network can read the key")
    name = name or parts.hostname
    if name == platforms.LOCAL:
        raise UsageError(
            "the name local is reserved for this machine's platform", hint="choose another --name"
        )
    if key and credential:
        raise UsageError("--key and --credential exclude each other")
    files = tuple(_absolute(file) for file in (ca, cert, cert_key))
    if credential:
        key = _key_for(session, Place(url, "", project, *files), credential)
    place = Place(url, key or _read_key(), project, *files)
    with RemotePlatform(place) as platform:
        remote = platform.about()
    if remote["api"] != "v1":
        raise Unavailable(
            f"{url} uses API version {remote['api']}, but aip {VERSION} supports only v1",
            hint=f"install the platform's version: {remote['aip']}",
        )
    contexts = platforms.load()
    contexts.places[name] = place
    contexts.current = name
    platforms.save(contexts)
    differences = compare_versions(remote)
    line = f"{name}: {remote['person']}, {remote['role']} of the project {remote['project']}"
    result = {"context": name, **remote, "differs": differences}
    show_value(session, result, lambda: session.write(text.line(line)))
    for difference in differences:
        session.say(text.line(difference))


def compare_versions(remote: Json) -> list[str]:
    """Describe each version difference between the remote platform and this machine, with its consequence."""
    local = {"aip": VERSION, "python": machine.python_version(), "ray": version_of("ray")}
    consequences = {
        "aip": "one of them may not know all keys of a plan",
        "python": "your agents run with the platform's version",
        "ray": "this affects Ray jobs only",
    }
    return [
        f"{name} is {remote[name]} on the platform and {number} here: {consequences[name]}"
        for name, number in local.items()
        # Compare only the major and minor version. A slim installation may have no Ray.
        if number and remote[name] and remote[name].split(".")[:2] != number.split(".")[:2]
    ]


def _read_key() -> str:
    if sys.stdin.isatty():
        return click.prompt("key", hide_input=True, err=True)

    key = sys.stdin.readline(10_000).strip()
    if not key:
        raise UsageError("the gateway's API key is missing", hint="add --key KEY, or write it to stdin")
    return key


def _key_for(session: Session, place: Place, credential: str) -> str:
    """Get an API key from the remote gateway `place`, by presenting a local agent's credential from the file `credential`."""
    from aip.actors.serving.issuer import issuer_of

    from ..client import RemotePlatform
    from .identity import read_file

    audience = place.url.rstrip("/")
    presentation = issuer_of(session.home, session.clock).present(read_file(Path(credential)), audience)
    with RemotePlatform(place) as platform:
        return str(platform.exchange(presentation)["key"])


def _absolute(file: str) -> str:
    return str(Path(file).expanduser().absolute()) if file else ""


@click.group(
    "context",
    cls=CommandGroup,
    examples="""
    aip context list
    aip context use local
    """,
)
def context() -> None:
    """Manage the platforms that you logged in to: list, use, rm."""


COLUMNS = (
    Column("CONTEXT", lambda row: row["context"]),
    Column("URL", lambda row: row["url"]),
    Column("CHOSEN", lambda row: "yes" if row["chosen"] else ""),
)


@context.command("list", examples="aip context list")
def list_contexts(session: Session) -> None:
    """List the contexts, and mark the current one."""

    chosen, _ = session.place
    places = {platforms.LOCAL: "", **{name: place.url for name, place in platforms.load().places.items()}}
    rows = [{"context": name, "url": url, "chosen": name == chosen} for name, url in places.items()]
    show_rows(session, rows, COLUMNS, nothing="")


@context.command("use", examples="aip context use local")
@click.argument("name")
def use(session: Session, name: str) -> None:
    """Use this platform from now on; local is the platform of this machine."""

    contexts = platforms.load()
    if name != platforms.LOCAL:
        contexts.place(name)
    contexts.current = name
    platforms.save(contexts)
    show_value(session, {"context": name}, lambda: session.say(f"commands now use {name}"))


@context.command("rm", examples="aip context rm prod")
@click.argument("name")
def remove(session: Session, name: str) -> None:
    """Remove a context and its key from this machine. The key stays valid: revoke it on the platform."""

    contexts = platforms.load()
    contexts.place(name)
    del contexts.places[name]
    if contexts.current == name:
        contexts.current = platforms.LOCAL
    platforms.save(contexts)
    line = f"{name} is removed; commands now use {contexts.current}"
    show_value(session, {"removed": name}, lambda: session.say(line))
