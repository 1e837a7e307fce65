"""An MCP server over stdio, as `aip mcp` serves it, whose agents live in this process: a client of the tests starts it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import aip
from aip import testing
from aip.actors.registry.process import Updates
from aip.agent import manifest
from aip.errors import Denied
from aip.protocols.mcp.questions import Answers
from aip.protocols.mcp.server import OnProgress, serve_stdio
from aip.runtime import codec
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.question import encode_answers
from aip.runtime.turns.caller_log import LogReader

PNG = b"\x89PNG\r\n\x1a\n0000"


class Greeter(aip.Agent):
    """Greets people."""

    @aip.capability
    async def greet(self, name: str) -> str:
        """Say hello to somebody."""
        return f"hello, {name}"

    @aip.capability
    async def count(self, names: list[str]) -> int:
        return len(names)

    @aip.capability
    async def shout(self, name: str) -> str:
        """Forbidden by the policy."""
        return name.upper()

    @aip.capability
    async def fail(self) -> str:
        raise ValueError("no voice today")

    @aip.capability
    async def picture(self) -> bytes:
        return PNG

    @aip.capability
    async def walk(self, ctx: aip.Context) -> str:
        for step in (0.0, 0.5, 0.5, 1.0):
            await ctx.progress(step, f"at {step}")
        await ctx.progress(None, "there")
        return "done"

    @aip.capability
    async def mutter(self, ctx: aip.Context) -> None:
        ctx.log.debug("too quiet")
        ctx.log.warning("hm, %s", "hm")
        ctx.log.error("oh")

    @aip.capability
    async def wait(self, file: str) -> str:
        """Writes into the file how its wait ended."""
        Path(file).write_text("began")
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            Path(file).write_text("cancelled")
            raise
        return "waited"

    @aip.capability
    async def hire(self) -> None:
        """Deploys a butler."""
        OFFERED.append(Butler)

    @aip.capability
    async def parts(self) -> Any:
        yield "streams are no tools"


class Waiter(aip.Agent):
    """Asks."""

    @aip.capability
    async def serve(self, ctx: aip.Context) -> str:
        dish = await ctx.question("What would you like?", Literal["soup", "cake"], name="dish")
        order = {"type": "object", "properties": {"table": {"type": "integer"}}, "required": ["table"]}
        where = await ctx.question("Where do you sit?", order)
        return f"{dish} for table {where['table']}"

    @aip.capability
    async def entertain(self, ctx: aip.Context) -> list[Any]:
        try:
            poem = await ctx.sample("A haiku, please", system="You rhyme", tokens_max=50)
        except aip.errors.InputDeclined:
            poem = "no poem"
        return [poem, *(one["uri"] for one in await ctx.roots())]

    @aip.capability
    async def change_menu(self, ctx: aip.Context) -> None:
        await ctx.resource_updated("menu://tomorrow")
        await ctx.resource_updated("menu://today")

    @aip.capability(resource="wines://{colour}/{year}")
    async def wines(self, colour: Literal["red", "rosé", "white"], year: int = 2020) -> str:
        return f"{colour} {year}"

    @aip.capability(resource="menu://today")
    async def menu(self, ctx: aip.Context) -> str:
        return f"menu for {await ctx.question('Who are you?')}"

    @aip.capability(prompt=True)
    async def complain(self, ctx: aip.Context, loud: bool = False) -> str:
        return f"Complain about {await ctx.question('About what?')}"


class Librarian(aip.Agent):
    """Keeps notes."""

    @aip.capability(resource="notes://{name}/{page}")
    async def note(self, name: str, page: int, ctx: aip.Context) -> dict[str, Any]:
        """A page of somebody's notes."""
        await ctx.progress(0.5, "looking")
        if name == "nobody":
            raise aip.errors.NotFound("nobody has written notes")
        return {"name": name, "page": page}

    @aip.capability(resource="notes://all")
    async def notes(self) -> str:
        return "all notes"

    @aip.capability(resource="notes://cover")
    async def cover(self) -> bytes:
        return PNG

    @aip.capability("shout", resource="notes://loud")
    async def loud(self) -> str:
        """Forbidden by the policy."""
        return "LOUD"

    @aip.capability(prompt=True)
    async def summarise(self, name: str, words: int = 100) -> str:
        """Sum up somebody's notes."""
        return f"Sum up the notes of {name} in {words} words."

    @aip.capability(prompt=True)
    async def discuss(self) -> list[dict[str, Any]]:
        picture = {"type": "image", "mime": "image/png", "data": PNG}
        return [
            {"role": "user", "content": [picture, "What is this?"]},
            {"role": "assistant", "content": "A cover."},
        ]


class Butler(aip.Agent):
    @aip.capability
    async def greet(self) -> str:
        return "good evening"

    @aip.capability(resource="house://bell")
    async def bell(self) -> str:
        return "rings"

    @aip.capability(prompt=True)
    async def discuss(self) -> str:
        return "The weather?"


OFFERED: list[type[aip.Agent]] = [Greeter, Librarian, Waiter]


class Quiet:
    """A check of the guard that forbids shouting."""

    name = "policy"

    def peek(self, envelope: Envelope, now: float) -> Denied | None:
        if envelope.capability == "shout":
            return Denied("shouting is not allowed at night", hint="ask the owner of the policy")
        return None


class PlatformAgents:
    """`Agents` of a platform in this process."""

    scope = project = ""

    def __init__(self, platform: testing.TestPlatform) -> None:
        self._platform = platform

    async def revision(self) -> int:
        return len(OFFERED)

    async def updated(self, after: int) -> Updates:
        changed = self._platform.updated
        return Updates(
            len(OFFERED), len(changed), [("", uri) for uri in changed[after:]] if after >= 0 else []
        )

    async def manifests(self) -> Mapping[str, Mapping[str, Any]]:
        return {kind.__name__.lower(): manifest(kind) for kind in OFFERED}

    async def call(
        self,
        address: str,
        capability: str,
        arguments: Mapping[str, Any],
        on_progress: OnProgress,
        answers: Answers,
        log: LogReader | None,
    ) -> Any:
        fields = {"answers": encode_answers(answers.given), "log_level": log.level if log else 0}
        cell, envelope = self._platform._envelope(address, capability, arguments, Kind.CALL, None, fields)
        return codec.decode(await cell.dispatch(envelope, on_progress, log) or b"\xc0")


async def main() -> None:
    print("a line of an agent that must not reach the client")
    async with testing.platform(Greeter, Librarian, Butler, Waiter, checks=[Quiet()]) as platform:
        await serve_stdio(PlatformAgents(platform), "1.0")


if __name__ == "__main__":
    asyncio.run(main())
