"""`aip transcript test`: saves a real conversation as a test that needs no model or platform (docs/guides/testing.md)."""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path
from typing import Any

import click

from ..base.ids import is_guarded
from ..errors import AIPError, UsageError
from .framework.command import Command
from .framework.output import show_value
from .framework.session import Json, Session
from .framework.transcripts import find_transcript, transcripts_of

ENTRY = re.compile(r"([A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*):([A-Za-z_]\w*)\Z", re.ASCII)
NAME = re.compile(r"[a-z0-9_]{1,64}\Z")
# The conversation goes only into the JSON file, so none of its text can become code.
TEST = """import asyncio
from pathlib import Path

import aip.testing
from {module} import {attribute}


def test_{name}() -> None:
    agent = aip.testing.configured({attribute}, config={config})
    asyncio.run(aip.testing.play(agent, Path(__file__).with_suffix(".json"), block_io=True))
"""


@click.command(
    "test",
    cls=Command,
    examples="""
    aip transcript test last
    aip transcript test last --name refund_of_a_lamp --agent agents:Support
    """,
)
@click.argument("id", metavar="ID")
@click.option(
    "--name",
    default="",
    help="The name of the test and its files.  [default: the agent's and the transcript's]",
)
@click.option(
    "--agent",
    "entry",
    metavar="MODULE:CLASS",
    default="",
    help="The agent's class, if no plan here names it.",
)
@click.option(
    "--into",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path(),
    help="The folder for both files, from which the agent's module can be imported.  [default: this one]",
)
def save_test(session: Session, id: str, name: str, entry: str, into: Path) -> None:
    """Save a transcript with a pytest test that fails if the agent departs from this conversation.

    The JSON file contains the whole conversation, unencrypted, so read it before you commit it.
    """
    with transcripts_of(session) as source:
        saved = source.transcript(find_transcript(source, id), whole=True)
    if is_guarded(saved["address"]):
        raise UsageError(
            f"{saved['id']} is the transcript of a guarded program (`aip guard`), which AIP cannot replay",
            hint="choose an agent's transcript",
        )
    if saved["state"] not in ("succeeded", "failed"):
        raise UsageError(
            f"the work of {saved['id']} is {saved['state']}, so it cannot be saved as a test",
            hint="choose a transcript whose work has ended",
        )
    planned, config = _of_plan(session, saved)
    match = ENTRY.match(entry or planned)
    if match is None:
        raise UsageError(
            f"{entry!r} is not a class" if entry else f"no plan here names the class of {saved['agent']}",
            hint="name it: --agent agents:Support",
        )
    name = name or f"{re.sub(r'[^a-z0-9]+', '_', saved['agent'])[:40]}_{saved['id'][2:8]}"
    if not NAME.match(name):
        raise UsageError(
            f"--name {name!r} is invalid: write up to 64 lowercase letters, digits and underscores"
        )
    test, data = into / f"test_{name}.py", into / f"test_{name}.json"
    if taken := next((path for path in (test, data) if path.exists()), None):
        raise UsageError(f"{taken} exists already", hint="give another --name")
    code = TEST.format(module=match[1], attribute=match[2], name=name, config=repr(config))
    try:
        into.mkdir(parents=True, exist_ok=True)
        data.write_text(json.dumps(saved, ensure_ascii=False, indent=1) + "\n", encoding="utf-8")
        test.write_text(code, encoding="utf-8")
    except OSError as error:
        with contextlib.suppress(OSError):
            data.unlink()
        raise UsageError(f"{into} cannot be written: {error.strerror}", hint="give another --into") from None
    show_value(session, {"test": str(test), "transcript": str(data)}, lambda: session.write(str(test)))
    session.say(f"{data} has the whole conversation; run the test with: pytest {test}")


def _of_plan(session: Session, saved: Json) -> tuple[str, dict[str, Any]]:
    """Return the class and configuration of a transcript's agent, or empty values unless it belongs to a local run."""
    from aip.actors.records.run_spec import read_spec

    if not saved["run"] or session.place[1] is not None:
        return "", {}
    try:
        spec = read_spec(session.home, saved["run"])
    except AIPError:  # The run was removed.
        return "", {}
    kind = saved["address"].partition("/")[0]
    pool = next((use.spec for use in spec.pools if kind in use.spec.types), None)
    if pool is None:
        return "", {}
    entry, config = pool.types[kind], pool.configs.get(kind, {})
    if "code_root" in config and "entry" in config:
        return config["entry"], config["config"]
    return entry, config
