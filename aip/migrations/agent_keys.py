"""Finds the agent that an earlier release has stored under another spelling of a key.

Up to data format 30, an address held its key as it came, and a plan's `key` or an e-mail address as `key_of` spells it.
So `a=20b` and `a b` were one agent, and its record does not show which of the two its program writes. Such an agent stays where
it is, with its timers, waiting work and effects, and both keys still lead to it. Any other agent has one key.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from ..base.ids import KEY, is_well_known, key_as_written, key_of, served_key, served_parts, type_of
from ..errors import UsageError

if TYPE_CHECKING:
    from ..runtime.state.checkpoint import CheckpointTable


def former_addresses(agent: str) -> list[str]:
    """Return the other addresses that an earlier release may have given to the key of `agent`."""
    if "~" not in agent and "=" not in agent:
        return []
    key, (run, name, _) = key_as_written(agent), served_parts(agent)
    # Outside a service, an agent with any other key could call nobody. Its record moves instead (`decide_respelling`).
    spellings = [key] if key and (run or KEY.match(key) or is_well_known(agent)) else []
    with suppress(UsageError):
        spellings.append(key_of(key))
    addresses = []
    for spelling in spellings:
        with suppress(UsageError):
            addresses.append(f"{type_of(agent)}/{served_key(run, name, spelling) if run else spelling}")
    return [address for address in addresses if address != agent]


def former_agent(table: CheckpointTable, agent: str) -> str:
    """Return the address of the earlier release's agent that gets the messages for `agent`, or "" if there is none."""
    from ..runtime.state.twins import records_for

    for former in former_addresses(agent):
        if not all(stored.has_one_key for stored in records_for(table, former)):
            return "" if records_for(table, agent) else former
    return ""
