"""`RemoteAgent`: makes an external A2A 1.0 or 0.3 agent available as an agent of a plan.

    agents:
      historian: {use: "a2a://agents.example.com/a2a/historian", config: {headers: {Authorization: "Bearer secret:KEY"}}}

A call passes guard, policy and budget like any other (`tool_calls: 1`), and becomes an A2A message to the external agent:

    in the call           in the A2A message
    the argument `text`   a text part
    all other arguments   one data part
    the capability        `metadata.capability`, which AIP understands and other servers may ignore

A card has no schemas, so each skill is described to models with the parameter `text`. Every external agent also has `ask`, which
names no skill and takes its text as `prompt`, like an `LLMAgent`. So it can be a member of a team.

The answer is the task's artifacts (`parts.py`). If the external agent asks for input, the caller gets a question, and sends the
call again with the reply. That *resumes* the call which the rules have allowed (`aip/runtime/turns/review.py`). Cancelling a
call that is running cancels the task.

A call is an effect (`runtime/state/effect_table.py`), unless the plan lists its skill under `safe`. The effect's
action is the first message, and its record holds the id of the task until that has ended. So a further attempt follows the task,
and the effect is in doubt only if that id has not arrived. A task that fails counts as an action that has raised.

The agent's card is fetched from below the URL in the plan, or else from the root of that URL's host. A card at the root may
describe another agent, so only its interfaces at or below the plan's URL are used.

The external agent is not trusted. Requests go only to the host that the plan names, whatever the card says. That host must
resolve to a public IP address, unless the plan names it as an IP address or `localhost`
(`aip/governance/effects/destination.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import json
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, TypeVar

import msgspec
from a2a.types import AgentCard, Message, Part, Role, Task, TaskState
from pydantic import BaseModel, ConfigDict, Field

from ... import secret
from ...agent import Agent, Context
from ...base.ids import capability_name
from ...errors import (
    AgentFailed,
    AIPError,
    DeadlineExceeded,
    Denied,
    InputDeclined,
    InputNeeded,
    InvalidPayload,
)
from ...governance.effects.connector import EffectFailed
from ...governance.effects.destination import Url, named_range, resolve
from ...governance.effects.http import BODY_BYTES_MAX, WebClient, WebConfig, is_later
from ...governance.effects.proxy import Proxy
from ...governance.effects.vault import Vault
from ...message import Message as WholeMessage
from ...messaging.content import ASK
from ...models.input.model_tools import digest
from ...runtime import codec
from ...runtime.backoff import Backoff, retry_after_s
from ...runtime.envelope import Envelope
from ...runtime.guard.question import decode_answers, questions_in
from ...runtime.terms import PLAIN, Terms
from ...runtime.turns.actions import cell_turn
from ...runtime.turns.own_effect import of_call
from ...runtime.turns.planned_tools import OUTSIDE_AGENT, is_listed
from ...runtime.turns.repeats import keyed_effect
from ...runtime.turns.turn import CURRENT
from ...runtime.unknown_outcome import HTTP_UNKNOWN, UNKNOWN
from ...storage.settings import Home
from ..mcp.untrusted import clean
from .card import BINDINGS, JSON, LEGACY, VERSION, WELL_KNOWN
from .interface import JSONRPC, Interface, Request, Unreadable, interfaces_of, read_card
from .parts import parts_of, read_artifacts, read_message_answer

CARD_BYTES_MAX = 64 * 2**10
RESULT_BYTES_MAX = 2**20
TIMEOUT_S = 300.0  # The default timeout is long, since an agent takes much longer than a tool.
BODY_S_MAX = 600.0  # The maximum timeout that `WebConfig` allows for one response. A call may take longer.
POLL = Backoff(initial_s=0.05, factor=1.5, max_s=5.0)
# The maximum number of consecutive failed polls. One lost response should not restart a long task.
LOST_MAX = 5
TEXT_CHARS_MAX = 2_000  # The maximum length of an external agent's text when quoted in an error or question.
# The maximum number of calls kept while they wait for a person. The task of an evicted call is cancelled.
ASKING_MAX = 256
KEY_CHARS_MAX = 200  # The maximum length of a message id.
TEXT_DOC = "The whole request in plain words. The agent sees nothing else of this conversation."
ASK_INPUT = {
    "type": "object",
    "properties": {"prompt": {"type": "string", "description": TEXT_DOC}},
    "required": ["prompt"],
}
TASK = "aip.a2a.task"  # The only key of an effect's result while that is a task which has not ended.
NOT_TAKEN = (
    "_aip_not_taken"  # The attribute of an error which proves that the agent has not taken the request.
)
# The JSON-RPC codes for a malformed request, and A2A's for an unsupported operation, content type, extension or version.
REJECTIONS = (-32_700, -32_600, -32_601, -32_602, -32_004, -32_005, -32_008, -32_009)
T = TypeVar("T")
_encode = msgspec.json.Encoder().encode
STATES = {state: name for name, state in TaskState.items()}
AT_WORK = (TaskState.TASK_STATE_SUBMITTED, TaskState.TASK_STATE_WORKING)


class RemoteAgentFailed(AgentFailed):
    """The external A2A agent failed, is busy, or broke the protocol."""

    code = "a2a.failed"


class RemoteAgentRefused(AgentFailed):
    """The external A2A agent refuses the message, wants a login, redirects, or has no card of a supported version."""

    code = "a2a.refused"
    retryable = False


class RemoteConfig(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    name: str = Field("agent", max_length=100, description="What errors call it")
    url: str = Field(max_length=2_048)
    headers: dict[str, str] = Field(default_factory=dict, max_length=64)
    timeout_s: float = Field(TIMEOUT_S, gt=0, le=86_400)
    result_bytes_max: int = Field(RESULT_BYTES_MAX, ge=1, le=BODY_BYTES_MAX)


class RemoteAgent(Agent):
    """An outside agent that speaks A2A."""

    Config = RemoteConfig
    config: RemoteConfig
    reentrant: ClassVar[bool] = True
    open_ended: ClassVar[bool] = True

    async def on_start(self, ctx: Context) -> None:
        self._vault = Vault(secret.resolve, time.time)
        # For each call that waits for a person: the id of its remote task, the questions already answered, and the id of the
        # open question, which an earlier release has not stored.
        self._asking: dict[str, Sequence[Any]] = ctx.restored or {}
        self._cancelling: set[asyncio.Task[None]] = set()
        private = named_range(Url.of(self.config.url).host)

        def client(bytes_max: int) -> WebClient:
            body_s = min(self.config.timeout_s, BODY_S_MAX)
            limits = WebConfig(private=private, response_bytes_max=bytes_max, body_s=body_s)
            return WebClient(limits, self._vault, resolve, Proxy(Home.find()))

        self._client = client(self.config.result_bytes_max)
        card, self._interface = await self._discover(client(CARD_BYTES_MAX))
        self._doc = clean(card.description, TEXT_CHARS_MAX)
        self._card_skills = {skill.id: clean(skill.description, TEXT_CHARS_MAX) for skill in card.skills}
        self._skills = {capability_name(id): id for id in self._card_skills}
        self._data_skills = {
            capability_name(skill.id)
            for skill in card.skills
            if JSON in (skill.input_modes or card.default_input_modes)
        }

    def describe(self) -> dict[str, Any]:
        """Return the answer to `aip.describe`."""
        skills: dict[str, Any] = {
            name: {"doc": self._card_skills[id], "input": self._input_of(name), "output": {}}
            for name, id in self._skills.items()
        }
        doc = clean(" ".join([self._doc, *self._card_skills.values()]), TEXT_CHARS_MAX)
        skills.setdefault(ASK, {"doc": doc, "input": ASK_INPUT, "output": {}, "named_only": bool(skills)})
        for name in filter(self._is_effect, skills):
            skills[name]["writes"] = True
        return {"protocol": f"A2A {self._interface.version}", "doc": self._doc, "capabilities": skills}

    def terms_of(self, capability: str) -> Terms:
        if not self._is_effect(capability):
            return PLAIN
        return Terms(
            acts_once=True,
            starts_work=True,
            recorded_as=(f"{self.config.name}.{capability}", ""),
            may_repeat=is_listed(self._planned()[1], capability),
        )

    def _is_effect(self, capability: str) -> bool:
        return CURRENT.get() is not None and not is_listed(self._planned()[0], capability)

    def _planned(self) -> tuple[Sequence[str], Sequence[str]]:
        """Return the agent's lists `safe` and `may_repeat`."""
        planned = (turn := CURRENT.get()) and turn.planned_tools
        return (planned or {}).get(OUTSIDE_AGENT + self.config.name, ((), ()))

    def _input_of(self, skill: str) -> dict[str, Any]:
        """Return the schema of a skill's arguments. If the skill takes JSON, data may stand in for the text."""
        rest = {"additionalProperties": True} if skill in self._data_skills else {"required": ["text"]}
        return {"type": "object", "properties": {"text": {"type": "string", "description": TEXT_DOC}}, **rest}

    def _resumed_with(self, ctx: Context, call: Envelope) -> list[Any] | None:
        """Return the replies, one or none, that a call brings to its waiting task. Return None for a new call."""
        if (waiting := self._asking.get(_key(call.capability, codec.decode(call.payload), ctx))) is None:
            return None
        answers = decode_answers(call.answers)
        return [answers[id] for id in waiting[2:] if id in answers]

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        timeout_s = min(self.config.timeout_s, ctx.remaining_s)
        try:
            async with asyncio.timeout(timeout_s):
                return await self._ask(capability, arguments, ctx)
        except TimeoutError:
            raise DeadlineExceeded(f"{self.config.name} gave no answer within {timeout_s:.3g} s") from None

    async def _ask(self, capability: str, arguments: dict[str, Any], ctx: Context) -> Any:
        turn, key = cell_turn(ctx), _key(capability, arguments, ctx)
        id, answered, *_ = self._asking.get(key, ("", []))
        parts, task = [] if id else self._parts(capability, arguments), None

        async def start() -> Any:
            nonlocal task
            if id:
                return {TASK: id}
            reply = await self._start(capability, parts, key, ctx)
            if isinstance(reply, Message):
                return read_message_answer(reply.parts)
            task = reply
            return {TASK: task.id}

        if recorded_as := self.terms_of(capability).recorded_as:
            async with keyed_effect(turn, *recorded_as):
                started = await (effect := of_call(turn, *recorded_as)).perform(start, None)
        else:
            effect, started = None, await start()
        if not (isinstance(started, dict) and started.keys() == {TASK}):
            return started
        ended = await self._until_ended(task or await self._get(started[TASK]), [*answered], key, ctx)
        try:
            answer = self._answer_of(ended)
            if effect is not None:
                await effect.complete(answer)
            return answer
        except (RemoteAgentFailed, RemoteAgentRefused) as error:
            if effect is not None:
                await effect.complete(error=error)
            raise
        finally:
            if self._asking.pop(key, None):
                await ctx.checkpoint(self._asking)

    async def _start(self, capability: str, parts: Sequence[Part], key: str, ctx: Context) -> Task | Message:
        """Send a call's first message. The error of an effect says whether the agent may have got it."""
        is_effect, is_sent = self._is_effect(capability), False
        is_named = capability != ASK or ASK in self._skills
        metadata = {"capability": self._skills.get(capability, capability)} if is_named else None
        try:
            await ctx.spend(tool_calls=1)
            is_sent = True
            return await self._send(parts, key, metadata=metadata)
        except AIPError as error:
            if is_effect:
                error.details[UNKNOWN] = is_sent and not vars(error).get(NOT_TAKEN)
            raise

    async def _until_ended(self, task: Task, answered: list[str], key: str, ctx: Context) -> Task | Message:
        """Follow a task. Keep it if the call waits for a person, and cancel it if the call is given up."""
        # The turn runs again from its start after each answer from a person. Each time, it must ask the same questions in the
        # same order. So first repeat the questions that were already answered.
        for text in answered:
            await ctx.question(text, WholeMessage)
        try:
            return await self._follow(task, answered, key, ctx)
        except InputNeeded as needed:
            await self._keep(ctx, key, task.id, answered, *(question.id for question in questions_in(needed)))
            raise
        except asyncio.CancelledError, InputDeclined:
            self._asking.pop(key, None)
            self._leave(task.id)
            raise

    async def _keep(self, ctx: Context, key: str, *waiting: Any) -> None:
        self._asking.pop(key, None)
        while len(self._asking) >= ASKING_MAX:
            self._leave(self._asking.pop(next(iter(self._asking)))[0])
        self._asking[key] = waiting
        await ctx.checkpoint(self._asking)

    def _parts(self, capability: str, arguments: Mapping[str, Any]) -> list[Part]:
        """Convert a call's arguments to parts: `text` becomes a text part, and the other arguments one data part."""
        rest, takes_data = dict(arguments), capability in self._data_skills
        name = "prompt" if capability == ASK and "text" not in rest and not takes_data else "text"
        text = rest.pop(name) if isinstance(rest.get(name), str) else None
        if not (text or rest or takes_data) and capability in (ASK, *self._skills):
            raise InvalidPayload(
                f"{self.config.name} would get an empty message: write the request as the argument `{name}`"
            )
        return [*parts_of(text), *parts_of({"type": "data", "data": rest} if rest or text is None else None)]

    async def _follow(self, task: Task, answered: list[str], key: str, ctx: Context) -> Task | Message:
        """Poll a task until it ends, or until a message answers it. Append each answered question to `answered`."""
        polls = lost = 0
        asked_s = 0.0  # The delay that the external agent requested.
        while True:
            status, text = task.status, _text(task)
            if status.state in AT_WORK:
                polls += 1
                if text:
                    await ctx.progress(None, clean(text, TEXT_CHARS_MAX))
                await asyncio.sleep(max(POLL.plain_s(polls), asked_s))
                try:
                    task, lost, asked_s = await self._get(task.id), 0, 0.0
                except RemoteAgentFailed as error:
                    lost, asked_s = lost + 1, error.details.get("retry_after_s", 0.0)
                    if lost >= LOST_MAX:
                        raise
            elif status.state == TaskState.TASK_STATE_INPUT_REQUIRED:
                question = clean(f"{self.config.name} asks: {text}", TEXT_CHARS_MAX)
                answer = await ctx.question(question, WholeMessage)
                answered.append(question)
                # A reply is sent at most once. If a crash loses it, the task still asks, and so the person is asked again.
                await self._keep(ctx, key, task.id, answered)
                parts = parts_of(answer.parts)
                reply = await self._send(parts, str(uuid.uuid4()), task.id, task.context_id)
                if isinstance(reply, Message):
                    return reply
                task, polls = reply, 0
            else:
                return task

    def _answer_of(self, ended: Task | Message) -> Any:
        if isinstance(ended, Message):
            return read_message_answer(ended.parts)
        if ended.status.state != TaskState.TASK_STATE_COMPLETED:
            raise self._ended(ended.status.state, _text(ended))
        if any(artifact.parts for artifact in ended.artifacts):
            return read_artifacts(ended.artifacts)
        return read_message_answer(ended.status.message.parts)

    def _ended(self, state: int, text: str) -> AIPError:
        name = STATES.get(state, str(state)).removeprefix("TASK_STATE_").lower()
        message = f"{self.config.name}: the task is {name}" + (
            f": {clean(text, TEXT_CHARS_MAX)}" if text else ""
        )
        if state == TaskState.TASK_STATE_FAILED:
            return RemoteAgentFailed(message, agent=self.config.name)
        hint = (
            "it wants a login of its own or an approval, which AIP cannot give"
            if state == TaskState.TASK_STATE_AUTH_REQUIRED
            else ""
        )
        return RemoteAgentRefused(message, hint=hint, agent=self.config.name)

    def _leave(self, id: str) -> None:
        """Try in the background to cancel a remote task whose result is no longer needed."""

        async def cancel() -> None:
            with contextlib.suppress(AIPError):  # The task may have ended, or may not be cancellable.
                await self._request(self._interface.cancel(id))

        # The turn's context variables reference this agent, so inheriting them would keep the agent in memory.
        task = asyncio.get_running_loop().create_task(cancel(), context=contextvars.Context())
        self._cancelling.add(task)
        task.add_done_callback(self._cancelling.discard)

    # The protocol ---------------------------------------------------------------------------------------------------

    async def _send(
        self, parts: Sequence[Part], id: str, task: str = "", context: str = "", **more: Any
    ) -> Task | Message:
        message = Message(
            message_id=id, task_id=task, context_id=context, role=Role.ROLE_USER, parts=parts, **more
        )
        return self._read(self._interface.read_sent, await self._request(self._interface.send(message)))

    async def _get(self, id: str) -> Task:
        return self._read(self._interface.read_task, await self._request(self._interface.get(id)))

    def _read(self, read: Callable[[Any], T], result: Any) -> T:
        try:
            return read(result)
        except Unreadable as error:
            raise self._failed(f"sent a response that is not valid A2A: {clean(error, 300)}") from None

    def _failed(self, what: str) -> RemoteAgentFailed:
        return RemoteAgentFailed(f"{self.config.name} {what}", agent=self.config.name)

    async def _request(self, request: Request) -> Any:
        """Send a request and return its JSON result. Raise `RemoteAgentFailed` or `RemoteAgentRefused` on failure."""
        answer = await self._exchange(self._client, request, self._interface.version)
        return answer.get("result") if self._interface.binding == JSONRPC else answer

    async def _exchange(self, client: WebClient, request: Request, version: str) -> dict[str, Any]:
        headers = {"A2A-Version": version, "Accept": "application/json", "User-Agent": "aip"}
        headers |= {name: self._vault.expand(value) for name, value in self.config.headers.items()}
        body = b"" if request.body is None else _encode(request.body)
        if body:
            headers["Content-Type"] = "application/json"
        try:
            url = Url.of(request.url)
            answer = await client.fetch(url, request.verb, headers, body)
        except (EffectFailed, OSError, ValueError) as error:
            failed = self._failed(f"gave no answer: {clean(error, 300)}")
            vars(failed)[NOT_TAKEN] = isinstance(error, EffectFailed)
            raise failed from None
        if not answer["complete"]:
            raise RemoteAgentFailed(f"{self.config.name}: {answer['problem']}")
        parsed = _object_in(answer["body"])
        if answer["status"] >= 300 or (parsed or {}).get("error") is not None:
            refusal = self._refused(parsed or {}, answer["status"], answer["headers"], url)
            vars(refusal)[NOT_TAKEN] = _is_rejection(answer["status"], (parsed or {}).get("error"))
            raise refusal
        if parsed is None:
            raise self._failed(f"gave no answer in JSON (HTTP {answer['status']} from {url.shown})")
        return parsed

    def _refused(
        self, body: Mapping[str, Any], status: int, headers: Mapping[str, str], url: Url
    ) -> AIPError:
        # In A2A 0.3, HTTP+JSON puts the error message at the top level.
        error = body["error"] if isinstance(body.get("error"), dict) else body
        text = clean(error.get("message") or "no reason given", TEXT_CHARS_MAX)
        where = f" (HTTP {status} from {url.shown})" if status >= 300 else ""
        message = f"{self.config.name} refuses: {text}{where}"
        if is_later(status) or error.get("code") == -32_603:
            pause_s = retry_after_s(headers.get("retry-after"), time.time())
            pause: dict[str, Any] = {"retry_after_s": round(pause_s, 3)} if pause_s else {}
            return RemoteAgentFailed(message, agent=self.config.name, **pause)
        hint = "give it a key under `headers`" if status in (401, 403) else ""
        if 300 <= status < 400:
            hint = f"redirects are not followed; this one leads to {clean(headers.get('location', ''), 200)}"
        return RemoteAgentRefused(message, hint=hint, agent=self.config.name)

    # The card -------------------------------------------------------------------------------------------------------

    async def _discover(self, client: WebClient) -> tuple[AgentCard, Interface]:
        """Fetch the agent's card, and return it with the interface to use."""

        async def card_at(place: str) -> AgentCard:
            request = Request("GET", f"{place}{WELL_KNOWN}")
            return self._read(read_card, await self._exchange(client, request, VERSION))

        target = Url.of(self.config.url)
        path, root = target.path.rstrip("/"), f"{target.scheme}://{target.authority}"
        try:
            card = await card_at(f"{root}{path}")
        except RemoteAgentRefused as refusal:
            if not path:
                raise
            try:
                card = await card_at(root)
            except RemoteAgentRefused:
                raise refusal from None
            usable = self._usable(card, target)
            if not (below := [i for i in usable if _is_below(i, path)]):
                other = f"the card at the host's root is of the agent at {clean(usable[0].url, 200)}"
                refusal.hint = refusal.hint or f"{other}: name that address if you mean it"
                raise
            return card, below[0]
        return card, self._usable(card, target)[0]

    def _usable(self, card: AgentCard, own: Url) -> list[Interface]:
        """Return the card's supported interfaces that have the same origin as the configured URL `own`, best first.

        Raise `Denied` if all supported interfaces have other origins.
        """
        if not (fitting := interfaces_of(card)):
            named = ", ".join(f"{i.protocol_binding} {i.protocol_version}" for i in card.supported_interfaces)
            raise RemoteAgentRefused(
                f"{self.config.name} has no interface that AIP speaks: its card names {clean(named, 200) or 'none'}",
                hint=f"AIP speaks A2A {VERSION} and {LEGACY}, by {' and '.join(BINDINGS)}",
            )
        if usable := [i for i in fitting if _has_origin(i.url, own)]:
            return usable
        raise Denied(
            f"the agent card of {self.config.name} leads to another host than the plan names: {clean(fitting[0].url, 200)}",
            hint="name that host in the plan if you trust it",
        )


def _has_origin(url: str, own: Url) -> bool:
    try:
        place = Url.of(url)
    except ValueError:
        return False
    return (place.scheme, place.host, place.port) == (own.scheme, own.host, own.port)


def _is_below(interface: Interface, path: str) -> bool:
    return f"{Url.of(interface.url).path.rstrip('/')}/{interface.tenant}/".startswith(f"{path}/")


def _is_rejection(status: int, error: Any) -> bool:
    """Return whether an error response proves that the agent has not begun to work."""
    if status >= 300:
        return status not in HTTP_UNKNOWN
    return isinstance(error, dict) and error.get("code") in REJECTIONS


def _object_in(body: str) -> dict[str, Any] | None:
    try:
        parsed = json.loads(body)
    except ValueError, RecursionError:
        return None
    return parsed if isinstance(parsed, dict) else None


def _key(capability: str, arguments: Mapping[str, Any], ctx: Context) -> str:
    """Return the id of a call's first message, which is the same each time that the call is sent."""
    return f"{digest(capability, arguments)}-{ctx.idempotency_key}"[:KEY_CHARS_MAX]


def _text(task: Task) -> str:
    return "\n".join(part.text for part in task.status.message.parts if part.text)
