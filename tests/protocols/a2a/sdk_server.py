"""An A2A server of the SDK on loopback: an agent that knows nothing of AIP."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import uvicorn
from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.events import EventQueue
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes, create_rest_routes
from a2a.server.tasks import InMemoryTaskStore, TaskUpdater
from a2a.types import (
    AgentCapabilities,
    AgentCard,
    AgentInterface,
    AgentSkill,
    Part,
    Task,
    TaskState,
    TaskStatus,
)
from google.protobuf.json_format import ParseDict
from google.protobuf.struct_pb2 import Value
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount


@dataclass
class Outside(AgentExecutor):
    """Does what a message's text says."""

    heard: list[Any] = field(default_factory=list)
    headers: list[str] = field(default_factory=list)
    cancelled: list[str] = field(default_factory=list)
    tenants: list[str] = field(default_factory=list)
    released: asyncio.Event = field(
        default_factory=asyncio.Event
    )  # This ends the tasks with the text "hold".
    url: str = ""
    refusal: Response = field(default_factory=lambda: Response(status_code=503))
    lost: int = 0  # So many of the next requests after the first message get the `refusal`.

    async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
        message = context.message
        assert message is not None
        text = "".join(part.text for part in message.parts)
        self.heard.append(
            (text, [dict(part.data.struct_value) for part in message.parts if part.HasField("data")])
        )
        self.tenants.append(context.call_context.tenant)
        updater = TaskUpdater(event_queue, str(context.task_id), str(context.context_id))
        if text == "reply":
            await event_queue.enqueue_event(updater.new_agent_message([Part(text="4"), Part(text="2 left")]))
            return
        if context.current_task is None:
            status = TaskStatus(state=TaskState.TASK_STATE_SUBMITTED)
            await event_queue.enqueue_event(
                Task(id=str(context.task_id), context_id=str(context.context_id), status=status)
            )
        match text:
            case "ask":
                await updater.requires_input(updater.new_agent_message([Part(text="Which year?")]))
                return
            case "fail":
                await updater.failed(updater.new_agent_message([Part(text="no such book")]))
                return
            case "reject":
                await updater.reject(updater.new_agent_message([Part(text="not for you")]))
                return
            case "chunks":
                for place, chunk in enumerate(["Jane Aus", "ten", ""]):
                    await updater.add_artifact([Part(text=chunk)], "author", append=place > 0)
                await updater.complete()
                return
            case "count":
                copies = ParseDict({"copies": 12, "price": 7.5}, Value())
                await updater.add_artifact([Part(data=copies)], name="stock")
                await updater.add_artifact([Part(text="shelf 4")], name="place")
            case "think":
                await updater.start_work()
                await asyncio.sleep(0.5)
            case "hold":
                await updater.start_work()
                await self.released.wait()
            case "wait":
                await updater.start_work(updater.new_agent_message([Part(text="reading")]))
                await asyncio.Event().wait()
        await updater.add_artifact([Part(text=f"heard {text}")])
        await updater.complete()

    async def cancel(self, context: RequestContext, event_queue: EventQueue) -> None:
        self.cancelled.append(str(context.task_id))
        await TaskUpdater(event_queue, str(context.task_id), str(context.context_id)).cancel()


@asynccontextmanager
async def serving(
    binding: str = "JSONRPC", url: str = "", *, version: str = "1.0", tenant: str = "", card_at: str = ""
) -> AsyncIterator[Outside]:
    """An agent at `/agent/`. `url`: the host that the card names, if not the server's own. `card_at`: the path of the card."""
    outside = Outside()
    server = uvicorn.Server(uvicorn.Config(Starlette(), port=0, log_level="error", lifespan="off"))
    task = asyncio.create_task(server.serve())
    while not server.started:
        await asyncio.sleep(0.01)
    outside.url = f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    card = AgentCard(
        name="historian",
        description="Knows books",
        version="1",
        capabilities=AgentCapabilities(streaming=True),
        default_input_modes=["text/plain"],
        default_output_modes=["text/plain"],
        supported_interfaces=[
            AgentInterface(
                url=f"{url or outside.url}/agent/",
                protocol_binding=binding,
                protocol_version=version,
                tenant=tenant,
            )
        ],
        skills=[AgentSkill(id="Find Book", name="find", description="Finds a book", tags=["books"])],
    )
    handler = DefaultRequestHandler(outside, InMemoryTaskStore(), card)
    is_legacy = version.startswith("0.3")
    routes = (
        create_jsonrpc_routes(handler, "/", enable_v0_3_compat=is_legacy)
        if binding == "JSONRPC"
        else create_rest_routes(handler, enable_v0_3_compat=is_legacy)
    )
    cards = create_agent_card_routes(card, card_url=f"{card_at}/.well-known/agent-card.json")
    app: Any = Starlette(routes=[*cards, Mount("/agent", routes=routes)])

    async def noted(scope: Any, receive: Any, send: Any) -> None:
        outside.headers.append(Request(scope).headers.get("authorization", ""))
        if outside.lost and outside.heard:
            outside.lost -= 1
            await outside.refusal(scope, receive, send)
        else:
            await app(scope, receive, send)

    server.config.loaded_app = noted
    try:
        yield outside
    finally:
        server.should_exit = True
        with contextlib.suppress(asyncio.CancelledError):
            await task
        await handler.aclose()
