"""A web shop with `aip.embed` and `aip.routes()`, as the files and the program of a worker in `database_machines.py`."""

import runpy
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
untrusted: {approvers: [role:approver]}
models:
  writer: {base_url: "http://127.0.0.1:PORT/v1", model: stand-in}
agents:
  till: {use: "till:Till"}
  support: {use: "support:Support"}
triggers:
  orders: {webhook: github, secret: "secret:HOOK", agent: support, capability: ordered}
"""
SUPPORT = '''
import aip
from till import pay

class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:approver", exclude_requester=True))
    def refund(self, invoice: int) -> str:
        """Pay an invoice back."""
        return pay(invoice)

    @aip.capability(durable=True)
    async def ordered(self, ctx: aip.Context, event: dict) -> str:
        invoice = event["data"]["invoice"]
        await ctx.wait_for_event(f"delivered-{invoice}")
        return await ctx.effect("pay", pay, invoice, key=f"order-{invoice}")
'''
TASKS = """
apiVersion: aip/v3
kind: Plan
metadata: {name: books}
agents:
  till: {use: "till:Till"}
tasks:
  close: {agent: till, capability: pay, with: {invoice: 4}}
"""
PROGRAM = """
import contextlib, hmac, json
from fastapi import FastAPI
from starlette.testclient import TestClient

@contextlib.asynccontextmanager
async def lifespan(app):
    async with aip.embed("plan.yaml"):
        yield

web = FastAPI(lifespan=lifespan)
web.mount("/aip", aip.routes(console=True))
browser = TestClient(web).__enter__()
platform = aip.connect(lazy=True)

def http(method, path, key, **more):
    return browser.request(method, f"/aip/v1{path}", headers={"Authorization": f"Bearer {key}"}, **more)

def say(text, key, agent="shop.support", **more):
    turn = http("POST", "/chat/turns", key, json={"text": text, "agent": agent, **more})
    assert turn.is_success, turn.text
    return "/chat/conversations/{conversation}/turns/{turn}/events".format(**turn.json())

def hook(invoice, secret):
    body = json.dumps({"invoice": invoice}).encode()
    signature = hmac.digest(secret.encode(), body, "sha256").hex()
    headers = {"X-GitHub-Event": "order", "X-GitHub-Delivery": str(invoice), "X-Hub-Signature-256": f"sha256={signature}"}
    return browser.post("/aip/hooks/shop/orders", content=body, headers=headers).status_code
"""


@contextmanager
def stand_in_model() -> Iterator[int]:
    """Serve the tutorial's model, and yield its port."""
    model = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "tutorial" / "model.py"))
    with model["server"](0, model["reply"]) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_address[1]
        server.shutdown()
