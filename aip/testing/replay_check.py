"""Checks that interruptions do not change what a call does (`TestPlatform.check_replay`).

The check runs the call several times, and compares each run with the first:

    first run      has no interruption; waits suspend and replay the work as usual
    second run     has no interruption either; a difference here is not a replay's fault, and the error's hint says so
    further runs   two for each interruption point (`replay_run.py`): a crash, and a replay on the same agent instance

Each run has a copy of the test's checkpoints, data folder and model scripts. A `ctx.step` executes in every run, but always
returns its result from the first run. So recorded times and random values are the same in all runs. Effects return their real
results. Some of those, such as new receipt ids, already differ between the first two runs. The comparison treats such values as
equal wherever they appear.

The order of actions is not compared, since branches may finish in any order.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ..errors import AIPError, EffectInDoubt
from ..models.scripted import ScriptedModel
from ..runtime import codec
from ..runtime.durable.state_marks import state_in
from ..runtime.ports import WatchCall
from ..runtime.turns.repeated_tools import HELD_TOOLS
from ..runtime.waits import DIVERGED
from .clock import LOOK_EVERY_S
from .local_platform import Work
from .lost_changes import LostChanges
from .replay_run import Act, Interruption, Seen, Steps, Trial
from .world import World

KEY = "replay-check"
SHOWN_CHARS_MAX = 300
SHOWN_MAX = 8
FRESH_CHARS_MIN = 8  # A shorter run-specific value could match unrelated text by accident.

REPLAY_CURE = (
    "a replay runs the method again from its first line. Read the clock, random values and outside data in `ctx.step`, "
    "change the outside only in `ctx.effect`, and change the agent's state with `ctx.update`"
)
RUN_CURE = (
    "give `world=` the lists and files that effects change, or `reset=` a function that puts them back; "
    "and read the clock and random values in `ctx.step`"
)


async def check(call: Work, world: Any, reset: Callable[[], object] | None) -> None:
    """Raise `AssertionError` if an interruption changes the call's behaviour. Otherwise restore the world and the scripts."""
    with TemporaryDirectory(prefix="aip-replay-") as folder:
        runs = _Runs(call, World(world), reset, Path(folder, "data"))
        lost = LostChanges(runs.world.parts)
        first = await runs.run(None, lost.watch)
        lost.warn()
        if first.error is not None and first.error.code == DIVERGED:
            raise _failure(call, "after its own wait", [f"it stops: {first.error.message}"], REPLAY_CURE)
        second = await runs.run(None)
        expected = _Expected(first, second)
        if diffs := expected.differences(second):
            raise _failure(call, "in a second run without an interruption", diffs, RUN_CURE)
        for point in range(1, first.points + 1):
            for is_crash in (True, False):
                seen = await runs.run(Interruption(point, is_crash))
                if not _holds_tool(seen) and (diffs := expected.differences(seen)):
                    how = "a crash of" if is_crash else "a replay on the same instance of"
                    raise _failure(call, f"with {how} {seen.interrupted or call.target}", diffs, REPLAY_CURE)
        await runs.restore()


def _holds_tool(seen: Seen) -> bool:
    """Return whether the run `seen` was interrupted inside a framework's tool, and left that tool call in doubt.

    That is safe, since the work waits until a person says whether the call happened.
    """
    return isinstance(seen.error, EffectInDoubt) and HELD_TOOLS in seen.error.details


def _failure(call: Work, when: str, differences: list[str], cure: str) -> AssertionError:
    head = f"{call.target} {call.capability} is not shown to be safe to replay. It differs {when}:"
    return AssertionError("\n  ".join((head, *differences[:SHOWN_MAX], f"cure: {cure}")))


class _Runs:
    def __init__(self, call: Work, world: World, reset: Callable[[], object] | None, data: Path) -> None:
        self._call, self.world, self._reset, self._data = call, world, reset, data
        platform = call.platform
        self._scripts = [
            (kind, len(kind.requests)) for kind in platform._kinds if isinstance(kind, ScriptedModel)
        ]
        self._fields = {"idempotency_key": f"{KEY}-{platform._sequence}", **call.fields}
        self._steps: Steps = {}

    async def restore(self) -> None:
        self.world.restore()
        for model, count in self._scripts:
            del model.requests[count:]
        if self._reset is not None and inspect.isawaitable(done := self._reset()):
            await done

    async def run(self, interruption: Interruption | None, watch_call: WatchCall | None = None) -> Seen:
        await self.restore()
        self._copy_data()
        trial = Trial(self._call.platform, self._data, self._steps, interruption)
        work = dataclasses.replace(
            self._call, platform=trial, fields=dict(self._fields), grants=[], denials={}, decided=set()
        )
        seen, (cell,) = trial.seen, trial.cells.values()
        cell.watch_call = watch_call
        cell.start()
        try:
            try:
                seen.values["the answer"] = await work.finish()
            except AIPError as error:
                seen.error = error
            for _ in range(int(trial.limits.call_timeout_s / LOOK_EVERY_S)):
                if trial.clock.is_quiet():  # Agents that received a `tell` have finished too.
                    break
                await asyncio.sleep(LOOK_EVERY_S)
            seen.acts += [
                Act(f"approval of {asked.capability}", asked.arguments) for asked in trial.approvals
            ]
            for agent in trial.saved:
                state = trial.checkpoints.table.state(agent)
                seen.values[f"the checkpoint of {agent}"] = state and state_in(codec.decode(state))
            seen.values |= self.world.read()
        finally:
            await cell.stop()
            trial.closing.close()
        return seen

    def _copy_data(self) -> None:
        shutil.rmtree(self._data, ignore_errors=True)
        self._data.mkdir()
        for source in {kind.data_dir() for kind in self._call.platform._kinds if kind.data_dir}:
            shutil.copytree(source, self._data, dirs_exist_ok=True)


class _Expected:
    """The behaviour that each interrupted run must match, taken from the first run.

    An effect's result or captured variables may already differ between the two uninterrupted runs. Such values are ignored.
    """

    def __init__(self, first: Seen, second: Seen) -> None:
        self._first = first
        pairs = list(_aligned(first, second))
        self._fresh_results = {act.name for act, other in pairs if act.result != other.result}
        self._fresh_closures = {act.name for act, other in pairs if act.closure != other.closure}

    def differences(self, seen: Seen) -> list[str]:
        first, diffs = self._first, list[str]()
        fresh = {
            pair
            for act, other in _aligned(first, seen)
            if act.name in self._fresh_results
            for pair in _fresh(act.result, other.result)
        }
        if (seen.error and seen.error.code) != (first.error and first.error.code):
            diffs.append(f"it ends in {_end(seen)} instead of {_end(first)}")
        diffs += self._other_acts(seen, fresh)
        for name in first.values | seen.values:
            then, now = first.values.get(name), seen.values.get(name)
            if not _is_same(then, now, fresh) and not (name == "the answer" and (seen.error or first.error)):
                diffs.append(f"{name} is {_shown(now)} instead of {_shown(then)}")
        return diffs

    def _other_acts(self, seen: Seen, fresh: set[tuple[Any, Any]]) -> Iterator[str]:
        missing, further = list(self._first.acts), list[Act]()
        for act in seen.acts:
            alike = (
                place
                for place, expected in enumerate(missing)
                if expected.name == act.name
                and _is_same(expected.arguments, act.arguments, fresh)
                and (expected.closure == act.closure or act.name in self._fresh_closures)
            )
            if (place := next(alike, None)) is None:
                further.append(act)
            else:
                del missing[place]
        then, now = (Counter(act.name for act in run.acts) for run in (self._first, seen))
        for name in dict.fromkeys(act.name for act in (*missing, *further)):
            lacks, adds = ([_told(act) for act in acts if act.name == name] for acts in (missing, further))
            count = (
                f"{now[name]} times instead of {then[name]}"
                if now[name] != then[name]
                else "with other values"
            )
            lists = (
                f"; {word}: {', '.join(texts[:SHOWN_MAX])}"
                for word, texts in (("missing", lacks), ("new", adds))
                if texts
            )
            yield f"{name} happens {count}{''.join(lists)}"


def _aligned(first: Seen, other: Seen) -> Iterator[tuple[Act, Act]]:
    """Pair the actions of two runs: first those with equal name and arguments, then the rest by name, in order."""
    left, rest = list(other.acts), list[Act]()
    for expected in first.acts:
        same = (
            at for at, act in enumerate(left) if dataclasses.replace(act, result=expected.result) == expected
        )
        if (place := next(same, None)) is None:
            rest.append(expected)
        else:
            yield expected, left.pop(place)
    for expected in rest:
        if (
            place := next((at for at, act in enumerate(left) if act.name == expected.name), None)
        ) is not None:
            yield expected, left.pop(place)


def _parts(then: Any, now: Any) -> list[tuple[Any, Any]] | None:
    """Pair the items of two collections of the same shape. Return None for any other values."""
    if isinstance(then, Mapping) and isinstance(now, Mapping) and len(then) == len(now):
        if then.keys() == now.keys():
            return [(then[key], now[key]) for key in then]
        return list(zip(then.items(), now.items(), strict=True))
    if isinstance(then, list | tuple) and isinstance(now, list | tuple) and len(then) == len(now):
        return list(zip(then, now, strict=True))
    return None


def _fresh(then: Any, now: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the pairs of strings and numbers in which two results differ, compared in their JSON form."""
    then, now = codec.as_json(then), codec.as_json(now)
    if (parts := _parts(then, now)) is not None:
        for part in parts:
            yield from _fresh(*part)
    elif then != now and isinstance(then, str | int | float) and isinstance(now, str | int | float):
        yield then, now


def _is_same(then: Any, now: Any, fresh: set[tuple[Any, Any]]) -> bool:
    if then == now or (then != then and now != now):
        return True
    if (parts := _parts(then, now)) is not None:
        return all(_is_same(*part, fresh) for part in parts)
    if isinstance(then, set | Mapping | list | tuple):
        return False
    texts = str(then), str(now)
    if any(texts == (str(old), str(new)) for old, new in fresh):
        return True
    replaced = texts[0]
    for old, new in fresh:
        if len(str(old)) >= FRESH_CHARS_MIN:
            replaced = replaced.replace(str(old), str(new))
    return replaced != texts[0] and replaced == texts[1]


def _end(seen: Seen) -> str:
    return f"{seen.error.code} ({seen.error.message})" if seen.error else "an answer"


def _told(act: Act) -> str:
    return f"one that gave {_shown(act.result)}" if act.arguments is None else _shown(act.arguments)


def _shown(value: Any) -> str:
    text = repr(value)
    return (
        text
        if len(text) <= SHOWN_CHARS_MAX
        else f"{text[: SHOWN_CHARS_MAX // 2]}…{text[-SHOWN_CHARS_MAX // 2 :]}"
    )
