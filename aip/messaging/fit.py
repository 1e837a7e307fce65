"""Compares an accepted message with the manifest of its agent, whose code may have changed since (semantics R14).

The check of a release names the messages that would not fit. If the release is deployed anyway, such a message stops with
`steps.diverged`, as waiting work does. It is then listed, and each later release retries it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from ..base.formats.json_schema import SchemaUnusable, UntrustedSchema
from ..errors import AIPError
from ..runtime import codec
from ..runtime.transcripts.transcript import StepsDiverged
from .states import Message

# The errors of a message that its agent has not taken. An agent that it calls may raise the same ones.
NOT_TAKEN = frozenset({"payload.invalid", "capability.unknown", "user.not_found"})


def wrong_names(manifest: Mapping[str, Any] | None, message: Message) -> list[str]:
    """Return the reasons for which an agent certainly refuses a message."""
    if manifest is None:
        return ["has no agent"]
    if (declared := manifest["capabilities"].get(message.capability)) is None:
        return [] if manifest.get("open_ended") or message.capability.startswith("aip.") else ["is gone"]
    given, takes = codec.decode(message.payload), declared["input"]
    if not isinstance(given, dict):
        return []
    unknown = (
        given.keys() - takes.get("properties", {}).keys()
        if takes.get("additionalProperties") is False
        else ()
    )
    missing = set(takes.get("required", ())) - given.keys()
    return [
        *(f"no longer takes {name!r}" for name in sorted(unknown)),
        *(f"needs {name!r}" for name in sorted(missing)),
    ]


def wrong_values(manifest: Mapping[str, Any] | None, message: Message) -> list[str]:
    """Return the arguments that break their schemas. The agent may convert them, so only a new fault counts."""
    with suppress(SchemaUnusable):
        if declared := manifest and manifest["capabilities"].get(message.capability):
            given = codec.as_json(codec.decode(message.payload))
            places = (
                problem.partition(":")[0] for problem in UntrustedSchema(declared["input"]).problems(given)
            )
            return [f"takes another type of {place.removeprefix('$.')!r}" for place in places if place != "$"]
    return []


def unfit(manifest: Mapping[str, Any] | None, message: Message, error: AIPError) -> AIPError:
    """Return the error for a message from before the latest release, whose attempt has raised one of `NOT_TAKEN`."""
    if not (wrong_names(manifest, message) or wrong_values(manifest, message)):
        return error
    return StepsDiverged(
        f"the message was accepted for earlier code, and does not fit this release: {error.message}",
        hint="deploy code that takes it, which retries it; or finish it by hand, and run `aip messages dismiss`",
    )
