"""Embeds the platform until its input ends."""

import logging
import os
import sys

from outside_client import post

import aip
from aip.governance.audit.feed import AuditFeed
from aip.runtime.state import effect_table
from aip.runtime.turns import once


async def _record(feed: AuditFeed, kind: str, subject: str, detail: dict, record=AuditFeed.record) -> None:
    """Pause between an act's audit entry and the act. No outside party can see this point."""
    await record(feed, kind, subject, detail)
    if kind == "effect.begun" and detail["effect"].endswith("killed_at_last"):
        await post("pause", name=detail["effect"].rpartition(".")[2], point="intended")


async def _state(turn, request: once.Request, *claims, state=once._state) -> tuple:
    """Report that a request waits for the holder of its business key. No outside party can see this either."""
    found = await state(turn, request, *claims)
    if found[0] in (once.State.AT_WORK, once.State.WAITING):
        await post("pause", name=request.value, point="waiting")
    return found


AuditFeed.record, once._state = _record, _state
# `test_act_mutants.py` takes one decision away, as in `DONE EQUAL` or `RAISED`.
match os.environ.get("ACTS_WITHOUT", "").split():
    case [state, asks]:
        del effect_table.STEPS[effect_table.State[state]][effect_table.Asks[asks]]
    case [outcome]:
        del effect_table.ENDINGS[effect_table.Outcome[outcome]]
logging.basicConfig(level=logging.WARNING)
with aip.embed("office.yaml"):
    print("ready", flush=True)
    sys.stdin.read()
