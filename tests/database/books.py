"""An agent that books orders with `aip.transaction`, through the library that `BOOKS_LIBRARY` names, at `BOOKS_URL`."""

import os
import signal
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import psycopg

import aip

LIBRARY, URL = os.environ["BOOKS_LIBRARY"], os.environ["BOOKS_URL"]
INSERT = "INSERT INTO bookings (name, usd) VALUES ('{}', {}) RETURNING id"


@dataclass
class Booking:
    id: int
    usd: Decimal


def reach(moment: str) -> None:
    """Kill this process, if the test has asked for that at this moment."""
    if (wish := Path(f"die-{moment}")).exists():
        wish.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def booked(id: int, usd: int) -> Booking:
    reach("before")
    return Booking(id, Decimal(usd))


class Connection(psycopg.Connection):
    def __exit__(self, *raised):
        super().__exit__(*raised)
        reach("after")


if LIBRARY == "psycopg":

    @aip.transaction(lambda: Connection.connect(URL))
    def book(db, order: str, usd: int) -> Booking:
        return booked(db.execute(INSERT.format(order, usd)).fetchone()[0], usd)

elif LIBRARY == "sqlalchemy":
    from sqlalchemy import create_engine, event, orm, text

    Session = orm.sessionmaker(create_engine(URL.replace("://", "+psycopg://")))
    event.listen(Session, "after_commit", lambda _: reach("after"))

    @aip.transaction(Session)
    def book(db, order: str, usd: int) -> Booking:
        return booked(db.scalar(text(INSERT.format(order, usd))), usd)

elif LIBRARY == "sqlalchemy-async":
    from sqlalchemy import event, orm, text
    from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

    Session = async_sessionmaker(create_async_engine(URL.replace("://", "+psycopg://")))
    event.listen(orm.Session, "after_commit", lambda _: reach("after"))

    @aip.transaction(Session)
    async def book(db, order: str, usd: int) -> Booking:
        return booked(await db.scalar(text(INSERT.format(order, usd))), usd)

else:
    import django
    from django.conf import settings
    from django.db import connection, transaction

    parts = psycopg.conninfo.conninfo_to_dict(URL)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": parts.pop("dbname"), "OPTIONS": parts}
    settings.configure(DATABASES={"default": database})
    django.setup()

    @aip.transaction("default")
    def book(order: str, usd: int) -> Booking:
        transaction.on_commit(lambda: reach("after"))
        with connection.cursor() as cursor:
            cursor.execute(INSERT.format(order, usd))
            return booked(cursor.fetchone()[0], usd)


class Books(aip.Agent):
    @aip.capability(durable=True)
    async def enter(self, order: str, usd: int, ctx: aip.Context) -> str:
        return repr(await ctx.effect("book", book, order, usd))

    @aip.capability(effect=True)
    async def ship(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("book", book, order, 1)
