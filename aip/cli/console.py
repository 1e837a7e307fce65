"""`aip console`: opens the web console in a browser, and serves the console itself if no gateway is running."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from urllib.parse import urlencode, urlsplit

import click

from ..errors import UsageError
from .framework.arguments import RUN_OR_TASK, RunAddress
from .framework.command import Command
from .framework.output import show_value
from .framework.session import Session, person

PORT = 8700  # The same port as `aip gateway up`, so that URLs stay valid if a gateway is started later.
SHUTDOWN_S = 1


@click.command(
    "console",
    cls=Command,
    examples="""
    aip console
    aip console last
    aip console last/read --no-browser
    aip console --chat desk.support
    """,
)
@click.argument("address", metavar="[RUN[/TASK]]", type=RUN_OR_TASK, required=False)
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    help=f"The port, where no gateway is open (default: {PORT}, or any free one).",
)
@click.option(
    "--chat", metavar="AGENT", default="", help="Open the chat with this agent, such as desk.support."
)
@click.option("--no-browser", is_flag=True, help="Print the link with its code instead of opening it.")
def console(
    session: Session, address: RunAddress | None, port: int | None, chat: str, no_browser: bool
) -> None:
    """Open the console in your browser: pending approvals, runs, errors and costs.

    The command uses a running gateway, including the one of `aip dev`. Without a gateway it serves the page on this machine
    until Ctrl-C. The link can be used once, within a minute, and signs your browser in for 12 hours or until `aip down`.
    """
    if chat and address is not None:
        raise UsageError("the console can open at a run or at a chat, not at both", hint="leave out one")
    view = chat or address
    _, place = session.place
    if place is not None:
        from ..client import RemotePlatform

        with RemotePlatform(place) as platform:
            code = platform.console_code()
        _open(session, place.url, code, view, no_browser)
        return
    with session.started_platform():
        pass  # Entering the block starts the platform if none is running. Nothing else is needed here.
    from ..storage.settings.dev_records import offered

    developing = next(offered(session.home, "gateway"), "") if port is None else ""
    if url := gateway_url(session) or developing:
        _open(session, url, local_code(session), view, no_browser)
        return
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(session, port, view, no_browser))


def gateway_url(session: Session) -> str:
    """Return the URL at which a browser on this machine reaches the running gateway, or "" if none is running."""
    from aip.actors.serving import deployment as serving

    declared = serving.read(session.home)
    if declared is None or not declared.places:
        return ""
    place = declared.places[0]
    if place.get("certificate"):
        return declared.url  # With TLS, the URL must use the host name in the certificate.
    host = "127.0.0.1" if place["host"] == "0.0.0.0" else place["host"]  # noqa: S104 - compared only
    return f"http://{f'[{host}]' if ':' in host else host}:{place['port']}"


async def _serve(session: Session, port: int | None, view: RunAddress | str | None, no_browser: bool) -> None:
    from ..gateway.on_demand import OnDemand
    from .framework.server import http_server, listen_locally, url_of

    with listen_locally(port, PORT) as server:
        serving = asyncio.ensure_future(http_server(OnDemand(session.home), SHUTDOWN_S).serve([server]))
        _open(session, url_of(server), local_code(session), view, no_browser, "; Ctrl-C ends it")
        await serving


def local_code(session: Session) -> str:
    from ..governance.projects import DEFAULT, ProjectStore, Role
    from ..governance.projects.sign_in import new_code
    from .audit.log import recorder

    with ProjectStore(session.home).changed(recorder(session)) as page:
        return new_code(page, DEFAULT, Role.ADMIN, person(), session.clock())


def _open(
    session: Session, url: str, code: str, view: RunAddress | str | None, no_browser: bool, more: str = ""
) -> None:
    """Open the web console at `view`: a run, or the name of an agent to chat with. `code` is the one-time sign-in code.

    Without a browser, print the sign-in link instead, which is valid for a minute.
    """
    if isinstance(view, str):
        query = f"?{urlencode({'chat': view})}"
    elif view is not None:
        with session.runs() as runs:
            run = {"run": view.find(runs), **({"task": view.task} if view.task else {})}
        query = f"?{urlencode(run)}"
    else:
        query = ""
    page = f"{url.rstrip('/')}/console{query}"
    link = f"{page}#code={code}"
    is_open = not no_browser and has_browsed(link)
    output = page if is_open else link
    show_value(session, {"url": output, "opened": is_open}, lambda: session.write(output))
    if is_open:
        session.say(f"opened in your browser{more}")
    else:
        session.say(f"open it in your browser within a minute{more}")
        parts = urlsplit(url)
        if parts.hostname == "127.0.0.1" and "SSH_CONNECTION" in os.environ:
            session.say(f"from your own machine: ssh -L {parts.port}:127.0.0.1:{parts.port} HOST")


def has_browsed(link: str) -> bool:
    """Open a link in a graphical browser, and return whether that worked.

    The display is checked first, because `webbrowser` would otherwise start a text-mode browser.
    """
    has_screen = any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"))
    return (sys.platform == "darwin" or has_screen) and _browse(link)


def _browse(link: str) -> bool:
    import webbrowser

    return webbrowser.open(link)
