"""Describes what running turns are doing, for `aip top` and `aip agents show`, and logs those that run long.

Nothing is noted while a turn runs. Its step is read from its recorder, or from its suspended task, when somebody asks.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Collection

from aip.base.ids import name_in_plan, plain_type
from aip.results.agents import RunningTurnView
from aip.runtime.durable.recorder import Recorder
from aip.runtime.turns.slow_steps import SLOW_STEP_S
from aip.runtime.turns.turn import CellTurn

LOOK_EVERY_S = 5.0
LOGGED_MAX = 5  # The most turns that one look names. Ray's log has no limit of size.

_log = logging.getLogger("aip.cell")


def describe(turn: CellTurn, now_s: float) -> RunningTurnView:
    view: RunningTurnView = {
        "capability": turn.envelope.capability,
        "age_s": max(0.0, now_s - turn.started),
        "step": "",
        "step_age_s": None,
        "where": _awaiting_line(turn),
        "message": turn.labels.get("message", ""),
        "transcript": "",
    }
    if isinstance(turn.recorder, Recorder):
        view["transcript"] = turn.recorder.id
        if begun := turn.recorder.open_step():
            # A callee's key is left out, since it may name a person whom the reader must not see.
            callee = (
                begun.target
                and f"{name_in_plan(begun.target) or plain_type(begun.target)}.{begun.capability}"
            )
            name = begun.name.rpartition("/")[2]
            view["step"] = f"{begun.kind} {callee or name.rpartition('-')[0] or name}"
            view["step_age_s"] = max(0.0, now_s - begun.at_s)
            view["where"] = (begun.values and begun.values.where) or view["where"]
    return view


def _awaiting_line(turn: CellTurn) -> str:
    """Return the innermost line of the agent's own code at which the turn's task waits, or ""."""
    root = turn.activation.kind.code_root
    graph = asyncio.capture_call_graph(turn.task) if root and turn.task else None
    for entry in graph.call_stack if graph else ():
        path = entry.frame.f_code.co_filename
        if path.startswith(root) and "site-packages" not in path.removeprefix(root):
            return f"{os.path.basename(path)}:{entry.frame.f_lineno}"
    return ""


class LongTurnLog:
    """Logs each turn once, when it has run for the plan's `slow_step`."""

    def __init__(self, slow_s: float, level: int, now_s: float) -> None:
        self._slow_s, self._level, self._looked_s = slow_s or SLOW_STEP_S, level, now_s

    def look(self, turns: Collection[CellTurn], now_s: float) -> None:
        if now_s - self._looked_s < min(LOOK_EVERY_S, self._slow_s):
            return
        before_s, self._looked_s = self._looked_s, now_s
        new = [turn for turn in turns if before_s < turn.started + self._slow_s <= now_s]
        for turn in new[:LOGGED_MAX]:
            view = describe(turn, now_s)
            doing = f", in {view['step']}" * bool(view["step"]) + f", at {view['where']}" * bool(
                view["where"]
            )
            _log.log(
                self._level,
                "%s has run %s for %.0f s%s",
                turn.agent,
                view["capability"],
                view["age_s"],
                doing,
            )
        if len(new) > LOGGED_MAX:
            _log.log(self._level, "%d more turns run long; see `aip top`", len(new) - LOGGED_MAX)
