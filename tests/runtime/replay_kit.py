"""A desk whose durable capability runs a test's program, and an outside world for it."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest

import aip
from aip.errors import InputNeeded
from aip.runtime.waits import CANCEL
from aip.testing import configured, platform

book: list = []
programs: list = []
OLD, NEW = "desk@000000000001", "desk@000000000002"


def note(text):
    book.append(text)
    return text


class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def work(self, ctx: aip.Context) -> object:
        return await programs[-1](ctx)

    @aip.capability
    async def plain(self, ctx: aip.Context) -> object:
        return await programs[-1](ctx)


@asynccontextmanager
async def desks(*others, **options):
    book.clear()
    async with platform(configured(Desk, OLD), configured(Desk, NEW), *others, **options) as running:
        yield running


def attempt(p, program, version=OLD, capability="work", key="work", cancels=False):
    programs[:] = [program]
    fields = {"idempotency_key": key, "labels": ((CANCEL, "1"),) if cancels else ()}
    return p.call(f"{version}/a", capability, fields=fields)


def wait(ctx, name="go"):
    return ctx.question(f"{name}?", bool, name=name)


async def across_a_wait(p, program, edited=None, capability="work"):
    with pytest.raises(InputNeeded):
        await attempt(p, program, capability=capability)
    p.answers["go"] = True
    return await attempt(p, edited or program, NEW if edited else OLD, capability)
