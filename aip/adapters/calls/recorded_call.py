"""Records a call of a framework's tool, graph node or callback, so that a replay need not run the call again.

The record holds the call's result, its model usage, and its changes to the application's context object.

    stored record   meaning
    [READ]          READ is the call's result, converted to the form that is sent to the model.
    [READ, MORE]    MORE is a dict with any of the keys below.
    None            No result is stored. A replay runs the call again, and replays the calls nested in it.

    key of MORE           value
    value                 the result, packed so that a replay restores its Python types
    json                  the result as JSON for policy rules; omitted if it is large or holds a framework's objects
    raised                the exception that the call raised
    lost                  the reason why the result could not be recorded
    used                  the tokens and money spent
    counted               the amounts that the call added to its framework's usage counters (`watch_counters`)
    sent                  the writes that a tool made directly to its graph's state
    uncommitted           the number of database rows that the call changed but did not commit (`open_transactions.py`)
    raised_within         the errors of nested tool calls (`raised_tools.py`)
    fields                the changes to the context (`declared_context.py`)
    configurable          the changes to the objects in LangGraph's `configurable` (`configurable.py`)

If the call raises, the exception is recorded as the step's error. MORE is then an attribute of that exception.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from decimal import Decimal
from typing import Any

from ...errors import MAY_HAVE_ACTED, AIPError, InvalidPayload, Outage
from ...redaction import redacted
from ...runtime import codec
from ...runtime.agent_error import mark_acted, may_have_acted, remove_secrets
from ...runtime.durable.recorder import ENDS_THE_ATTEMPT
from ...runtime.transcripts import typed_values
from ...runtime.transcripts.transcript import StepsDiverged
from ...runtime.turns.object_forms import tree_of, value_of
from ...runtime.turns.turn import CURRENT
from .configurable import KEY, ConfigurableChanges
from .declared_context import DeclaredContexts, FieldChanges
from .open_transactions import Transaction

ATTRIBUTE = "aip_record"
# The maximum length of a tool result's text preview. The preview is recorded next to the packed result, for people to read.
SHOWN_CHARS_MAX = 500
FOR_RULES_BYTES_MAX = 64 * 1024
_FRAMEWORKS = ("agents.", "langchain", "langgraph", "pydantic_ai", "aip.")
# An `as_read` callback normally converts a call's result to the form that is recorded. It may return one of these markers
# instead. `TYPED` records the result with its Python types. `AGAIN` records nothing, so a replay runs the call again.
TYPED, AGAIN = NotImplemented, object()
_RECORDABLE = "use only recordable data: JSON-like values, dataclasses or pydantic models, of up to a few MiB"

_RUNNING: ContextVar[RecordedCall | None] = ContextVar("aip_recorded_call", default=None)
# Holds the function that writes to the channels of the running graph task.
SEND: ContextVar[Callable[[list[Any]], None]] = ContextVar("aip_graph_send")
OF_AN_AGENT = "aip_tool"  # This metadata key marks a tool whose call is already a message to another agent.
OF_WORKSPACE = "aip_workspace"  # This metadata key marks a tool that only calls the workspace.
REFILLED = (
    "the %s %r is empty, so this replay writes its earlier turns to it again; "
    "before you empty one on purpose, cancel its waiting work"
)


def running_call(contexts: DeclaredContexts) -> RecordedCall | None:
    """Return the recorded call of this turn that the calling code is running inside, if any."""
    call = _RUNNING.get()
    return call if call is not None and call.contexts is contexts else None


async def without_secrets(run: Callable[[], Awaitable[Any]]) -> Any:
    """Run a tool for a model, and remove resolved secrets from its result or its exception."""
    try:
        result = await run()
    except Exception as error:
        remove_secrets(error)
        raise
    if not type(result).__module__.startswith(_FRAMEWORKS):
        return redacted(result)
    # The other fields of a framework's result, such as an update of a graph's state, are for the author's code.
    for name in ("content", "return_value", "text"):
        if (hidden := redacted(read := getattr(result, "__dict__", {}).get(name))) is not read:
            vars(result)[name] = hidden
    return result


def watch_counters(kind: Any) -> None:
    """Make each recorded call note what it adds to its run's `usage`, which is an instance of the framework's class `kind`.

    The framework checks its limits against these counters, so a replay that skips the call must add the same amounts. Concurrent
    calls share the object, so comparing it before and after a call would not tell whose amounts they are.
    """
    original = kind.__setattr__

    def set_counter(usage: Any, name: str, value: Any) -> None:
        if (running := _RUNNING.get()) is not None and type(value) in (int, float, Decimal):
            for call in running.lineage():
                if call.usage is usage and (amount := value - (getattr(usage, name, None) or 0)):
                    call.counted[name] = call.counted.get(name, 0) + amount
        original(usage, name, value)

    kind.__setattr__ = set_counter


class RecordedCall:
    """One call of a framework's tool, graph node or callback.

    `roots` lists objects that the call may change, such as the application's context. If `is_recorded` is true, the context's
    changes are tracked so that a replay can restore them. `usage` is the framework's object that counts the usage of the call's
    run.
    """

    def __init__(
        self,
        name: str,
        what: str,
        contexts: DeclaredContexts,
        transaction: Transaction,
        roots: Sequence[Any],
        run: Callable[[], Awaitable[Any]],
        as_read: Callable[[Any], Any],
        is_recorded: bool,
        is_tool: bool,
        configurable: ConfigurableChanges,
        usage: Any,
    ) -> None:
        self._configurable = configurable
        self.contexts, self.parent = contexts, running_call(contexts)
        self.changes: FieldChanges = contexts.of_call(
            name, what, roots, self.parent.changes if self.parent else None
        )
        self.used: Counter[str] = Counter()
        self.usage: Any = self.parent.usage if usage is None and self.parent else usage
        self.counted: dict[str, Any] = {}
        self.sent: list[Any] = []
        self.raised: dict[str, Any] = {}  # The errors of nested tool calls, by digest of name and arguments.
        self.results: list[Any] = []  # Holds the result if the call ran in this attempt.
        self.failure: Exception | None = None
        self.is_tool = is_tool
        self._run, self._as_read, self._is_recorded = run, as_read, is_recorded
        self.what, self._transaction, self._rows_before = what, transaction, 0

    def lineage(self) -> Iterator[RecordedCall]:
        call: RecordedCall | None = self
        while call is not None:
            yield call
            call = call.parent

    async def action(self) -> list[Any] | None:
        """Run the call, and return its record."""
        if self._is_recorded:
            self.changes.begin()
            self._configurable.begin()
            self._rows_before = self._transaction.changes()
        token = _RUNNING.set(self)
        try:
            self.results.append(await self._run())
            return self._record(self.results[0]) if self._is_recorded else None
        except Exception as error:
            self.failure = error
            vars(error).pop(ATTRIBUTE, None)  # Drop any metadata that a nested call attached to the error.
            # A result that holds an outage would be replayed for as long as the work waits.
            is_passing = isinstance(error, (*ENDS_THE_ATTEMPT, Outage))
            if self.results or is_passing or not (more := self._more()):
                raise
            if self._can_carry(error, more):
                vars(error)[ATTRIBUTE] = more
            elif more.keys() - {"used", "counted"}:
                more |= {MAY_HAVE_ACTED: True} if may_have_acted(error) else {}
                return _fitted([None, {**more, "raised": typed_values.pack_error(error)}])
            raise
        finally:
            _RUNNING.reset(token)
            self.changes.drop()

    def outcome(self, record: list[Any] | None, skipped: Callable[[dict[str, Any]], None]) -> Any:
        """Return the call's result, or raise its exception.

        If the call did not run in this attempt, the outcome comes from its stored `record`. The callback `skipped` then
        receives the record's metadata, such as the model usage.
        """
        if self.failure is not None:
            raise self.failure
        if self.results:
            return self.results[0]
        assert record is not None
        more = record[1] if len(record) > 1 else {}
        self._restore(more, skipped)
        if "raised" in more:
            error = typed_values.unpack_error(more["raised"])
            if MAY_HAVE_ACTED in more:
                mark_acted(error)
            raise error
        if "lost" in more:
            raise StepsDiverged(
                f"cannot replay: {self.what} has run in an earlier attempt, and its result {more['lost']}",
                hint=_RECORDABLE,
            )
        return value_of(more["value"])[0] if "value" in more else record[0]

    def replayed(self, error: BaseException, skipped: Callable[[dict[str, Any]], None]) -> None:
        """Restore the changes that a replayed call made before it raised `error`.

        The record of those changes is an attribute of `error`, and is also passed to `skipped`. Do nothing if the call really
        ran in this attempt.
        """
        if self.failure is None and not self.results:
            self._restore(vars(error).pop(ATTRIBUTE, {}), skipped)

    def _restore(self, more: dict[str, Any], skipped: Callable[[dict[str, Any]], None]) -> None:
        # The counters come first. If the context holds them too, its record then sets their totals, and nothing counts twice.
        if "counted" in more and self.usage is not None:
            for name, amount in value_of(more["counted"]).items():
                setattr(self.usage, name, (getattr(self.usage, name, None) or 0) + amount)
        self.changes.restore(more)
        self._configurable.restore(more.get(KEY, ()))
        self._transaction.skipped(self.what, more.get("uncommitted", 0))
        if "sent" in more:
            if "lost" in more["sent"]:
                raise StepsDiverged(
                    f"cannot replay: {self.what} has written to the state of its graph, and the value {more['sent']['lost']}",
                    hint=_RECORDABLE,
                )
            SEND.get()(value_of(more["sent"]["value"]))
        skipped(more)

    def _more(self) -> dict[str, Any]:
        more = self.changes.end() if self._is_recorded else {}
        more |= {
            KEY: self._configurable.end(),
            "used": dict(self.used),
            "counted": self.counted and tree_of(self.counted),
            "raised_within": self.raised,
            "uncommitted": self._transaction.left_open(self._rows_before),
        }
        try:
            more["sent"] = self.sent and {"value": tree_of(self.sent)}
        except InvalidPayload as error:
            more["sent"] = {"lost": error.message}
        return {name: value for name, value in more.items() if value}

    def _record(self, result: Any) -> list[Any] | None:
        if (read := self._as_read(result)) is AGAIN:
            return None
        more = self._more()
        if read is not TYPED:
            with suppress(InvalidPayload):
                codec.encode(record := [read, more] if more else [read])
                return record
        preview = str(getattr(result, "content", result))[:SHOWN_CHARS_MAX] if self.is_tool else None
        try:
            return _fitted(
                [
                    preview,
                    {**more, "value": tree_of([result]), **(_for_rules(result) if self.is_tool else {})},
                ]
            )
        except InvalidPayload as error:
            return [None, {"lost": error.message}]

    def _can_carry(self, error: Exception, more: dict[str, Any]) -> bool:
        """Return whether the call's metadata `more` can be recorded as an attribute of `error`. In a sandbox it cannot."""
        if CURRENT.get() is None or (isinstance(error, AIPError) and not self.is_tool):
            return False
        try:
            return len(codec.encode(more)) < typed_values.ATTRIBUTE_BYTES_MAX
        except InvalidPayload:
            return False


def _for_rules(result: Any) -> dict[str, Any]:
    """Return `{"json": TEXT}`, where TEXT is `result` as JSON for policy rules to read.

    Return `{}` if the result is too large or cannot be converted. Also return `{}` for an instance of a framework's class, or a
    list that contains one. Such an instance may represent an error.
    """
    from pydantic_core import to_json

    parts = result if isinstance(result, list | tuple) else [result]
    if not any(type(part).__module__.startswith(_FRAMEWORKS) for part in parts):
        with suppress(ValueError, InvalidPayload, RecursionError):
            if len(text := to_json(result)) <= FOR_RULES_BYTES_MAX:
                return {"json": text.decode()}
    return {}


def _fitted(record: list[Any]) -> list[Any]:
    try:
        codec.encode(record)
    except InvalidPayload as error:
        return [None, {"lost": f"cannot be recorded: {error.message}"}]
    return record
