"""Writes a home whose code takes the models of its steps for maps, with the AIP that is on the path.

    git archive b1c29a8d | tar -x -C /tmp/aip-b1c29a8d
    PYTHONPATH=/tmp/aip-b1c29a8d LOGNAME=ada python tests/surface/write_maps_home.py b1c29a8d-maps

A stored home is never written again. `stored_home.py` says what this one holds.
"""

from __future__ import annotations

import json
import shutil
import sys
import tarfile
import time
from pathlib import Path

HERE = Path(__file__).parent
sys.path += [str(HERE.parent / "ray"), str(HERE.parent / "models")]

from ray_kit import CommandLine  # noqa: E402
from write_home import HEAD, HOME, OFFICE, send, submit, without_owner  # noqa: E402

from aip.client import connect  # noqa: E402
from aip.settings import Home  # noqa: E402

FILES = {
    "tills.py": """\
import pydantic

import aip


class Receipt(pydantic.BaseModel):
    id: str


class Till(aip.Agent):
    @aip.capability(durable=True)
    async def pay(self, ctx: aip.Context, sleeps: bool = False) -> list[str]:
        if sleeps:
            await ctx.sleep("1h")
        quote = await ctx.step("quote", lambda: Receipt(id="q1"))
        receipt = await ctx.effect("pay", lambda: Receipt(id="r1"))
        return [type(one).__name__ for one in (quote, receipt)]

    @aip.capability
    async def setting(self) -> str:
        return getattr(self, "step_results", "typed")


class Modern(Till):
    step_results = "typed"
""",
    "shop.yaml": HEAD
    + """\
metadata: {name: shop}
agents:
  till: {use: "tills:Till"}
  modern: {use: "tills:Modern"}
  boxed: {use: "tills:Till", isolation: container}
""",
    "order.yaml": HEAD
    + """\
metadata: {name: order}
agents: {till: {use: "tills:Till", density: 7}}
tasks:
  agree: {gate: {question: "Pay?"}}
  pay: {agent: till, capability: pay, needs: [agree]}
outputs: {kinds: "${{ tasks.pay.output }}"}
""",
}


def main(name: str) -> None:
    for folder in (HOME, OFFICE):
        folder.mkdir(mode=0o700)
    aip = CommandLine(Home(HOME))
    try:
        for file, text in FILES.items():
            (OFFICE / file).write_text(text)
        aip("up")
        known = {"shop": submit(aip, "shop.yaml", "serving"), "order": submit(aip, "order.yaml", "held")}
        known["message"] = send(aip, "scheduled", "shop.till/ada", {"sleeps": True}, "pay")
        (OFFICE / "alone").mkdir()
        (OFFICE / "alone" / "alone.py").write_text(FILES["tills.py"].replace("Till", "Alone"))
        with connect(aip.home) as platform:
            platform.deploy(OFFICE / "alone", "alone:Alone")
            kinds = {to: platform.call(f"{to}/bob", "pay") for to in ("shop.till", "shop.boxed", "alone")}
        aip("down")
        with tarfile.open(HERE / f"home-{name}.tar.xz", "w:xz") as packed:
            packed.add(HOME, "home", filter=without_owner)
        record = {"written_at_s": time.time(), "known": known, "kinds": kinds, "files": FILES}
        (HERE / f"home-{name}.json").write_text(json.dumps(record) + "\n")
    finally:
        aip("down")
        for folder in (HOME, OFFICE):
            shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main(sys.argv[1])
