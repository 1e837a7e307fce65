"""The root `aip` command, which turns errors into exit codes, and the commands `aip version` and `aip completion`.

Every exception that a command raises is handled here. An `AIPError` is printed and gets its exit code from the table in
`exit_code`. Click's usage errors are printed in the same form. Any other exception is a bug in AIP, and is printed with its
traceback.
"""

from __future__ import annotations

import io
import sys
import traceback
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any, NoReturn

import click

from ..errors import AIPError, UsageError
from .framework.command import FORMATS, Command, Listed, Root
from .framework.exit_code import ExitCode
from .framework.output import report_error, show_value
from .framework.session import Format, Session, current_session

COMPONENTS = ("ray", "pydantic", "msgspec", "click", "rich", "common-expression-language")


@click.command(
    "version",
    cls=Command,
    examples="""
    aip version
    aip version -o json
    """,
)
def version(session: Session) -> None:
    """Print the versions of AIP and its main components."""
    from .. import __version__
    from ..base.system.extras import version_of

    python = ".".join(map(str, sys.version_info[:3]))
    installed = {part: number for part in COMPONENTS if (number := version_of(part))}
    versions = {"aip": __version__, "python": python, **installed}

    def render() -> None:
        session.write(f"aip {versions['aip']}")
        session.write("  ".join(f"{part} {number}" for part, number in list(versions.items())[1:]))

    show_value(session, versions, render)


def _show_version(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        ctx.invoke(version, session=ctx.ensure_object(Session))
        ctx.exit()


@click.command(
    "completion",
    cls=Command,
    examples="""
    aip completion bash > ~/.local/share/bash-completion/completions/aip
    aip completion zsh > ~/.zfunc/_aip
    aip completion fish > ~/.config/fish/completions/aip.fish
    """,
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a script that completes commands, runs and tasks in your shell."""
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None, f"click has no completion for {shell}"
    root = click.get_current_context().find_root().command
    current_session().write(kind(root, {}, "aip", "_AIP_COMPLETE").source())


SECTIONS = {
    "Daily work": {
        "init": Listed("init:init", "Write a small plan, its agent and a test."),
        "dev": Listed("dev:dev", "Serve the plan of a folder, and reload it whenever you save a file."),
        "submit": Listed("submit:submit", "Run a plan and follow it."),
        "chat": Listed("chat:chat", "Chat with an agent, or list the agents that can chat."),
        "run": Listed(
            "run:run",
            "Inspect and remove runs: list, show, events, files, items, export, documents, trace, diff, replay, rm.",
        ),
        "logs": Listed("run.show:logs", "Print the logs of a run's agents."),
        "transcript": Listed(
            "transcript:transcript",
            "Read agents' recorded model and tool calls: list, show, test, replay.",
        ),
        "inbox": Listed("inbox:inbox", "List all work that needs a person, and decide many rows at once."),
        "approve": Listed("run.approve:approve", "List your pending approvals, or approve or deny one."),
        "stranded": Listed(
            "stranded:stranded",
            "Handle failed runs, abandoned calls, dropped times and failing updates.",
        ),
        "event": Listed("event:event", "Deliver an event to work that waits for it."),
        "console": Listed(
            "console:console",
            "Open the console in your browser: pending approvals, runs, errors and costs.",
        ),
        "status": Listed("platform:status", "Show the platform's processes, nodes and runs, and their cost."),
        "kill": Listed("kill:kill", "Stop agents, runs, plans, tenants, nodes or the whole platform, now."),
        "down": Listed("platform:down", "End the platform and all its processes."),
    },
    "Agents and plans": {
        "conversations": Listed(
            "conversations:conversations", "Manage your conversations of `aip chat`: list, show, rename, rm."
        ),
        "agents": Listed(
            "agents:agents",
            "Find, inspect and call agents: list, find, show, history, call, erase, announce, withdraw.",
        ),
        "messages": Listed(
            "messages:messages",
            "Send durable messages to agents, queues and topics, and follow them.",
        ),
        "memory": Listed(
            "memory:memory",
            "Read, correct and erase what agents remember: add, search, import, export, forget, erase.",
        ),
        "rehearse": Listed(
            "rehearse:rehearse", "Try a changed prompt, model or rule on recorded turns, without effects."
        ),
        "plan": Listed(
            "plan:plan",
            "Make, check and publish plans: make, check, graph, simulate, diff, upgrade, publish.",
        ),
    },
    "Runs": {
        "cancel": Listed("run.control:cancel", "Cancel a run and stop its agents."),
        "pause": Listed("run.control:pause", "Pause a run: running attempts finish, and no new ones start."),
        "resume": Listed(
            "run.control:resume", "Continue a paused run, optionally with a larger budget or newer code."
        ),
        "retry": Listed("run.control:retry", "Run a task again, and all tasks that depend on it."),
        "schedule": Listed(
            "schedule:schedule", "Submit plans on a schedule: create, list, show, pause, resume, run, rm."
        ),
    },
    "The platform": {
        "up": Listed("platform:up", "Start the platform, unless it is running."),
        "top": Listed("top:top", "Show the platform's runs, cells, agents and open circuit breakers."),
        "metrics": Listed("platform:metrics", "Print the platform's metrics in Prometheus' text format."),
        "doctor": Listed("platform:doctor", "Check whether this machine can run a platform."),
        "backup": Listed(
            "backup:backup",
            "Write the data directory to a single file, whether or not the platform is running.",
        ),
        "restore": Listed("backup:restore", "Restore a backup into a new data directory."),
        "restored": Listed(
            "restored:restored",
            "Handle the work that a restore from backup or an upgrade of AIP has put on hold.",
        ),
        "database": Listed(
            "database:database",
            "Manage the state in PostgreSQL: import, export, restored, moved, status, inbox.",
        ),
        "deployment": Listed(
            "deployment:deployment",
            "Name the environment, and choose which release of an application runs: environment, list, pin, unpin.",
        ),
        "erase": Listed("erase:erase", "Erase a person's data in all projects, and list what remains."),
        "gc": Listed(
            "gc:gc",
            "Remove old runs, conversations and code, and archive the audit log, as `retention` in aip.yaml says.",
        ),
        "settings": Listed(
            "settings:settings",
            "Show and check the platform's settings in AIP_HOME/aip.yaml: show, check, sample.",
        ),
        "cluster": Listed(
            "cluster:cluster",
            "Write, check and launch clusters, with `ray up` or Kubernetes: render, check, launch, pod.",
        ),
        "consensus": Listed(
            "consensus:consensus",
            "Inspect and change the replicas of the data directory: status, members, transfer.",
        ),
        "upgrade": Listed("agents:upgrade", "Move agents to new code, with their state."),
    },
    "Over the network": {
        "login": Listed("context:login", "Log in to the platform behind a gateway, and use it from now on."),
        "context": Listed("context:context", "Manage the platforms that you logged in to: list, use, rm."),
        "gateway": Listed(
            "gateway:gateway", "Open this platform to others over HTTP: up, down, status, unbind."
        ),
        "project": Listed(
            "project:project",
            "Manage the projects (tenants) of this platform: create, list, show, quota, grant, key.",
        ),
        "mcp": Listed("mcp:mcp", "Connect MCP clients, such as chat applications and editors."),
    },
    "Governance": {
        "guard": Listed("guard:guard", "Run any program with a budget, kill switch, policy and transcript."),
        "policy": Listed(
            "policy:policy",
            "Manage the policies that allow or deny actions: draft, check, explain, diff, sign, reload, rollback, show.",
        ),
        "effects": Listed(
            "effects:effects",
            "Inspect what agents can do outside the platform: their connectors, effects in doubt, and business keys.",
        ),
        "audit": Listed(
            "audit:audit", "Read the audit log, verify it and export it: tail, query, verify, export, report."
        ),
        "identity": Listed(
            "identity:identity",
            "Issue and verify agent cards and credentials: card, issue, verify, revoke, status.",
        ),
        "secret": Listed(
            "secret:secret",
            "Manage keys for models and tools, which plans refer to as secret:NAME: set, list, rm.",
        ),
        "keys": Listed(
            "keys:keys", "List, secret-share and recover the platform's keys, and encrypt files at rest."
        ),
    },
    "This command": {
        "completion": Listed(
            "main:completion", "Print a script that completes commands, runs and tasks in your shell."
        ),
        "version": Listed("main:version", "Print the versions of AIP and its main components."),
    },
    "Advanced": {
        "council": Listed(
            "council:council",
            "Let projects that do not trust each other vote on approvals: make, list, show, vote, export, verify.",
        ),
        "bank": Listed(
            "bank:bank",
            "Keep accounts between projects: deposit, withdraw, transfer, credit, statement, doubts, check.",
        ),
        "reputation": Listed(
            "reputation:reputation", "Show how well agents have worked: list, show, rebuild."
        ),
        "attest": Listed(
            "attest:attest", "Check which image a confidential virtual machine runs: show, verify."
        ),
        "release": Listed(
            "release:release",
            "Sign releases of code for `aip upgrade --from`: key, make, publish, root.",
        ),
    },
}


class Aip(Root):
    """The root command, which turns exceptions into messages and exit codes."""

    def main(self, args: Sequence[str] | None = None, *rest: Any, **extra: Any) -> NoReturn:
        session = extra.setdefault("obj", Session())
        session.format = find_format(sys.argv[1:] if args is None else args) or session.format
        prepare_streams(machine=session.machine)
        extra["standalone_mode"] = False
        try:
            result = super().main(args, *rest, **extra)
            # Click returns the argument of `ctx.exit`, or else the command's return value, which is None for all AIP commands.
            sys.exit(result if isinstance(result, int) else ExitCode.OK)
        except click.Abort:
            session.say("interrupted")
            sys.exit(ExitCode.INTERRUPTED)
        except click.ClickException as error:
            sys.exit(report_error(session, _usage_error(error)))
        except AIPError as error:
            sys.exit(report_error(session, error))
        except Exception as error:  # noqa: BLE001  # A defect must never look like a failed run.
            from ..base.system.extras import extra_for, missing
            from ..runtime.journal.disk_space import typed

            if lacking := extra_for(error):
                sys.exit(report_error(session, missing(lacking, "this command")))
            if isinstance(full := typed(error), AIPError):
                sys.exit(report_error(session, full))
            session.err.file.write(traceback.format_exc())
            session.say("this is a defect of AIP, not of your input; please report it with the lines above")
            sys.exit(ExitCode.DEFECT)


def find_format(args: Sequence[str]) -> Format | None:
    """Find the output format in the raw arguments, so that even a parsing error is printed in that format."""
    fmt = None
    for word, following in zip_longest(args, args[1:], fillvalue=""):
        if word == "--":  # The remaining arguments belong to another program.
            break
        if word == "--json":
            fmt = Format.JSON
        for option in ("-o", "--output"):
            value = ""
            if word == option:
                value = following
            elif word.startswith(option):
                value = word.removeprefix(option).lstrip("=")
            if value in FORMATS:
                fmt = Format(value)
    return fmt


def prepare_streams(*, machine: bool) -> None:
    """Make stdout and stderr print `?` for unencodable characters instead of failing. JSON is always UTF-8 (RFC 8259, 8.1)."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8" if machine else None, errors="replace")


def _usage_error(error: click.ClickException) -> UsageError:
    """Convert a click error to a `UsageError` whose hint points to the command's help."""
    ctx = getattr(error, "ctx", None)
    path = ctx.command_path if ctx else "aip"
    return UsageError(error.format_message(), hint=f"see `{path} --help`")


@click.group(
    "aip",
    cls=Aip,
    package=__package__,
    sections=SECTIONS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    examples="""
    aip init hello && aip submit hello/plan.yaml
    aip agents call agents:Greeter.greet -i name=Ada
    aip run show last
    """,
)
@click.option(
    "-V",
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="The same as `aip version`.",
)
def aip() -> None:
    """The Agent Infrastructure Platform: run fleets of supervised agents.

    Exit codes: 0 success, 1 the run failed, 2 wrong usage, 3 invalid plan, 4 denied or awaiting approval, 5 cancelled or killed,
    6 out of time or budget, 7 no platform, 8 verification failed.
    """


def main() -> NoReturn:
    aip.main(prog_name="aip")
