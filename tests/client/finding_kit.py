"""A shop whose orders and customers are agents with keys, and the checks that hold for it on every host."""

import json
from pathlib import Path
from typing import Any

from address_kit import until
from click.testing import CliRunner

from aip.cli.main import aip

ADA = "ada.l+x@example.com"
AGENTS = """
from pydantic import BaseModel

import aip


class Order(aip.Agent):
    @aip.capability(durable=True)
    async def place(self, customer: str, ctx: aip.Context) -> str:
        await ctx.send(f"customer/{customer}", {}, "greet")
        await ctx.send(ctx.agent, {}, "remind", after="3d", key="remind")
        return ctx.agent_key

    @aip.capability(durable=True)
    async def remind(self) -> None:
        pass

    @aip.capability(durable=True)
    async def reach(self, key: str, ctx: aip.Context) -> list[str]:
        to = f"customer/{key}"
        await ctx.tell(to, "greet")
        await ctx.send(to, {}, "greet")
        await ctx.send(to, {}, "greet", after=0.01)
        spawned = await ctx.spawn(Customer, key)
        parts = [part async for part in ctx.stream(to, "spell")]
        return [await ctx.call(to, "greet"), await ctx.agent_at(spawned).greet(), *parts]

    @aip.capability
    async def keyless(self, ctx: aip.Context) -> list[str]:
        return [await ctx.call(to, "greet") for to in ("customer", "customer/any")]


class Greetings(BaseModel):
    count: int = 0

    def add(self) -> None:
        self.count += 1


class Customer(aip.Agent):
    State = Greetings

    @aip.capability
    async def greet(self, ctx: aip.Context) -> str:
        await ctx.update(Greetings.add)
        return ctx.agent_key

    @aip.capability
    async def spell(self, ctx: aip.Context):
        yield ctx.agent_key

    @aip.capability
    async def count(self, ctx: aip.Context) -> int:
        return (await ctx.state()).count
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: {name}}}
agents:
  order: {{use: "{module}:Order"}}
  customer: {{use: "{module}:Customer"}}
"""


def write_shop(folder: Path, name: str, release: int = 1) -> Path:
    """Write a release of the service `name`, and return its plan."""
    folder.mkdir(exist_ok=True)
    (folder / f"{name}_agents.py").write_text(f"{AGENTS}\n# Release {release}\n")
    (plan := folder / "plan.yaml").write_text(PLAN.format(name=name, module=f"{name}_agents"))
    return plan


def typed(home: Path, *words: str) -> Any:
    return CliRunner().invoke(aip, words, env={"AIP_HOME": str(home)})


def printed(home: Path, *words: str) -> Any:
    done = typed(home, *words, "-o", "json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def check_keys(platform: Any, shop: str) -> None:
    """Check that each way to write an e-mail address as a key reaches one agent, which knows that key."""
    key, customer = f"{shop}.{ADA}", f"{shop}.customer/{shop}.{ADA}"
    assert platform.call(f"{shop}.order/keys", "reach", {"key": key}) == [key] * 3
    assert platform.call(customer, "greet") == key
    assert platform.call(customer.replace("@", "=40"), "greet") == key.replace("@", "=40")
    assert list(platform.stream(customer, "spell")) == [key]
    platform.send(customer, {}, "greet")
    platform.subscribe(f"topic/{shop}", customer, "greet")
    platform.send(f"topic/{shop}", {})
    until(lambda: platform.call(customer, "count") >= 8)
    platform.unsubscribe(f"topic/{shop}", customer)
    assert platform.call(customer, "count") == 8
    assert platform.call(f"{shop}.order/keys", "keyless") == ["", ""]
