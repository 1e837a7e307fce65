"""A batch of claims on an embedded platform. Each item calls an agent with a model, and one that charges a fee and pays."""

import json
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

import aip

AGENTS = """
from pathlib import Path

import aip


def wire(folder: str, claim: str) -> None:
    with Path(folder, "ledger").open("a") as ledger:
        ledger.write(claim + "\\n")


class Triage(aip.LLMAgent):
    model = "writer"


class Till(aip.Agent):
    @aip.capability(durable=True)
    async def pay(self, ctx: aip.Context, folder: str, claim: str, fee: int) -> None:
        await ctx.spend(usd_micro=fee)
        await ctx.effect("wire", wire, folder, claim)

    @aip.capability(approval=aip.Approval("role:operator", exclude_requester=False))
    async def large(self, claim: str) -> None: ...


class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def settle(self, ctx: aip.Context, folder: str, row: dict) -> dict:
        claim = row["claim"]
        if row.get("triage"):
            await ctx.call(f"triage/{claim}", "ask", {"prompt": claim})
        if row.get("large"):
            await ctx.call("till", "large", {"claim": claim})
        if "fee" in row:
            await ctx.call("till", "pay", {"folder": folder, "claim": claim, "fee": row["fee"]})
        if row.get("fault") and not Path(folder, "mended").exists():
            raise (aip.errors.NotFound if row["fault"] == "missing" else ValueError)(f"{claim} is {row['fault']}")
        return {"paid": claim, "receipt": 1234567890123456789}
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: %(name)s}
limits: %(limits)s
untrusted: allow
inputs: {rows: {type: array}, folder: {type: string}}
models: {writer: {base_url: "%(url)s", model: scripted, prices: {input: 1, output: 2}}}
agents:
  clerk: {use: "batch_agents:Clerk", replicas: 4}
  triage: {use: "batch_agents:Triage"}
  till: {use: "batch_agents:Till"}
tasks:
  settle:
    for_each: "${{ inputs.rows }}"
    allow_failures: %(allowed)s
    retry: {attempts: 1}
    agent: clerk
    capability: settle
    with: {folder: "${{ inputs.folder }}", row: "${{ item }}"}
outputs: {settled: "${{ tasks.settle.outputs }}"}
"""
PARENT = """
apiVersion: aip/v3
kind: Plan
metadata: {name: batches}
inputs: {batches: {type: array}, folder: {type: string}}
tasks:
  batch: {for_each: "${{ inputs.batches }}", plan: plan.yaml, with: {rows: "${{ item }}", folder: "${{ inputs.folder }}"}}
"""
MODEL_USD_MICRO, MODEL_TOKENS = 140, 120


class Model(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "fine"}}
        usage = {"prompt_tokens": 100, "completion_tokens": 20, "total_tokens": MODEL_TOKENS}
        body = json.dumps({"id": "1", "choices": [choice], "usage": usage}).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_) -> None: ...


def until(condition):
    while not (value := condition()):
        time.sleep(0.02)
    return value


class Batches:
    def __init__(self, platform, folder: Path) -> None:
        self.platform, self._folder = platform, folder

    def submit(self, folder: Path, rows: list, plan: str = "plan", name: str = "rows") -> str:
        """Submit a run whose ledger is in `folder`."""
        return self.platform.submit(self._folder / f"{plan}.yaml", {name: rows, "folder": str(folder)})

    def ended(self, run: str) -> str:
        return until(lambda: (view := self.platform.run(run))["finished_at_s"] and view["state"])


@contextmanager
def batches(folder: Path):
    with ThreadingHTTPServer(("127.0.0.1", 0), Model) as model:
        threading.Thread(target=model.serve_forever, args=(0.02,), daemon=True).start()
        (code := folder / "code").mkdir()
        (code / "batch_agents.py").write_text(AGENTS)
        (code / "parent.yaml").write_text(PARENT)
        url = f"http://127.0.0.1:{model.server_port}/v1"
        for name, limits, allowed in (("plan", "{}", "100%"), ("strict", "{budget: {usd: 5}}", 1)):
            (code / f"{name}.yaml").write_text(
                PLAN % {"name": name, "limits": limits, "url": url, "allowed": allowed}
            )
        with (
            mock.patch("aip.client.embedded.application.EARLIER_TOOLS", []),
            aip.embed(code / "plan.yaml", home=folder / "home") as platform,
        ):
            yield Batches(platform, code)
        model.shutdown()
