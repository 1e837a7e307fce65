"""Generated values, and agents that pass them on by each carrier and say exactly what has arrived."""

import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, BaseModel, Field, RootModel

import aip

ZONES = (
    *map(ZoneInfo, ("America/New_York", "Europe/Zurich", "Australia/Lord_Howe", "UTC")),
    timezone(timedelta(hours=5, minutes=45)),
    UTC,
    None,
)
# New York repeats the first of these times and skips the second.
TIMES = (datetime(2027, 11, 7, 1, 30), datetime(2027, 3, 14, 2, 30), datetime(2027, 3, 31, 20, 30, 0, 17))
ACTS: list[str] = []


class Color(Enum):
    RED = "red"


class Level(IntEnum):
    LOW = 1


class Contact(BaseModel):
    email: str | None = None
    phone: str | None = None
    tags: list[str] = []


@dataclass
class Stop:
    at: datetime
    contact: Contact


class Contacts(RootModel[dict[str, Contact]]):
    pass


class Change(BaseModel):
    at: datetime | None = None
    opens: time | None = None
    amount: Decimal | str = ""
    rate: float | Decimal = 0.0
    day: str | date | datetime = ""
    ids: list[UUID | str] = []
    lasts: timedelta | str = ""
    contact: Contact = Field(default_factory=Contact)
    others: tuple[Contact, ...] = ()
    by_role: Contacts | None = None
    stop: Stop | None = None
    series: dict[datetime, int] = {}
    data: bytes = b""
    color: Color | str = ""
    level: int | Level = 0


def generated(seed: int) -> Change:
    draw = random.Random(seed)

    def some(**fields):
        return {name: value for name, value in fields.items() if draw.random() < 0.7}

    def moment():
        return draw.choice(TIMES).replace(tzinfo=draw.choice(ZONES), fold=draw.randrange(2))

    def contact():
        return Contact(**some(email=draw.choice([None, "ada@example.org"]), phone=None, tags=[]))

    def or_text(value):
        return draw.choice([value, value, str(value)])

    return Change(
        **some(
            at=moment(),
            opens=time(9, 30, tzinfo=draw.choice(ZONES)),
            amount=or_text(Decimal(draw.choice(["12.50", "1E+3", "0.1"]))),
            rate=draw.choice([0.1, Decimal("0.10")]),
            day=or_text(draw.choice([date(2027, 3, 31), datetime(2027, 3, 31), moment()])),
            ids=[or_text(UUID(int=draw.getrandbits(128))) for _ in range(2)],
            lasts=or_text(timedelta(seconds=draw.randrange(-(10**6), 10**6))),
            contact=contact(),
            others=(contact(), contact()),
            by_role=Contacts({"owner": contact()}),
            stop=Stop(moment(), contact()),
            series={moment().replace(year=2028, month=7, tzinfo=draw.choice(ZONES[:5])): 1},
            data=draw.randbytes(3),
            color=draw.choice([Color.RED, "red"]),
            level=draw.choice([Level.LOW, 1]),
        )
    )


def described(value: Any) -> str:
    """Return a text that differs for any two values that a program could tell apart."""
    if isinstance(value, BaseModel) or is_dataclass(value):
        return (
            f"{type(value).__name__}{sorted(getattr(value, 'model_fields_set', ()))}{described(vars(value))}"
        )
    if isinstance(value, datetime | time):
        zone = getattr(value.tzinfo, "key", None)
        return f"{value.isoformat()} {zone} {value.fold if zone else ''}"
    if type(value) is dict:
        return f"{{{', '.join(f'{described(key)}: {described(part)}' for key, part in value.items())}}}"
    if type(value) in (list, tuple):
        return f"{type(value).__name__}({', '.join(map(described, value))})"
    return f"{type(value).__name__} {value!r}"


def same(change: Change) -> Change:
    return change


def by_email(contacts: list[Contact]) -> list[Contact]:
    return sorted(contacts, key=lambda contact: contact.email or "")


class Desk(aip.Agent):
    class State(BaseModel):
        pending: list[Change] = []

    seen = ""

    @aip.capability
    def look(self, change: Change) -> str:
        self.seen = described(change)
        return self.seen

    @aip.capability
    def same(self, change: Change) -> Change:
        return change

    @aip.capability
    def text(self, text: str) -> str:
        return text

    @aip.capability
    def evening(self) -> datetime:
        return TIMES[2].replace(tzinfo=ZONES[0])

    @aip.capability
    def last(self) -> str:
        return self.seen

    @aip.capability
    def untyped(self, change: Any) -> str:
        return described(change)

    @aip.capability
    def ordered(self, contacts: Annotated[list[Contact], AfterValidator(by_email)]) -> str:
        return described(contacts)

    @aip.capability
    def give(self, seed: int) -> Change:
        return generated(seed)

    @aip.capability(effect=True)
    def give_once(self, seed: int) -> Change:
        return generated(seed)

    @aip.capability(durable=True, once_per="seed")
    async def give_per(self, seed: int) -> Change:
        return generated(seed)

    @aip.capability(durable=True)
    async def give_later(self, seed: int, ctx: aip.Context) -> Change:
        await ctx.wait_for_event(f"give-{seed}")
        return generated(seed)

    @aip.capability
    async def same_parts(self, change: Change) -> AsyncIterator[Change]:
        yield change

    @aip.capability
    async def give_parts(self, seed: int) -> AsyncIterator[Change]:
        yield generated(seed)

    @aip.capability
    async def look_parts(self, change: Change) -> AsyncIterator[str]:
        yield described(change)

    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def approved(self, change: Change, note: str = "") -> str:
        ACTS.append("approved")
        return described(change)

    @aip.capability(effect=True)
    def act(self, change: Change, road: str) -> None:
        ACTS.append(road)

    @aip.capability(effect=True, once_per="at")
    def book(self, at: datetime) -> None:
        ACTS.append("book")

    @aip.capability
    async def keep(self, change: Change, ctx: aip.Context) -> None:
        await ctx.update(lambda state, kept: state.pending.append(kept), change)
        await ctx.update(lambda state: None)

    @aip.capability
    async def kept(self, ctx: aip.Context) -> str:
        return described((await ctx.state()).pending[-1])

    @aip.capability
    def contacts(self) -> list[Contact]:
        return [Contact(phone="1"), Contact(email="a")]

    @aip.capability
    def all_of(self, seed: int) -> list[Change]:
        return [generated(seed)]

    @aip.capability
    async def ask(self, ctx: aip.Context) -> str:
        return described(await ctx.question("Which size?", Size, name="size"))


class Size(BaseModel):
    width: int = 1
    height: int = 1
    label: str | None = None


def printed() -> aip.File:
    ACTS.append("printed")
    return aip.File("label.txt", "Zoë")


class Relay(aip.Agent):
    @aip.capability
    async def plain(self, change: Change, key: str, ctx: aip.Context) -> dict[str, Any]:
        given = {"change": change}
        await ctx.tell(f"desk/told-{key}", "look", given)
        parts = ctx.stream("desk/a", "same_parts", given, result_type=Change)
        return {
            "call": await ctx.call("desk/a", "look", given),
            "result": described(await ctx.call("desk/a", "same", given, result_type=Change)),
            "own": await ctx.call_own("look", given),
            "own result": described(await ctx.call_own("same", given, result_type=Change)),
            "parts": "".join([described(part) async for part in parts]),
            "stream": "".join([part async for part in ctx.stream("desk/a", "look_parts", given)]),
            "tell": await ctx.call(f"desk/told-{key}", "last"),
            "message": await ctx.send("desk/a", given, "look"),
        }

    @aip.capability(durable=True)
    async def durable(self, change: Change, key: str, ctx: aip.Context) -> dict[str, Any]:
        recorded = {
            "step": await ctx.step("same", same, change),
            "effect": await ctx.effect("same", same, change),
        }
        seen = await self.plain(change, key, ctx)
        recorded["event"] = await ctx.wait_for_event(key, Change)
        return seen | {name: described(value) for name, value in recorded.items()}

    @aip.capability
    def look(self, change: Change) -> str:
        return described(change)

    @aip.capability
    def same(self, change: Change) -> Change:
        return change

    @aip.capability
    async def unusable(self, ctx: aip.Context) -> None:
        await ctx.call("desk/b", "act", {"change": Change(), "road": "unusable"}, result_type=Relay)

    @aip.capability
    async def print(self, ctx: aip.Context) -> aip.File:
        file = await ctx.effect("print", printed, key=ctx.key("print"))
        return aip.File(file.name, file.data) if isinstance(file, aip.File) else file

    @aip.capability(durable=True)
    async def read_label(self, ctx: aip.Context) -> list[str]:
        files = [await ctx.call("relay/b", "print", result_type=aip.File)]
        await ctx.sleep(0.01)
        files.append(await ctx.call_own("print", result_type=aip.File))
        return [file.text() for file in files]

    @aip.capability(durable=True)
    async def durable_print(self, ctx: aip.Context) -> aip.File:
        file = await ctx.effect("print", printed)
        await ctx.sleep(0.01)
        return aip.File(file.name, file.data)

    @aip.capability
    async def acts(self, change: Change, ctx: aip.Context) -> None:
        """Act by each road with a value of the agent's own, and then wait for an approval."""
        own, zoned = generated(1), TIMES[2].replace(tzinfo=ZONES[0])
        await ctx.call("desk/b", "act", {"change": own, "road": "call"})
        await ctx.call("desk/b", "act", {"change": own, "road": "keyed"}, idempotency_key=ctx.key("k"))
        await ctx.tell("desk/b", "act", {"change": own, "road": "tell"})
        await ctx.send("desk/b", {"change": own, "road": "send"}, "act")
        await ctx.call("desk/b", "book", {"at": zoned})
        # An approval covers the text that was shown. A time in its zone is another text, and is asked for again.
        await ctx.call("desk/b", "approved", {"change": Change(contact=Contact(phone="2"))})

    @aip.capability(durable=True)
    async def durable_acts(self, change: Change, ctx: aip.Context) -> None:
        await self.acts(change, ctx)

    @aip.capability
    async def once(self, at: datetime, ctx: aip.Context) -> str:
        return ctx.once(at)
