"""Sends the views of a run as patches. A large run has a large view, so only changed tasks are sent after the first view."""

from __future__ import annotations

from typing import NotRequired

from ..results.runs import RunView, TaskView


class Patch(RunView):
    gone: NotRequired[list[str]]


class ViewPatches:
    """Sends views of a run as patches (`patch`), and restores them on the other side (`whole`)."""

    def __init__(self) -> None:
        self._tasks: dict[str, TaskView] = {}

    def patch(self, view: RunView) -> Patch:
        """Return the view with only the tasks that have changed since the previous view."""
        tasks = view.get("tasks") or {}
        changed = {name: task for name, task in tasks.items() if self._tasks.get(name) != task}
        gone = [name for name in self._tasks if name not in tasks]
        self._tasks = tasks
        patch: Patch = {**view, "tasks": changed, "gone": gone}
        if not gone:
            del patch["gone"]
        return patch

    def whole(self, patch: Patch) -> RunView:
        whole = patch.copy()
        gone = whole.pop("gone", ())
        remaining = {name: task for name, task in self._tasks.items() if name not in gone}
        whole["tasks"] = self._tasks = {**remaining, **patch["tasks"]}
        return whole
