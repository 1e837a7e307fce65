"""`ToolServer`: runs an external MCP server as an agent, with its tools, resources and prompts as capabilities.

    tools:
      git: {command: [python, -m, mcp_server_git], allow: [git_log, git_status]}

This plan entry creates the agent `tools.git`. A call to it passes guard, policy, budget and mailbox like any other call. The
agent has its own process, so that user code never shares memory with a server's secrets.

A call takes these steps:

1. Restart the server if it is not running.
2. Check that the tool exists and is allowed, and that the arguments fit its schema.
3. Charge `tool_calls: 1` to the budget. A call that fails earlier costs nothing.
4. Wait until fewer than `concurrency` calls are running.
5. Call the server, for at most `timeout_s` or the turn's remaining time.
6. Check the answer's size, and convert it to plain values (`untrusted.py`).

If a call definitely did not reach the tool, it is retried once on a new connection.

    if the server                     then this agent
    dies, or breaks the protocol      fails running calls with `ToolServerLost`; restarts the server on the next call
    dies more than 5 times a minute   raises `ToolServerDown` until the minute has passed (`RestartBackoff`)
    forgot the session (HTTP)         opens a new session, and repeats the call
    changes its tools                 lists the tools again; calling a removed tool raises `UnknownCapability`
    is not needed for a while         is passivated, which stops the server until the next message

A call of a tool is an effect (`runtime/state/effect_table.py`), unless the plan lists the tool under `safe`. A server's own hints
are not trusted. After an error of the tool itself, `repeat_after_errors` decides whether it may run again.

An MCP session is shared by all callers, or belongs to one person or conversation (`sessions.py`). With `login: personal`, each
person's session uses that person's own login (`personal_login.py`).
"""

from __future__ import annotations

from . import sdk_version  # noqa: F401

# isort: split

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar, TypeVar

import mcp_types as types
from mcp.shared.dispatcher import ProgressFnT
from mcp_types import CallToolResult, Result, TextContent

from ...agent import Agent, Context
from ...base.formats.spelling import identity
from ...base.ids import type_of
from ...errors import (
    AIPError,
    DeadlineExceeded,
    Denied,
    Fenced,
    InputDeclined,
    InputNeeded,
    InvalidPayload,
    UsageError,
)
from ...governance.projects import DEFAULT
from ...models.input.model_tools import digest
from ...models.routing.vendor_call import vendor_slot
from ...models.routing.vendor_gate import Lane
from ...runtime.guard.conversations import conversation_owner, is_of_another, owner_name
from ...runtime.guard.question import TEXT_CHARS_MAX
from ...runtime.guard.sessions import sessions_of
from ...runtime.outages import OUTAGE
from ...runtime.terms import Terms
from ...runtime.transcripts.typed_values import unpack
from ...runtime.turns.actions import cell_turn
from ...runtime.turns.handling import context_of
from ...runtime.turns.own_effect import IS_FINAL, of_call
from ...runtime.turns.planned_tools import follow_plan, is_listed
from ...runtime.turns.repeats import keyed_effect
from ...runtime.turns.turn import CURRENT, CellTurn
from ...runtime.unknown_outcome import UNKNOWN
from .config import PERSONAL, ServerConfig
from .connection import Connection, ToolServerUnasked
from .link import BACKOFF, RESTART_WINDOW_S, RESTARTS_MAX, Link, RestartBackoff, ToolServerDown  # noqa: F401
from .open_call import OpenCall
from .server_resources import Reading, plain_reading
from .sessions import NOBODY, Owner, Sessions
from .untrusted import ALL, Tool, ToolFailed, clean, plain_result

REASON_S = 0.1  # A call times out this long before the turn's deadline, to leave time to report why.
PROGRESS_CHARS_MAX = 200
# The maximum number of calls kept while they wait for a person. An evicted call is made again when its answer arrives.
ASKING_MAX = 256
# For this long after a declined login, agents work without the server's tools and do not ask again.
DECLINED_S = 3_600.0

T = TypeVar("T")


class ToolServer(Agent):
    """The tools of one outside MCP server."""

    Config = ServerConfig
    config: ServerConfig
    reentrant: ClassVar[bool] = True
    open_ended: ClassVar[bool] = True

    async def on_start(self, ctx: Context) -> None:
        # The limit on concurrent calls to the server, which applies across all nodes.
        self._lane = Lane(ctx.agent, self.config.concurrency, is_written=True)
        self._is_personal = self.config.login == PERSONAL
        self._sessions = Sessions(self.config, cell_turn(ctx).cell.limits.idle_passivate_s)
        cell_turn(ctx).activation.when_gone(self._sessions.abandon)
        if self._is_personal:
            return
        async with self._sessions.use(NOBODY) as link:
            connection = await link.connected()
        if (turn := cell_turn(ctx)).cell.services.keep_at_control is not None:
            await follow_plan(turn)
            await self._stay_at_control(turn, connection)

    async def _stay_at_control(self, turn: CellTurn, connection: Connection) -> None:
        """Restart this agent on the control node, if callers on all nodes must share its session or its records of effects."""
        keep_at_control = turn.cell.services.keep_at_control
        has_effects = ALL not in self._planned(turn)[0]
        if keep_at_control and (has_effects or (connection.has_session and not self.config.calls_from)):
            await connection.close()
            await keep_at_control(type_of(turn.agent))
            raise Fenced(
                f"{turn.agent} must move to the control node, since its MCP server has sessions or effects"
            )

    def _planned(self, turn: CellTurn) -> tuple[Sequence[str], Sequence[str]]:
        """Return the server's lists `safe` and `may_repeat`."""
        return (turn.planned_tools or {}).get(self.config.name, ((), ()))

    async def on_stop(self, ctx: Context) -> None:
        await self._sessions.close()

    def _owner(self, ctx: Context) -> Owner:
        """Return the owner of the session in which this turn's calls are made."""
        if self.config.is_shared:
            return NOBODY
        envelope = cell_turn(ctx).envelope
        person = ctx.principal.id and owner_name(ctx.principal.id)
        # An agent's `on_start` code always calls as the platform's owner, even inside someone else's conversation. So `person`
        # alone would let different people share a session. Also key the session by the other people who own a conversation in
        # the call chain.
        others = {conversation_owner(agent) for agent in (envelope.sender, *envelope.chain)} - {"", person}
        # Use one session per conversation if so configured, or if the call is not for one person (a trigger serves many).
        is_apart = self.config.session == "conversation" or ctx.principal.kind == "trigger" or not person
        return (
            envelope.tenant or DEFAULT,
            person,
            sessions_of(envelope).own[0] if is_apart else "",
            *sorted(others),
        )

    async def describe(self) -> dict[str, Any]:  # type: ignore[override]
        """Return the answer to `aip.describe`. Like a call, this restarts a dead server, and raises if that fails."""
        personal = {PERSONAL: True} if self._is_personal else {}
        if self._is_personal and (ctx := _current()).principal.kind == "trigger":
            ctx.log.warning(
                "%s works without %s, which takes personal logins", ctx.principal.id, self.config.name
            )
            return {"capabilities": {}, **personal}
        try:
            connection = await self._linked(_current(), Link.listed, only_lists=True)
        except InputDeclined:
            return {"capabilities": {}, **personal}
        described = connection.catalogue.described()
        for spec in described["capabilities"].values():
            if self._has_effects(connection, spec["tool"]) and not spec.get("named_only"):
                spec["writes"] = True
        return {"protocol": connection.protocol, **described, **personal}

    async def _before_terms(self, ctx: Context) -> None:
        """Connect to the MCP server before policy rules evaluate a call.

        The rules need the tool's schema, which may differ from session to session.
        """
        # An update may have given the server effects since its start.
        await self._stay_at_control(cell_turn(ctx), await self._linked(ctx, Link.connected))

    def terms_of(self, capability: str) -> Terms:
        link = self._sessions.link_of(NOBODY if self.config.is_shared else self._owner(_current()))
        tool, recorded_as, once_per = None, None, self._once_per(capability)
        if link and (connection := link.connection):
            tool = connection.catalogue.tools.get(connection.catalogue.own_name(capability))
            recorded_as = self._recorded_as(tool) if tool and self._is_effect(connection, tool) else None
        return Terms(
            approval=self.config.approval_of(capability),
            schema=tool and tool.takes.schema,
            doc=tool.doc if tool else "",
            acts_once=recorded_as is not None,
            recorded_as=recorded_as,
            once_per=once_per,
            once_as=f"{self.config.name}.{tool.name if tool else capability}" if once_per else "",
            may_repeat=(turn := CURRENT.get()) is not None and is_listed(self._planned(turn)[1], capability),
        )

    def _once_per(self, tool: str) -> tuple[str, ...]:
        declared = self.config.once_per.items()
        return next((tuple(fields) for name, fields in declared if identity(name) == identity(tool)), ())

    def _is_effect(self, connection: Connection, tool: Tool) -> bool:
        return self._has_effects(connection, tool.name) and not isinstance(tool, Reading)

    def _has_effects(self, connection: Connection, tool: str) -> bool:
        turn, own_name = CURRENT.get(), connection.catalogue.own_name
        safe = self._planned(turn)[0] if turn else [ALL]
        return self.config.has_effects(tool, own_name) or {ALL, tool}.isdisjoint(map(own_name, safe))

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        async def call(link: Link) -> Any:
            connection = await link.connected()
            link.calls += 1
            try:
                return await self._use(
                    link, connection, connection.catalogue.find(capability), arguments, ctx
                )
            finally:
                link.calls -= 1

        return await self._linked(ctx, call)

    async def _linked(
        self, ctx: Context, work: Callable[[Link], Awaitable[T]], only_lists: bool = False
    ) -> T:
        """Call `work` with the connection to the MCP server that the current turn should use.

        `only_lists` means that `work` only lists tools. In that case, do not prompt a person who recently declined to log in.
        """
        owner = self._owner(ctx)
        if not self._is_personal:
            async with self._sessions.use(
                NOBODY if only_lists and not self._sessions.link_of(owner) else owner
            ) as link:
                return await work(link)
        from .login import LoginNeeded  # Imported late because most servers need no login.
        from .personal_login import PersonalStorage

        envelope = cell_turn(ctx).envelope
        person, project = ctx.principal.id, envelope.tenant or DEFAULT
        # Refuse a call that is made for no person, or that comes from another person's conversation. In such a conversation, an
        # agent's `on_start` code calls as the platform's owner, and would get the owner's login.
        if not person or any(is_of_another(agent, person) for agent in (envelope.sender, *envelope.chain)):
            raise Denied(
                f"tool server {self.config.name} takes personal logins, and this call is not made for a person"
            )
        if ctx.principal.kind == "trigger":
            raise Denied(
                f"{self.config.name} takes personal logins, and the trigger {person} cannot log in",
                hint="for triggers, add a second entry for this server under `tools`, with a shared login or token",
            )
        storage = PersonalStorage.of(person, project, self.config)
        while True:
            login, scope = storage.read(), ""
            if login.tokens:
                try:
                    async with self._sessions.use(owner, storage, login.since_s) as link:
                        return await work(link)
                except LoginNeeded as needed:
                    scope = needed.details["scope"]
            self._sessions.end(owner)  # A refused login must not count as a server crash.
            if only_lists and 0 <= time.time() - login.declined_s < DECLINED_S:
                raise InputDeclined(f"the login at {self.config.name} was declined")
            await storage.ask(ctx, project, self.config, scope, login.since_s)

    async def _use(
        self, link: Link, connection: Connection, tool: Tool, arguments: dict[str, Any], ctx: Context
    ) -> Any:
        self._check(tool, arguments)
        if self._is_effect(connection, tool):
            return await self._effect(link, connection, tool, arguments, ctx)
        try:
            return await self._call_tool(link, connection, tool, arguments, ctx)
        except (ToolFailed, DeadlineExceeded) as error:
            if isinstance(error, DeadlineExceeded) or error.details.get("type") == "away":
                error.details[OUTAGE] = self.config.name  # The tool is safe to repeat.
            raise

    def _check(self, tool: Tool, arguments: dict[str, Any]) -> None:
        if problems := tool.takes.problems(arguments):
            raise InvalidPayload(
                f"invalid arguments: {self.config.name}.{tool.name} takes {'; '.join(problems)}",
                problems=problems,
            )

    async def _call_tool(
        self, link: Link, connection: Connection, tool: Tool, arguments: dict[str, Any], ctx: Context
    ) -> Any:
        key = (ctx.idempotency_key, digest(tool.name, arguments))
        call = link.asking.pop(key, None)
        if call is None or not call.can_be_followed:
            await ctx.spend(tool_calls=1)
            call = None
        async with vendor_slot(cell_turn(ctx), self._lane):
            try:
                result = await self._follow(link, connection, tool, arguments, ctx, call)
            except ToolServerUnasked:
                connection = await link.connected_again()
                tool = connection.catalogue.find(tool.name)
                # Validate the arguments again: the restarted server may have another schema.
                self._check(tool, arguments)
                result = await self._follow(link, connection, tool, arguments, ctx, None)
        name, bytes_max = self.config.name, self.config.result_bytes_max
        if isinstance(result, CallToolResult):
            if cell_turn(ctx).for_model and (note := tool.note_on(arguments)):
                result = result.model_copy(update={"content": [*result.content, TextContent(text=note)]})
            try:
                for_model, hide = cell_turn(ctx).for_model, connection.redaction
                value = plain_result(tool, name, result, bytes_max, hide, for_model)
                return hide(value, spares_words=True) if for_model else value
            except AIPError as error:
                connection.doubt_list()
                if not result.is_error:  # The tool ran, so an unusable result leaves its effect in doubt.
                    error.details[UNKNOWN] = True
                raise
        return plain_reading(tool, name, result, bytes_max)

    async def _follow(
        self,
        link: Link,
        connection: Connection,
        tool: Tool,
        arguments: dict[str, Any],
        ctx: Context,
        call: OpenCall | None,
    ) -> Result:
        """Wait for the result of the open `call`. If `call` is None, first start a new call of `tool`.

        If the server has a question for a person, raise `InputNeeded` and keep the call open in `link.asking`.
        """
        call = call or connection.open_call(tool, arguments)
        respond = Respondent(ctx, self.config.name, self.config.sampling).answer
        timeout_s = max(0.0, min(self.config.timeout_s, ctx.remaining_s - REASON_S))
        try:
            return await connection.follow(call, tool, timeout_s, _progress_of(ctx), respond)
        except InputNeeded:
            while len(link.asking) >= ASKING_MAX:
                link.asking.pop(next(iter(link.asking))).cancel()
            link.asking[ctx.idempotency_key, digest(tool.name, arguments)] = call
            raise
        except AIPError as error:  # The tool may have acted before, say, its request for a model has failed.
            is_final = not self.config.repeat_after_errors
            if is_final and self._is_effect(connection, tool) and not isinstance(error, ToolServerUnasked):
                error.details[IS_FINAL] = True
            raise

    def _recorded_as(self, tool: Tool) -> tuple[str, str]:
        # Two people may choose the same idempotency key, and must not get each other's results.
        key = f"{(ctx := _current()).idempotency_key}/{ctx.principal.id}" if self._is_personal else ""
        return f"{self.config.name}.{tool.name}", key

    async def _effect(
        self, link: Link, connection: Connection, tool: Tool, arguments: dict[str, Any], ctx: Context
    ) -> Any:
        async def once() -> Any:
            try:
                return await self._call_tool(link, connection, tool, arguments, ctx)
            except ToolServerUnasked as unasked:
                # The call never reached the tool, so mark its outcome as known: nothing happened (guarantee E4).
                unasked.details[UNKNOWN] = False
                raise
            except ToolFailed as failed:
                if not self.config.repeat_after_errors:
                    failed.details[IS_FINAL] = True
                raise

        turn, (name, key) = cell_turn(ctx), self._recorded_as(tool)
        async with keyed_effect(turn, name, key):
            effect = of_call(turn, name, key)
            # An earlier release has wrapped the recorded result.
            return unpack(await effect.perform(once, None))


def _current() -> Context:
    """Return the current turn's context, for methods that are not passed one."""
    turn = CURRENT.get()
    assert turn is not None
    return context_of(turn)


def _progress_of(ctx: Context) -> ProgressFnT:
    """Return a callback that reports the server's progress as the turn's progress."""

    async def report(progress: float, total: float | None, message: str | None) -> None:
        fraction = min(max(progress / total, 0.0), 1.0) if total else None
        await ctx.progress(fraction, clean(message or "", PROGRESS_CHARS_MAX))

    return report


# Answers the questions that an external MCP server asks a person (elicitation) or a model (sampling) during a call.
#
# The turn that called the server answers them:
#
# - A question for a person is passed to the caller, as with `Context.question`: a run waits for the answer, and a chat shows a
#   form. The turn ends with `InputNeeded` while the server waits (`open_call.py`), and the message is resent with the answer.
# - A question for a model goes to the model that the plan names (`sampling: writer`), and is charged to the turn's budget.
#
# If nobody answers, or the question is not a form, the answer is "decline". If the plan names no model, sampling is not
# advertised, and a request for it fails the call. Any error while answering a question ends the call with that error.
#
# The server is untrusted, so every question shown to a person begins with the server's name.


QUESTIONS_MAX = 64  # The maximum number of questions per call, so that a server cannot drain the budget.

_STOPS = {"length": "maxTokens", "stop": "endTurn"}
_log = logging.getLogger("aip.tools")


class Respondent:
    """Answers the questions of one call."""

    def __init__(self, ctx: Context, server: str, model: str) -> None:
        """`model` is the plan's name for the model that answers sampling requests, or "" if there is none."""
        self._ctx = ctx
        self._server = server
        self._model = model
        self._asked = 0

    async def answer(self, request: types.InputRequest) -> types.InputResponse:
        """Answer one request of the server.

        Raise `InputNeeded` if a person must answer, or `ToolFailed` if the request is unsupported. Model errors propagate.
        """
        self._asked += 1
        if self._asked > QUESTIONS_MAX:
            raise self._failed(f"asked more than {QUESTIONS_MAX} questions in one call")
        match request:
            case types.ElicitRequest(params=types.ElicitRequestFormParams() as form):
                return await self._ask_person(form)
            case types.ElicitRequest():  # Decline requests to open a URL, which could be malicious.
                return types.ElicitResult(action="decline")
            case types.CreateMessageRequest(params=params) if self._model:
                return await self._ask_model(params)
            case types.CreateMessageRequest():
                raise self._failed("asks for a model, but its entry in the plan has no `sampling` setting")
        raise self._failed(f"asks for {request.method} during its work, which is not supported by AIP")

    async def _ask_person(self, form: types.ElicitRequestFormParams) -> types.ElicitResult:
        text = clean(f"{self._server} asks: {form.message}", TEXT_CHARS_MAX)
        try:
            answer = await self._ctx.question(text, form.requested_schema)
        except (InputDeclined, UsageError) as error:  # The caller declined, or the turn has no caller.
            _log.info("%s: a question was declined: %s", self._server, error.message)
            return types.ElicitResult(action="decline")
        return types.ElicitResult(action="accept", content=answer)

    async def _ask_model(self, params: types.CreateMessageRequestParams) -> types.CreateMessageResult:
        system = [{"role": "system", "content": params.system_prompt}] if params.system_prompt else []
        arguments = {
            "messages": [*system, *map(_message, params.messages)],
            "max_output_tokens": params.max_tokens,
            "temperature": params.temperature,
            "stop": params.stop_sequences,
        }
        request = {name: value for name, value in arguments.items() if value is not None}
        answer = await self._ctx.call(f"models.{self._model}", "chat", request)
        return types.CreateMessageResult(
            role="assistant",
            content=types.TextContent(text=answer["text"]),
            model=self._model,
            stop_reason=_STOPS.get(answer["finish"], answer["finish"]),
        )

    def _failed(self, what: str) -> ToolFailed:
        return ToolFailed(f"{self._server} {what}", type="protocol", server=self._server)


def _message(message: types.SamplingMessage) -> dict[str, Any]:
    """Convert a sampling message to a chat message for the model."""
    parts = [_part(block) for block in message.content_as_list]
    texts = [part["text"] for part in parts if part["type"] == "text"]
    return {"role": message.role, "content": "\n".join(texts) if len(texts) == len(parts) else parts}


def _part(block: types.SamplingMessageContentBlock) -> dict[str, Any]:
    match block:
        case types.TextContent(text=text):
            return {"type": "text", "text": text}
        case types.ImageContent(data=data, mime_type=mime):
            return {"type": "image_url", "image_url": {"url": f"data:{mime};base64,{data}"}}
    return {"type": "text", "text": f"[{block.type}: left out]"}
