"""The web application of one worker, with routes for chat and approvals. A request names its user, in place of a login."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Mount, Route

import aip

TIMEOUT_S = 30.0

logging.basicConfig(format="%(asctime)s %(name)s %(levelname)s %(message)s")
logging.getLogger("aip").setLevel(logging.INFO)
embedded = aip.embed("plan.yaml", required=False)
platform = aip.AsyncPlatform(lazy=True)
monitor = aip.connect(lazy=True)  # Only this client has the metrics.

if "SOAK_MUTANT" in os.environ:
    from aip.actors.database.holder import Holder

    Holder.flush = lambda _: asyncio.sleep(0)  # type: ignore[assignment, method-assign]


def customer(user: int) -> Any:
    return platform.as_user(user, app="shop", timeout_s=TIMEOUT_S).chat


def manager() -> Any:
    return platform.as_user("manager", app="shop", role="approver", timeout_s=TIMEOUT_S)


async def health() -> str:
    return str(embedded.problem or "ok")


async def uncommitted_s() -> float:
    measures = (measure for node in (await asyncio.to_thread(monitor.metrics)).values() for measure in node)
    return max(
        (value for name, value, _ in measures if name == "aip_database_uncommitted_seconds"), default=0.0
    )


async def say(user: int, text: str, conversation: str, key: str, attachment: str) -> object:
    files = [aip.File("note.txt", attachment)] if attachment else []
    return await customer(user).send(
        text, agent="shop.support", conversation=conversation, key=key, files=files
    )


async def listen(user: int, conversation: str, turn: str) -> object:
    return [event async for event in customer(user).events(conversation, turn)]


async def download(user: int, link: str) -> object:
    return (await customer(user).download(link)).data.decode()


ACTIONS: dict[str, Callable[..., Awaitable[object]]] = {
    "health": health,
    "uncommitted_s": uncommitted_s,
    "say": say,
    "listen": listen,
    "download": download,
    "conversation": lambda user, conversation: customer(user).conversation(conversation),
    "approvals": lambda: manager().approvals(),
    "decide": lambda id, approve: manager().decide_approval(id, approve),
    "doubts": lambda: manager().effects_in_doubt(),
    "resolve": lambda id, happened: manager().resolve_effect(
        id, happened, "transferred" if happened else None
    ),
    "message": platform.message,
    "add": lambda: platform.call("shop.till/front", "add", timeout_s=TIMEOUT_S),
}


async def act(request: Request) -> Response:
    try:
        return JSONResponse(await ACTIONS[request.path_params["action"]](**await request.json()))
    except aip.AIPError as error:
        return JSONResponse({"code": error.code, "detail": str(error)}, 503 if error.retryable else 400)


@asynccontextmanager
async def lifespan(_: Starlette) -> AsyncIterator[None]:
    async with embedded:
        yield


app = Starlette(
    routes=[Route("/{action}", act, methods=["POST"]), Mount("/aip", aip.routes())], lifespan=lifespan
)
