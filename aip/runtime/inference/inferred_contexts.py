"""The `ContextRules` of `aip/v1`, which record a call's changes to the context and to all data shared with other code."""

from __future__ import annotations

import inspect
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from types import FunctionType
from typing import Any

from ...agent import Context, turn_of
from ...errors import InvalidPayload
from ..durable import guesses
from ..durable.api_versions import CodeOf
from ..durable.declarations import KEPT, declared
from ..durable.guesses import DECLARE_FIELD, DECLARE_KEPT, callers_line, is_collecting, note_guess
from ..guard.conversations import conversation_owner
from ..guard.credential import person_of
from ..transcripts.transcript import StepsDiverged
from ..turns import context_data
from ..turns.context_data import put
from ..turns.given_data import RemovedKeys
from ..turns.lasting_objects import lasting_ids
from ..turns.object_forms import is_authors, value_of
from ..turns.tool_functions import parts_with_code
from .context_changes import ContextChanges, TrackedCall, can_fill, digest_at
from .global_variables import WatchedVariables, check_replayed, record_of
from .lasting_data import OutsideChanges
from .shared_values import GlobalsOf, closure_of


class InferredContexts:
    def __init__(self, ctx: Context) -> None:
        self.ctx, turn = ctx, turn_of(ctx)
        self.branches = branches = turn.keys.branches
        envelope = getattr(turn, "envelope", None)
        person = person_of(envelope.credential) if envelope else ctx.principal.id
        self._party = f"{person} {ctx.agent if conversation_owner(ctx.agent) else ''}"
        self._lasting = lambda: lasting_ids(turn.instance)
        self.changes = ContextChanges(lambda: branches.behind if branches else 0, self._party, self._lasting)
        self.started: list[Any] = []

    def start(self, context: Any) -> None:
        self._note(context)
        if guesses.is_collecting() and turn_of(self.ctx).is_durable:
            note_fields(context)

    def _note(self, context: Any) -> None:
        if not any(context is other for other in self.started):
            self.started.append(context)

    def of_call(self, name: str, what: str, roots: Sequence[Any], parent: Any) -> WatchedCall:
        watched = [
            value for root in roots for value in (closure_of(root.holder) if type(root) is CodeOf else [root])
        ]
        return WatchedCall(self, name, what, watched, parent)

    def resume(self, context: Any, state: dict[str, Any], turn: str) -> Callable[[], None]:
        self._note(context)
        changes = ContextChanges(party=self._party, lasting=self._lasting)
        keep = resume(changes, context, state, turn)
        changes.outside = self.changes.outside = OutsideChanges([context])
        return keep


class WatchedCall:
    group = 0

    def __init__(
        self,
        contexts: InferredContexts,
        name: str,
        what: str,
        roots: Sequence[Any],
        parent: WatchedCall | None,
    ) -> None:
        self._contexts, self._changes, self._name, self._what = contexts, contexts.changes, name, what
        self._roots = [root for root in roots if type(root) is not GlobalsOf]
        self._code = [root.code for root in roots if type(root) is GlobalsOf]
        self._parent = parent
        self._watched: TrackedCall | None = None
        self._variables: WatchedVariables | None = None
        self._globals: dict[str, str] = {}  # Maps each changed global to the innermost call that changed it.

    @property
    def _outer(self) -> TrackedCall | None:
        return self._parent._watched if self._parent else None

    def begin(self) -> None:
        branches = self._contexts.branches
        progress = branches.progress() if branches else None
        self._watched = self._changes.begin(self._name, self._roots, self._outer, progress, self._what)
        self._variables = WatchedVariables(self._code, self._watched) if self._code else None

    def end(self) -> dict[str, Any]:
        changed = self._changes.end(self._watched) if self._watched else None
        names = self._variables.changed() if self._variables else []
        if guesses.is_collecting():
            note_changes(self._what, self._code, changed, names, self._roots, self._contexts.started)
        if changed:  # Objects that several people share are not restored, so report them like globals.
            names += [change["shown"] for change in changed["changes"] if "is_shared" in change]
        self._note_globals(dict.fromkeys(names, self._what.rpartition(" ")[2]))
        return {"context": changed, "globals": record_of(self._globals)}

    def drop(self) -> None:
        if self._watched is not None:
            self._changes.drop(self._watched)

    def written(self) -> None:
        if self._watched is not None:
            self._changes.written(self._watched)

    def restore(self, record: dict[str, Any]) -> None:
        if "context" in record:
            self._changes.restore(record["context"], self._roots, self._what, self._outer)
        if "globals" in record:
            check_replayed(self._contexts.ctx, record["globals"])
            self._note_globals(record["globals"]["changed"])

    def _note_globals(self, changed: dict[str, str]) -> None:
        # Replaying an enclosing call skips this call, so every enclosing call must record the change too.
        for call in self._lineage():
            call._globals = changed | call._globals

    def _lineage(self) -> Iterator[WatchedCall]:
        call: WatchedCall | None = self
        while call is not None:
            yield call
            call = call._parent


# Carries changes to the application's context from one turn of a conversation to the next, for agents built with `agent_of`.
#
# The application supplies a function that builds the context for each turn. AIP stores each change together with the original
# value that this function returned. The function may load the value from storage, so it can return something else in the next
# turn.
#
#     if the function returns    then the stored change
#     the original value         is made again
#     the changed value          is dropped, since the application has saved it
#     any other value            is dropped, and the turn stops: the new or the stored value may be right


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


# Reports the parts of a framework's context that `aip/v2` would refuse or not restore (`durable/guesses.py`).


SEARCHED_MAX = 1_000  # The maximum number of parts of a tool to search for the author's function.


def note_fields(context: Any) -> None:
    for name, value in () if context_data.is_constant(context) else context_data.fields(context).items():
        try:
            context_data.picture(context, name, value)
        except InvalidPayload as error:
            note_guess(line_of(type(context)), error.message, DECLARE_FIELD)


def note_changes(
    what: str,
    code: Sequence[Any],
    record: dict[str, Any] | None,
    variables: Iterable[str],
    roots: Sequence[Any],
    contexts: Sequence[Any],
) -> None:
    """Report the changes that a replay of the call `what` would not restore.

    These are changes to global variables, to objects outside `contexts`, and to objects shared between people.
    """
    places = [f"the global variable {name}" for name in variables]
    for change in record["changes"] if record else ():
        root = roots[value_of(change["path"])[0]] if "path" in change else None
        if "is_shared" in change or not any(root is context for context in contexts):
            places.append(change["shown"])
    for place in places:
        note_guess(_line_in(code), f"{what} changes {place}, which a replay would not restore", DECLARE_FIELD)


def line_of(kind: type) -> str:
    with suppress(OSError, TypeError):
        if is_authors(kind.__module__):
            return f"{os.path.basename(inspect.getfile(kind))}:{inspect.getsourcelines(kind)[1]}"
    return callers_line()


def _line_in(holders: Sequence[Any]) -> str:
    waiting = deque(holders)
    for _ in range(SEARCHED_MAX):
        if not waiting:
            break
        if isinstance(part := waiting.popleft(), FunctionType) and is_authors(
            part.__globals__.get("__name__", "")
        ):
            return f"{os.path.basename(part.__code__.co_filename)}:{part.__code__.co_firstlineno}"
        waiting += parts_with_code(part)
    return ""
