"""The agents of plan.yaml. Try one alone:  aip agents call agents:Greeter.greet -i name=Ada"""

from pydantic import BaseModel

import aip


class Greeter(aip.Agent):
    """Greets people."""

    @aip.capability
    async def greet(self, name: str, ctx: aip.Context) -> str:
        """Greet one person."""
        ctx.log.info("greeting %s", name)
        return f"hello, {name}"


class Book(BaseModel):
    lines: list[str] = []

    def add(self, lines: list[str]) -> int:
        self.lines += lines
        return len(self.lines)


class Guestbook(aip.Agent):
    """Keeps its lines, also after a crash of its process."""

    State = Book

    @aip.capability
    async def sign(self, lines: list[str], ctx: aip.Context) -> int:
        """Add lines to the book, and return their number."""
        return await ctx.update(Book.add, lines)
