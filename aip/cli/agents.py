"""The commands of `aip agents`, and `aip upgrade`."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..errors import NotFound, UnknownCapability, UsageError
from .framework import text
from .framework.arguments import (
    DURATION,
    KEY_VALUE,
    PERCENT,
    RUN,
    RunAddress,
    collect_inputs,
    input_option,
    parse_arguments,
    work_options,
)
from .framework.command import Command, CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Format, Session, person

if TYPE_CHECKING:
    from ..client.api.platform import PlatformAPI
    from ..runtime.guard.question import Question

CALL_TIMEOUT_S = 60.0


@click.group(
    "agents",
    cls=CommandGroup,
    examples="""
    aip agents list
    aip agents find "answers questions on invoices"
    aip agents call agents:Greeter.greet -i name=Ada
    """,
)
def agents() -> None:
    """Find, inspect and call agents: list, find, show, history, call, erase, announce, withdraw."""


AGENT_COLUMNS = (
    Column("AGENT", lambda row: row.get("address", "")),
    Column("STATE", lambda row: row.get("state", "")),
    Column("CELL", lambda row: row.get("cell", "")),
    Column("INCARNATION", lambda row: row.get("incarnation", ""), right=True),
    Column("MAILBOX", lambda row: row.get("mailbox", ""), right=True),
    Column("RUN", lambda row: row.get("run", "")),
)


@agents.command(
    "list",
    examples="""
    aip agents list
    aip agents list --run last -o ndjson
    """,
)
@click.option("--run", "address", metavar="RUN", type=RUN, help="Only agents of this run.")
def list_agents(session: Session, address: RunAddress | None) -> None:
    """List the agents that are in memory."""
    with session.platform() as platform:
        rows = platform.agents(address.find(platform) if address else None)
    nothing = "no agent is in memory; the first message to an agent activates it"
    show_rows(session, rows, AGENT_COLUMNS, nothing=nothing)


def _factor(name: str) -> Column:
    return Column(name.upper(), lambda row: f"{row['factors'][name]:.2f}", right=True)


FOUND_COLUMNS = (
    Column("AGENT", lambda row: row["agent"]),
    Column("NAME", lambda row: row["name"] if row["is_outside"] else ""),
    Column("CAPABILITIES", lambda row: ", ".join(row["capabilities"])),
    Column("SCORE", lambda row: f"{row['score']:.2f}", right=True),
    *map(_factor, ("words", "reputation", "liveness")),
)


@agents.command(
    "find",
    examples="""
    aip agents find "answers questions on invoices"
    aip agents find --capability invoice.read -o json
    """,
)
@click.argument("words", nargs=-1)
@click.option("--capability", default="", metavar="NAME", help="Only agents with this capability.")
@click.option(
    "--limit",
    type=click.IntRange(1, 100),
    default=10,
    show_default=True,
    help="The maximum number of agents to show.",
)
def find(session: Session, words: tuple[str, ...], capability: str, limit: int) -> None:
    """Find agents by what they do, including other platforms' agents that were announced here.

    An agent's score is the product of its match with WORDS, its reputation and its liveness (docs/advanced.md).
    """
    with session.platform() as platform:
        matches = platform.find_agents(" ".join(words), capability, limit)
    show_rows(
        session, matches, FOUND_COLUMNS, nothing="no agent fits; `aip reputation` lists all that are deployed"
    )


@agents.command(
    "announce",
    examples="""
    aip agents announce ada.card.json
    aip agents announce ada.card.json --once
    """,
)
@click.argument("card", metavar="FILE", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--once", is_flag=True, help="Return at once. The agent is found for 100 s, unless it is announced again."
)
def announce(session: Session, card: Path, once: bool) -> None:
    """Announce an agent of another platform, and keep it alive until you press Ctrl-C.

    FILE contains the agent's signed card, which `aip identity card ADDRESS -o json` prints on the agent's own platform.
    """
    from ..identity.outside_agents import CARD_BYTES_MAX
    from ..identity.proof import read_document

    if not card.is_file():
        raise UsageError(
            f"there is no file {card}",
            hint="create it on the agent's platform: aip identity card ADDRESS -o json > FILE",
        )
    document = read_document(card.read_bytes(), CARD_BYTES_MAX)
    with session.platform() as platform:
        announcement = platform.announce(document)
        show_value(session, announcement, lambda: session.say(f"{announcement['agent']} is announced"))
        while not once:
            time.sleep(announcement["heartbeat_s"])
            # Repeating the announcement acts as a heartbeat, and registers the agent again if the registry has lost it.
            platform.announce(document)


@agents.command(
    "withdraw", examples="aip agents withdraw did:key:z6Mkf5rGMoatrSj1f4CyvuHBeXJELe9RPdzo2PKGNCKVtZxP"
)
@click.argument("agent", metavar="DID")
def withdraw(session: Session, agent: str) -> None:
    """Remove another platform's agent that was registered here with `aip agents announce`."""
    with session.platform() as platform:
        platform.withdraw(agent)
    show_value(session, {"withdrawn": agent}, lambda: session.say(f"{agent} is withdrawn"))


@agents.command(
    "show",
    examples="""
    aip agents show greeter/ada
    aip agents show shop.order/A17
    """,
)
@click.argument("address", metavar="ADDRESS|DID")
def show(session: Session, address: str) -> None:
    """Show an agent: its state, cell, running turns and capabilities. For an announced agent (a DID), show its card."""
    if address.startswith("did:"):
        with session.platform() as platform:
            card = platform.outside_card(address)
        show_value(session, card, lambda: session.write(text.pretty_json(card)))
        return
    with session.platform() as platform:
        agent = platform.agent(address)
        agent_type = type_of(platform, str(agent.get("address", address)))
    show_value(session, agent, lambda: _show_agent(session, agent, agent_type))


@agents.command(
    "history",
    examples="""
    aip agents history shop.order/A17
    aip agents history customer/ada@example.com --since 2d -o json
    """,
)
@click.argument("address")
@work_options(100, is_list=False)
def history(session: Session, address: str, limit: int, **filters: Any) -> None:
    """Show what happened to an agent, oldest first: its durable and stranded work, and the messages and timers to and from it.

    ADDRESS is SERVICE.AGENT/KEY or AGENT/KEY, and covers all versions of the agent's code. `aip messages show` and
    `aip transcript show` open a row. A call that is not durable has no transcript: `aip audit query --agent AGENT/KEY` lists it.
    """
    from .agent_history import show_history

    show_history(session, address, limit, filters)


def _show_agent(session: Session, agent: Mapping[str, Any], known: Mapping[str, Any]) -> None:
    for key, value in agent.items():
        if key not in ("capabilities", "turns"):
            session.write(
                text.line(f"{key:<12} {value if isinstance(value, str) else text.compact_json(value)}")
            )
    for turn in agent.get("turns", ()):
        step = turn["step"] and f"in {turn['step']} for {text.duration(turn['step_age_s'])}"
        parts = (
            f"{turn['capability']} for {text.duration(turn['age_s'])}",
            step,
            turn["where"],
            turn["transcript"],
        )
        session.write(text.line(f"{'turn':<12} {', '.join(filter(None, parts))}"))
    schemas = known.get("capabilities")
    for name in agent.get("capabilities") or ():
        schema = (schemas.get(name) or {}) if isinstance(schemas, Mapping) else {}
        session.write("")
        session.write(text.line(signature(name, schema)))


def signature(name: str, capability: Mapping[str, Any]) -> str:
    """Format a capability as `greet(name: string) -> string`, or as its name alone if it declares no schema."""
    if not capability:
        return name
    params = (capability.get("input") or {}).get("properties") or {}
    returns = _type(capability.get("output") or {})
    doc = str(capability.get("doc") or "").partition("\n")[0]
    line = f"{name}({', '.join(f'{key}: {_type(schema)}' for key, schema in params.items())}) -> {returns}"
    return f"{line}    {doc}" if doc else line


def _type(schema: Mapping[str, Any]) -> str:
    return str(schema.get("type") or "any")


@agents.command(
    "call",
    examples="""
    aip agents call agents:Greeter.greet -i name=Ada
    aip agents call greeter/ada greet -i name=Ada --timeout 10s
    aip agents call shop.customer/ada@example.com.greet
    aip agents call waiter/ada order --answer table=12
    """,
)
@click.argument("target", metavar="TARGET[.CAPABILITY]")
@click.argument("capability", metavar="[CAPABILITY]", required=False)
@input_option("An argument; repeatable.")
@click.option(
    "--answer",
    "answers",
    metavar="NAME=VALUE",
    type=KEY_VALUE,
    multiple=True,
    help="The answer to a question of the agent; repeatable. Others are asked on the terminal.",
)
@click.option(
    "--timeout", type=DURATION, default=CALL_TIMEOUT_S, help="Give up after this long (default: 60s)."
)
def call(
    session: Session,
    target: str,
    capability: str | None,
    inputs: tuple[tuple[str, str], ...],
    answers: tuple[tuple[str, str], ...],
    timeout: float,
) -> None:
    """Call an agent and print its answer. Each part of a streamed answer is printed on its own line.

    TARGET is an address such as greeter/ada, or module:Class in the current folder, which is deployed first.
    """
    if len(dict(answers)) < len(answers):
        raise UsageError("a question is answered twice", hint="give each --answer name once")

    def on_question(question: Question) -> Any:
        from .framework.question import answer

        return answer(session, question, dict(answers))

    target, capability = split_target(target, capability)
    raw_inputs = collect_inputs(inputs)
    manifest = manifest_of_class(session, target)
    if manifest:  # Validate first, so that invalid arguments do not start a platform.
        parse_arguments(raw_inputs, input_schema(target, capability, manifest))
    with session.started_platform() if manifest else session.platform() as platform:
        manifest = manifest or type_of(platform, target)
        arguments = parse_arguments(raw_inputs, input_schema(target, capability, manifest))
        if manifest.get("capabilities", {}).get(capability, {}).get("kind") == "stream":
            parts = platform.stream(target, capability, arguments, timeout_s=timeout, on_question=on_question)
            with closing(parts):
                _show_parts(session, parts)
            return
        answer = platform.call(target, capability, arguments, timeout_s=timeout, on_question=on_question)
    render = text.block if isinstance(answer, str) else text.pretty_json
    show_value(session, answer, lambda: session.write(render(answer)))


def _show_parts(session: Session, parts: Iterator[Any]) -> None:
    if session.format is Format.JSON:
        session.write(text.pretty_json(list(parts)))
        return
    for part in parts:
        is_text = isinstance(part, str) and session.format is Format.TABLE
        session.write(text.block(part) if is_text else text.compact_json(part))


@agents.command(
    "choose",
    examples="""
    aip agents choose
    aip agents choose bank.account/bob
    aip agents choose bank.account/bob --keep twin
    """,
)
@click.argument("address", metavar="[SERVICE.NAME/KEY]", default="")
@click.option(
    "--keep",
    metavar="own|twin|ADDRESS",
    default="",
    help="Go on with this state, and delete the others. Without it, the states are only shown.",
)
@click.option("--project", metavar="NAME", default="", help="The service's project, if it is not your own.")
def choose(session: Session, address: str, keep: str, project: str) -> None:
    """Choose the state of a service's agent whose twin has a state too. The agent keeps the effects of both."""
    from ..base.ids import project_of
    from ..runtime import codec
    from ..runtime.durable.state_marks import state_in
    from .twins import stored_conflicts

    project = "" if project == "default" else project
    conflicts = [
        conflict
        for conflict in stored_conflicts(session.home)
        if not address or (conflict.name, project_of(conflict.agent)) == (address, project)
    ]
    if keep and not address:
        raise UsageError("--keep needs the agent's address", hint="list the agents with `aip agents choose`")
    if address and not conflicts:
        raise NotFound(
            f"{address} has no states to choose from", hint="list the agents with `aip agents choose`"
        )
    if keep:
        (conflict,) = conflicts
        _, *twins = conflict.states
        keep = twins[0] if keep == "twin" and len(twins) == 1 else keep
        with session.local_platform() as platform:
            platform.get(platform.shard.choose_state(conflict.agent, keep, person()))
    rows = [
        {
            "agent": conflict.name,
            "project": project_of(conflict.agent) or "default",
            "of": owner,
            "state": None if state is None else codec.as_json(state_in(codec.decode(state))),
            "is_kept": owner == keep if keep else None,
        }
        for conflict in conflicts
        for owner, state in conflict.states.items()
    ]

    def render() -> None:
        for row in rows:
            outcome = "state" if not keep else "kept" if row["is_kept"] else "deleted"
            session.write(
                text.line(f"{row['agent']}  {row['of']}  {outcome}:") + " " + text.compact_json(row["state"])
            )
        if not rows:
            session.say("no agent has two states")
        elif not keep:
            session.say(text.line(f"next  {conflicts[0].command} --keep own|twin"))

    show_value(session, rows, render)


@agents.command(
    "clear-label",
    examples="""
    aip agents clear-label office.fraud/any --reason "it keeps only its model"
    aip agents clear-label office.notes/sales pii --yes
    """,
)
@click.argument("address", metavar="ADDRESS|SERVICE")
@click.argument("label", default="untrusted")
@click.option("--reason", default="", metavar="TEXT", help="Why its state is harmless, for the audit log.")
@click.option("--dry-run", is_flag=True, help="Only say whether it has the label.")
@click.option("--yes", is_flag=True, help="Do not ask first.")
def clear_label(session: Session, address: str, label: str, reason: str, dry_run: bool, yes: bool) -> None:
    """Take a data label from an agent, so that its callers no longer inherit it. LABEL is `untrusted` by default.

    The agent's state stays as it is, so check that first. Approvals that wait already stay. The audit log records this.
    """
    from .audit.retention import confirm

    with session.platform() as platform:
        if (has_label := platform.clear_label(address, label, dry_run=True)) and not dry_run:
            confirm(session, yes, f"Treat all that {address} has stored as no longer {label}?")
            platform.clear_label(address, label, reason=reason)
    outcome = "does not have" if not has_label else "has" if dry_run else "no longer has"
    value = {"address": address, "label": label, "had_label": has_label, "dry_run": dry_run}
    show_value(session, value, lambda: session.say(text.line(f"{address} {outcome} the label {label}")))


@agents.command(
    "forget",
    examples="""
    aip agents forget shop --dry-run
    aip agents forget shop --yes
    """,
)
@click.argument("service", metavar="SERVICE")
@click.option("--project", metavar="NAME", default="", help="The service's project, if it is not your own.")
@click.option("--dry-run", is_flag=True, help="Only count the states.")
@click.option("--yes", is_flag=True, help="Do not ask first.")
def forget(session: Session, service: str, project: str, dry_run: bool, yes: bool) -> None:
    """Delete the states and the records of effects that a cancelled service has left, so that it starts empty next time.

    SERVICE is the name of its plan. The audit log records the deletion. Business keys and memories stay.
    """
    from .audit.retention import confirm

    with session.platform() as platform:
        count = platform.forget_service(service, project=project, dry_run=True)
        if not dry_run:
            confirm(
                session, yes, f"Delete {text.count(count, 'state')} of {service}, and its records of effects?"
            )
            count = platform.forget_service(service, project=project)
    done = f"{service}: {text.count(count, 'state')} {'would be deleted' if dry_run else 'deleted'}"
    show_value(session, {"service": service, "states": count, "dry_run": dry_run}, lambda: session.say(done))


@agents.command(
    "erase",
    examples="""
    aip agents erase user:ada
    aip agents erase user:ada --project acme
    """,
)
@click.argument("whom", metavar="PERSON")
@click.option(
    "--project", metavar="NAME", default="default", help="Erase them in this project instead of your own."
)
def erase(session: Session, whom: str, project: str) -> None:
    """Erase a person's gateway conversations: their agents, the messages to those agents, and their transcripts."""
    from ..client.conversations import erase_conversations
    from ..governance.projects import ProjectStore
    from ..governance.projects.project import check_member

    with session.local_platform() as platform:
        tenant = ProjectStore(session.home).page().project(project).tenant
        erased = erase_conversations(platform, check_member(whom), tenant, person())

    def render() -> None:
        counts = (text.count(erased[f"{noun}s"], noun) for noun in ("agent", "message", "transcript"))
        session.write(f"erased: {', '.join(counts)}")
        session.say("not reached: memories, the logs and results of runs, backups")
        session.say(text.line(f"next  aip memory erase {whom}"))

    show_value(session, erased, render)


def manifest_of_class(session: Session, target: str) -> Mapping[str, Any]:
    """Return the manifest of `module:Class[/key]` in the current folder, or {} if the target is an agent's address.

    A colon alone does not identify a class, since the key in an address may contain a colon too.
    """
    entry = target.partition("/")[0]
    return session.client.inspect_code(Path.cwd(), [entry])[entry] if ":" in entry else {}


def type_of(platform: PlatformAPI, address: str) -> Mapping[str, Any]:
    """Return the platform's description of the agent's type, or {} if it is unknown. `capabilities` maps names to schemas.

    If `address` names no code version, the newest version is described.
    """
    from aip.actors.records.name_resolution import resolve

    types = platform.types(schemas=True)
    try:
        kind = resolve(address, types).partition("/")[0]
    except NotFound:
        return {}
    # The agent's type may be missing from `types`: the built-in memory agent is deployed only when it gets its first message.
    for entry in types:
        if entry["type"] == kind:
            return {**entry, "capabilities": entry["schemas"]}
    return {}


def split_target(target: str, capability: str | None) -> tuple[str, str]:
    """Return `(target, capability)`. If `capability` is not given, take it from the end of `target`.

    `target` is then split at the first dot after its `:` or `/`. For example, `agents:Greeter.web.search` gives
    `agents:Greeter` and `web.search`. So if an agent's key contains a dot, the capability must be given as a separate argument.
    A key that is an e-mail address reaches up to the last dot instead, as in `customer/ada@example.com.greet`.
    """
    if capability:
        return target, capability
    sign = ":" if ":" in target.partition("/")[0] else "/"
    head, separator, tail = target.partition(sign)
    name, dot, capability = tail.rpartition(".") if "@" in tail else tail.partition(".")
    # In `customer/ada@example.com` the last word belongs to the domain.
    is_cut = "@" in tail and "." not in name.rpartition("@")[2]
    if not separator or not dot or not name or not capability or is_cut:
        raise UsageError(
            f"the capability is missing: {target!r}",
            hint="write TARGET.CAPABILITY, such as agents:Greeter.greet or greeter/ada.greet",
        )
    return f"{head}{sign}{name}", capability


def input_schema(target: str, capability: str, manifest: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the input schema of `capability` from the agent's `manifest`, or {} if it has none. Raises `UnknownCapability`."""
    capabilities = manifest.get("capabilities") or {}
    if capabilities and capability not in capabilities:
        raise UnknownCapability(
            f"{target} has no capability {capability!r}", hint=f"it has: {', '.join(sorted(capabilities))}"
        )
    declared = capabilities.get(capability) if isinstance(capabilities, Mapping) else None
    return (declared or {}).get("input") or {}


UPGRADE_COLUMNS = (
    Column("AGENT", lambda row: row["agent"]),
    Column("MOVED", lambda row: row["moved"], right=True),
    Column("BUSY", lambda row: row["at_work"], right=True),
    Column("FROM", lambda row: ", ".join(map(_version, row["from"])) or "-"),
    Column("TO", lambda row: _version(row["to"])),
)


def _let_target_be_missing(ctx: click.Context, _: click.Parameter, source: str | None) -> str | None:
    """Make TARGET optional when `--from` (`source`) is given. Without TARGET, all agent classes in that source are upgraded."""
    if source is not None:
        ctx.default_map = {**(ctx.default_map or {}), "target": ""}
    return source


@click.command(
    "upgrade",
    cls=Command,
    examples="""
    aip upgrade .
    aip upgrade agents:Guestbook --drain
    aip upgrade agents:Guestbook --share 10% --watch 10m
    aip upgrade agents:Guestbook --back --state before
    aip upgrade agents:Guestbook --project acme
    aip upgrade --from https://example.com/releases
    """,
)
@click.argument("target", metavar="FOLDER|module:Class")
@click.option(
    "--from",
    "source",
    metavar="URL|FOLDER",
    is_eager=True,
    callback=_let_target_be_missing,
    help="Take the code from a repository of signed releases, which `aip release` writes.",
)
@click.option("--drain", is_flag=True, help="Wait until busy agents have finished their turns and moved too.")
@click.option(
    "--share",
    metavar="PERCENT",
    type=PERCENT,
    help="Canary: move only this share of the agents, always the same ones first. Repeat with a larger share to move more.",
)
@click.option(
    "--watch",
    metavar="DURATION",
    type=DURATION,
    help="Compare the canary's failures and latency with the other agents' for this long (default share: 10%). Then "
    "upgrade all agents, or roll back. With too few turns the canary stays, and the exit code is 4.",
)
@click.option("-d", "--detach", is_flag=True, help="With --watch: do not wait for its end.")
@click.option(
    "--back",
    is_flag=True,
    help="Roll back the last upgrade. Possible until a day after it reached all agents.",
)
@click.option(
    "--state",
    type=click.Choice(["now", "before"]),
    help="With --back or --watch: after a rollback, agents keep their current state (default), or get their state from "
    "before the upgrade.",
)
@click.option("--project", metavar="NAME", help="Upgrade the agents of this project instead of your own.")
@click.option(
    "--force", is_flag=True, help="Upgrade although stored work, states or keys do not fit this code."
)
def upgrade(
    session: Session,
    target: str,
    source: str | None,
    drain: bool,
    share: int | None,
    watch: float | None,
    detach: bool,
    back: bool,
    state: str | None,
    project: str | None,
    force: bool,
) -> None:
    """Move agents to new code, with their state.

    This applies to agents outside of runs, such as guestbook/lobby. FOLDER upgrades every class in the folder that has such
    agents; module:Class upgrades one class in the current folder. Runs keep their code.
    """
    if back and (share or watch or source):
        raise UsageError(
            "--back rolls back the upgrade of all agents, so it cannot be combined with --share, --watch or --from",
            hint="leave out those options",
        )
    if state and not (back or watch):
        raise UsageError(
            "--state needs --back or --watch, since it applies only to a rollback",
            hint=f"to roll back: aip upgrade {target} --back --state {state}",
        )
    if watch and share == 100:
        raise UsageError(
            "--watch cannot be used with --share 100%: it compares the old and new versions, so both need agents",
            hint="give a smaller share: --share 10%",
        )
    if detach and not watch:
        raise UsageError("--detach needs --watch", hint="add --watch, or leave out --detach")
    flags = {
        "share": share,
        "watch_s": watch,
        "back": back,
        "state": state,
        "project": project,
        "force": force,
    }
    options: Any = {name: value for name, value in flags.items() if value}
    new_code, entry = _new_code(target, source)
    with session.local_platform() as platform:
        rows = [dict(row) for row in platform.upgrade(new_code, entry, drain=drain, **options)]
        code = 0
        if watch and not detach:
            from .canary import follow

            code = follow(session, platform, rows)
    show_rows(session, rows, UPGRADE_COLUMNS, nothing="nothing to upgrade")
    for row in rows:
        if line := _upgrade_note(row, back):
            session.say(line)
    click.get_current_context().exit(code)


def _new_code(target: str, source: str | None) -> tuple[Path | str, str]:
    """Return the location of the new code (a folder or URL), and the class to upgrade.

    The class is `target` if `target` has the form `module:Class`. Otherwise the class is "".
    """
    entry = target if ":" in target else ""
    if source is not None:
        from ..client.deployment.releases import url_of

        if target and not entry:
            raise UsageError(
                "--from and a folder exclude each other", hint="give either --from or a folder argument"
            )
        return url_of(source), entry
    folder = Path.cwd() if entry else Path(target)
    if not folder.is_dir():
        raise UsageError(f"there is no folder {target}", hint="name a folder, or module:Class")
    return folder.resolve(), entry


def _version(kind: str) -> str:
    return kind.partition("@")[2]


def _upgrade_note(row: Mapping[str, Any], back: bool) -> str:
    name = row["agent"]
    if "trial" in row:
        return ""  # `--watch` has already printed the outcome of this canary upgrade.
    if row["kept"]:
        return f"{name}: {text.count(row['kept'], 'agent')} kept the state that the new version already had"
    if row["at_work"]:
        return f"{name}: {text.count(row['at_work'], 'agent')} still busy, to move after the turn"
    if back:
        return f"{name}: {row['to']} has all agents again"
    if row.get("share", 100) < 100:
        trial = f"{name}: {row['to']} is a canary for {row['share']} % of the agents"
        return f"{trial}; --share 100% promotes it, --back rolls it back"
    if not row["moved"]:
        return f"{name}: nothing to do, {row['to']} is the current version"
    return ""
