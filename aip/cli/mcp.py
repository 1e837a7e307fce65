"""`aip mcp`: serves agents to Model Context Protocol clients, guards MCP servers, and manages logins to them.

The MCP SDK is imported inside the commands that use it, since no other command needs it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..base.shield import shield
from ..errors import NotFound, UsageError
from .framework.arguments import AMOUNT
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Session, current_session, person

if TYPE_CHECKING:
    from aip.actors.serving.guarded_server import GuardedServer

    from ..client.local_agents import LocalAgents

DEFAULT = "serve"


class ServingGroup(CommandGroup):
    """A command group that runs `serve` when the arguments name none of its subcommands."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        asks_for_help = bool(args) and args[0] in ctx.help_option_names
        completes = ctx.resilient_parsing and not args
        if not asks_for_help and not completes and (not args or args[0] not in self.commands):
            args = [DEFAULT, *args]
        return super().parse_args(ctx, args)


@click.group(
    "mcp",
    cls=ServingGroup,
    examples="""
    aip mcp
    aip mcp --folder ~/hello
    """,
)
def mcp() -> None:
    """Connect MCP clients, such as chat applications and editors. The default subcommand is serve."""


@mcp.command(
    "serve",
    examples="""
    aip mcp serve
    aip mcp serve --folder ~/hello
    aip mcp serve --folder ~/hello agents:Greeter
    aip mcp serve greeter
    """,
)
@click.argument("agents", metavar="[AGENT]...", nargs=-1)
@click.option(
    "--folder",
    type=click.Path(path_type=Path, file_okay=False),
    help="The folder of the classes (default: the current one). Without AGENT: all its classes.",
)
@click.option(
    "--wait",
    "wait_s",
    type=click.IntRange(1, 86_400),
    metavar="SECONDS",
    help="How long a call waits for a published plan before it answers with the run's id (default: 45).",
)
def serve(session: Session, agents: tuple[str, ...], folder: Path | None, wait_s: int | None) -> None:
    """Offer agents as tools to the MCP client that starts this command, over stdin and stdout.

    AGENT is module:Class in a folder, which is deployed first, or the name of a deployed agent. Without AGENT and --folder the
    client gets every agent that was deployed outside a plan. A platform is started if none runs.
    """
    import asyncio

    from ..client.local_agents import LocalAgents

    local_agents = LocalAgents(session.home, folder and folder.expanduser().absolute(), agents)
    asyncio.run(_serve(local_agents, wait_s))


async def _serve(agents: LocalAgents, wait_s: float | None) -> None:
    from .. import __version__
    from ..protocols.mcp.long_runs import WAIT_S
    from ..protocols.mcp.server import serve_stdio

    async with agents:
        await serve_stdio(agents, __version__, wait_s or WAIT_S)


@mcp.command(
    "login",
    examples="""
    aip mcp login https://notes.example/mcp NOTES
    aip mcp login https://notes.example/mcp NOTES --scope "notes:write"
    """,
)
@click.argument("url", metavar="URL")
@click.argument("name", metavar="NAME")
@click.option("--scope", default="", metavar="TEXT", help="Additional OAuth scopes to request.")
@click.option(
    "--client-id",
    default="",
    metavar="ID",
    help="A client id that the server knows, or the https URL of its metadata document (default: register a client).",
)
@click.option("--client-secret", default="", metavar="NAME", help="The secret with the client's password.")
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    default=8_799,
    show_default=True,
    help="The port on this machine to which the browser is redirected.",
)
def login(
    session: Session, url: str, name: str, scope: str, client_id: str, client_secret: str, port: int
) -> None:
    """Log in to an external MCP server, and keep the login as a secret.

    A plan uses it with `login: secret:NAME` under the server's `tools`.
    """
    import asyncio

    from ..secret import PREFIX, check_name, resolve

    reference = PREFIX + check_name(name)
    password = resolve(PREFIX + check_name(client_secret), session.home) if client_secret else ""
    asyncio.run(_log_in(session, url, reference, scope, client_id, password, port))
    result = {"url": url, "login": reference}
    show_value(session, result, lambda: session.say(f"logged in; in a plan: login: {reference}"))


async def _log_in(
    session: Session, url: str, reference: str, scope: str, client_id: str, password: str, port: int
) -> None:
    import asyncio
    import logging
    import webbrowser

    from ..protocols.mcp.login import awaiting_redirect, log_in

    logging.getLogger("mcp").setLevel(logging.CRITICAL)  # The raised error already explains a failure.

    async def open_page(page: str) -> None:
        session.say(f"log in at this page, on this machine:\n{page}")
        await asyncio.to_thread(webbrowser.open, page)  # Some browsers block until the user closes them.

    async with awaiting_redirect(port) as (redirect_to, redirected):
        await log_in(
            url,
            reference,
            redirect_to=redirect_to,
            open_page=open_page,
            redirected=redirected,
            scope=scope,
            client_id=client_id,
            client_secret=password,
            home=session.home,
        )


@mcp.command(
    "logins",
    examples="""
    aip mcp logins user:ada
    aip mcp logins user:ada --revoke 1f0c9a7be2d45c38
    """,
)
@click.argument("name", metavar="[PERSON]", default="")
@click.option("--revoke", metavar="ID", help="Revoke this login first.")
def logins(session: Session, name: str, revoke: str | None) -> None:
    """List a person's logins at MCP servers that have `login: personal`. Without PERSON, list your own."""
    import asyncio

    from ..governance.projects.names import names_file
    from ..protocols.mcp.personal_login import logins_of
    from .audit.log import recorder

    whom = (
        names_file(session.home).current().spelled(f"user:{name.removeprefix('user:')}") if name else person()
    )
    by_id = {login.id: login for login in logins_of(session.home, whom)}
    if revoke is not None and revoke not in by_id:
        raise NotFound(f"{whom} has no login {revoke!r}", hint="leave out --revoke to list them")
    if revoke and not asyncio.run(by_id.pop(revoke).revoke(recorder(session))):
        session.say("the login is deleted here, but its server did not confirm its end: revoke it there too")
    columns = [Column(key.upper(), itemgetter(key)) for key in ("id", "project", "name", "url", "scope")]
    columns.append(Column("STATE", lambda row: "needed" if row["needed"] else "logged in"))
    show_rows(session, [login.row() for login in by_id.values()], columns, nothing=f"{whom} has no logins")


@mcp.command(
    "guard",
    context_settings={"allow_interspersed_args": False},  # Options after COMMAND belong to that server.
    examples="""
    aip mcp guard -- npx -y some-files-server /home/ada
    aip mcp guard --name files --budget tool_calls=100 -- python -m files_server
    """,
)
@click.option("--name", help="The server is the agent tools.NAME (default: from the name of its package).")
@click.option(
    "--budget",
    type=AMOUNT,
    multiple=True,
    help="What this connection may spend, such as tool_calls=100; repeatable.",
)
@click.argument("command", metavar="-- COMMAND...", nargs=-1, required=True, type=click.UNPROCESSED)
def guard(name: str | None, budget: tuple[tuple[str, int], ...], command: tuple[str, ...]) -> None:
    """Run an MCP server behind AIP's guard, for the MCP client that starts this command.

    In the client's configuration, put `aip mcp guard --` before the server's own command. The client sees the same tools,
    resources and prompts. Each call is first checked against the policy, the budget and the kill switch, and recorded in the
    audit log.
    """
    import uvloop  # uvloop needs half the CPU time of asyncio's loop for the relay's many short steps.

    from ..protocols.mcp.server_name import NAME, server_name

    if name is not None and not NAME.match(name):
        raise UsageError(f"{name!r} cannot be the name of a server", hint="use a-z, 0-9, _ and -, up to 40")
    if len(dict(budget)) < len(budget):
        raise UsageError("a unit of the budget is given twice", hint="give each --budget unit once")
    code = uvloop.run(_guard(current_session(), name or server_name(command), dict(budget), command))
    click.get_current_context().exit(code)


async def _guard(session: Session, name: str, budget: Mapping[str, int], command: Sequence[str]) -> int:
    import asyncio

    from ..protocols.mcp.guard import HeldRequest
    from ..protocols.mcp.relay import Relay

    relay = Relay(command)
    await relay.start()

    def make_server() -> GuardedServer:
        # Import here, since this takes half a second and can overlap with the server's startup and its first replies to the
        # client.
        from aip.actors.serving.guarded_server import GuardedServer

        return GuardedServer(session.home, name, budget, relay.exchange)

    async def opened() -> GuardedServer:
        server = await asyncio.to_thread(make_server)
        server.cell.open()
        return server

    opening = asyncio.create_task(opened())

    async def dispatch(call: HeldRequest) -> None:
        server = opening.result() if opening.done() else await shield(opening)
        await server.dispatch(call, relay.conversation.client)

    try:
        return await relay.run(dispatch)
    finally:
        await (await opening).cell.leave()
