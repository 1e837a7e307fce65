"""An outcome that is known stays known, although the holder gives up before the database has it (C10)."""

import asyncio
import sys
import time
from contextlib import contextmanager
from pathlib import Path

sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("acts", "actors")]

from act_checks import SUM, rule_for, said
from act_drivers import Driver
from act_office import opened, until
from act_outside import BROKEN
from step_kit import Shard, work

from aip.runtime.journal.replicated import Replicas, use_replicas
from aip.runtime.transcripts.files import INLINE_BYTES_MAX

# The road of each cell, and the point at which its work is held when the outage begins (`act_outside.py`).
CELLS = {
    "function_without_steps": ("function", "acted"),
    "function_once_returns": ("function", "acted"),
    "function_whole_returns": ("function", "acted"),
    "capability_once_returns": ("capability", "acted"),
    "listed_mcp_returns": ("listed_mcp", "acted"),
    "connector_returns": ("connector", "acted"),
    "connector_once_returns": ("connector", "acted"),
    "framework_returns": ("framework", "acted"),
    "capability_declined": ("capability", "begun"),
    "function_raises": ("function", "begun"),
    "function_begins_meanwhile": ("function", "before"),
    "function_without_steps_begins_meanwhile": ("function", "before"),
}
# An act that counts in a sum records a failed try before its outcome.
RULES = {("plan", "function_raises"): [rule_for("function", "function_raises", SUM)]}


def start(cell: Driver):
    if "_once_" in cell.name or cell.is_whole:
        return cell.order()
    if "declined" in cell.name:
        cell.decline_next()
    if "raises" in cell.name:
        cell.outside.faults[cell.name] = BROKEN
    capability = "work_without_steps" if "without_steps" in cell.name else "work"
    return cell.start(cell.pause("before"), cell.act(), capability=capability)


@contextmanager
def outage(server, office):
    """Keep the database away during the block, and until the holder has given up."""
    server.stop()
    try:
        yield
        until(lambda: "this worker stops the platform" in office.log())
    finally:
        server.start()
    until(lambda: office.command("status", may_fail=True))


def test_every_road_keeps_the_outcome_of_an_act_that_ends_in_an_outage(
    server, database, tmp_path, monkeypatch
):
    for name in "url", "key", "schema":
        monkeypatch.setenv(f"AIP_DATABASE_{name.upper()}", getattr(database, name))
    with opened(tmp_path, {name: road for name, (road, _) in CELLS.items()}, dict(RULES)) as office:
        cells = {name: Driver(office, road, name) for name, (road, _) in CELLS.items()}
        holds = [office.outside.hold(name, point) for name, (_, point) in CELLS.items()]
        works = {name: start(cell) for name, cell in cells.items()}
        until(lambda: all(hold.is_reached.is_set() for hold in holds))
        with outage(server, office):
            for hold in holds:  # Each outcome finds earlier ones waiting for their commit.
                time.sleep(0.1)
                hold.is_over.set()

        # An exception may have come after the payment, so a person decides as without an outage (E12).
        assert works.pop("function_raises").end().state == "doubt"
        [doubt] = office.platform.approvals(all=True, kinds=("doubt",))
        assert BROKEN in str(doubt)
        until(lambda: office.audited("function_raises")[:2] == ["effect.begun", "effect.failed"])
        ends = {name: said(cells[name], work.end()) for name, work in works.items()}
        assert ends == dict.fromkeys(works, "10 paid, then receipt 1")
        for name in works:
            until(lambda name=name: office.audited(name)[-2:] == ["effect.begun", "effect.done"])


async def test_a_large_step_is_written_while_nothing_is_committed(tmp_path):
    use_replicas(Replicas(asyncio.Event().wait))
    try:
        shard, text = Shard(tmp_path), "x" * 2 * INLINE_BYTES_MAX
        await asyncio.wait_for(shard.attempt(work("large"), text), 60)
    finally:
        use_replicas(None)
    assert shard.on_disk(text)
    shard.kill()
