"""`aip settings`: shows the local platform's effective settings, validates aip.yaml, and prints a sample file."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Json, Session

if TYPE_CHECKING:
    from ..storage.settings.file import Document, Section

COLUMNS = (
    Column("SETTING", lambda row: row["setting"]),
    Column("VALUE", lambda row: text.compact_json(row["value"])),
    Column("FROM", lambda row: row["from"]),
)
DEFAULT = "default"


@click.group(
    "settings",
    cls=CommandGroup,
    examples="""
    aip settings show
    aip settings check
    aip settings sample
    """,
)
def settings() -> None:
    """Show and check the platform's settings in AIP_HOME/aip.yaml: show, check, sample."""


@settings.command(
    "show",
    examples="""
    aip settings show
    aip settings show -o json
    """,
)
def show(session: Session) -> None:
    """Show every effective setting, and where its value comes from.

    The platform reads its limits only at startup. If you edit a limit later, both the edited and the effective value are shown.
    Edits to all other settings in aip.yaml take effect without a restart. If aip.yaml is invalid, the last valid values stay in
    force.
    """
    from ..storage.settings.file import SECTIONS, SettingsInvalid, check, read

    try:
        document = read(session.home)
    except SettingsInvalid:
        document = None  # The invalid file is reported below, after the settings are shown.
    rows = [row for name in SECTIONS for row in _rows(session, name, document)]
    show_rows(session, rows, COLUMNS, nothing="there are no settings")
    try:
        check(session.home)
    except SettingsInvalid as error:
        session.say(text.line(f"aip.yaml is invalid, see `aip settings check`: {error.message}"))


@settings.command("check", examples="aip settings check")
def check_file(session: Session) -> None:
    """Check AIP_HOME/aip.yaml, and list every mistake with its line."""
    from ..storage.settings.file import FILE, check, flat

    sections = check(session.home)
    path = session.home.root / FILE
    names = sorted(
        f"{name}.{setting}"
        for name, values in sections.items()
        for setting in flat(values.model_dump(mode="json", exclude_unset=True))
    )
    line = f"{path} is valid: {len(names)} set"
    if not path.exists():
        line = f"there is no {path}: the defaults are in force"
    show_value(session, {"file": str(path), "set": names}, lambda: session.say(text.line(line)))


@settings.command(
    "sample",
    examples="""
    aip settings sample
    aip settings sample > ~/.aip/aip.yaml
    """,
)
def sample(session: Session) -> None:
    """Print a template for aip.yaml with every setting, its default and its meaning, all commented out."""
    from ..storage.settings.file import sample as written

    show_value(session, {"text": written()}, lambda: session.write(written().rstrip("\n")))


def _rows(session: Session, name: str, document: Document | None) -> Sequence[Json]:
    from ..storage.settings.file import FILE, SettingsInvalid, flat, model_of, section

    model = model_of(name)
    try:
        configured: Section | None = section(session.home, name, model)
    except SettingsInvalid:
        configured = None
    active, source = _in_force(session, name, configured)
    default = flat(model().model_dump(mode="json"))
    in_file = flat(configured.model_dump(mode="json")) if configured else {}
    rows = []
    for setting, value in flat(active.model_dump(mode="json")).items():
        position = document.keys.get((name, *setting.split("."))) if document else None
        origin = DEFAULT if value == default.get(setting) else source
        if position and value == in_file.get(setting):
            origin = f"{FILE}:{position[0]}"
        elif value != in_file.get(setting, value):
            origin += f"; {FILE} has {text.compact_json(in_file[setting])}, from the next `aip up` on"
        if (name, setting, value) == ("kill", "reset_signers", None):
            value, origin = _default_signers(session)
        rows.append({"setting": f"{name}.{setting}", "value": value, "from": origin})
    return rows


def _in_force(session: Session, name: str, configured: Section | None) -> tuple[Section, str]:
    """Return the effective values of a settings section, and a description of where they come from."""
    from aip.actors.launch import launcher

    from ..storage.settings.current import last_good
    from ..storage.settings.file import model_of

    model = model_of(name)
    if name == "limits" and (running := launcher.find(session.home)) is not None:
        return model.model_validate(running.limits), "aip.yaml at the last `aip up`"
    if configured is not None:
        return configured, "aip.yaml"
    return last_good(session.home, name, model) or model(), "aip.yaml before its mistake"


def _default_signers(session: Session) -> tuple[int, str]:
    from ..governance.kill import settings

    place = "a cluster" if settings.is_cluster(session.home) else "a laptop"
    return settings.signers_needed(session.home, settings.KillSettings()), f"{DEFAULT}, of {place}"
