"""An outcome that is known stays known, although the holder gives up before the database has it (C10)."""

import ast
import asyncio
import statistics
import sys
import time
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("acts", "actors")]

from act_checks import SUM, rule_for, said
from act_drivers import Driver
from act_office import opened, until
from act_outside import BROKEN
from database_machines import EMBED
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

# Each effect returns the number of commits that were waited for so far, and the logs of which the database lacks a part.
COUNTING = """
import math, pathlib, aip
from aip.actors.database.holder import Holder
from aip.actors.audit import process as audit
from aip.actors.shard import process as shard
from aip.consensus.postgres.target import DatabaseTarget

shard.FRESH_COMMIT_S, audit.CHECKPOINT_EVERY_S = math.inf, 1e6
waits, sizes, home = [], {}, pathlib.Path(os.environ["AIP_HOME"])

async def flush(holder, flush=Holder.flush):
    waits.append(await flush(holder))

async def request(target, batch, request=DatabaseTarget.request):
    await request(target, batch)
    sizes.update({home / write.path: write.offset + len(write.data) for write in batch.writes})

def look(number):
    logs = [*home.glob("state/steps/*.log"), *home.glob("state/checkpoint-0/*.log")]
    return len(waits), [log.parent.name for log in logs if log.stat().st_size != sizes[log]]

Holder.flush, DatabaseTarget.request, sys.look = flush, request, look
"""
LOOKING = """
import sys, aip

class Till(aip.Agent):
    @aip.capability(durable=True)
    async def look(self, ctx: aip.Context) -> list:
        return [await ctx.effect("look", sys.look, number) for number in range(20)]
"""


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
        assert "an earlier try has raised RuntimeError" in doubt["question"]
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


def test_an_effect_waits_for_two_commits_and_the_first_has_its_steps_and_intent(machines):
    machines.code(till=LOOKING)
    looks = ast.literal_eval(machines.start("one", program=COUNTING + EMBED).ask("call('look')"))
    assert [uncommitted for _, uncommitted in looks] == [[]] * 20
    assert statistics.median(after - before for (before, _), (after, _) in pairwise(looks)) == 2
