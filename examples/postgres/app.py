"""A shop that runs on any number of machines. PostgreSQL has its orders and AIP's state, and no disk needs to last."""

import os
from contextlib import asynccontextmanager

import psycopg
from fastapi import FastAPI, HTTPException

import aip
from aip.agent.transactions import receipts_sql

URL = os.environ["AIP_DATABASE_URL"]


@aip.transaction(URL)
def add_charge(db: psycopg.Connection, order: int) -> None:
    db.execute("UPDATE orders SET charges = charges + 1 WHERE id = %s", [order])


class Billing(aip.Agent):
    @aip.capability(durable=True)
    async def charge(self, order: int, ctx: aip.Context) -> str:
        await ctx.effect("charge", add_charge, order)
        return "charged"


embedded = aip.embed({"apiVersion": "aip/v3", "metadata": {"name": "shop"}, "agents": {"billing": Billing}})
platform = aip.connect(lazy=True)


@asynccontextmanager
async def lifespan(app: FastAPI):
    with psycopg.connect(URL) as connection:
        connection.execute("SELECT pg_advisory_xact_lock(1)")  # Several workers start at once.
        connection.execute("CREATE TABLE IF NOT EXISTS orders (id serial PRIMARY KEY, charges int DEFAULT 0)")
        connection.execute(receipts_sql())
    async with embedded:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders")
def order() -> dict[str, int]:
    with psycopg.connect(URL) as connection:
        [(id,)] = connection.execute("INSERT INTO orders DEFAULT VALUES RETURNING id").fetchall()
        platform.in_transaction(connection).send(f"shop.billing/{id}", {"order": id}, "charge")
    return {"order": id}


@app.get("/orders")
def orders() -> dict[int, int]:
    with psycopg.connect(URL) as connection:
        return dict(connection.execute("SELECT id, charges FROM orders ORDER BY id"))


@app.get("/ready")
def ready() -> str:
    return "ok"


@app.get("/agents")
def agents() -> str:
    """This is for monitoring. As a probe, it would take all workers out of service when the database stalls."""
    if problem := embedded.problem:
        raise HTTPException(503, str(problem))
    return "ok"
