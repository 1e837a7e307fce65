"""Handles the signals that end a command, for as long as the command has something to clean up."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def handling(
    *numbers: signal.Signals, handler: Callable[[int, FrameType | None], object] = signal.default_int_handler
) -> Iterator[None]:
    """Handle these signals during the block, by default like Ctrl-C. Under nohup(1), SIGHUP stays ignored."""
    before = {
        number: signal.signal(number, handler)
        for number in numbers
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN
    }
    try:
        yield
    finally:
        for number, former in before.items():
            signal.signal(number, former)
