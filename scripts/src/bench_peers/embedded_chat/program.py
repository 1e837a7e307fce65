"""A FastAPI application that embeds the platform, as a chat server. Its folder is its own, since the platform stores a copy."""

import asyncio
import sys
import tempfile
import time
from pathlib import Path

import uvicorn
import uvloop
from bench_peers.chat_server import listening_socket, report
from fastapi import FastAPI

import aip
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

PEOPLE = 10


async def main(model_url: str, home: Path) -> None:
    plan = {
        "metadata": {"name": "bench"},
        "models": {"writer": {"base_url": model_url, "model": "quick", "concurrency": 1_000}},
        "agents": {"talker": {"use": "aip.models:LLMAgent", "config": {"model": "writer"}}},
    }
    async with aip.embed(plan, home=home):
        minted = [mint(DEFAULT, Role.OPERATOR, f"user:{number}", time.time()) for number in range(PEOPLE)]
        with ProjectStore(Home(home)).changed(lambda changes: None) as projects:
            for record, _ in minted:
                projects.add_key(record)
        app = FastAPI()
        app.mount("", aip.routes())
        server, listener = uvicorn.Server(uvicorn.Config(app, log_level="error")), listening_socket()
        serving = asyncio.create_task(server.serve([listener]))
        await asyncio.to_thread(report, listener.getsockname()[1], [key for _, key in minted])
        server.should_exit = True
        await serving


with tempfile.TemporaryDirectory(prefix="aip-bench-") as folder:
    uvloop.run(main(sys.argv[1], Path(folder) / "home"))
