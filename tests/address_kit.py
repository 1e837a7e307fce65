"""A bank whose agents reach each other under every spelling of an address, on any host."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

AGENTS = """
from pathlib import Path

from pydantic import BaseModel

import aip


def note(ledger: str, line: str) -> None:
    with Path(ledger).open("a") as file:
        file.write(line + "\\n")


class Balance(BaseModel):
    usd: int = 100

    def add(self, usd: int) -> None:
        self.usd += usd


class Account(aip.Agent):
    State = Balance

    @aip.capability(durable=True)
    async def deposit(self, usd: int, ctx: aip.Context) -> None:
        await ctx.update(Balance.add, usd)

    @aip.capability
    async def balance(self, ctx: aip.Context) -> int:
        return (await ctx.state()).usd

    @aip.capability
    async def statement(self, ctx: aip.Context):
        yield (await ctx.state()).usd

    @aip.capability(durable=True)
    async def ask(self, to: str, what: str, ctx: aip.Context, arguments: dict = {}) -> object:
        return await ctx.call(to, what, arguments)

    @aip.capability
    async def thank(self, ctx: aip.Context) -> None:
        await ctx.tell(ctx.sender, "deposit", {"usd": 1})

    @aip.capability(durable=True)
    async def pay(self, to: str, how: str, ctx: aip.Context) -> object:
        one = {"usd": 1}
        match how:
            case "call":
                await ctx.call(to, "deposit", one)
            case "proxy":
                await ctx.agent_at(to).deposit(usd=1)
            case "tell":
                await ctx.tell(to, "deposit", one)
            case "send":
                await ctx.send(to, one, "deposit")
            case "timer":
                await ctx.send(to, one, "deposit", after=0.01)
            case "stream":
                return [part async for part in ctx.stream(to, "statement")]

    @aip.capability
    async def publish(self, to: str, ctx: aip.Context) -> None:
        await ctx.send(to, {"usd": 1})

    @aip.capability
    async def open(self, key: str, ctx: aip.Context) -> None:
        await ctx.call(await ctx.spawn(Account, key), "deposit", {"usd": 1})

    @aip.capability
    async def close(self, to: str, ctx: aip.Context) -> None:
        await ctx.kill(to)

    @aip.capability
    async def remind(self, ctx: aip.Context, key: str = "", to: str = "") -> None:
        await ctx.send(to or ctx.agent, {"usd": 1000}, "deposit", every="30d", key=key)

    @aip.capability
    async def forget(self, key: str, ctx: aip.Context) -> None:
        await ctx.cancel_timer(key)

    @aip.capability(durable=True)
    async def later(self, to: str, ctx: aip.Context) -> None:
        await ctx.send(to, {"usd": 7}, "deposit", after="1d")

    @aip.capability(durable=True)
    async def charge(self, ledger: str, order: str, ctx: aip.Context) -> None:
        await ctx.effect("charge", note, ledger, order, key=order)

    @aip.capability(durable=True)
    async def settle(self, ledger: str, order: str, wait: str, ctx: aip.Context) -> str:
        await ctx.update(Balance.add, 10)
        await ctx.effect("book", note, ledger, f"{order} booked", key=ctx.key("book"))
        await ctx.call_own("deposit", {"usd": 1})
        await ctx.call(await ctx.spawn(Account, f"{order}-fees"), "deposit", {"usd": 2})
        if wait == "question":
            await ctx.question("Go on?")
        elif wait == "approval":
            await ctx.call_own("release", {})
        else:
            await ctx.sleep("1d")
        await ctx.effect("ship", note, ledger, f"{order} shipped", key=ctx.key("ship"))
        return order

    @aip.capability
    async def tip(self, ctx: aip.Context) -> None:
        await ctx.update(Balance.add, 1)
        await ctx.question("Go on?")

    @aip.capability(durable=True)
    async def sign(self, ledger: str, ctx: aip.Context) -> None:
        await ctx.effect("sign", note, ledger, f"signed by {ctx.agent}")
        await ctx.call("account/registry", "enter", {"who": ctx.agent})
        await ctx.question("Go on?")
        await ctx.send(ctx.agent, {"usd": 1}, "deposit")

    @aip.capability
    async def enter(self, who: str) -> None:
        pass

    @aip.capability(durable=True)
    async def hold(self, ledger: str, ctx: aip.Context) -> None:
        try:
            await ctx.effect("hold", note, ledger, "held", key=ctx.key("hold"))
            await ctx.sleep("1d")
        finally:
            await ctx.effect("free", note, ledger, "freed", key=ctx.key("free"))

    @aip.capability
    async def post(self, to: str, what: str, arguments: dict, ctx: aip.Context) -> str:
        return await ctx.send(to, arguments, what)

    @aip.capability(approval=aip.Approval("role:operator"))
    async def release(self) -> None:
        pass

    @aip.capability(durable=True)
    async def order(self, to: str, ledger: str, order: str, wait: str, ctx: aip.Context) -> str:
        await ctx.update(Balance.add, -5)
        await ctx.call(to, "deposit", {"usd": 5})
        return await ctx.call(to, "settle", {"ledger": ledger, "order": order, "wait": wait})


class Branch(Account):
    class Config(BaseModel):
        city: str = ""


class Vault(Account):
    pass
"""
PLAN = """
apiVersion: aip/{version}
kind: Plan
metadata: {{name: {name}}}
untrusted: allow
agents:
  account: {{use: "{module}:Account"}}
  office: {{use: "{module}:Branch", config: {{city: Bern}}}}
  gold: {{use: "{module}:Vault"}}
  silver: {{use: "{module}:Vault"}}
"""
TASKS = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: payday}}
inputs:
  to: {{type: string}}
agents:
  clerk: {{use: "{module}:Account"}}
  till: {{use: "{module}:Branch", config: {{city: Rome}}}}
tasks:
  pay: {{agent: clerk, capability: pay, with: {{to: "${{{{ inputs.to }}}}", how: call}}}}
  read: {{agent: clerk, capability: ask, needs: [pay], with: {{to: "${{{{ inputs.to }}}}", what: balance}}}}
outputs:
  usd: "${{{{ tasks.read.output }}}}"
"""
WAIT_S = 120.0


def write_bank(folder: Path, module: str, name: str = "bank", version: str = "v3") -> Path:
    """Write the agents as `module`, the service `name` and the plan `payday.yaml`. Return the service's plan."""
    folder.mkdir(exist_ok=True)
    (folder / f"{module}.py").write_text(AGENTS)
    (folder / "payday.yaml").write_text(TASKS.format(module=module))
    (plan := folder / f"{name}.yaml").write_text(PLAN.format(module=module, name=name, version=version))
    return plan


def until(condition: Callable[[], Any]) -> Any:
    end_s = time.monotonic() + WAIT_S
    while not (value := condition()):
        assert time.monotonic() < end_s
        time.sleep(0.02)
    return value


def reaches(platform: Any, agent: str, usd: int) -> None:
    until(lambda: platform.call(agent, "balance") >= usd)
    assert platform.call(agent, "balance") == usd
