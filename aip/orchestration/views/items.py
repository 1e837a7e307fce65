"""The items of a run's `for_each` tasks, as rows that can be filtered and paged. Only the run's files are read.

A process replays a run's journal once, and then follows its end. Each event marks the item that it concerns. Each filter has a
byte for every item, and tests only the marked items again. So the first page of a run or of a filter looks at all items, and a
further page costs the same among 100 items and among 100,000, also while the run is under way.

Memory. An item takes about 70 bytes here, and its error. The run's state has the list of items, and their small results.
"""

from __future__ import annotations

import threading
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from ...errors import AIPError, BudgetExceeded, ErrorRecord, UsageError
from ...messaging.causes import is_known
from ...results.runs import ItemPage, ItemRow
from ...runtime import codec
from ...runtime.journal.log import journal_files
from ...runtime.journal.tail import JournalTail
from ...storage.settings import DEFAULT_LIMITS
from .. import vote
from ..machine import run_events as ev
from ..machine.run_children import ENDED_CHILD
from ..machine.run_state import Run
from ..machine.run_tasks import ACTIVE, DELAYED, FAILED, TaskRun
from ..machine.run_values import ResultExpired, Scopes
from ..plan import Role
from .stored_journal import events_in, loader, replayed
from .task_detail import WAIT_CODES, task_of

STATES = ("not_started", "running", "waiting", "succeeded", "failed", "interrupted")
PAGE_ROWS_MAX = 1_000
PAGE_BYTES_MAX = 8 * 2**20  # A page ends with the row that exceeds this size as JSON.
SEARCH_CHARS_MAX = 200
RUNS_MAX = 4  # A process follows this many runs. Each takes as much memory as in its own process.
FILTERS_MAX = 8  # This many filters are kept for each task.


class ItemFilter(NamedTuple):
    """Selects the items in one of the states of `state`, whose error has the code `cause`, and which contain `search`."""

    state: str = ""
    cause: str = ""
    search: str = ""

    def check(self) -> None:
        if unknown := set(self.state.split(",")) - {"", *STATES}:
            raise UsageError(f"no item has the state {min(unknown)[:40]!r}", hint=f"use {', '.join(STATES)}")
        if len(self.search) > SEARCH_CHARS_MAX:
            raise UsageError(f"search too long: {len(self.search):,} characters, limit {SEARCH_CHARS_MAX}")

    def admits(self, state: str, cause: str) -> bool:
        has_cause = not self.cause or f"{cause}.".startswith(f"{self.cause}.")
        return has_cause and (not self.state or state in self.state.split(","))


class _Items:
    """The details of a task's items that its state lacks. Times and costs add up over all attempts and retries."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.started_at_s, self.finished_at_s, self.took_s = (array("d", bytes(8 * count)) for _ in range(3))
        self.attempts, self.usd_micro, self.tokens = (array("q", bytes(8 * count)) for _ in range(3))
        self.errors: dict[int, tuple[str, str]] = {}  # The code and message of each item's last error.
        self.children: dict[int, set[str]] = {}  # The child runs of each item that have ended.
        self.kinds = [("not_started", "")] * count  # The state and cause of each item, as last counted.
        self.counts = Counter(self.kinds)
        self.changed: set[int] = set()
        # For each filter: whether each item fits, and the items that have changed since they were tested.
        self.filters: dict[ItemFilter, tuple[bytearray, set[int]]] = {}

    def end(self, item: int, at_s: float, error: ErrorRecord | None) -> None:
        self.finished_at_s[item] = at_s
        self.errors.pop(item, None)
        if error is not None and error.code not in WAIT_CODES:
            self.errors[item] = error.code, error.message
        self.changed.add(item)


class RunItems:
    """The items of the run in `folder`. Any thread may ask for a page."""

    def __init__(self, folder: Path, artifacts: Path) -> None:
        self._folder, self._artifacts = folder, artifacts
        self._lock = threading.Lock()
        self._tail: JournalTail | None = None

    def page(self, name: str, wanted: ItemFilter, start: int, limit: int) -> ItemPage:
        """Return the first items from the index `start` that fit. An empty `name` means the run's only `for_each`."""
        wanted.check()
        if not 1 <= limit <= PAGE_ROWS_MAX or start < 0:
            raise UsageError(
                f"a page has 1 to {PAGE_ROWS_MAX:,} items from index 0 on, not {limit} from {start}"
            )
        with self._lock:
            self._follow()
            self._check_cause(wanted.cause)
            task = self._task(name)
            items = _Items(0) if task.units is None else self._tasks[task.name]
            fits = self._fitting(task, items, wanted)
            rows, size_bytes, item = list[ItemRow](), 0, fits.find(1, start)
            while item >= 0 and len(rows) < limit and size_bytes < PAGE_BYTES_MAX:
                rows.append(self._row(task, items, item))
                size_bytes, item = size_bytes + len(msgspec.json.encode(rows[-1])), fits.find(1, item + 1)
            previous = start
            for _ in range(limit):
                previous = earlier if (earlier := fits.rfind(1, 0, previous)) >= 0 else previous
            states, causes = Counter[str](), Counter[str]()
            for (state, cause), count in (+items.counts).items():
                states[state] += count
                causes[cause] += count
            return {
                "task": task.name,
                "items": rows,
                "total": fits.count(1),
                "next": item if item >= 0 else None,
                "previous": previous if previous < start else None,
                "states": {state: states[state] for state in STATES if states[state]},
                "causes": {cause: count for cause, count in causes.most_common() if cause},
            }

    def _check_cause(self, cause: str) -> None:
        """Refuse a misspelt cause. A code of the application's own counts if an item has had it."""
        codes = (code for items in self._tasks.values() for code, _ in items.errors.values())
        if not is_known(cause) and not any(f"{code}.".startswith(f"{cause}.") for code in codes):
            raise UsageError(
                f"no item has failed with the cause {cause!r:.60}, and AIP has no error with that code",
                hint="`aip run items` lists the causes, such as model.rate_limited or agent.failed",
            )

    def _task(self, name: str) -> TaskRun:
        run = self._run
        if name and (task := task_of(run, name)).spec.for_each is not None:
            return task
        names = [task.name for task in run.order if task.spec.for_each and task.spec.role is not Role.BIDS]
        if not name and len(names) == 1:
            return run.tasks[names[0]]
        hint = (
            f"name one of these tasks: {', '.join(names[:12])}" if names else f"see `aip run show {run.id}`"
        )
        if names and not name:
            raise UsageError(f"run {run.id} has {len(names)} tasks with a `for_each`", hint=hint)
        raise UsageError(
            f"{f'task {name}' if name else f'run {run.id}'} has no `for_each`, and so no items", hint=hint
        )

    # Following the journal

    def _follow(self) -> None:
        tail, self._tail = self._tail, None  # After an error, the next request begins anew.
        if tail is None or not tail.is_continued():
            tail, journal = JournalTail(self._folder / "journal", ev.FORM), self._folder / "journal"
            is_compacted = any(path.suffix == ".snap" for path in journal_files(journal))
            first = [] if is_compacted else [*_events(tail, 1)]
            if is_compacted or (run := replayed(self._folder, self._artifacts, first).run).plan.serves:
                # A service's journal is short, since it is compacted, and its plan may change. So it is read whole.
                tail, events = None, events_in(self._folder)
                self._begin(Run(replayed(self._folder, self._artifacts, events).plan), events)
            else:
                self._begin(run, ())
        for event in _events(tail) if tail else ():
            self._apply(event)
        self._tail = tail

    def _begin(self, run: Run, events: Iterable[ev.AnyEvent]) -> None:
        self._run, self._tasks = run, dict[str, _Items]()
        self._scopes = Scopes(run, loader(self._artifacts), DEFAULT_LIMITS)
        for event in events:
            self._apply(event)

    def _apply(self, event: ev.AnyEvent) -> None:
        run = self._run
        # An attempt's events name it by its lease, which the run forgets at the attempt's end.
        attempt = run.in_flight.get(getattr(event, "lease", 0))
        task = attempt.task if attempt else run.tasks.get(getattr(event, "task", ""))
        unit = attempt.unit if attempt else getattr(event, "unit", 0)
        goes_on = task is not None and (task.number, unit) in run.repeats
        run.apply(event)
        if isinstance(event, ev.RunRetried):
            self._retried(event)
        elif isinstance(event, ev.MapExpanded):
            if event.task not in self._tasks or self._tasks[event.task].count != event.count:
                self._tasks[event.task] = _Items(event.count)
            self._tasks[event.task].changed.update(range(event.count))
        elif (
            task and (items := self._tasks.get(task.name)) and (item := task.spec.item_of(unit)) < items.count
        ):
            if attempt:
                items.took_s[item] += event.at_s - attempt.started_at_s
            _note(task, items, item, event, goes_on)

    def _retried(self, event: ev.RunRetried) -> None:
        self._scopes = Scopes(self._run, loader(self._artifacts), DEFAULT_LIMITS)
        for name, items in list(self._tasks.items()):
            task = self._run.tasks.get(name)
            each = task.spec.for_each if task else None
            if (
                task is None
                or each is None
                or (task.units is None and each.tasks and name not in event.tasks)
            ):
                # Its list may come out differently, with other items under these indices.
                del self._tasks[name]
            else:
                items.changed.update(range(items.count))

    # Filters and rows

    def _fitting(self, task: TaskRun, items: _Items, wanted: ItemFilter) -> bytearray:
        changed, items.changed = items.changed, set()
        for item in changed:
            state = _state(task, item)
            has_error = item in items.errors and state in ("failed", "waiting", "interrupted")
            items.counts[items.kinds[item]] -= 1
            items.kinds[item] = kind = _kind(state, items.errors[item][0] if has_error else "")
            items.counts[kind] += 1
        for _, untested in items.filters.values():
            untested |= changed
        if wanted not in items.filters:
            items.filters[wanted] = bytearray(items.count), set(range(items.count))
        fits, untested = items.filters.pop(wanted)
        words = wanted.search.casefold().split()
        for item in untested:
            fits[item] = wanted.admits(*items.kinds[item]) and (
                not words or self._has(task, items, item, words)
            )
        items.filters[wanted] = fits, set()
        if len(items.filters) > FILTERS_MAX:
            del items.filters[next(iter(items.filters))]
        return fits

    def _has(self, task: TaskRun, items: _Items, item: int, words: list[str]) -> bool:
        error = items.errors[item][1] if items.kinds[item][1] else ""
        text = " ".join(_texts([*self._values(task, item)[:2], error])).casefold()
        return all(word in text for word in words)

    def _values(self, task: TaskRun, item: int) -> tuple[Any, Any, str]:
        """Return the item and its result as JSON, and the reason if one of them cannot be read."""
        values, unavailable = list[Any]([None, None]), ""
        for place in range(len(values)):
            try:
                value = self._result(task, item) if place else self._scopes.items(task)[item]
                values[place] = codec.as_json(codec.unmarked(value))
            except AIPError as error:
                unavailable = error.message
        return values[0], values[1], unavailable

    def _result(self, task: TaskRun, item: int) -> Any:
        if task.units is None or not task.is_finished(item * task.spec.voter_count):
            return None
        if task.votes and task.spec.vote and (tally := task.votes.tallies[item]):
            return vote.output(tally, self._scopes.answers(task, item), task.spec.vote)
        if (value := task.units.values[item]) is None:
            raise ResultExpired(f"the result of {task.name} was deleted after its output.ttl")
        return self._scopes.open(value)

    def _row(self, task: TaskRun, items: _Items, item: int) -> ItemRow:
        (state, cause), (input, result, unavailable) = items.kinds[item], self._values(task, item)
        waits_for, question, gate = self._wait(task, item, cause) if state == "waiting" else ("", "", "")
        cost = _cost_of_runs(self._folder.parent, self._artifacts, items.children.get(item, ()))
        return {
            "index": item,
            "input": input,
            "state": state,
            "result": result,
            "error": items.errors[item][1] if cause else "",
            "cause": cause,
            "waits_for": waits_for,
            "question": question,
            "gate": gate,
            "attempts": items.attempts[item],
            "started_at_s": items.started_at_s[item] or None,
            "finished_at_s": items.finished_at_s[item] if state in ("succeeded", "failed") else None,
            "took_s": round(items.took_s[item], 6),
            "usd_micro": items.usd_micro[item] + cost["usd_micro"],
            "tokens": items.tokens[item] + cost["tokens"],
            "unavailable": unavailable,
        }

    def _wait(self, task: TaskRun, item: int, cause: str) -> tuple[str, str, str]:
        """Return what a waiting item waits for, with the question and the name of its gate if it has an open one."""
        run, voters = self._run, task.spec.voter_count
        units = range(item * voters, (item + 1) * voters)
        repeats = [repeat for unit in units if (repeat := run.repeats.get((task.number, unit)))]
        for name in (name for repeat in repeats for name in repeat.gates):
            if (asked := run.asked_by(name)) and not run.tasks[name].state.terminal:
                return asked.kind, asked.question, name
        if any(repeat.is_asleep for repeat in repeats):
            return "sleep", "", ""
        return "budget" if cause == BudgetExceeded.code else "retry", "", ""


items_in = lru_cache(RUNS_MAX)(RunItems)
"""Returns the items of the run in a folder, which this process goes on following."""


def _events(tail: JournalTail, most: int | None = None) -> Iterator[ev.AnyEvent]:
    return islice((ev.decode(record.payload) for record in tail.read() if record.kind == ev.RECORD), most)


def _note(task: TaskRun, items: _Items, item: int, event: ev.AnyEvent, goes_on: bool) -> None:
    """Apply an event of the task to its item. `goes_on` says whether a new attempt continues one that has waited."""
    match event:
        case ev.AttemptStarted():
            items.started_at_s[item] = items.started_at_s[item] or event.at_s
            items.attempts[item] += not goes_on
            items.changed.add(item)
        case ev.AttemptSucceeded() | ev.AttemptFenced() | ev.ApprovalAsked():
            items.end(item, event.at_s, None)
        case ev.AttemptFailed() | ev.UnitFailed():
            items.end(item, event.at_s, event.error)
        case ev.VoteTallied():
            items.end(event.item, event.at_s, event.error)
        case ev.CostCounted():
            items.usd_micro[item] += event.cost.get("usd_micro", 0)
            items.tokens[item] += event.cost.get("tokens", 0)
        case ev.TaskEnded():
            items.changed.update(range(items.count))
    if task.spec.plan and (child := _child_of(event)):
        items.children.setdefault(item, set()).add(child)


def _child_of(event: ev.AnyEvent) -> str:
    """Return the id of the child run whose end this event of a task with a `plan` reports, or ""."""
    if isinstance(event, ev.AttemptFailed):
        return str(event.error.details.get(ENDED_CHILD, ""))
    return event.agent if isinstance(event, ev.AttemptSucceeded) else ""


def _cost_of_runs(runs: Path, artifacts: Path, children: Iterable[str]) -> Counter[str]:
    """Return what these child runs have cost, with their own children."""
    cost = Counter[str]()
    for child in children:
        if events := events_in(runs / child):
            run = replayed(runs / child, artifacts, events).run
            parents = {task.name for task in run.order if task.spec.plan}
            leases = {
                event.lease
                for event in events
                if isinstance(event, ev.AttemptStarted) and event.task in parents
            }
            inner = {_child_of(event) for event in events if getattr(event, "lease", 0) in leases} - {""}
            for part in (*run.costs.values(), _cost_of_runs(runs, artifacts, inner)):
                cost.update(part)
    return cost


def _state(task: TaskRun, item: int) -> str:
    assert task.units is not None
    voters = task.spec.voter_count
    phases = task.units.phases[item * voters : (item + 1) * voters]
    if task.is_finished(item * voters):
        return "succeeded"
    if task.votes.tallies[item] if task.votes else FAILED in phases:
        return "failed"
    if not any(phases):
        return "not_started"
    if task.state.terminal:
        return "interrupted"
    return "waiting" if DELAYED in phases and ACTIVE not in phases else "running"


@lru_cache(1_000)
def _kind(state: str, cause: str) -> tuple[str, str]:
    """Return the pair, as one object for all items that have it."""
    return state, cause


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _texts(inner)
    elif value is not None:
        yield str(value)
