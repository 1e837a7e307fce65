"""Judges a run of a program of `families`: its ledger, answer and state must be those of one uninterrupted execution.

W1       an item has got the receipt of another
acts     an act is missing, or there is one too many; of work that has stopped, only the latter
order    two acts of one task have changed places
answer   the answer is not that of the execution with this ledger
state    a change took effect twice or not at all, in memory or after a restart
cancel   a compensation is missing, or the main path has gone on
K1       an act has started after a kill order
live     the work ends in an error, or stops though it is careful
cure     the error of a stop does not name the line, or the cure
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import Any

from aip.errors import Cancelled

from .broker import KILLED, Ending
from .loading import FILE
from .outside import Observed
from .reference import CANCELLED, Execution, executions
from .spelling import DIVERGED, REFUSED
from .writer import Program

SLIP_CURES = ("ctx.step", "key=", "arguments", "ctx.update", "ctx.call_own")
EXECUTIONS_MAX = 5_000  # A run that none of these explains counts as wrong.

Fault = tuple[str, str]  # Its row and its text.


def fault_of(program: Program, observed: Observed, ending: Ending) -> Fault | None:
    if fault := next(_plain_faults(program, observed, ending), None):
        return fault
    closest: tuple[int, Fault] | None = None
    is_cancelled = observed.is_stopped and ending.code != KILLED
    found: Any = executions(program, observed, ending.visitors, is_cancelled)
    with closing(found):
        for execution in itertools.islice(found, EXECUTIONS_MAX):
            if is_cancelled and not _has_come_as_far(execution, observed):
                continue
            if (difference := _difference(execution, observed, ending)) is None:
                return None
            closest = min(closest or difference, difference)
    if closest is None:
        return "cancel", f"no cancellation explains the acts {observed.acts}"
    row, text = closest[1]
    return "cancel" if is_cancelled and row != "state" else row, text


def _plain_faults(program: Program, observed: Observed, ending: Ending) -> Iterator[Fault]:
    if ending.code == "done":
        for key, value in ending.answer.items():
            if " " in key and isinstance(value, str) and not value.startswith(f"{key} #"):
                yield "W1", f"`{key}` has got the record `{value}`"
    elif (is_slip := program.spelling.excuses(ending.code)) or (ending.code == DIVERGED and program.careless):
        cures = SLIP_CURES if is_slip else ("ctx.step", "key=")
        line = re.search(rf"{re.escape(FILE)}:(\d+)", ending.message)
        if line is None or not 0 < int(line[1]) <= program.text.count("\n") + 1:
            yield "cure", f"the stop names no line: {ending.message}"
        if not any(cure in ending.message + ending.hint for cure in cures):
            yield "cure", f"the stop does not name {' or '.join(cures)}: {ending.message}; {ending.hint}"
    elif ending.code == KILLED and observed.is_stopped:
        if late := Counter(observed.acts) - Counter(observed.in_time):
            yield "K1", f"{list(late)} have started after the kill order"
    elif not (ending.code == Cancelled.code and observed.is_stopped):
        yield "live", f"ends in {ending.code}: {ending.message}"


def _has_come_as_far(execution: Execution, observed: Observed) -> bool:
    """Whether an execution has entered each protected block that the run has, and has left none that the run has not."""
    ended = observed.ended if observed.ended_asleep is None else observed.ended_asleep
    return observed.began <= execution.books.began and execution.books.ended <= ended


def _difference(execution: Execution, observed: Observed, ending: Ending) -> tuple[int, Fault] | None:
    """The first difference, with a measure of how far the two are apart."""
    made, due = Counter(observed.acts), Counter(execution.books.acts)
    has_stopped = ending.code in (DIVERGED, REFUSED, KILLED)
    extra, missing = list((made - due).elements()), [] if has_stopped else list((due - made).elements())
    if extra or missing:
        return 3 + len(extra + missing), ("acts", f"missing acts {missing}, wrong acts {extra}")
    for sequence in execution.sequences:
        for one, other in itertools.pairwise(act for act in sequence if made[act] == due[act] == 1):
            # The items of a set may come in any order.
            if one.split()[0] != other.split()[0] and observed.acts.index(one) > observed.acts.index(other):
                return 3, ("order", f"`{other}` has happened before `{one}`")
    if has_stopped:
        return None
    # A cancellation may come when only the answer is left.
    if ending.code == "done" and execution.answer != ending.answer:
        due_answer = "a cancellation" if execution.answer == CANCELLED else execution.answer
        return 2, ("answer", f"the answer is {ending.answer} instead of {due_answer}")
    for when, state in ending.states.items():
        if wrong := [name for name in state if _unordered(state[name]) != _unordered(execution.state[name])]:
            told = (f"{name} is {state[name]} instead of {execution.state[name]}" for name in wrong)
            return 1, ("state", f"{when}, {'; '.join(told)}")
    return None


def _unordered(value: Any) -> Any:
    return sorted(value) if isinstance(value, list) else value
