"""A real IPython kernel, and the cells of a notebook that pays claims."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

CELL_S = 120.0

SETUP = """
import aip, pydantic
from pathlib import Path
from tariffs import FEE

API_KEY = "sk-" + "never-stored"
LEDGER = Path.cwd() / "ledger.txt"
"""
MODELS = """
class Claim(pydantic.BaseModel):
    id: str
    usd: int = pydantic.Field(gt=0)

class Books(pydantic.BaseModel):
    claims: list[Claim] = []

    def add(self, claim: Claim) -> int:
        self.claims.append(claim)
        return len(self.claims)

def transfer(claim: Claim) -> int:
    with LEDGER.open("a") as ledger:
        ledger.write(claim.id + "\\n")
    return claim.usd - FEE
"""
PAYER = """
class Payer(aip.Agent):
    State = Books

    @aip.capability(durable=True)
    async def pay(self, claim: Claim, ctx: aip.Context) -> list:
        return ["VERSION", await ctx.effect("pay", transfer, claim, key=ctx.once(claim.id))]

    @aip.capability
    async def note(self, claim: Claim, ctx: aip.Context) -> list:
        return [await ctx.update(Books.add, claim)]

    @aip.capability(durable=True)
    async def pay_and_wait(self, claim: Claim, ctx: aip.Context) -> str:
        await ctx.effect("pay", transfer, claim, key=ctx.once(claim.id))
        await ctx.wait_for_event(f"go:{claim.id}")
        return "VERSION"

plan = {"metadata": {"name": "notebook-desk"}, "untrusted": "allow", "agents": {"payer": Payer}}

def pay(id, address="notebook-desk.payer/ada"):
    claim = {"claim": {"id": id, "usd": 10}}
    return platform.call(address, "pay", claim, timeout_s=100) + platform.call(address, "note", claim)
"""
COUNTER = """
class Count(pydantic.BaseModel):
    calls: int = 0

    def add(self) -> int:
        self.calls += 1
        return self.calls

class NotebookCounter(aip.Agent):
    State = Count

    @aip.capability
    async def add(self, ctx: aip.Context) -> list:
        return ["VERSION", await ctx.update(Count.add)]
"""
WAITING = """
import time
id = platform.send("notebook-desk.payer/ada", {"claim": {"id": "w", "usd": 10}}, "pay_and_wait")
while "w" not in LEDGER.read_text().split():
    time.sleep(0.05)
"""


class Kernel:
    def __init__(self, folder: Path) -> None:
        from jupyter_client.manager import KernelManager

        self._folder = folder
        self._manager = KernelManager(transport="ipc", ip=str(folder / ".k"))
        self._manager.start_kernel(cwd=str(folder))
        self._connect()

    def _connect(self) -> None:
        self._client = self._manager.blocking_client()
        self._client.start_channels()
        self._client.wait_for_ready(CELL_S)

    def run(self, *cells: str) -> Any:
        """Run the cells, and return the value of the last one."""
        outputs: list[dict[str, Any]] = []
        for cell in cells:
            outputs.clear()
            reply = self._client.execute_interactive(cell, timeout=CELL_S, output_hook=outputs.append)
            assert (result := reply["content"])["status"] == "ok", (
                f"{result['ename']}: {result['evalue']} in {cell}"
            )
        shown = [output["content"]["data"] for output in outputs if output["msg_type"] == "execute_result"]
        return ast.literal_eval(shown[0]["text/plain"]) if shown else None

    def restart(self) -> None:
        """Kill the kernel, and start another."""
        self._client.stop_channels()
        self._manager.restart_kernel(now=True)
        self._connect()

    def close(self) -> None:
        self._client.stop_channels()
        self._manager.shutdown_kernel(now=True)


@contextmanager
def notebook_in(folder: Path) -> Iterator[Kernel]:
    (folder / "tariffs.py").write_text("FEE = 1\n")
    (folder / "work.ipynb").write_text('{"source": "sk-never-stored"}')
    kernel = Kernel(folder)
    try:
        yield kernel
    finally:
        kernel.close()


def version(cell: str, name: str) -> str:
    return cell.replace("VERSION", name)
