"""Finds the runs whose agents a filter means by the name of their plan (`aip/runtime/work_filter.py`)."""

from __future__ import annotations

import sys
from contextlib import suppress

import msgspec

from ...errors import Corrupt
from ...runtime.work_filter import AgentPattern
from ...storage.at_rest import read_file
from ...storage.settings import Home
from . import SPEC_FILE
from .index import RunIndex
from .listing import RunList


class _Agents(msgspec.Struct):
    types: dict[str, str] = {}


def agent_pattern(home: Home, agent: str) -> AgentPattern:
    """Resolve the `agent` of a filter, with blocking I/O."""
    pattern, runs = AgentPattern.of(agent), dict[str, str]()
    words, stored = pattern.name.split("."), RunList(RunIndex(home).rows, home)
    # The names of plans and of agents may both have dots, so each dot may be the border between them.
    for count in range(1, len(words) + 1) if pattern.name else ():
        runs |= dict.fromkeys(stored.of_plan(".".join(words[:count]), sys.maxsize), ".".join(words[count:]))
    if runs:
        with suppress(OSError, Corrupt, msgspec.DecodeError):  # The run was just removed, or is damaged.
            spec = read_file(home.runs / max(runs) / SPEC_FILE)
            if pattern.name in msgspec.msgpack.decode(spec, type=_Agents).types:
                return pattern._replace(is_agent=True)
    return pattern._replace(runs=runs)
