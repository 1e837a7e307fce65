"""`aip gateway up | down | status`: makes this machine's platform available over HTTP."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

import click

from ..errors import NotFound, PlatformUnavailable, UsageError
from .framework.arguments import behind_tls_proxy
from .framework.command import CommandGroup
from .framework.output import show_value
from .framework.session import Session

PORT = 8700
FILE = click.Path(dir_okay=False)


@click.group(
    "gateway",
    cls=CommandGroup,
    examples="""
    aip gateway up
    aip gateway status
    """,
)
def gateway() -> None:
    """Open this platform to others over HTTP: up, down, status, unbind.

    Callers need a key (`aip project key`), or a token from an issuer listed in gateway.yaml.
    """


@gateway.command(
    "up",
    examples="""
    aip gateway up
    aip gateway up --host 0.0.0.0 --port 8443 --cert server.pem --cert-key server.key --replicas 2
    aip gateway up --host 10.0.0.5 --behind-tls-proxy
    """,
)
@click.option("--host", default="127.0.0.1", show_default=True, help="The address to listen on.")
@click.option(
    "--port", type=click.IntRange(1, 65_535), default=PORT, show_default=True, help="The port to listen on."
)
@click.option("--cert", type=FILE, help="The gateway's certificate, which enables TLS 1.3.")
@click.option("--cert-key", type=FILE, help="The key of --cert, if it is in another file.")
@click.option("--client-ca", type=FILE, help="Require a client certificate of this authority.")
@click.option(
    "--replicas",
    type=click.IntRange(1, 64),
    default=1,
    show_default=True,
    help="The number of processes, which share the port.",
)
@click.option(
    "--serve-port",
    type=click.IntRange(1, 65_535),
    help="Also listen on this port of every interface, behind Ray Serve's HAProxy.",
)
@behind_tls_proxy
def up(
    session: Session,
    host: str,
    port: int,
    cert: str | None,
    cert_key: str | None,
    client_ca: str | None,
    replicas: int,
    serve_port: int | None,
    behind_tls_proxy: bool,
) -> None:
    """Open the gateway, or change its settings.

    The platform must be running, and stays up as long as the gateway is open. The gateway reopens whenever the platform starts,
    until you run `aip gateway down`. Beyond loopback it needs --cert or --behind-tls-proxy, and --serve-port needs the latter.
    """
    from ..base.system.extras import require

    require("ray", "`aip gateway up`", "mount `aip.routes()` in your application")
    from ..gateway.lifecycle import Opening, open_gateway
    from ..gateway.transport.listen import Endpoint
    from ..governance.projects.names import CURE, names_file
    from ..protocols.mcp import sdk_version  # noqa: F401

    if client_ca and not cert:
        raise UsageError("--client-ca requires TLS", hint="add --cert")
    endpoint = Endpoint(host, port, _absolute(cert), _absolute(cert_key), _absolute(client_ca))
    open_gateway(session.home, Opening(endpoint, replicas, serve_port or 0, behind_tls_proxy))
    if undecided := names_file(session.home).current().undecided():
        session.say(f"warning: {undecided}: {CURE}")
    url = endpoint.url
    show_value(session, {"url": url, "replicas": replicas}, lambda: session.write(url))
    session.say(f"next  aip project key default --role operator   and   aip login {url} --key KEY")


def _absolute(file: str | None) -> str:
    return str(Path(file).absolute()) if file else ""


@gateway.command("down", examples="aip gateway down")
def down(session: Session) -> None:
    """Close the gateway once running requests have finished. The platform stays up, and later starts without a gateway."""
    from ..gateway.lifecycle import close_gateway

    was_open = close_gateway(session.home)
    line = "the gateway is closed" if was_open else "no gateway was open"
    show_value(session, {"closed": was_open}, lambda: session.say(line))


@gateway.command("unbind", examples="aip gateway unbind user:ada@example.org")
@click.argument("person")
def unbind(session: Session, person: str) -> None:
    """Unlink a person from their account at a token issuer, for example after that account was recreated.

    The next account that signs in with this name gets the person's roles and conversations. To reassign the name to a different
    person, revoke its roles and use `aip erase` instead.
    """
    from ..governance.projects.names import names_file
    from ..governance.projects.project_store import ProjectChange
    from .audit.log import recorder

    with names_file(session.home).changed() as names:
        if not (issuers := names.unbind(person)):
            raise NotFound(
                f"there is nothing to unbind: {person[:200]} is bound to no account of a token issuer",
                hint="copy the name from the error that the person gets at login, including the prefix `user:`",
            )
        recorder(session)([ProjectChange("credential.unbound", person, {"issuers": issuers})])
    line = f"{person} is no longer bound to an account of {', '.join(issuers)}"
    show_value(session, {"person": person, "issuers": issuers}, lambda: session.say(line))


@gateway.command("status", examples="aip gateway status -o json")
def status(session: Session) -> None:
    """Show the gateway's addresses and the state of its processes. Exit code 7 if it is closed."""
    from aip.actors.serving import deployment as serving

    declared = serving.read(session.home)
    if declared is None:
        raise PlatformUnavailable("the gateway is not open", hint="open it with `aip gateway up`")
    live = serving.state(session.home)
    result = {**asdict(declared), **live}

    def render() -> None:
        for place in declared.places:
            session.write(f"{'https' if place['certificate'] else 'http'}://{place['host']}:{place['port']}")
        replicas = ", ".join(f"{count} {state.lower()}" for state, count in live["replicas"].items())
        session.write(f"{live['status'].lower()}: {replicas or 'no replica'} of {declared.replicas}")

    show_value(session, result, render)
