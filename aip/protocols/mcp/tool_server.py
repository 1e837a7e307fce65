"""`ToolServer`: an outside MCP server as an agent, its tools, resources and prompts as capabilities.

    tools:
      git: {command: [python, -m, mcp_server_git], allow: [git_log, git_status]}

makes the agent `tools.git`. A call to it passes guard, policy, budget and mailbox like any other call. The agent has a process of
its own, so that no code of a user shares memory with a secret that a server is given.

Order of a call: the server is there, or is started again → the tool exists and is allowed → the arguments fit its schema →
`tool_calls: 1` is charged → one of `concurrency` slots → the server is asked, for `timeout_s` or what the turn has left → the
answer is bounded and made plain (`untrusted.py`). A call that fails before the charge costs nothing. A call that certainly did
not reach the tool is repeated once, on a new connection.

    the server                        this agent
    dies, or breaks the protocol      calls in flight: `ToolServerLost`; the next call starts it again (`RestartBackoff`)
    dies more than 5 times a minute   `ToolServerDown` until the minute has passed
    forgot the session (HTTP)         a new one is opened, and the call repeated
    changes its tools                 the next call knows; a tool that is gone is `UnknownCapability`
    is not needed for a while         passivation stops it, the next message starts it

Tools under `effects` are called through `ctx.effect`: their intent is durable first, a recorded answer is given again, and one
that was lost on the way is `EffectInDoubt`, not a second commit.

With `login: personal` each person has a link of their own, and so their own session and tools (`personal_login.py`).
"""

from __future__ import annotations

from . import sdk_version  # noqa: F401

# isort: split

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, TypeVar

from mcp.shared.dispatcher import ProgressFnT
from mcp_types import CallToolResult, Result

from ...agent import Agent, Context
from ...base.ids import type_of
from ...errors import AIPError, Denied, Fenced, InputDeclined, InputNeeded, InvalidPayload
from ...governance.projects import DEFAULT
from ...models.input.model_tools import digest
from ...models.routing.vendor_call import vendor_slot
from ...models.routing.vendor_gate import Lane
from ...runtime.guard.conversations import is_of_another
from ...runtime.terms import Terms
from ...runtime.turns.actions import cell_turn
from ...runtime.turns.handling import context_of
from ...runtime.turns.turn import CURRENT
from ...runtime.unknown_outcome import UNKNOWN
from .config import PERSONAL, ServerConfig
from .connection import Connection, ToolServerUnasked
from .link import BACKOFF, RESTART_WINDOW_S, RESTARTS_MAX, Link, RestartBackoff, ToolServerDown  # noqa: F401
from .open_call import OpenCall
from .server_questions import Respondent
from .server_resources import Reading, plain_reading
from .untrusted import Tool, clean, plain_result

REASON_S = 0.1  # Of a turn's time, kept to report why the server did not answer: the turn's own end does not.
PROGRESS_CHARS_MAX = 200
ASKING_MAX = 256  # Calls that wait for a person; the oldest are made again when their answer comes.
LINKS_MAX = 256  # Persons with an open connection. The one that was idle longest gives way.
DECLINED_S = 3_600.0  # After a declined login, agents go without the server's tools and do not ask.

T = TypeVar("T")


class ToolServer(Agent):
    """The tools of one outside MCP server."""

    Config = ServerConfig
    config: ServerConfig
    reentrant: ClassVar[bool] = True
    open_ended: ClassVar[bool] = True

    async def on_start(self, ctx: Context) -> None:
        self._lane = Lane(ctx.agent, self.config.concurrency, is_written=True)  # For all nodes together.
        self._is_personal = self.config.login == PERSONAL
        # By person, with the time of their login; "" for the link that all share.
        self._links: dict[str, tuple[float, Link]] = {}
        cell_turn(ctx).activation.when_gone(self._abandon)
        if self._is_personal:
            return
        self._links[""] = 0.0, (link := Link(self.config))
        connection = await link.connected()
        keep_at_control = cell_turn(ctx).cell.services.keep_at_control
        if keep_at_control is not None and connection.has_session and not self.config.calls_from:
            # The agents of a run share one session, in which the server may keep state.
            await connection.close()
            await keep_at_control(type_of(ctx.agent))
            raise Fenced(f"{ctx.agent} has a session on the control node")

    async def on_stop(self, ctx: Context) -> None:
        await asyncio.gather(
            *(link.connection.close() for _, link in self._links.values() if link.connection)
        )

    def _abandon(self) -> None:
        for _, link in self._links.values():
            if link.connection:
                link.connection.abandon()

    async def describe(self) -> dict[str, Any]:  # type: ignore[override]
        """The answer to `aip.describe`. Like a call, it starts a server again that has died, or fails."""
        personal = {PERSONAL: True} if self._is_personal else {}
        if self._is_personal and (ctx := _current()).principal.kind == "trigger":
            ctx.log.warning(
                "%s works without %s, which takes personal logins", ctx.principal.id, self.config.name
            )
            return {"capabilities": {}, **personal}
        try:
            connection = await self._linked(_current(), Link.connected, quiet_s=DECLINED_S)
        except InputDeclined:
            return {"capabilities": {}, **personal}
        described = connection.catalogue.described()
        for one in described["capabilities"].values():
            if self.config.has_effects(one["tool"], connection.catalogue.own_name) and not one.get(
                "named_only"
            ):
                one["writes"] = True
        return {"protocol": connection.protocol, **described, **personal}

    async def _before_terms(self, ctx: Context) -> None:
        """Connect before the rules judge a call: they need the schema of this person's tool."""
        if self._is_personal:
            await self._linked(ctx, Link.connected)

    def terms_of(self, capability: str) -> Terms:
        found, tool = self._links.get(_current().principal.id if self._is_personal else ""), None
        acts_once = False
        if found and (connection := found[1].connection):
            tool = connection.catalogue.tools.get(connection.catalogue.own_name(capability))
            acts_once = tool is not None and self._is_effect(connection, tool)
        return Terms(
            approval=self.config.approval_of(capability),
            schema=tool and tool.takes.schema,
            doc=tool.doc if tool else "",
            acts_once=acts_once,
        )

    def _is_effect(self, connection: Connection, tool: Tool) -> bool:
        return self.config.has_effects(tool.name, connection.catalogue.own_name) and not isinstance(
            tool, Reading
        )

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

    async def _linked(self, ctx: Context, work: Callable[[Link], Awaitable[T]], quiet_s: float = 0.0) -> T:
        """Do `work` on the link of the turn's person, who is asked to log in unless they declined within `quiet_s`."""
        if not self._is_personal:
            return await work(self._links[""][1])
        from .login import LoginNeeded  # Most servers want none.
        from .personal_login import PersonalStorage

        envelope = cell_turn(ctx).envelope
        person, project = ctx.principal.id, envelope.tenant or DEFAULT
        # `on_start` has no credential, and so acts for the platform's owner, also in another's conversation.
        if not person or any(is_of_another(one, person) for one in (envelope.sender, *envelope.chain)):
            raise Denied(f"{self.config.name} takes personal logins, and this call is made for no person")
        if ctx.principal.kind == "trigger":
            raise Denied(
                f"{self.config.name} takes personal logins, and the trigger {person} cannot log in",
                hint="name the server once more under `tools`, with a login or a token of the platform",
            )
        storage = PersonalStorage.of(person, project, self.config)
        while True:
            login, scope, known = storage.read(), "", self._links.pop(person, None)
            if login.tokens:
                # Another login may be of another account, which must not inherit the session.
                link = known[1] if known and known[0] == login.since_s else Link(self.config, storage)
                while len(self._links) >= LINKS_MAX:
                    del self._links[next(iter(self._links))]  # Calls under way keep their link.
                self._links[person] = login.since_s, link
                try:
                    result = await work(link)
                    self._links.setdefault(person, (login.since_s, link))  # For `terms_of`, if it gave way.
                    return result
                except LoginNeeded as needed:
                    scope = needed.details["scope"]
                    self._links.pop(person, None)  # A refusal is no death of the server.
            if 0 <= time.time() - login.declined_s < quiet_s:
                raise InputDeclined(f"the login at {self.config.name} was declined")
            await storage.ask(ctx, project, self.config, scope, login.since_s)

    async def _use(
        self, link: Link, connection: Connection, tool: Tool, arguments: dict[str, Any], ctx: Context
    ) -> Any:
        if problems := tool.takes.problems(arguments):
            raise InvalidPayload(
                f"{self.config.name}.{tool.name} takes {'; '.join(problems)}", problems=problems
            )
        if self._is_effect(connection, tool):
            return await self._effect(link, connection, tool, arguments, ctx)
        return await self._call_tool(link, connection, tool, arguments, ctx)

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
                result = await self._follow(link, connection, tool, arguments, ctx, None)
        name, bytes_max = self.config.name, self.config.result_bytes_max
        if isinstance(result, CallToolResult):
            try:
                return plain_result(tool, name, result, bytes_max, connection.redaction)
            except AIPError as error:
                if not result.is_error:  # The tool has done its work.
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
        """The result of a call, which is made if it is not under way. It stays open while a person is asked."""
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

    def _effect(
        self, link: Link, connection: Connection, tool: Tool, arguments: dict[str, Any], ctx: Context
    ) -> Awaitable[Any]:
        async def once() -> Any:
            try:
                return await self._call_tool(link, connection, tool, arguments, ctx)
            except ToolServerUnasked as unasked:
                unasked.details[UNKNOWN] = False  # Any other lost server leaves the effect in doubt (E4).
                raise

        # Two persons may choose one idempotency key, and must not get each other's results.
        key = f"{ctx.idempotency_key}/{ctx.principal.id}" if self._is_personal else None
        return ctx.effect(f"{self.config.name}.{tool.name}", once, key=key)


def _current() -> Context:
    """The turn in which a method without a context is called."""
    turn = CURRENT.get()
    assert turn is not None
    return context_of(turn)


def _progress_of(ctx: Context) -> ProgressFnT:
    """Reports the server's progress as the turn's."""

    async def report(progress: float, total: float | None, message: str | None) -> None:
        fraction = min(max(progress / total, 0.0), 1.0) if total else None
        await ctx.progress(fraction, clean(message or "", PROGRESS_CHARS_MAX))

    return report
