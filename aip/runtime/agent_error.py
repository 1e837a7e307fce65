"""Converts an exception in agent code into the error that callers get, with its cause and its file and line in user code.

    raised                                        message
    ValueError("no price")                        ValueError: no price
    PriceError("row 7") from KeyError("cost")     PriceError: row 7, caused by KeyError: 'cost' (prices.py:12)
    a TaskGroup in which one task failed          ValueError: no price (prices.py:12)
    ExceptionGroup("2 uploads failed", [a, b])    2 uploads failed: OSError: a (store.py:8); OSError: b (store.py:8)
    sys.exit(2)                                   SystemExit: 2

An `AIPError` keeps its class, even as the only member of a group, because callers and runs react to the class.
"""

from __future__ import annotations

import logging
import os
import re
import traceback
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePath
from typing import TypeVar

from ..base.system.ownership import OWNER
from ..errors import MAY_HAVE_ACTED, PROBLEMS_SHOWN_MAX, AgentFailed, AIPError, plain, problem_line
from ..redaction import RESOLVED, redacted
from . import codec
from .waits import WAITS, combined

V = TypeVar("V", list[object], dict[str, object])

FRAMES_MAX = 20  # The maximum number of traceback entries that are sent with an error.
CAUSES_MAX = 5  # The maximum number of group members, or chained causes, that a message names.
CAUSE_CHARS_MAX = 1_000  # The length limit for each cause, so that the first leaves room for the others.
LEAVES_MAX = 10_000  # The maximum number of exceptions counted in a group.

# The name of the attribute and error detail that hold a serialised exception, which a guarded method's caller can re-raise.
LOGGED_LINES_MAX = 60  # The maximum number of traceback lines that are logged, counted from the end.
# The logger for tracebacks. They may contain personal data, so only the run's log and the application's handlers receive them.
FAILURES = "aip.failure"
COPY_HINT = (
    "agents run from a copy of its folder. To reach the real file, write `workdir: .` in the plan and use a relative path; "
    "list a file that may be lost in `scratch_files`"
)

# The error detail by which a model is warned that its tool may have acted. The recorded errors of earlier releases lack it,
# so a replay builds the same request to the model.
WARNS_MODEL = "warns_model"
# The error detail with the lines that a model reads after the error's message. Earlier releases' records lack it too.
CURE = "for_model"

OWN_ATTRIBUTES = ("aip_", "__aip")  # The attributes that AIP adds to an exception begin with one of these.

_STOPPED_REQUEST = "__aip_stopped_request__"
_ACTED = "aip_may_have_acted"
_PLACE = re.compile(r" \([^()\n]+\.py:[0-9]+\)")
_GENERIC = "unhandled errors in a TaskGroup"  # The default message of task group errors in asyncio and anyio.


def agent_error(error: BaseException, code_root: str) -> AIPError:
    """Convert an exception raised by an agent into the error for its caller. `code_root` is the folder of the user's code."""
    remove_secrets(error)
    causes = [_stopped_request(leaf) or leaf for leaf in islice(_leaves(error), LEAVES_MAX)]
    if len(waits := [cause for cause in causes if isinstance(cause, WAITS)]) == len(causes):
        causes = [combined(waits)]
    first = causes[0]
    if isinstance(first, AIPError) and _represents_all(first, causes):
        first.message, first.hint = sendable(redacted(first.message)), sendable(redacted(first.hint))
        first.details = _shown(first.details)
        if not type(first).__module__.startswith("aip."):
            first.details.setdefault("location", sendable(_location(first, code_root)))
        return first
    main = first if len(causes) == 1 else error
    kind = type(main)
    failed = AgentFailed(
        sendable(_message(error, causes, code_root)),
        hint=sendable(_hint(first, code_root)),
        type=f"{kind.__module__}.{kind.__qualname__}",
        args=_shown(list(first.args)),
        location=sendable(_location(first, code_root)),
        traceback=sendable(_traceback(main, code_root)),
    )
    if any(map(may_have_acted, (*causes, *_raised_from(first)))):
        mark_acted(failed)
    from .unknown_outcome import UNKNOWN, leaves_unknown  # Imported lazily: clients do not need it.

    if leaves_unknown(error):
        failed.details[UNKNOWN] = True
    return failed


def remove_secrets(error: BaseException) -> None:
    """Remove resolved secrets from an exception and those that it refers to, in place.

    The code that catches a step's exception then reads the same text as its replay, which gets the recorded exception.
    """
    waiting, seen = [error] if RESOLVED.spellings else [], set[int]()
    while waiting:
        if id(error := waiting.pop()) in seen:
            continue
        seen.add(id(error))
        # The attributes that AIP adds carry records of the author's data, which a replay needs unchanged.
        parts = {name: part for name, part in vars(error).items() if not name.startswith(OWN_ATTRIBUTES)}
        slots = ("args", "filename", "filename2", "strerror") if isinstance(error, OSError) else ("args",)
        parts |= {name: getattr(error, name) for name in slots}
        for name, part in () if isinstance(error, AIPError) else parts.items():
            with suppress(
                Exception
            ):  # An attribute may be any object. Its text is filtered wherever it is reported.
                if (hidden := redacted(part)) is not part:
                    object.__setattr__(error, name, hidden)
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        others = (error.__cause__, error.__context__, *members, *error.args, *parts.values())
        waiting += (other for other in others if isinstance(other, BaseException))


def mark_stopped_request(error: AIPError) -> None:
    """Mark an error that AIP raises inside an HTTP client, so that it is found even if an SDK wraps it."""
    vars(error)[_STOPPED_REQUEST] = True


def _stopped_request(error: BaseException) -> BaseException | None:
    if isinstance(error, AIPError) or may_have_acted(error):
        return None
    return next((cause for cause in _raised_from(error) if _STOPPED_REQUEST in vars(cause)), None)


def mark_acted(error: BaseException) -> None:
    """Mark an exception from an effect or tool that may already have run, so that no caller retries it automatically."""
    if isinstance(error, AIPError):
        error.details[MAY_HAVE_ACTED], vars(error)["retryable"] = True, False
        error.details[WARNS_MODEL] = True
    else:
        vars(error)[_ACTED] = True


def note_cure(error: AIPError) -> None:
    """Add the problems and the hint of a tool's error to the text for the model that has called the tool.

    Two kinds of hints are for operators and developers, and are left out: the default hints of AIP's own classes, and the hints
    that AIP gives to other exceptions.
    """
    if isinstance(error, WAITS):
        return
    problems = None if isinstance(error, AgentFailed) else error.details.get("problems")
    lines = map(problem_line, problems if isinstance(problems, list | tuple) else ())
    cure = [f"- {line}" for line in lines if line not in error.message][:PROBLEMS_SHOWN_MAX]
    is_default = error.hint == error.default_hint and type(error).__module__.startswith("aip.")
    cure += (
        [f"hint: {error.hint}"] if error.hint and not is_default and "traceback" not in error.details else []
    )
    if cure:
        error.details[CURE] = "\n".join(cure)


def may_have_acted(error: BaseException) -> bool:
    return bool(error.details.get(MAY_HAVE_ACTED) if isinstance(error, AIPError) else vars(error).get(_ACTED))


def log_exception(capability: str, raised: BaseException, error: AIPError) -> None:
    """Log an exception's traceback once, where it was raised. Otherwise it could go unseen, as when the caller is a model."""
    if isinstance(raised, AIPError) or "traceback" not in error.details or "__aip_logged__" in vars(raised):
        return
    if (owner := OWNER.get()) is not None and owner.has_ended:
        return  # The embedded host has killed this cell, so the exception is no fault of the agent.
    vars(raised)["__aip_logged__"] = True
    first = f"{capability} raised at {error.details.get('location')}"
    text = "\n".join([first, *error.details["traceback"].splitlines()[-LOGGED_LINES_MAX:]])
    # Attach the error for the cell's log filter, which counts failures to judge new code versions (`actors/cell/process.py`).
    logging.getLogger(FAILURES).error("%s", text, extra={"error": error})


def copy_hint(error: BaseException) -> str:
    """Return a hint if the error is a write to a database that `aip/compute/copy_guard.py` may have opened read-only."""
    names = (vars(raised).get("sqlite_errorname") for raised in (error, *_raised_from(error)))
    return (
        f"a database beside the project's code is read-only, since {COPY_HINT}"
        if "SQLITE_READONLY" in names
        else ""
    )


def without_places(message: str) -> str:
    """Remove file names and line numbers from an error message for a model, which might repeat them to anyone."""
    return _PLACE.sub("", message)


def _traceback(error: BaseException, code_root: str) -> str:
    """Format the traceback from the first frame in user code, with paths relative to the code folder."""
    root, first = os.path.join(code_root, ""), error.__traceback__
    while first is not None and not first.tb_frame.f_code.co_filename.startswith(root):
        first = first.tb_next
    lines = traceback.format_exception(type(error), error, first or error.__traceback__)
    return "".join(lines[-FRAMES_MAX:]).replace(f'File "{root}', 'File "')


def sendable(text: str) -> str:
    """Escape lone surrogates, which file names may contain. Invalid UTF-8 would cause a whole frame of messages to be lost."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def _leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions of a possibly nested group in order, or the error itself if it is not a group."""
    waiting = [error]
    while waiting:
        current = waiting.pop()
        if isinstance(current, BaseExceptionGroup):
            waiting += reversed(current.exceptions)
        else:
            yield current


def _represents_all(first: AIPError, causes: list[BaseException]) -> bool:
    """Return whether `first` can be reported in place of all `causes`.

    It can if it is the only cause, or if all causes have its error code and it is not an `AgentFailed`.
    """
    return len(causes) == 1 or (
        not isinstance(first, AgentFailed)
        and all(isinstance(cause, AIPError) and cause.code == first.code for cause in causes)
    )


def _message(error: BaseException, causes: list[BaseException], code_root: str) -> str:
    if not isinstance(error, BaseExceptionGroup):
        return _with_causes(error, code_root)
    named = [
        f"{_with_causes(cause, code_root)[:CAUSE_CHARS_MAX]}{_place(cause, code_root)}"
        for cause in causes[:CAUSES_MAX]
    ]
    if len(causes) > CAUSES_MAX:
        named.append(f"and {len(causes) - CAUSES_MAX} more")
    about = "" if error.message == _GENERIC else f"{error.message}: "
    return about + "; ".join(named)


def _with_causes(error: BaseException, code_root: str) -> str:
    """Format the error, followed by each of its causes that adds information."""
    text = _text(error)
    for cause in _raised_from(error):
        message = _said(cause)
        # A wrapping exception often repeats its cause's message at the end of its own.
        if not message or not f": {text}".endswith(f": {message}"):
            text += f", caused by {_text(cause)[:CAUSE_CHARS_MAX]}{_place(cause, code_root)}"
    return text


def _raised_from(error: BaseException) -> Iterator[BaseException]:
    """Yield the chain of causes set by `raise … from`. A group is represented by its first exception."""
    cause, count = error.__cause__, 0
    while cause is not None and count < CAUSES_MAX:
        cause = next(_leaves(cause))
        yield cause
        cause, count = cause.__cause__, count + 1


def _text(error: BaseException) -> str:
    if isinstance(error, AIPError):
        return error.message
    message = _said(error)
    return f"{type(error).__name__}: {message}" if message else type(error).__name__


def _said(error: BaseException) -> str:
    try:
        return redacted(str(error))
    except Exception:  # noqa: BLE001 - a broken __str__ must not cost the caller its answer
        return "(its __str__ raised)"


def _shown(value: V) -> V:
    """Return the value in plain form for an error's details, or an empty container if it cannot be encoded."""
    try:
        shown: V = plain(value)
        codec.encode(shown)
    except Exception:  # noqa: BLE001 - a broken __repr__ must not cost the caller its answer either
        return type(value)()
    return shown


def _place(error: BaseException, code_root: str) -> str:
    """Return " (file:line)" to append to an error's text, or "" if the location in user code is unknown."""
    place = own_line(error, code_root) or ("" if code_root else os.path.basename(_innermost(error)))
    return place and f" ({place})"


def _location(error: BaseException, code_root: str) -> str:
    """Return file:line of the innermost user frame of the error or its causes, or else of the innermost frame of any code."""
    lines = (own_line(raised, code_root) for raised in (error, *_raised_from(error)))
    return next(filter(None, lines), "") or _innermost(error)


def _innermost(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)
    return f"{frames[-1].filename}:{frames[-1].lineno}" if frames else ""


def own_line(error: BaseException, code_root: str) -> str:
    """Return file:line of the innermost frame in user code, or "" if there is none."""
    frame = _own_frame(error, code_root)
    if frame is None:
        return ""
    return f"{os.path.relpath(os.path.realpath(frame.filename), os.path.realpath(code_root))}:{frame.lineno}"


def _own_frame(error: BaseException, code_root: str) -> traceback.FrameSummary | None:
    if not code_root:
        return None
    root = os.path.join(os.path.realpath(code_root), "")
    # Skip names such as `<frozen os>`, which would resolve to a file in the working directory.
    frames = [
        frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith("<")
    ]
    user_frames = (frame for frame in reversed(frames) if os.path.realpath(frame.filename).startswith(root))
    return next(user_frames, None)


def _hint(error: BaseException, code_root: str) -> str:
    for raised in (error, *_raised_from(error)):
        if isinstance(raised, SystemExit):
            return "sys.exit() fails the task that calls it: raise an error that says why; what was printed is in `aip logs`"
        if isinstance(raised, FileNotFoundError) and (hint := _beside_the_plan(raised, code_root)):
            return hint
    if isinstance(error, ImportError):
        from ..base.system.extras import hint_for

        return hint_for(error)
    return copy_hint(error)


def _beside_the_plan(error: FileNotFoundError, code_root: str) -> str:
    """Return a hint if the missing file exists next to the code, since agents run in a different working directory."""
    frame = _own_frame(error, code_root)
    if frame is None or not isinstance(error.filename, str | bytes | PurePath):
        return ""
    name = os.fsdecode(error.filename)
    module = Path(os.path.realpath(frame.filename)).parent
    for folder in (Path(os.path.realpath(code_root)), module):
        if not os.path.isabs(name) and (folder / name).exists():
            up = ".parent" * (1 + len(module.relative_to(folder).parts))
            return (
                f"{name} lies beside the plan, and an agent works in another folder: "
                f"open Path(__file__){up} / {os.path.normpath(name)!r}"
            )
    return ""
