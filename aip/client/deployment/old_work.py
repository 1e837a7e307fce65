"""Chooses the work that an update leaves on the running release (`aip/actors/records/old_releases.py`)."""

from __future__ import annotations

import time
from collections.abc import Callable

from msgspec.structs import replace

from aip.actors.records.old_releases import unfinished_work
from aip.actors.records.old_work import carried, hindrance, in_force, leaving
from aip.actors.records.run_spec import RunSpec

from ...base.ids import served_parts
from ...runtime.transcripts.transcript import Work
from ...storage.settings import Home

MESSAGES_MAX = 5_000  # Each process gets their ids with the list of cells, at about 100 bytes each.


class OldWork:
    """The old work of the service `running` under the release `new`. With `finish_old`, more may join it."""

    def __init__(self, home: Home, running: RunSpec, new: RunSpec, finish_old: bool) -> None:
        self._home, self._running, self._new = home, running, new
        self.earlier = carried(in_force(running), running, new)
        self._left = leaving(running, time.time()) if finish_old else None
        self.is_asked = finish_old
        self._messages = set[str]()
        self._misfits: list[Work] = []
        self._room = MESSAGES_MAX - sum(len(old.work) for old in self.earlier)
        self._hindrances: dict[str, str] = {}

    def has(self, work: Work) -> bool:
        """Return whether an earlier update has left this work on its release."""
        return any(old.has(work) for old in self.earlier)

    def take(self, work: Work) -> str | None:
        """Leave work on the running release. Otherwise return why that cannot be, which is "" without `finish_old`."""
        if self._left is None:
            return ""
        if not (message := work.labels.get("message")):
            return "it belongs to a call or a task, and not to a message"
        if (name := served_parts(work.agent)[1]) not in self._hindrances:
            self._hindrances[name] = hindrance(self._left, name, self._new)
        if why := self._hindrances[name]:
            return why
        if message not in self._messages and len(self._messages) >= self._room:
            return f"at most {MESSAGES_MAX:,} messages may"
        self._messages.add(message)
        self._misfits.append(work)
        return None

    def update(self, shapes_of: Callable[[RunSpec], dict[str, str]]) -> tuple[RunSpec, list[str]]:
        """Return the update to submit, and what a person should know about it."""
        if self._left is None and not self.earlier:
            return self._new, []
        new, left = replace(self._new, state_shapes=shapes_of(self._new)), self._left
        if left is None:
            return new, []
        # The playback tries only work that waits. What runs, or was cut off, stays too.
        begun = [found for found in unfinished_work(self._home, self._running.run) if not self.has(found[0])]
        for work in (work for work, state in begun if state != "waiting"):
            self.take(work)
        siblings = (work for work, _ in begun if work.labels.get("message") in self._messages)
        left = replace(left.with_work([*self._misfits, *siblings]), state_shapes=shapes_of(self._running))
        names = {served_parts(work.agent)[1] for work in self._misfits}
        notes = [
            f"the old release cannot use a state that the new code of {name} has saved, since the two share no unchanged `State` "
            "without `on_upgrade`; the old work of such a key is held"
            for name in sorted(names)
            if left.state_shapes.get(name) != new.state_shapes.get(name)
        ]
        count = f"messages that finish on the old release: {len(left.work):,}; see `aip deployment list`"
        return replace(new, old_releases=(left,)), [count, *notes] if left.work else []
