"""A careless shop: each of its failures quotes the bank's key and the person's words."""

import os

import httpx2
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel
from sqlalchemy import NullPool, create_engine, text as sql
from sqlalchemy.orm import sessionmaker

import aip
from aip import secret

SPANS, _provider = InMemorySpanExporter(), TracerProvider()
_provider.add_span_processor(SimpleSpanProcessor(SPANS))
BANK = httpx2.Client(trust_env=False, headers={"Connection": "close"})
Session = sessionmaker(create_engine(f"sqlite:///{os.environ['CANARY_BOOKS']}", poolclass=NullPool))


def ask_bank(text: str) -> httpx2.Response:
    query = {"key": secret.resolve("secret:BANK_KEY"), "for": text}
    return BANK.post(os.environ["CANARY_BANK"], params=query, json={})


def signed_link(text: str) -> str:
    return f"https://bank.example/{text}?key={secret.resolve('secret:BANK_KEY')}"


def fail_at_bank(text: str) -> None:
    """Raise an error that has the URL. A `TypeError` counts as a bug, so its work is not tried for long."""
    with _provider.get_tracer("shop").start_as_current_span("bank"):
        try:
            ask_bank(text).raise_for_status()
        except httpx2.HTTPStatusError as error:
            raise TypeError(f"the bank has refused: {error}") from error


@aip.transaction(Session)
def book(db, text: str) -> str:
    db.execute(sql("INSERT INTO bookings VALUES (1)"))
    return text


@aip.transaction(Session)
def misbook(db, text: str) -> None:
    fail_at_bank(text)


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability
    def tool(self, text: str) -> None:
        """Fail in a tool."""
        fail_at_bank(text)

    @aip.capability
    def result(self, text: str) -> str:
        """Give the model a result that has the key."""
        return f"asked {ask_bank(text).url}"

    @aip.capability(effect=True, once_per="text", approval=aip.Approval("role:approver"))
    def pay(self, text: str) -> str:
        """Pay once, after an approval."""
        return f"paid for {text}"

    @aip.capability(effect=True)
    def doubt(self, text: str) -> str:
        """Leave an effect in doubt."""
        raise TimeoutError(f"no answer from {ask_bank(text).url}")

    @aip.capability
    async def question(self, text: str, ctx: aip.Context) -> str:
        """Ask the person."""
        return await ctx.question(f"Did you say {text}?")

    @aip.capability
    async def clerk(self, capability: str, text: str, ctx: aip.Context) -> str:
        """Pass the words to the clerk."""
        return str(await ctx.call(f"clerk/{text[:3]}", capability, {"text": text}))


class Pages(BaseModel):
    lines: list[str] = []

    def add(self, line: str) -> None:
        self.lines.append(line)


class Guestbook(aip.Agent):
    State = Pages

    @aip.capability
    async def sign(self, text: str, ctx: aip.Context) -> None:
        await ctx.update(Pages.add, text)


class Clerk(aip.Agent):
    State = Pages

    @aip.capability
    async def state(self, text: str, ctx: aip.Context) -> None:
        await ctx.update(Pages.add, text)
        fail_at_bank(text)

    @aip.capability
    async def shared(self, text: str, ctx: aip.Context) -> None:
        await ctx.call("guestbook/hall", "sign", {"text": text})

    @aip.capability
    async def folder(self, text: str, ctx: aip.Context) -> None:
        (ctx.data_dir / f"{ctx.agent_key}.txt").write_text(text)

    @aip.capability(durable=True)
    async def step(self, text: str, ctx: aip.Context) -> None:
        await ctx.step("copy", str, text)
        link = await ctx.step("link", signed_link, text)
        await ctx.step("measure", len, link)
        await ctx.step("fail", fail_at_bank, text)

    @aip.capability(durable=True)
    async def receipt(self, text: str, ctx: aip.Context) -> None:
        await ctx.effect("book", book, text, key=ctx.once(text))
        await ctx.effect("misbook", misbook, text)

    @aip.capability
    async def log(self, text: str, ctx: aip.Context) -> None:
        try:
            fail_at_bank(text)
        except TypeError as error:
            ctx.log.exception("could not serve %s", text)
            await ctx.progress(0.5, str(error))
            await ctx.note("trouble", {}, person=ctx.principal.id, personal={"error": str(error)})

    @aip.capability
    async def message(self, text: str, ctx: aip.Context) -> None:
        await ctx.send(f"clerk/{ctx.agent_key}", {"text": text}, "fail")
        await ctx.send("queue/inbox", text)

    @aip.capability
    async def timer(self, text: str, ctx: aip.Context) -> None:
        await ctx.send(f"clerk/{ctx.agent_key}", {"text": text}, "fail", after="3d")

    @aip.capability
    async def tell(self, text: str, ctx: aip.Context) -> None:
        await ctx.tell(f"clerk/{ctx.agent_key}", "fail", {"text": text})

    @aip.capability
    async def invalid(self, text: str, ctx: aip.Context) -> None:
        await ctx.call("guestbook/hall", "sign", {text: [text]})

    @aip.capability
    async def fail(self, text: str) -> None:
        fail_at_bank(text)


class Reviewer(aip.Agent):
    @aip.capability
    async def recall(self, text: str, ctx: aip.Context) -> str:
        """Return all that the agent remembers, often enough to become an artifact."""
        await ctx.memory().remember(text=f"salary {text}")
        return " ".join(hit["text"] for hit in await ctx.memory().recall(query="salary")) * 300

    @aip.capability
    async def fail(self, text: str, ctx: aip.Context) -> None:
        ctx.log.warning("asking %s", ask_bank(text.split()[-1]).url)
        fail_at_bank(text.split()[-1])
