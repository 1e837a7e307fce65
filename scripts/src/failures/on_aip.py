"""AIP's three hosts, and the releases and cures of its property manager."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from bench_rows.peers import PeerFailed, environment
from soak.machines.postgres import NO_SERVER, find_initdb, serving

from aip.actors.launch import launcher
from aip.actors.records import processes
from aip.actors.records.platform import read_record
from aip.storage.settings import VERSION, Home

from .systems import Cure, Host, Program, System

PYTHON = Path(sys.executable)


def _home(folder: Path) -> dict[str, str]:
    return {"AIP_HOME": str(folder / "home")}


@contextmanager
def embedded(_: Path) -> Iterator[Host]:
    yield Host(PYTHON, {"aip": VERSION}, _home)


@contextmanager
def with_postgres(_: Path) -> Iterator[Host]:
    """The trials share a server, and each has a schema of its own."""
    if (initdb := find_initdb()) is None:
        raise PeerFailed(NO_SERVER)
    driver = {}
    if find_spec("psycopg") is None:  # The environment of `scripts/bench` lacks AIP's extra `postgres`.
        (packages,) = environment(("psycopg[binary]==3.*",)).parents[1].glob("lib/*/site-packages")
        driver = {"PYTHONPATH": str(packages)}
    release = subprocess.check_output([initdb, "--version"], text=True).split()[2]
    with serving(initdb) as server:
        database = {
            "AIP_DATABASE_URL": f"postgresql://postgres@127.0.0.1:{server.port}/postgres?sslmode=disable",
            "AIP_DATABASE_KEY": os.urandom(32).hex(),
        }
        yield Host(
            PYTHON,
            {"aip": VERSION, "PostgreSQL": release},
            lambda folder: _home(folder) | driver | database | {"AIP_DATABASE_SCHEMA": folder.name},
        )


@contextmanager
def on_ray(parent: Path) -> Iterator[Host]:
    """Each trial has a Ray of its own. A kill takes all its processes, as the loss of the machine would."""
    try:
        versions = {"aip": VERSION, "ray": version("ray")}
        yield Host(PYTHON, versions, lambda folder: _home(folder) | {"ON_RAY": "1"}, _kill_ray)
    finally:
        for home in parent.glob("*/home"):
            launcher.stop(Home(home))


def _kill_ray(folder: Path) -> None:
    record = read_record(Home(folder / "home"))
    while record and (alive := processes.owned_processes(record)):
        processes.signal_all(alive, "kill")
        processes.wait_until_gone(alive, time.monotonic() + processes.KILL_WAIT_S)


SYSTEMS = (
    System("aip", "AIP", "aip", embedded),
    System("aip-postgres", "AIP with PostgreSQL", "aip", with_postgres),
    System("aip-ray", "AIP on Ray", "aip", on_ray, jobs_max=2),
)

_PAY = '        await pay(ctx, "cleaner", cleaning)\n'
_NOTE = '        await note(ctx, "inspected")\n'
_ANNOUNCE = '        await note(ctx, "announced")\n'
_DEPOSIT = "    @aip.capability(durable=True)\n    async def deposit("
_RENAMED_FIELD = [
    ("balance", "credit"),
    ("    credit: int = 0\n", "    credit: int = 0\n    late_fees: int = 0\n"),
]
_UPGRADE = """    State = Account

    async def on_upgrade(self, state: dict, version: str) -> dict:
        return {"credit": state["balance"]} if "balance" in state else state
"""
_FIND = """async def find(reference: str, to: str, amount: int) -> aip.Happened | aip.NotHappened:
    async with httpx.AsyncClient() as http:
        answer = await http.post(f"{os.environ['BANK_URL']}/find", json={"key": reference})
    count = answer.raise_for_status().json()
    return aip.Happened(f"paid {amount} to {to}") if count else aip.NotHappened(after_s=30)


async def pay("""
_VERIFY = Cure(
    "`verify`",
    [("async def pay(", _FIND), ("key=ctx.once(reference))", "key=ctx.once(reference), verify=find)")],
)
MANAGER = Program(
    "aip",
    "manager",
    ("aip_door.py", "aip_manager.py"),
    releases={
        "added step": [(_PAY, _ANNOUNCE + _PAY)],
        "removed step": [(_NOTE, "")],
        "renamed flow": [("def deposit(", "def return_deposit(")],
        "changed amount": [("cleaning = 80", "cleaning = 95")],
        "renamed field": _RENAMED_FIELD,
    },
    cures={
        **dict.fromkeys((2, 3, 4), _VERIFY),
        11: Cure(
            "`ctx.patched`",
            release=[(_PAY, f'        if await ctx.patched("announce"):\n    {_ANNOUNCE}{_PAY}')],
        ),
        12: Cure(
            "`ctx.patched`", release=[(_NOTE, f'        if not await ctx.patched("quiet"):\n    {_NOTE}')]
        ),
        13: Cure(
            "the old name in `@aip.capability`",
            release=[
                (_DEPOSIT, '    @aip.capability("deposit", durable=True)\n    async def return_deposit(')
            ],
        ),
        14: Cure(
            "`ctx.patched`",
            release=[("cleaning = 80", 'cleaning = 95 if await ctx.patched("dearer") else 80')],
        ),
        15: Cure("`on_upgrade`", release=[*_RENAMED_FIELD, ("    State = Account\n", _UPGRADE)]),
        21: Cure("`once_per` on the tool", [("(effect=True)", '(effect=True, once_per="invoice")')]),
    },
)
