"""Carries changes to the application's context from one turn of a conversation to the next, for agents built with `agent_of`.

The application supplies a function that builds the context for each turn. AIP stores each change together with the original
value that this function returned. The function may load the value from storage, so it can return something else in the next
turn.

    if the function returns    then the stored change
    the original value         is made again
    the changed value          is dropped, since the application has saved it
    any other value            is dropped, and the turn stops: the new or the stored value may be right
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..durable.declarations import KEPT, declared
from ..durable.guesses import DECLARE_KEPT, is_collecting, note_guess
from ..transcripts.transcript import StepsDiverged
from ..turns.context_data import put
from ..turns.given_data import RemovedKeys
from ..turns.object_forms import value_of
from .context_changes import ContextChanges, can_fill, digest_at
from .context_guesses import line_of


def resume(changes: ContextChanges, context: Any, state: dict[str, Any], turn: str) -> Callable[[], None]:
    fresh = changes.begin("", [context], None)
    is_retry = state.get("turn") == turn
    before = state.get("before" if is_retry else "after") or {}
    if "changes" in before:
        before = before if is_retry else _still_due(before, context, state, turn)
        changes.restore(before, [context], "an earlier turn of this conversation")
    # "kept" exists only if the earlier turns ran under `aip/v2`.
    for name, tree in before.get("kept", {}).items():
        put(context, name, value_of(tree)[0])

    def keep() -> None:
        after = changes.end(fresh, is_kept=True)
        if _values(after) != _values(state.get("after")):
            state.update(turn=turn, before=before, after=after)
        for change in _values(after) if is_collecting() else ():
            if (name := change["shown"].partition(".")[0]) not in declared(type(context), KEPT):
                note_guess(
                    line_of(type(context)), f"{name} is kept for the next turn of a chat", DECLARE_KEPT
                )

    return keep


def _still_due(record: dict[str, Any], context: Any, state: dict[str, Any], turn: str) -> dict[str, Any]:
    due, contested, removed = [], [], RemovedKeys()
    for change in record["changes"]:
        if "was" not in change or (now := digest_at(change, [context], removed)) in (change["was"], None):
            due.append(change)
        elif now != change["now"]:
            contested.append(change["shown"])
    if len(due) < len(record["changes"]):
        lacking = [change for change in due if not can_fill(change, due, [context])]
        contested += [change["shown"] for change in lacking]
        due = [change for change in due if not (lacking and "is_partial" in change)]
        record = {**record, "changes": due}
        state.update(turn=turn, before=record, after=record)
    if contested:
        raise StepsDiverged(
            f"conflicting changes: an earlier turn of this conversation has changed {', '.join(contested[:5])} in the context, "
            "and the application has since changed that value too",
            hint="send the message again to use the application's value; under aip/v2 only `aip.Kept` fields are kept",
        )
    return record


def _values(record: dict[str, Any] | None) -> list[dict[str, Any]]:
    return [{**change, "object": ""} for change in record.get("changes", ())] if record else []
