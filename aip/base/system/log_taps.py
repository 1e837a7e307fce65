"""Log handlers of the platform that an application's configuration of `logging` neither sees nor removes.

A handler on the root logger would turn `basicConfig` into a no-op, and `dictConfig` would remove it. So a *tap* receives each
record from a patched `Logger.callHandlers`, after the application's handlers, as Sentry's logging integration does.
"""

from __future__ import annotations

import logging
import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from io import TextIOWrapper
from typing import Any

from ...redaction import RESOLVED, redacted
from .ownership import OWNER

_call_handlers = logging.Logger.callHandlers
_taps: list[logging.Handler] = []
_thread = threading.local()
_USUAL = frozenset(vars(logging.makeLogRecord({})))  # The fields of a record without `extra`.


class _AlwaysEnabledLogger(logging.Logger):
    """A logger that ignores `disable_existing_loggers`, which is the default of `dictConfig` and `fileConfig`."""

    disabled = property(lambda _: False, lambda *_: None)


def keep_enabled(name: str, level: int) -> None:
    logger = logging.getLogger(name)
    logger.__class__ = _AlwaysEnabledLogger
    logger.setLevel(level)


def tap(handler: logging.Handler) -> None:
    """Send log records to `handler` as a tap: a handler that the application's `logging` configuration cannot remove.

    The root logger's current handlers also become taps, so that the application finds that logger unconfigured.
    """
    _taps.extend([*logging.root.handlers, handler])
    logging.root.handlers.clear()
    logging.Logger.callHandlers = _call_with_taps  # type: ignore[method-assign, assignment]


@cache
def redact_logs() -> None:
    """Remove resolved secrets from each log record as it is made, so that no filter or handler sees them.

    This covers AIP's loggers, and all loggers in a cell or in the work of an embedded actor. The application's own records stay.
    """
    make_record = logging.Logger.makeRecord  # A record factory would not see the fields of `extra`.

    def make_redacted(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        is_ours = _taps or OWNER.get() is not None or str(record.name).partition(".")[0] == "aip"
        if is_ours and RESOLVED.spellings:
            vars(record).update({name: redacted(vars(record)[name]) for name in vars(record).keys() - _USUAL})
            with suppress(Exception):  # A handler reports a message that does not fit its arguments.
                if (text := redacted(message := record.getMessage())) is not message:
                    record.msg, record.args = text, ()
            with suppress(Exception):
                trace = logging.Formatter().formatException(record.exc_info) if record.exc_info else ""
                if (text := redacted(trace)) is not trace:
                    record.exc_info, record.exc_text = None, text
        return record

    logging.Logger.makeRecord = make_redacted  # type: ignore[method-assign]


def printed_record() -> logging.LogRecord | None:
    """Return the log record that the application's own handlers are emitting in this thread right now, or None."""
    return getattr(_thread, "record", None)


def _call_with_taps(logger: logging.Logger, record: logging.LogRecord) -> None:
    last, handlers = logger, list(logger.handlers)
    while last.propagate and last.parent is not None:
        last = last.parent
        handlers += last.handlers
    is_silenced = all(isinstance(handler, logging.NullHandler) for handler in handlers)
    if last is not logging.root and (is_silenced or last.name.partition(".")[0] == "ray"):
        _call_handlers(logger, record)
        return
    outer, _thread.record = printed_record(), record
    try:
        if handlers:  # Skip the call if there are none, or `logging.lastResort` would print the record.
            _call_handlers(logger, record)
    finally:
        _thread.record = outer
        for handler in _taps:
            if record.levelno >= handler.level:
                handler.handle(record)


@contextmanager
def without_log_files() -> Iterator[None]:
    """Within the `with` block, make `logging` file handlers write to the null device.

    Log files in the temporary folder are exempt. Some modules open a log file when they are imported. This redirection lets
    such imports succeed without write access.
    """
    open_file = logging.FileHandler._open

    def open_allowed(self: logging.FileHandler) -> TextIOWrapper:
        if self.baseFilename.startswith(tempfile.gettempdir() + os.sep):
            with suppress(OSError):
                return open_file(self)
        # The null device is safe for rotating handlers too, since they never rename a device file.
        self.baseFilename = os.devnull
        return open_file(self)

    logging.FileHandler._open = open_allowed  # type: ignore[method-assign]
    try:
        yield
    finally:
        logging.FileHandler._open = open_file  # type: ignore[method-assign]
