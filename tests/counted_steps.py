"""Counts the interpreter's steps, for tests that compare the cost of one operation at two sizes."""

from __future__ import annotations

import gc
import sys


def steps_of(operation):
    """Count the calls and lines of Python that the operation runs.

    The collector is off meanwhile, because it would run the finalizers of other tests' objects.
    """
    count, tracer, was_collecting = 0, sys.gettrace(), gc.isenabled()

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    gc.disable()
    sys.settrace(trace)
    try:
        operation()
    finally:
        sys.settrace(tracer)
        if was_collecting:
            gc.enable()
    return count
