"""Lets an idempotency key belong to a plan's agent, and not to one of its instances (semantics E2, E13).

An effect is normally recorded at the address of the agent that performs it. A cell appends `SHARED` to the key to have it
recorded elsewhere:

    the key ends in    the effect is recorded at
    SHARED             the first replica of the same agent in the same run
    SHARED and PLAN    an address of the project, the plan and the agent's name, at which no agent runs, and which outlasts runs
    SHARED and `*`     one such address for the whole project
    SHARED and `+`     `TYPE/any`, in whose place the gateway has given a person an agent of their own
    BUSINESS and ID    the claim of that business key (`business_keys.py`); the id of the key's holder follows

The mark stays part of the key in the audit log and in the list of effects in doubt, so each finds the same record.
"""

from __future__ import annotations

import re

from ...base.ids import ANY, is_standing, name_of, project_of, well_known
from ..guard.conversations import conversation_of

SHARED = " aip.shared:"
BUSINESS = SHARED + "once="
KEYS_OF_PLANS = "aip-keys."  # The beginning of the types in the addresses that outlast runs.
OF_PROJECT = "*"
IN_PROJECT = SHARED + OF_PROJECT
OF_PEOPLE = SHARED + "+"
_REPLICA = re.compile(r"([^/]*/r-[0-9a-z]{18}\.[a-z][a-z0-9_-]*)\.([0-9]+)\Z")


def is_further_replica(agent: str) -> bool:
    """Return whether this is the address of a replica of a plan's agent, other than the first."""
    return (match := _REPLICA.match(agent)) is not None and match[2] != "0"


def unmarked(key: str) -> str:
    return key.partition(SHARED)[0]


def business_key(key: str, id: str, work: str = "") -> str:
    return f"{key}{BUSINESS}{id}={work}"


def business_parts(key: str) -> tuple[str, str]:
    """Return the id of the claim, and that of the holder's work, from a `business_key`."""
    id, _, work = key.rpartition(BUSINESS)[2].partition("=")
    return id, work


def own_key(key: str) -> str:
    """Return the key under which an effect is recorded, which is the same whoever asks for it."""
    return business_key("", business_parts(key)[0]) if BUSINESS in key else unmarked(key)


def shared_address(agent: str, key: str) -> str:
    """Return the address at which the marked `key` of `agent` is recorded."""
    plan, own = key.rpartition(SHARED)[2], agent.partition("/")[2]
    if plan == OF_PROJECT or BUSINESS in key:
        return f"{well_known(f'{KEYS_OF_PLANS}project', project_of(agent))}/="
    if key.endswith(OF_PEOPLE):
        personal = conversation_of(agent)
        return agent.replace("=2E", ".").removesuffix(personal) + ANY if personal else agent
    if not plan or is_standing(agent):
        return f"{match[1]}.0" if (match := _REPLICA.match(agent)) else agent
    name = name_of(own, own.partition(".")[0])
    # Each key of a service's agent is an agent of its own. Replicas and spawned agents count as the agent that they stem from.
    served = own.partition(":")[2].partition(".")[0]
    return f"{well_known(f'{KEYS_OF_PLANS}{plan}.{name}', project_of(agent))}/{served or '='}"
