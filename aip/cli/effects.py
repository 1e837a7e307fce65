"""`aip effects`: inspects the connectors through which agents act on outside systems, resolves doubts, and frees business keys.

Connectors are read from the effect gateway, which starts with the first effect. Until then they are read from effects.yaml, and
the output mentions this.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from ..errors import AIPError, NotFound, PlatformUnavailable, UsageError
from ..runtime.ports import CellLost, NotSent
from ..runtime.state.shared_keys import unmarked
from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Json, Session

if TYPE_CHECKING:
    from ..client import Platform
    from ..governance.effects.configuration import EffectsConfig
    from ..runtime.state.doubt import Doubt
    from ..storage.settings import Home

AWAY = (NotSent, CellLost, PlatformUnavailable)
REQUEST_BYTES_MAX = 8 * 2**20  # The same limit as in the effect gateway.
PATH = click.Path(path_type=Path, dir_okay=False)
CONNECTOR_COLUMNS = (
    Column("CONNECTOR", lambda row: row["name"]),
    Column("KIND", lambda row: row["connector"]),
    Column("ALLOWS", lambda row: ", ".join(row["reaches"])),
    Column("RATE", lambda row: f"{row['rate_per_s']:g}/s", right=True),
    Column("CONCURRENCY", lambda row: row["concurrency"], right=True),
    Column("KEPT", lambda row: ": ".join(filter(None, (str(row["kept"] or ""), row["away"])))),
)
IN_DOUBT_COLUMNS = (
    Column("ID", lambda row: row.get("id", "")),
    Column("SINCE", lambda row: text.moment(row["at"])),
    Column("AGENT", lambda row: row["agent"]),
    Column("EFFECT", lambda row: row["effect"]),
    Column("KEY", lambda row: unmarked(row["key"])),
    Column("WORK", lambda row: row.get("message") or "/".join(filter(None, (row["run"], row.get("task"))))),
    Column(
        "ARGUMENTS",
        lambda row: json.dumps(row["arguments"], ensure_ascii=False) if row.get("arguments") else "",
    ),
)
HOLDER_COLUMNS = (
    Column("STATE", lambda row: " ".join(filter(None, (row["state"], row["doubt"])))),
    Column("SINCE", lambda row: text.moment(row["since_s"]) if row["since_s"] else ""),
    Column("WORK", lambda row: row["work"]),
    Column("PERSON", lambda row: row["person"]),
    Column("AGENT", lambda row: row["agent"]),
)
PROJECT = click.option(
    "--project", default="", metavar="NAME", help="The project; by default the default project."
)


@click.group(
    "effects",
    cls=CommandGroup,
    examples="""
    aip effects list
    aip effects check effects.yaml
    aip effects describe tickets '{"method": "POST", "url": "https://api.example.com/v1/tickets"}'
    aip effects reload
    aip effects in-doubt
    """,
)
def effects() -> None:
    """Inspect what agents can do outside the platform: their connectors, effects in doubt, and business keys."""


@effects.command(
    "list",
    examples="""
    aip effects list
    aip effects list -o json
    """,
)
def list_connectors(session: Session) -> None:
    """List the connectors in force, what they allow, and how many effects are queued. Secrets are shown by name only."""
    with connectors_in_force(session) as in_force:
        queued = _kept(in_force)
        rows = [
            {
                "name": name,
                **config,
                "reaches": allowed_by(config),
                "kept": 0,
                "away": "",
                **queued.get(name, {}),
            }
            for name, config in in_force.connectors.items()
        ]
        show_rows(session, rows, CONNECTOR_COLUMNS, nothing="no connector is configured")
        if in_force.platform is None and not session.machine:
            session.say(text.line(f"read from {file_of(session)}, since the effect gateway is not running"))


@effects.command(
    "describe",
    examples="""
    aip effects describe tickets '{"method": "POST", "url": "https://api.example.com/v1/tickets", "json": {}}'
    aip effects describe reports -
    """,
)
@click.argument("connector")
@click.argument("request", metavar="REQUEST|-")
def describe(session: Session, connector: str, request: str) -> None:
    """Describe what an effect would do, without performing it. Exit code 4 if the connector refuses it.

    Only the connector's own limits are checked: not the policy, the plan's grants or the kill switch.
    """
    body = _read_request(request)
    with connectors_in_force(session) as in_force:
        if in_force.platform is not None:
            description = in_force.platform.get(in_force.platform.effects.describe(connector, body))
        else:
            description = _describe(in_force.connectors, connector, body)
    result = {"connector": connector, "says": description}
    show_value(session, result, lambda: session.write(text.line(str(description))))


@effects.command("reload", examples="aip effects reload")
def reload(session: Session) -> None:
    """Reload effects.yaml. If it is invalid, nothing changes; running effects finish with the old settings."""
    with session.local_platform() as platform:
        read_config(file_of(session))  # Reject an invalid file without starting the effect gateway.
        names = platform.get(platform.effects.reload())
    line = f"in force: {', '.join(names) or 'no connector'}"
    show_value(session, {"connectors": names}, lambda: session.say(text.line(line)))


@effects.command(
    "check",
    examples="""
    aip effects check
    aip effects check effects.yaml
    """,
)
@click.argument("path", metavar="[FILE]", type=PATH, required=False)
def check(session: Session, path: Path | None) -> None:
    """Check a file of connectors, by default AIP_HOME/effects.yaml. Exit code 3 if it is invalid.

    A secret, folder or program that is missing on this machine is a warning, which does not change the exit code.
    """
    file = path or file_of(session)
    config = read_config(file)
    warnings = find_missing(config, session.home)
    if not session.machine:
        for warning in warnings:
            session.say(text.line(f"warning: {warning.where}: {warning.message} ({warning.hint})"))
    line = f"{file}: {text.count(len(config.connectors), 'connector')}, no problem found"
    line += f", {text.count(len(warnings), 'warning')}" if warnings else ""
    result = {
        "file": str(file),
        "connectors": sorted(config.connectors),
        "warnings": [asdict(warning) for warning in warnings],
    }
    show_value(session, result, lambda: session.write(text.line(line)))


@effects.command(
    "in-doubt",
    examples="""
    aip effects in-doubt
    aip effects in-doubt -o json
    """,
)
def list_in_doubt(session: Session) -> None:
    """List the effects that have started but have no known outcome. Check each one in the outside system that it acts on.

    If no platform is running, this command reads the audit log and shows no IDs and no arguments.
    """
    from ..governance.audit.lookup import open_effects
    from ..governance.audit.segments import log_path

    with session.platform_if_any() as platform:
        if platform is None:
            rows = open_effects(log_path(session.home.audit))
        else:
            rows = list(map(_doubt_row, platform._doubts()))
    show_rows(session, rows, IN_DOUBT_COLUMNS, nothing="no effect waits for a decision")


def _doubt_row(doubt: Doubt) -> dict[str, Any]:
    from ..runtime.guard.waiting import of_doubt

    row = of_doubt(doubt, {}, is_mine=True)
    stored = {name: getattr(doubt, name) for name in ("id", "agent", "effect", "key", "at", "why")}
    return stored | {
        "run": row["run"],
        "task": row["task"],
        "message": row["message"],
        "arguments": row["effect_arguments"],
    }


@effects.command(
    "resolve",
    examples="""
    aip effects resolve e-5f0c41d1b7a2e9c8 --happened --result "refunded 210 USD"
    aip effects resolve e-5f0c41d1b7a2e9c8 --happened --result '{"refund": "re_81"}'
    aip effects resolve e-5f0c41d1b7a2e9c8 --not-happened --comment "not on the statement"
    """,
)
@click.argument("id")
@click.option(
    "--happened", is_flag=True, help="It took place. It is not done again, and the work gets the result."
)
@click.option(
    "--not-happened", is_flag=True, help="It did not take place. Work that waits for it does it now."
)
@click.option(
    "--result", metavar="TEXT|JSON", help="What the effect would have returned. It must fit its type."
)
@click.option("--comment", default="", metavar="TEXT", help="A comment, for the audit log.")
def resolve(
    session: Session, id: str, happened: bool, not_happened: bool, result: str | None, comment: str
) -> None:
    """Record the outcome of an effect in doubt, so that the waiting work continues. This cannot be undone.

    ID is from `aip approve` or `aip effects in-doubt`. Check the outside system first.
    """
    if happened == not_happened:
        raise UsageError(
            "the outcome is missing or ambiguous", hint="give either --happened or --not-happened"
        )
    with session.platform() as platform:
        value = None
        if result is not None:
            rows = platform.approvals(all=True, kinds=["doubt"], id=id)
            value = read_result(result, rows[0]["schema"] if rows else None)
        resolution = platform.resolve_effect(id, happened, value, comment=comment)
    follows = (
        f"{', '.join(resolution['continues'])} continues"
        if resolution["continues"]
        else "no work waits for it"
    )
    line = f"{id} {'happened' if happened else 'did not happen'}; {follows}"
    show_value(session, resolution, lambda: session.say(text.line(line)))


def read_result(typed: str, schema: Json | None) -> Any:
    """Read a result as JSON, or else as a text. If `schema` allows only a text, digits are one too. `api.js` has the same rules.

    A number that a result cannot hold exactly stays the text of its digits.
    """
    from decimal import Decimal

    kinds = {str(part.get("type")) for part in (schema or {}).get("anyOf", [schema or {}])}
    is_text = kinds - {"null"} == {"string"}
    try:
        value = json.loads(
            typed,
            parse_int=lambda digits: int(digits) if -(2**63) <= int(digits) < 2**64 else digits,
            parse_float=lambda digits: (
                float(digits) if Decimal(repr(float(digits))) == Decimal(digits) else digits
            ),
            parse_constant=str,
        )
    except (ValueError, ArithmeticError, RecursionError) as error:
        if not is_text and typed.lstrip().startswith(("{", "[")):
            raise UsageError(
                f"invalid --result: {error}", hint="correct the JSON, or put a text in double quotes"
            ) from None
        return typed
    return typed if is_text and not isinstance(value, str | None) else value


@effects.command(
    "holder",
    examples="""
    aip effects holder shop.refund A17
    aip effects holder account.collect t1 2027-01 -o json
    """,
)
@click.argument("name")
@click.argument("values", nargs=-1, required=True)
@PROJECT
def holder(session: Session, name: str, values: tuple[str, ...], project: str) -> None:
    """Show who holds the business key NAME for VALUES, and how far that work has come. Fails if the key is free.

    NAME is CLASS.CAPABILITY for `once_per`, CLASS.EFFECT for `ctx.once`, SERVER.TOOL for an MCP tool, and functions.TOOL for a
    function or a framework's tool, unless the code gives the key a name.
    """
    with session.local_platform() as platform:
        view = platform.business_key(name, *values, project=project)
    key = (
        [Column("IDEMPOTENCY KEY", lambda row: row["idempotency_key"])]
        if view["state"] == "half done"
        else []
    )
    show_value(session, view, lambda: show_rows(session, [view], (*HOLDER_COLUMNS, *key), nothing=""))


@effects.command(
    "release", examples='aip effects release shop.refund A17 --comment "the bank has returned it"'
)
@click.argument("name")
@click.argument("values", nargs=-1, required=True)
@PROJECT
@click.option("--comment", default="", metavar="TEXT", help="The reason, for the audit log.")
def release(session: Session, name: str, values: tuple[str, ...], project: str, comment: str) -> None:
    """Free the business key NAME for VALUES, so that the next request acts AGAIN. This cannot be undone."""
    with session.local_platform() as platform:
        view = platform.release_business_key(name, *values, project=project, comment=comment)
    line = f"{name} for {' '.join(values)} was {view['state']}, and is free; the next request acts"
    show_value(session, view, lambda: session.say(text.line(line)))


@effects.command(
    "retire",
    examples="""
    aip effects retire clerk.pay --successor clerk.transfer
    aip effects retire clerk.remind --comment "reminders have ended"
    """,
)
@click.argument("name")
@click.option(
    "--successor", default="", metavar="NAME", help="The key's new name, which takes over its values."
)
@PROJECT
@click.option("--comment", default="", metavar="TEXT", help="The reason, for the audit log.")
def retire(session: Session, name: str, successor: str, project: str, comment: str) -> None:
    """Say what has become of the business key NAME, so that the work which it holds goes on. This cannot be undone.

    With --successor, the key was renamed, and nothing that it has done happens again. Without, the held work is another act,
    and ACTS for the values that NAME has taken.
    """
    with session.local_platform() as platform:
        platform.retire_business_key(name, successor=successor, project=project, comment=comment)
    line = f"{successor} has the values of {name}" if successor else f"{name} is retired"
    result = {"name": name, "successor": successor}
    show_value(session, result, lambda: session.say(text.line(f"{line}; held work goes on")))


# Connectors -----------------------------------------------------------------------------------------------------------


def file_of(session: Session) -> Path:
    from ..governance.effects.configuration import FILE_NAME

    return session.home.root / FILE_NAME


def read_config(path: Path) -> EffectsConfig:
    """Read a file of connectors. Raises `EffectsInvalid` if the file is invalid, or `UsageError` if it cannot be read."""
    from ..governance.effects.configuration import FILE_BYTES_MAX, parse_yaml

    try:
        with path.open("rb") as file:
            return parse_yaml(file.read(FILE_BYTES_MAX + 1))
    except OSError as error:
        raise UsageError(
            f"cannot read {path}: {error.strerror}", hint="see docs/guides/effects.md for an example file"
        ) from None


def configured_connectors(session: Session) -> Collection[str]:
    """Return the connector names in effects.yaml, or () if the file is unreadable (`aip effects check` reports why)."""
    try:
        return tuple(read_config(file_of(session)).connectors)
    except AIPError:
        return ()


class InForce(NamedTuple):
    """The connectors that are in use, and their source.

    `platform` is set if the connectors came from its effect gateway. It is None if they were read from effects.yaml.
    """

    connectors: Mapping[str, Json]
    platform: Platform | None


@contextmanager
def connectors_in_force(session: Session) -> Iterator[InForce]:
    with session.platform_if_any() as platform:
        if platform is not None:
            try:
                connectors = platform.get(platform.effects.connectors.once())
            except AWAY:
                pass  # The effect gateway has not started yet, so fall back to effects.yaml below.
            else:
                yield InForce(connectors, platform)
                return
        path = file_of(session)
        config = read_config(path).model_dump(mode="json")["connectors"] if path.exists() else {}
        yield InForce(config, None)


def _kept(found: InForce) -> Mapping[str, Json]:
    """Map each connector's name to `{"kept": number of queued effects, "away": reason}`.

    The reason says why the connector's outside system is unreachable. It is "" if there is no such problem.
    """
    if found.platform is None or not any(config.get("keep") for config in found.connectors.values()):
        return {}
    try:
        return found.platform.get(found.platform.broker.kept.once())
    except AWAY:
        return {}  # The broker, which queues effects, has not started yet, so no effect is queued.


def _describe(connectors: Mapping[str, Json], name: str, request: Any) -> str:
    """Describe an effect as the effect gateway would, without resolving any secrets."""
    from ..governance.effects.configuration import make_connectors, parse_config
    from ..governance.effects.connector import one_line
    from ..governance.effects.vault import Vault

    if name not in connectors:
        names = ", ".join(sorted(connectors)) or "none"
        raise NotFound(f"there is no connector {name!r}", hint=f"effects.yaml has: {names}")
    config = parse_config({"connectors": {name: connectors[name]}})
    connector = make_connectors(config, Vault(str, lambda: 0.0))[name]
    return one_line(connector.describe(connector.check(request)))


def _read_request(request: str) -> Any:
    body = sys.stdin.read(REQUEST_BYTES_MAX + 1) if request == "-" else request
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        raise UsageError(
            f"the request is not JSON: {error}",
            hint="see docs/reference/limits.md#fields-of-connectors",
        ) from None


def allowed_by(config: Json) -> list[str]:
    """Return the targets that a connector's settings allow, as text for display."""
    match config["connector"]:
        case "http":
            return [f"{'/'.join(rule['methods'])} {rule['url']}" for rule in config["allow"]]
        case "webhook":
            return [config["url"]]
        case "platform":
            return [f"{name} at {config['url']}" for name in config["allow"]]
        case "file":
            return [f"{'/'.join(config['modes'])} {config['root']}"]
        case "process":
            return sorted(config["commands"])
        case "smtp":
            return list(config["recipients"])
    return []


@dataclass(frozen=True, slots=True)
class Missing:
    """Something that a connector needs and this machine lacks. Only a warning, as the file may be for another machine."""

    where: str
    message: str
    hint: str


def find_missing(config: EffectsConfig, home: Home) -> list[Missing]:
    return [
        missing
        for name, connector in sorted(config.connectors.items())
        for missing in _missing_of(name, connector.model_dump(mode="json"), home)
    ]


def _missing_of(name: str, config: dict[str, Any], home: Home) -> Iterator[Missing]:
    from .. import secret

    for reference in sorted(set(_references(config))):
        try:
            secret.resolve(reference, home)
        except AIPError as error:
            yield Missing(name, error.message, error.hint)
    if config["connector"] == "file" and not Path(config["root"]).is_dir():
        yield Missing(f"{name}.root", f"there is no folder {config['root']}", "create it")
    if (authorities := config.get("ca_file")) and not os.access(authorities, os.R_OK):
        yield Missing(f"{name}.ca_file", f"cannot read {authorities}", "leave it out to use the system's")
    for command, settings in config.get("commands", {}).items():
        program = settings["argv"][0]
        if not os.access(program, os.X_OK):
            where = f"{name}.commands.{command}"
            yield Missing(where, f"{program} is not an executable file", "use its absolute path")


def _references(value: Any) -> Iterator[str]:
    """Yield every secret reference in a nested value."""
    from ..governance.effects.vault import references

    match value:
        case str():
            yield from references(value)
        case dict():
            for item in value.values():
                yield from _references(item)
        case list():
            for item in value:
                yield from _references(item)
