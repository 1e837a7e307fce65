# mypy: ignore-errors
# This script runs in an environment of its own, whose packages the type checker does not have.
"""Chat servers that record and check nothing: pydantic-ai behind FastAPI, and a relay that only copies the model's bytes."""

from __future__ import annotations

import asyncio
import json
import os
import sys

import uvloop
from chat_server import listening_socket, report

PATH = "/openai/v1/chat/completions"
EVENTS = "text/event-stream"


async def serve_agent(model_url: str, listener) -> None:
    import uvicorn
    from fastapi import FastAPI, Request
    from fastapi.responses import StreamingResponse
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    agent = Agent(OpenAIChatModel("quick", provider=OpenAIProvider(base_url=model_url, api_key="none")))

    async def events(prompt: str):
        async with agent.run_stream(prompt) as result:
            async for text in result.stream_text(delta=True, debounce_by=None):
                yield "data: " + json.dumps({"choices": [{"delta": {"content": text}}]}) + "\n\n"

    async def complete(request: Request) -> StreamingResponse:
        *_, newest = (await request.json())["messages"]
        return StreamingResponse(events(newest["content"]), media_type=EVENTS)

    app = FastAPI()
    app.add_route(PATH, complete, ["POST"])
    await uvicorn.Server(uvicorn.Config(app, log_level="error")).serve([listener])


async def serve_relay(model_url: str, listener) -> None:
    from aiohttp import ClientSession, TCPConnector, web

    async def copy(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"content-type": EVENTS})
        async with session.post(f"{model_url}/chat/completions", data=await request.read()) as answer:
            await response.prepare(request)
            while data := await answer.content.readany():
                await response.write(data)
        return response

    async with ClientSession(connector=TCPConnector(limit=0)) as session:
        runner = web.ServerRunner(web.Server(copy))
        await runner.setup()
        await web.SockSite(runner, listener).start()
        await asyncio.Future()


async def main(name: str, model_url: str) -> None:
    serve, listener = {"pydantic-ai": serve_agent, "relay": serve_relay}[name], listening_socket()
    reporting = asyncio.to_thread(report, listener.getsockname()[1])
    tasks = map(asyncio.ensure_future, (serve(model_url, listener), reporting))
    ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    if error := ended.pop().exception():
        print(repr(error), file=sys.stderr)
    os._exit(bool(error))  # A thread may still read the standard input.


uvloop.run(main(*sys.argv[1:]))
