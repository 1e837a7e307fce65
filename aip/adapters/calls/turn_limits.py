"""Applies AIP's limits to a third-party agent framework, such as LangGraph, while that framework runs within one turn.

Every call that leaves a framework passes through `TurnLimits`: requests to the plan's models (`chat`, `chat_stream`), calls to
other agents (`call_tool`), and calls of the author's own tools (`own_tool`). Each is a message from this agent, so the guard,
the budget, the deadline, the audit log and kill orders apply to it. Nodes and callbacks are recorded steps (`once`).

AIP installs hooks in each framework (`runtime/turns/frameworks.py`). The hooks get the `TurnLimits` from the current turn, so
they also work in nested agents. `agent_of` wraps a framework's agent as an AIP agent. It merely creates the `TurnLimits` in
advance, with that agent's model, tools and budget.

    if a call to another agent …                                what the model receives
    is answered                                                 the answer
    is refused by the guard, a circuit breaker or a bulkhead    `refused: …`
    fails                                                       `error: …`
    exceeds a budget, is killed or cancelled, or is in doubt    nothing: the turn ends with that error

Some errors must end the turn. But frameworks catch exceptions to retry, to fall back, or to pass them to their model. So
`TurnLimits` remembers such an error, and every later call raises it again. The turn's caller gets that error, whatever the
framework answers afterwards.

A hand-written capability may also call a framework directly, without `agent_of`. The error then ends only the outermost
framework run (`Run`), and the capability may catch it.

Frameworks drop all message fields that are not in OpenAI's format. Some model endpoints expect such fields back in later
requests (`ExtraFields`). So `TurnLimits` stores these fields and adds them to the next request. It does the same with the
pictures that tools return.
"""

from __future__ import annotations

import asyncio
import functools
import re
from collections import Counter, defaultdict
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any, NoReturn, TypeVar

import msgspec

from ...agent import Context, turn_of
from ...base.ids import WORKSPACE, capability_name
from ...errors import AIPError, Denied, NotFound, UsageError
from ...models.input.chat_history import Exchange, History, model_messages
from ...models.input.model_tools import KEPT_CHARS_MAX, RESULT_CHARS_MAX, Pictures, Tool, digest, error_text
from ...models.input.reading_tools import Library
from ...models.input.tool_list import ends_the_ask
from ...runtime.agent_error import mark_acted, may_have_acted
from ...runtime.current_turn import current_turn
from ...runtime.durable.branches import GROUP
from ...runtime.durable.recorder import ENDS_THE_ATTEMPT, StepsDiverged
from ...runtime.durable.step_request import BY_HAND, CALLBACK, LIKE
from ...runtime.durable.turn_keys import Scope
from ...runtime.durable.unrecorded_calls import handed_name
from ...runtime.guard.correction import Correction, in_force, note_for_model
from ...runtime.terms import Approval, Function
from ...runtime.turns.repeated_tools import check_offered
from ..errors import cannot_wait, no_workspace
from .configurable import ConfigurableChanges, objects_of
from .declared_context import DeclaredContexts
from .extra_fields import ExtraFields, distinct, has_extra
from .open_transactions import Transaction
from .raised_tools import RaisedTools
from .recorded_call import TYPED, RecordedCall, running_call, without_secrets
from .request_view import Views
from .turn_loop import LoopBlocked as LoopBlocked, TurnLoop

CALL_S_MAX = 86_400.0  # The time limit of a model call, unless its turn ends earlier.
APPROVAL = Approval("role:operator")  # The same default as for a rule that names no approvers.
NO_TOOLS = "no tool may be used for this answer"
USAGE = ("tokens", "usd_micro", "requests", "input_tokens", "output_tokens")

T = TypeVar("T")
_RUN: ContextVar[Run | None] = ContextVar("aip_framework_run", default=None)
_HELD: ContextVar[asyncio.Lock | None] = ContextVar("aip_workspace_order", default=None)


def current_context() -> Context:
    """Return the current turn's context. Call this from your own tools and nodes, including in a framework's threads."""
    turn = current_turn()
    if turn is None:
        raise UsageError(
            "current_context() was called outside a turn, while no agent is answering",
            hint="call it from a tool or a node of an agent",
        )
    context: Context = turn.context
    return context


def governed_turn() -> TurnLimits | None:
    """Return the limits of the current turn, or None outside a turn."""
    turn = current_turn()
    if turn is None or turn.keys.task is None:
        return None
    if turn.keys.adapter is None:
        turn.keys.adapter = TurnLimits(turn.context, "", {})
    limits: TurnLimits = turn.keys.adapter
    return limits


def current_turn_limits() -> TurnLimits:
    """Return the `TurnLimits` of the current turn. Raise `UsageError` outside a turn.

    Models and tools may be built before any turn begins. They call this function each time they are used.
    """
    limits = governed_turn()
    if limits is None:
        raise UsageError(
            "the plan's model was called outside an agent's turn",
            hint="wrap the graph with `agent_of`, and call the resulting agent",
        )
    return limits


@dataclass(slots=True, eq=False)
class Run:
    """One execution of a framework's agent or graph.

    Executions can be nested. `roots` lists the application's context objects for this execution and for all enclosing ones.
    """

    turn: TurnLimits
    outer: Run | None
    roots: Sequence[Any]
    is_first: bool  # Whether this is the execution of the top-level agent that was passed to `agent_of`.
    number: int
    transaction: Transaction
    configurable: Mapping[str, Any]  # The objects in LangGraph's `configurable`, also of enclosing graphs.
    ended: AIPError | None = None

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make this the current framework `Run` within the `with` block, and in the asyncio tasks that the block starts."""
        token = _RUN.set(self)
        try:
            yield
        finally:
            _RUN.reset(token)

    def check(self) -> None:
        with self.entered():
            self.turn.check()


@dataclass(frozen=True, slots=True)
class RunModel:
    """One of the plan's models, bound to a framework `Run`. It provides `chat` and `chat_stream`, which `openai_client` calls."""

    run: Run
    model: str

    async def chat(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        return await self.run.turn.chat(arguments, self.model, self.run)

    def chat_stream(self, arguments: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any]]:
        return self.run.turn.chat_stream(arguments, self.model, self.run)


class NotRun(Exception):
    """A call of a user-defined tool was refused or interrupted. The exception's message is written for the model to read."""

    def __init__(self, error: AIPError) -> None:
        super().__init__(error_text(error))
        self.error = error


def timeless_digest(value: Any) -> str:
    """Return a digest of `value` that is the same in every attempt.

    The digest ignores the ids of chat messages, and any timestamp with today's date. Both change from one attempt to the next.
    """
    from pydantic_core import to_jsonable_python

    def bare(node: Any) -> Any:
        if isinstance(node, dict):
            is_message = "content" in node and not node.keys().isdisjoint(("role", "type"))
            return {name: bare(item) for name, item in node.items() if name != "id" or not is_message}
        return [bare(item) for item in node] if isinstance(node, list) else node

    try:
        plain = to_jsonable_python(value, bytes_mode="base64", fallback=lambda obj: type(obj).__name__)
        text = msgspec.json.encode(bare(plain), order="deterministic").decode()
    except ValueError, TypeError, RecursionError:
        text = type(value).__name__
    today = f"{date.today()}|{datetime.now(UTC).date()}"
    return digest(re.sub(rf"({today})[T ]\d\d:\d\d:\d\d\.\d+", "now", text), {})[:12]


def _plain(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a tool's arguments to JSON values for the guard. Other objects become their text."""
    from pydantic_core import to_jsonable_python

    plain: dict[str, Any] = to_jsonable_python(dict(arguments), serialize_unknown=True, bytes_mode="base64")
    return plain


class TurnLimits:
    """Governs a framework during one turn.

    `model` is the name of one of the plan's models. It is set only for a framework's agent that `agent_of` has wrapped. It is
    "" if that agent brings its own model client, and for every other kind of agent.
    """

    def __init__(
        self,
        ctx: Context,
        model: str,
        tools: Mapping[str, Tool],
        budget: Mapping[str, int] | None = None,
        is_one_loop: bool = False,
    ) -> None:
        turn = turn_of(ctx)
        self._is_one_loop = is_one_loop
        self.ctx = ctx
        self.context: Any = ctx  # `agent_of` replaces this with the application's context object.
        self.model = model
        self.tools = tools
        self.ended: AIPError | None = None
        self.extra_fields = ExtraFields()
        self.library = Library(ctx, tools)
        # An ordered set of notices about content that did not reach the model.
        self.left_out: dict[str, None] = {}
        self.views = Views(ctx, tools, self.library)
        self.pictures = Pictures()
        self.used: Counter[str] = Counter(tokens=0, usd_micro=0, requests=0)  # Usage of the plan's models.
        # The model usage to report to a chat's client. Unlike `self.used`, it counts every unit of usage. It also includes the
        # model answers that a resumed graph received in earlier attempts.
        self.spent: Counter[str] = Counter()
        self.is_adapted = False  # Whether the turn belongs to an `agent_of` agent.
        self.is_chat = False
        self.earlier: list[Exchange] = []  # The earlier turns of the chat.
        self.state: dict[str, Any] = {}  # The state that the agent saved after the earlier turns.
        self.has_tools = True  # False if the caller set `tool_choice: none`.
        self.approval = APPROVAL  # The approvers of a tool call that the framework marks as needing approval.
        self.is_recorded = turn.is_durable
        self.keeps_threads = (
            # If true, a retry resumes the graph from LangGraph's checkpointer, so AIP does not record the graph's nodes.
            False
        )
        self.asks_caller = False  # Whether a graph's interrupts become questions to the caller.
        # The LangGraph threads that this attempt has written to, as (checkpointer id, thread id, namespace).
        self.threads: set[tuple[Any, ...]] = set()
        self.guarded: Counter[str] = Counter()  # The number of guard checks, by name of a user-defined tool.
        self.runs = 0  # The number of framework runs started so far.
        self.keys = turn.keys
        assert self.keys.task is not None
        self.loop = TurnLoop(self.keys.task.get_loop())
        self._budget = dict(budget or {})
        self.contexts = DeclaredContexts(ctx)
        self._raised = RaisedTools(
            getattr(turn, "repeated_tools", ()),
            lambda: (call.raised for call in (self.running.lineage() if self.running else ())),
            turn.is_durable,
        )
        self._other_views: dict[str, Views] = {}
        # The tool calls that the guard has allowed but that have not run yet. The key is a digest of a call's name and
        # arguments. The list has one `Scope` for each such call. When the call runs, it takes its idempotency key from that
        # `Scope`.
        self._admitted: defaultdict[str, list[Scope]] = defaultdict(list)
        # The model's tool calls that were passed to user code: call id -> (tool name, digest of the call, enclosing call).
        self._handed: dict[str, tuple[str, str, RecordedCall | None]] = {}
        self._is_first_due = False
        self._workspace_order = asyncio.Lock()

    @property
    def has_own_model(self) -> bool:
        return self.is_adapted and not self.model

    def activate(self) -> None:
        """Make this the current turn's `TurnLimits`, and mark the turn as that of a framework's agent wrapped by `agent_of`."""
        self.keys.adapter, self.is_adapted = self, True

    def run(self, context: Any, *others: Any, configurable: Mapping[str, Any] = {}) -> Run:
        """Create the `Run` for one execution of a framework's agent or graph. `context` is the application's context object.

        `others` lists additional objects that tools may change. A replay loses those changes, so `check_replay` warns of them.
        """
        try:
            self.contexts.start(context)
        except UsageError as error:
            self.stop(error)
        outer, self.runs = self._run(), self.runs + 1
        is_first, self._is_first_due = self._is_first_due, False
        roots = [*(outer.roots if outer else ()), context, *others]
        objects = {**(outer.configurable if outer else {}), **objects_of(configurable)}
        return Run(self, outer, roots, is_first, self.runs, Transaction(context), objects)

    def expect_first_run(self) -> None:
        """Mark the next framework run as the one that executes the top-level agent, which `agent_of` wraps."""
        self._is_first_due = True

    def _run(self) -> Run | None:
        run = _RUN.get()
        return run if run is not None and run.turn is self else None

    def branch(self) -> tuple[object, ...]:
        """Return the current asyncio task's position in the turn's tree of tasks, which is the same in every attempt."""
        branches = self.keys.branches
        return branches.position()[1] if branches is not None and asyncio._get_running_loop() else ()

    @contextmanager
    def unchanged_context(self) -> Iterator[None]:
        """Wrap a graph node, and fail the turn if the node changes the application's context object (`self.context`).

        This applies to graphs that resume from a LangGraph checkpointer. Such a graph skips finished nodes, so their changes to
        the context would be lost.
        """
        is_watched = self.keeps_threads and self.context is not self.ctx
        call = self.contexts.of_call("", "a node", [self.context], None) if is_watched else None
        if call is not None:
            call.begin()
        try:
            yield
            is_changed = call is not None and any(call.end().values())
        finally:
            if call is not None:
                call.drop()
        if is_changed:
            self.stop(
                UsageError(
                    "a node has changed the context, and a graph that goes on from its thread would lose that",
                    hint="keep what changes in the graph's state, or compile the graph without a checkpointer and `ask` it",
                )
            )

    @property
    def running(self) -> RecordedCall | None:
        """The tool, node or callback that the calling code is running inside."""
        return running_call(self.contexts)

    def go_on_from(self, earlier: list[Exchange]) -> None:
        """Mark this turn as part of a chat, whose previous prompts and answers are in `earlier`."""
        self.is_chat, self.earlier = True, earlier
        for message in model_messages(earlier):
            if message["role"] == "assistant" and has_extra(message):
                self.extra_fields.add(message)

    def history(self) -> History:
        """Return the chat's history in OpenAI's message format, without vendor-specific fields. Tool results name their tool."""
        names, messages = {}, []
        for message in model_messages(self.earlier):
            plain = {"role": message["role"], "content": message["content"] or ""}
            for call in message.get("tool_calls") or ():
                function = {key: call["function"][key] for key in ("name", "arguments")}
                plain.setdefault("tool_calls", []).append(
                    {"id": call["id"], "type": "function", "function": function}
                )
                names[call["id"]] = function["name"]
            if id := message.get("tool_call_id"):
                plain |= {"tool_call_id": id, "name": names.get(id, "")}
            messages.append(plain)
        return messages

    def extra_of(self, answer: Any) -> dict[str, Any]:
        """Return the vendor-specific fields of the model's `answer`, which later requests must send back with that answer."""
        stored = self.extra_fields.of({"text": answer, "tool_calls": []}) if isinstance(answer, str) else None
        return {name: value for name, value in (stored or {}).items() if name not in ("role", "content")}

    def on_loop(self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        return self.loop.run(work)

    def from_thread(self, work: Coroutine[Any, Any, T]) -> T:
        return self.loop.from_thread(work)

    def soon(self, work: Coroutine[Any, Any, Any]) -> None:
        self.loop.soon(work)

    async def chat(
        self, arguments: Mapping[str, Any], model: str = "", run: Run | None = None
    ) -> dict[str, Any]:
        """Call one of the plan's models. The arguments and result are those of `ModelAgent.chat`."""

        async def answered() -> dict[str, Any]:
            (answer,) = [part async for part in self._asked(arguments, model, run, streamed=False)]
            return answer

        return await self.loop.run(answered())

    def chat_stream(
        self, arguments: Mapping[str, Any], model: str = "", run: Run | None = None
    ) -> AsyncGenerator[dict[str, Any]]:
        """Stream from one of the plan's models: yield `{"delta"}` parts, then the complete answer."""
        parts = self._asked(arguments, model, run, streamed=True)
        return parts if self.loop.is_here else self.loop.parts(parts)

    async def _asked(
        self, arguments: Mapping[str, Any], model: str, run: Run | None, *, streamed: bool
    ) -> AsyncGenerator[dict[str, Any]]:
        self.check(run)
        check_offered(turn_of(self.ctx).instance, arguments.get("tools") or (), self.tools)
        await self._note_by_hand(arguments["messages"])
        address, scope = self._address(model or self.model), self._scope(arguments, run)
        views = self.views
        if model and model != self.model:
            views = self._other_views.setdefault(
                model, Views(self.ctx, self.tools, self.library, views.prompt)
            )
        view = await views.of(
            {**arguments, "messages": self.extra_fields.restored(arguments["messages"])}, scope
        )
        while True:
            self.check(run)
            begun, request, answer = False, self._request(view.request()), {}
            try:
                with self.keys.within(scope):
                    if streamed:
                        parts: Any = self.ctx.stream(address, "chat_stream", request, timeout_s=CALL_S_MAX)
                    else:
                        answer = await self.ctx.call(address, "chat", request, timeout_s=CALL_S_MAX)
                if streamed:
                    async with aclosing(parts):
                        async for answer in parts:
                            begun = True
                            if "delta" in answer:
                                yield answer
            except AIPError as error:
                if not begun and (self.pictures.refused(error) or view.shortened(error)):
                    continue
                if isinstance(error, ENDS_THE_ATTEMPT):
                    self._end(error, run)
                raise
            answer = self._answered(answer, view.messages)
            if self.keys.branches is not None and self.keys.branches.is_past_records:
                self._check_transaction(run or self._run())
            if not await view.reads_on(answer, request["messages"]):
                yield (
                    {**answer, "tool_calls": []}
                    if not self.has_tools and request.get("tool_choice") == "none"
                    else answer
                )
                return

    def call_tool(self, name: str, arguments: Mapping[str, Any]) -> Awaitable[str]:
        """Call the capability offered as the tool `name`, and return the result text for the model."""
        return self.loop.run(self._call_tool(name, arguments))

    async def _call_tool(self, name: str, arguments: Mapping[str, Any]) -> str:
        self.check()
        if not self.has_tools:
            return error_text(Denied(NO_TOOLS))
        tool = self.tools[name]
        if text := self._raised.texts.get(digest(name, arguments)):
            return text
        # Every attempt computes the same idempotency key for this call, so a retry does not repeat its effects.
        key = f"{self.ctx.idempotency_key}:{self.keys.numbered(digest(name, arguments))}"
        self.keys.model_calls[key] = tool.read(arguments)

        def send() -> Awaitable[Any]:
            if tool.agent == "":
                return self.ctx.call_own(tool.capability, arguments, idempotency_key=key)
            return self.ctx.call(
                tool.agent, tool.capability, arguments, timeout_s=tool.timeout_s, idempotency_key=key
            )

        try:
            async with self.in_order(tool.agent == WORKSPACE):
                result = await self.library.call(tool, arguments, send)
        except AIPError as error:
            if ends_the_ask(tool.agent, outcome := tool.outcome_of(error)):
                self._end(outcome)
            text = error_text(error)
            self._raised.note_call(digest(name, arguments), error)
        else:
            text = self.pictures.result_text(result, KEPT_CHARS_MAX if self.model else RESULT_CHARS_MAX)
        return note_for_model(self.ctx.labels, key, text)

    @asynccontextmanager
    async def in_order(self, is_of_workspace: bool) -> AsyncIterator[None]:
        """Make the calls of workspace tools run one at a time, in the order in which they started.

        For example, one model answer may contain a call that writes a script and a call that runs the script.
        """
        if not is_of_workspace or not self.loop.is_here or _HELD.get() is self._workspace_order:
            yield
            return
        async with self._workspace_order:
            token = _HELD.set(self._workspace_order)
            try:
                yield
            finally:
                with suppress(ValueError):  # `reset` fails if the garbage collector closes this coroutine.
                    _HELD.reset(token)

    async def call_workspace(self, capability: str, arguments: Mapping[str, Any]) -> Any:
        """Call the workspace on behalf of a framework's own tool. A fatal error ends the turn even if the tool catches it."""
        self.check()
        if self.is_adapted and all(tool.agent != WORKSPACE for tool in self.tools.values()):
            self.stop(no_workspace())
        key = f"{self.ctx.idempotency_key}:{self.keys.numbered(digest(capability, arguments))}"
        try:
            return await self.ctx.call(
                WORKSPACE, capability, arguments, timeout_s=CALL_S_MAX, idempotency_key=key
            )
        except AIPError as error:
            if isinstance(error, ENDS_THE_ATTEMPT):
                self._end(error)
            if isinstance(error, NotFound | UsageError) and not (
                self.is_adapted or await self._has_workspace()
            ):
                self.stop(no_workspace())
            raise

    async def _has_workspace(self) -> bool:
        try:
            await self.ctx.call(WORKSPACE, "aip.describe")
        except NotFound, UsageError:
            return False
        return True

    def correction(self, name: str, arguments: Mapping[str, Any]) -> tuple[Correction | None, str]:
        """Return `(correction, notice)` for a tool call that is about to run.

        `correction` is an approver's edit of the call's arguments, or None. `notice` tells the model about such edits. The
        caller should append the notice to the tool's result.
        """
        if not (corrections := in_force(self.ctx.labels)):
            return None, ""
        admitted = self._admitted.get(call := digest(name, _plain(arguments)))
        key = f"{self.ctx.idempotency_key}:{admitted[0].name if admitted else self.keys.upcoming(call)}"
        return next((c for c in corrections if c.key == key), None), note_for_model(self.ctx.labels, key)

    def is_effect(self, tool: str) -> bool:
        """Return whether a call of the user-defined `tool` must not start again after it has failed (semantics E12)."""
        return self._raised.is_effect(tool)

    async def own_tool(
        self,
        name: str,
        arguments: Mapping[str, Any],
        run: Callable[[], Awaitable[Any]],
        as_read: Callable[[Any], Any],
        needs_approval: bool = False,
        function: Function | None = None,
        roots: Sequence[Any] = (),
        is_of_model: bool = True,
        usage: Any = None,
    ) -> Any:
        """Run the user-defined tool `name` under the guard. `run` is the function that executes the tool.

        Return the tool's result, or raise its exception. Raise `NotRun` if the guard or an approver refuses the call.

        `as_read` converts the result to the form that the model reads. A replay returns that form and does not run the tool. To
        change this, `as_read` may return the marker `TYPED` or `AGAIN` (`recorded_call.py`). A replay also restores the tool's
        changes to the application's context, and what it added to the framework's `usage`. `roots` lists further objects and
        code through which the tool may change data.
        """
        plain = _plain(arguments)
        if is_of_model and (around := self._run()) is not None:
            function = (function or Function())._replace(group=around.number)
        admitted = self._admitted.get(digest(name, plain))
        scope = admitted.pop(0) if admitted else Scope(self.keys.numbered(digest(name, plain)))
        run = functools.partial(without_secrets, run) if is_of_model else run
        if not (function and function.only_delegates):
            run = self._raised.marking(name, digest(name, plain), run)
        call = self._call(scope, f"tool {name}", roots, run, as_read, is_tool=True, usage=usage)
        return await self.loop.run(self._guarded(name, plain, scope, call, needs_approval, function))

    async def _guarded(
        self,
        name: str,
        given: dict[str, Any],
        scope: Scope,
        call: RecordedCall,
        needs_approval: bool,
        function: Function | None,
    ) -> Any:
        self.check()
        if needs_approval:
            self.check_can_wait(name)
        if not self.has_tools:
            raise NotRun(Denied(NO_TOOLS))
        self.guarded[name] += 1
        key, needs = f"{self.ctx.idempotency_key}:{scope.name}", self.approval if needs_approval else None
        with self._stopping(), self._raised.remembering(digest(name, given)), _in_group(call):
            try:
                recorded = await turn_of(self.ctx).call_own(
                    capability_name(name), given, key, call.action, needs, function
                )
            except ENDS_THE_ATTEMPT as error:
                self._end(error)
            except AIPError as error:
                if call.failure is not None:
                    raise call.failure from call.failure.__cause__
                if isinstance(error, StepsDiverged):
                    raise
                # The tool did not run in this attempt: `error.__cause__` is its replayed exception, so raise that.
                if not call.results and error.__cause__ is not None:
                    call.replayed(error.__cause__, self._skipped)
                    if may_have_acted(error):
                        mark_acted(error.__cause__)
                    raise error.__cause__ from None
                raise NotRun(error) from None
            return call.outcome(recorded, self._skipped)

    async def approve(
        self,
        name: str,
        arguments: Mapping[str, Any],
        needs_approval: bool = False,
        function: Function | None = None,
    ) -> None:
        """Have the guard check a tool call before user code executes it. Raise `NotRun` if the call is refused.

        The same call may later pass through `own_tool`. It then gets the same idempotency key as in this check, so no second
        approval is requested.
        """
        plain = _plain(arguments)
        scope = Scope(self.keys.numbered(digest(name, plain)))
        call = self._call(scope, f"tool {name}", (), _admitted, str, is_tool=True)
        admission = (function or Function())._replace(only_admits=True)
        await self.loop.run(self._guarded(name, plain, scope, call, needs_approval, admission))
        if not (function and function.correction):
            self._admitted[digest(name, plain)].append(scope)

    async def admit(self, answer: Mapping[str, Any], but: Sequence[str] = ()) -> None:
        """Have the guard check the tool calls in a model's `answer`, before user code executes them.

        Calls of the tools named in `but` are skipped, and so are calls to other agents.
        """
        calls = [call for call in answer["tool_calls"] if call["name"] not in (*but, *self.tools)]
        if calls:
            await self.apply_rules(calls)
            await self.note_handed(calls)
            for call in calls if self.is_recorded else ():
                self._handed[call["id"]] = (
                    call["name"],
                    digest(call["name"], _plain(_arguments_of(call))),
                    self.running,
                )

    async def apply_rules(self, calls: Sequence[Mapping[str, Any]]) -> None:
        """Have the guard check these tool calls.

        A refusal ends the framework's run. User code executes these calls, so AIP cannot give the refusal to the model as a
        tool result. And if user code could catch the refusal, it would continue as if the tool had merely failed.
        """
        outcomes = await asyncio.gather(
            *(self.approve(call["name"], _arguments_of(call)) for call in calls), return_exceptions=True
        )
        for outcome in filter(None, outcomes):
            if isinstance(outcome, NotRun):
                self._end(outcome.error)
            raise outcome

    async def note_handed(self, calls: Sequence[Mapping[str, Any]], number: int = 0) -> None:
        """Record a step to show that a model's tool `calls` were passed to user code.

        User code may execute the calls itself. The step tells a replay that they may already have run.
        """
        if names := [call["name"] for call in calls if call["name"] not in self.tools]:
            await self.once(handed_name(number, names), "the calls of a model", _admitted, str)

    async def _note_by_hand(self, messages: History) -> None:
        """Record a step if `messages` show that user code executed a model's tool call directly, bypassing `own_tool`.

        Such a call has no recorded result, so a replay of that code executes it again.
        """
        answered = [msg.get("tool_call_id") or "" for msg in messages] if self._handed else []
        handed = [self._handed.pop(id) for id in answered if id in self._handed]
        for name, call, within in handed:
            if self._admitted.get(call) and within is self.running:
                await self.once(BY_HAND + name, f"tool {name}", _admitted, str)
                return

    async def once(
        self,
        name: str,
        what: str,
        run: Callable[[], Awaitable[Any]],
        as_read: Callable[[Any], Any] = lambda _: TYPED,
        roots: Sequence[Any] = (),
        scope: str = "",
        kind: str = CALLBACK,
        usage: Any = None,
    ) -> Any:
        """Execute `run`, a graph node or callback, as a recorded step. A replay finds the step by `name` and by call order.

        `what` describes the step in error messages. Effects within the step get idempotency keys that are derived from `scope`.
        If `scope` is empty, the keys are derived from the step's name.
        """
        if not self.is_recorded:
            return await run()
        step = self.keys.numbered(kind + re.sub(r"[^\w.]", "_", name))
        call = self._call(Scope(scope or step), what, roots, run, as_read, is_tool=False, usage=usage)

        async def recorded() -> Any:
            with self._stopping():
                try:
                    with self.keys.within(Scope(step)), _in_group(call):
                        record = await turn_of(self.ctx).step(step, call.action)
                except Exception as error:
                    call.replayed(error, self._skipped)
                    raise
                return call.outcome(record, self._skipped)

        return await self.loop.run(recorded())

    def _call(
        self,
        scope: Scope,
        what: str,
        roots: Sequence[Any],
        run: Callable[[], Awaitable[Any]],
        as_read: Callable[[Any], Any],
        *,
        is_tool: bool,
        usage: Any = None,
    ) -> RecordedCall:
        around, here = self._run(), self.loop.back_here(run)

        async def scoped() -> Any:
            self._check_transaction(around)
            with self.keys.within(scope):
                return await here()

        watched = [*(around.roots if around else ()), *roots]
        is_recorded = turn_of(self.ctx).is_durable
        transaction = around.transaction if around else Transaction()
        changes = ConfigurableChanges(around.configurable if around else {}, turn_of(self.ctx).instance, what)
        return RecordedCall(
            scope.name,
            what,
            self.contexts,
            transaction,
            watched,
            scoped,
            as_read,
            is_recorded,
            is_tool,
            changes,
            usage,
        )

    def _check_transaction(self, run: Run | None) -> None:
        with self._stopping():
            if run is not None:
                run.transaction.check()

    @contextmanager
    def _stopping(self) -> Iterator[None]:
        try:
            yield
        except StepsDiverged as error:
            self.stop(error)

    def stop(self, error: AIPError) -> NoReturn:
        """Raise `error`, and remember it so that it ends the turn even if user code catches it."""
        self.keys.refusal = self.keys.refusal or error
        raise error

    def check_can_wait(self, tool: str) -> None:
        """Fail the turn if it could not resume after waiting for an approval of `tool`.

        An agent loop with its own model client cannot resume, because the answers of that client are not recorded. A graph can
        always resume.
        """
        if self._is_one_loop and not self.model:
            self._end(cannot_wait(tool))

    def check(self, run: Run | None = None) -> None:
        """Raise the error that has ended the turn or the framework's `run`, if any."""
        holder = self._ending(run)
        if ended := (holder and holder.ended) or self.keys.refusal:
            raise ended

    def _end(self, error: AIPError, run: Run | None = None) -> NoReturn:
        if (holder := self._ending(run)) is not None:
            error = holder.ended = holder.ended or error
        raise error

    def _ending(self, run: Run | None) -> TurnLimits | Run | None:
        run = run or self._run()
        while run is not None and run.outer is not None:
            run = run.outer
        return self if self.is_adapted else run

    def _scope(self, arguments: Mapping[str, Any], run: Run | None) -> Scope:
        """Return the `Scope` for a model request. A replay uses the scope's name to find the request's recorded answer.

        The name does not depend on the system messages in `arguments`, since those may contain a timestamp.
        """
        here = self.keys.scope()
        if self._is_one_loop and not here.name and run is not None and run.is_first:
            return Scope(self.keys.numbered("model"), single=True)
        if not self.is_recorded or (self.keeps_threads and self.running is None):
            return here
        dialog = [msg for msg in arguments["messages"] if msg.get("role") not in ("system", "developer")]
        name = f"{LIKE}{timeless_digest([len(dialog), dialog[:1], dialog[-1:]])}"
        return Scope(f"{here.name}/{name}" if here.name else name, single=True)

    def _request(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        messages = self.pictures.shown([*map(self._with_mark, arguments["messages"])])
        request = {**arguments, "messages": messages}
        if not self.has_tools and "tools" in request:
            # Keep an existing `tool_choice`: the framework may force a tool call to get structured output.
            request.setdefault("tool_choice", "none")
        if self._budget:
            request["limit"] = {unit: max(0, most - self.used[unit]) for unit, most in self._budget.items()}
        return request

    def _with_mark(self, message: Mapping[str, Any]) -> Mapping[str, Any]:
        """Replace the picture in a result of deepagents' `read_file` tool with a placeholder text.

        Most model endpoints reject pictures in tool results, so `self.pictures` sends the picture separately.
        """
        match message:
            case {"role": "tool", "name": "read_file", "content": [{"image_url": {"url": str(url)}}]}:
                return {**message, "content": self.pictures.result_text(url)}
        return message

    def _answered(self, answer: dict[str, Any], messages: History) -> dict[str, Any]:
        self._count({unit: answer["usage"].get(unit, 0) for unit in USAGE})
        answer = distinct(answer, messages)
        self.extra_fields.keep(answer)
        self.left_out |= dict.fromkeys(answer.get("left_out", ()))
        self.views.is_cut = answer.get("finish") == "length"
        return answer

    def _skipped(self, record: Mapping[str, Any]) -> None:
        """Restore the model usage and the tool errors that are stored in the `record` of a replayed call.

        Both come from calls nested in the replayed call, and a replay does not run those nested calls.
        """
        if "used" in record:
            self._count(record["used"])
        self._raised.restore(record.get("raised_within", {}))

    def _count(self, usage: Mapping[str, int]) -> None:
        self.used.update({unit: usage.get(unit, 0) for unit in self.used})
        self.spent.update(usage)
        for call in self.running.lineage() if self.running else ():
            call.used.update(usage)

    def _address(self, model: str) -> str:
        if not model and self.is_adapted:
            raise UsageError(
                "this agent called a model of the plan, but has no `model` in its configuration",
                hint="name one of the plan's models: `model: writer`",
            )
        return model if "/" in model or model.startswith("models.") else f"models.{model or 'writer'}"


@contextmanager
def _in_group(call: RecordedCall) -> Iterator[None]:
    token = GROUP.set(call.changes.group)
    try:
        yield
    finally:
        with suppress(ValueError):  # `reset` fails if the garbage collector closes the enclosing coroutine.
            GROUP.reset(token)


async def _admitted() -> str:
    return "admitted"


def _arguments_of(call: Mapping[str, Any]) -> dict[str, Any]:
    try:
        return msgspec.json.decode(call["arguments"] or "{}", type=dict)
    except msgspec.DecodeError, UnicodeEncodeError, RecursionError:
        return {"arguments": call["arguments"]}
