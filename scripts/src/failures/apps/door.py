"""`door.py MODULE`: the web layer of an application. `POST /NAME` with a JSON list awaits the module's function `NAME`.

The answer is `{"ok": RESULT}` or `{"error": TEXT}`, or the status 404 if the module lacks the function. The door uses only the
standard library, since it runs in the environment of each system. Every application has these functions:

    launch()                 Starts the system. Returns None, or the text with which the system has refused this release.
    start(flow, key, *args)  Starts durable work under the caller's key, and does not wait for it.
    status(key)              Returns {"state": STATE}, with "result" if it is done, and "reason" if it has failed or is held.

The states are `working`, `waiting` (for its approval, with all earlier steps recorded), `done`, `cancelled`, `failed` and `held`
(listed for an operator). Work that has stopped at one act names it under "act", by any of the ledger's fields `to`, `amount` and
`key`. An application has the operator's actions only if its system documents them:

    resolve(key, has_happened)  Tells the work whether the ledger has that act.
    retry(key)                  Continues work that has stopped.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import logging
import os
import signal
import sys
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import ModuleType
from typing import Any

ERROR_CHARACTERS_MAX = 400


class Door(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, application: ModuleType) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.application, self.loop = application, asyncio.get_running_loop()


class Request(BaseHTTPRequestHandler):
    server: Door

    def do_POST(self) -> None:
        arguments = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if (function := getattr(self.server.application, self.path[1:], None)) is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        answer: dict[str, Any]
        try:
            answer = {"ok": asyncio.run_coroutine_threadsafe(function(*arguments), self.server.loop).result()}
        except Exception as error:  # noqa: BLE001 - The caller gets every error, as from a web framework.
            answer = {"error": describe(error)}
        self.send_response(HTTPStatus.OK)
        self.end_headers()
        self.wfile.write(json.dumps(answer, default=str).encode())

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


def describe(error: BaseException) -> str:
    """Return the text of an error and of its causes."""
    cause = f", from {describe(error.__cause__)}" if error.__cause__ else ""
    return f"{type(error).__name__}: {error}{cause}"[:ERROR_CHARACTERS_MAX]


def end_with_harness() -> None:
    """End the process and its children once the harness has closed the standard input, as when it is killed itself."""
    while os.read(0, 1):
        pass
    os.killpg(0, signal.SIGKILL)


async def serve(application: ModuleType) -> None:
    refusal = await application.launch()
    door = Door(application)
    threading.Thread(target=door.serve_forever, daemon=True).start()
    opened = Path(f"{os.environ['DOOR_FILE']}.new")
    await asyncio.to_thread(opened.write_text, json.dumps({"port": door.server_port, "refusal": refusal}))
    await asyncio.to_thread(opened.rename, os.environ["DOOR_FILE"])
    await asyncio.Event().wait()


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    threading.Thread(target=end_with_harness, daemon=True).start()
    asyncio.run(serve(importlib.import_module(sys.argv[1])))
