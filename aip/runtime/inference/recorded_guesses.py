"""Scans the transcript of `aip/v1` work for the places that relied on inference (`durable/guesses.py`)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .. import codec
from ..durable import guesses
from ..durable.api_versions import Guess
from ..terms import METHOD_CALL
from ..transcripts.transcript import Step, Transcript
from .state_notes import Seen, decode


def guesses_in(transcript: Transcript, work_key: str, work: str) -> Iterator[Guess]:
    """Yield a `Guess` for each inference that AIP made in this transcript.

    Under `aip/v2`, the author must declare these things.

    `work` names the agent and the capability. A guess gives `work` as its location if no source line was recorded.
    """
    keyless: set[tuple[Any, ...]] = set()
    for step in transcript.steps.values():
        begun, values = step.begun, step.begun.values
        place = (values and values.where) or work
        has_no_arguments = begun.kind in ("step", "effect") and begun.request == b"\xc0"
        if has_no_arguments and values and values.held and values.is_in_loop and not values.given:
            yield Guess(
                place, f"{begun.name.rpartition('/')[2]} is known by its variables", guesses.GIVE_ARGUMENTS
            )
        if begun.kind == "effect" and not step.is_dropped and begun.key.partition("#")[0] == work_key:
            if (identity := (begun.capability, begun.digest)) in keyless:
                yield Guess(place, guesses.equal_effect_text(begun.capability), guesses.GIVE_A_KEY)
            keyless.add(identity)
        if METHOD_CALL in begun.key and begun.kind == "call":
            yield Guess(place, f"{begun.capability} is called as a method", guesses.CALL_OWN)
        for variable, tool in _changed_globals(step).items():
            yield Guess(work, f"{tool} changes the global variable {variable}", guesses.DECLARE_FIELD)
    for note in map(decode, transcript.notes):
        for name in (*note.values, *note.changed) if isinstance(note, Seen) else ():
            yield Guess(work, f"durable code uses self.{name}", guesses.DECLARE_STATE)


def _changed_globals(step: Step) -> dict[str, str]:
    match codec.decode(step.ended.result) if step.ended and step.ended.result else None:
        case [_, {"globals": {"changed": dict(changed)}}]:
            return changed
    return {}
