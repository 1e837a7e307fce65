"""Reports the lines that work under `aip/v1` but would be refused or lose data under `aip/v2`, for `aip plan upgrade`."""

from __future__ import annotations

import functools
import json
import os
import sys
from types import FrameType

from ..current_turn import current_turn
from .api_versions import where
from .introspection import is_authors, module_of, waiting_frames

# The environment variable that names the output file: one JSON array per finding.
VARIABLE = "AIP_GUESSES_FILE"

GIVE_A_KEY = "give it key=ctx.key(…): one key for all tries, and another for each effect that is to happen"
GIVE_ARGUMENTS = "name the function, and pass its values as arguments"
DECLARE_HANDLING = "write `with ctx.handling(ERROR):` around the `try`"
READ_ATTRIBUTES = 'read its attributes, or set step_results = "plain" in the class'
DECLARE_STATE = (
    "keep data in a `State` and change it with `ctx.update`; annotate a client as `aip.Service[…]`"
)
CALL_OWN = "write `await ctx.call_own(NAME, {…})`"
RAISE_FAILED = "raise aip.EffectFailed where nothing was done; any other exception is never tried again"
DECLARE_FIELD = (
    "keep what changes in a field of the context, and annotate clients and shared data as `aip.Service[…]`"
)
DECLARE_KEPT = "annotate the field as `aip.Kept[…]` if it is to last"


def equal_effect_text(name: str) -> str:
    return f"the source decides whether the equal effect {name!r} is a retry"


def is_collecting() -> bool:
    return _file() is not None


@functools.cache
def _file() -> str | None:
    return os.environ.get(VARIABLE) or None


def note_guess(place: str, text: str, cure: str) -> None:
    if is_collecting():
        _write(place, text, cure)


# The cache skips repeated calls, so a source line in a loop is reported only once.
@functools.lru_cache(4_096)
def _write(*guess: str) -> None:
    with open(_file() or os.devnull, "a", encoding="utf-8") as file:
        file.write(json.dumps(guess) + "\n")


def callers_line() -> str:
    """Return the innermost line of the author's code on the call stack, as `file.py:12`; "" if there is none."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not is_authors(frame, ""):
        if module_of(frame) == "asyncio.events":  # The frames above this one only started the event loop.
            return _starters_line()
        frame = frame.f_back
    return where([(frame, frame.f_lasti)] if frame else [])


def _starters_line() -> str:
    """Return the author's line that started this task, for tasks that run no author code, like `gather(ctx.effect(…))`."""
    if (turn := current_turn()) is None:
        return ""
    if turn.keys.branches is not None:
        return where(turn.keys.branches.position()[0])
    frames = list(waiting_frames(turn.keys.task)) if turn.keys.task else []
    return where([(frame, frame.f_lasti) for frame in reversed(frames) if is_authors(frame, "")])
