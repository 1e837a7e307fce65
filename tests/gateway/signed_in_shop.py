"""A shop with its own login and `aip.routes(user=…)`, for the tests of signed-in users."""

import json
import sys
import tempfile
import threading
import time
import uuid
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated
from unittest.mock import patch

import uvicorn
from fastapi import Cookie, Depends, FastAPI, HTTPException
from fastapi.security import OAuth2PasswordBearer

sys.path.append(str(Path(__file__).parents[1] / "models"))
from scripted_server import Say, Stall, Status, scripted

import aip

AGENT = "shop.support"
paid: list[str] = []
gates: dict[str, threading.Event] = {}


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability
    def order(self, id: str) -> str:
        """Look up an order. The tool waits for the gate with this id, if there is one."""
        if id in gates:
            gates[id].wait(60)
        if id == "broken":
            raise KeyError("a secret of the shop")
        return f"{id} has left"

    @aip.capability(effect=True, approval=aip.Approval("role:user"))
    def cancel(self, id: str) -> str:
        """Cancel an order, if the customer confirms."""
        paid.append(id)
        return f"{id} is cancelled"

    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def refund(self, id: str) -> str:
        """Pay an order back, if staff approve."""
        paid.append(id)
        return f"{id} is refunded"

    @aip.capability
    async def wrap(self, id: str, ctx: aip.Context) -> str:
        """Wrap an order in the colour that the customer names."""
        return f"{id} is wrapped in {await ctx.question('Which colour?')}"


def think(request):
    """Call the tools for a prompt such as `order A1, cancel A2`, and echo any other. Fail after a `doomed` order."""
    last = request["messages"][-1]
    text = last["content"] if isinstance(last["content"], str) else json.dumps(last["content"])
    if last["role"] == "tool":
        return Status(400, message="a secret of the shop") if "doomed" in text else Say(f"Done: {text}")
    calls = [words.split() for words in text.splitlines()[-1].split(", ")]
    if calls[0][0] in ("order", "cancel", "refund", "wrap"):
        return Say("One moment.", tuple((name, {"id": id}) for name, id in calls))
    prompts = sum(message["role"] == "user" for message in request["messages"])
    return {"fail": Status(400, message="a secret of the shop"), "stall": Stall("Once upon")}.get(
        text, Say(f"Answer {prompts} to {text}")
    )


@contextmanager
def running(**support):
    """Yield the platform of the shop. `support` configures its agent."""
    with (
        scripted(think) as model,
        tempfile.TemporaryDirectory(prefix="aip-test-") as home,
        patch("aip.client.embedded.application.EARLIER_TOOLS", []),
        aip.embed(
            {
                "metadata": {"name": "shop"},
                "untrusted": {"approvers": ["role:user"]},
                "models": {"writer": {"base_url": model.url, "model": "m"}},
                "agents": {"support": {"use": f"{__name__}:Support", "config": support}, "internal": Support},
            },
            home=home,
        ) as platform,
    ):
        yield platform


def current_user_id(
    token: Annotated[str | None, Depends(OAuth2PasswordBearer("login", auto_error=False))],
    session: Annotated[str | None, Cookie()] = None,
) -> str:
    if not (login := token or session or "").startswith("login-"):
        raise HTTPException(401, "Not signed in", {"WWW-Authenticate": "Bearer"})
    return login.removeprefix("login-")


def site(platform, user=current_user_id, **options) -> FastAPI:
    web = FastAPI()
    web.mount("/aip", aip.routes(platform.home, app="shop", user=user, agents=[AGENT], **options))
    return web


def login(name: str = "") -> dict[str, str]:
    """Return the headers of a signed-in user, who is new unless she has a `name`."""
    return {"Authorization": f"Bearer login-{name or uuid.uuid4().hex}"}


def events_in(response) -> list:
    assert response.status_code == 200, response.text
    lines = [line.removeprefix("data: ") for line in response.text.splitlines() if line.startswith("data: ")]
    return [json.loads(line) for line in lines if line not in ("{}", "[DONE]")]


def say(browser, headers, text, **body) -> dict:
    """Send a message, and return its turn with the fields of its last event."""
    sent = browser.post("/aip/v1/chat/turns", json={"text": text, "agent": AGENT, **body}, headers=headers)
    assert sent.status_code == 202, sent.text
    path = "/aip/v1/chat/conversations/{conversation}/turns/{turn}/events".format(**sent.json())
    return sent.json() | events_in(browser.get(path, headers=headers))[-1]


@contextmanager
def served(web):
    """Serve an application on a free port of this machine, and yield its URL."""
    server = uvicorn.Server(uvicorn.Config(web, port=0, log_config=None, timeout_graceful_shutdown=5))
    (thread := threading.Thread(target=server.run)).start()
    try:
        while not server.started:
            assert thread.is_alive()
            time.sleep(0.01)
        yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    finally:
        server.should_exit = True
        thread.join()
