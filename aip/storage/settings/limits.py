"""The section `limits` of aip.yaml: the limits that an operator may change, with their ranges.

The other limits in `aip.storage.settings.Limits` depend on each other (a frame must fit a payload, and a journal record a
checkpoint) or protect a reader from hostile input, so they change only with the code. The control node reads this section when
its platform starts, and passes it to every process on every node.
"""

from __future__ import annotations

from typing import Annotated, Self

from pydantic import Field, model_validator

from . import DEFAULT_LIMITS as BY_DEFAULT
from .file import Section

DAY_S = 86_400.0


class LimitSettings(Section):
    """The size of a platform, and when it frees resources. Changes take effect at the next `aip up`."""

    density: Annotated[
        int,
        Field(ge=1, le=10_000, description="Agents that share a process, unless a plan sets another number."),
    ] = BY_DEFAULT.density
    mailbox_max: Annotated[
        int,
        Field(
            ge=1,
            le=100_000,
            description="Messages that wait for one agent. When there are more, senders wait.",
        ),
    ] = BY_DEFAULT.mailbox_max
    threads_max: Annotated[
        int,
        Field(
            ge=1,
            le=256,
            description="Synchronous calls at a time in a process; after 5 s, of one capability.",
        ),
    ] = BY_DEFAULT.threads_max
    spawn_per_agent_max: Annotated[
        int, Field(ge=0, le=200_000, description="Children that one agent may spawn.")
    ] = BY_DEFAULT.spawn_per_agent_max
    payload_bytes_max: Annotated[
        int,
        Field(
            ge=1_024,
            le=BY_DEFAULT.payload_bytes_max,
            description="The largest message, and the largest answer.",
        ),
    ] = BY_DEFAULT.payload_bytes_max
    checkpoint_bytes_max: Annotated[
        int,
        Field(
            ge=1_024,
            le=BY_DEFAULT.checkpoint_bytes_max,
            description="The largest checkpoint, within payload_bytes_max.",
        ),
    ] = BY_DEFAULT.checkpoint_bytes_max
    call_timeout_s: Annotated[
        float, Field(gt=0, le=DAY_S, description="Time limit of calls that set none.")
    ] = BY_DEFAULT.call_timeout_s
    agent_restarts_max: Annotated[
        int, Field(ge=1, le=1_000, description="Failed starts of one agent before it is given up.")
    ] = BY_DEFAULT.agent_restarts_max
    agent_restart_window_s: Annotated[
        float, Field(gt=0, le=DAY_S, description="The period in which failed starts count.")
    ] = BY_DEFAULT.agent_restart_window_s
    loop_warn_s: Annotated[
        float, Field(ge=0.1, le=DAY_S, description="An agent that blocks its process this long is reported.")
    ] = BY_DEFAULT.loop_warn_s
    loop_fatal_s: Annotated[
        float,
        Field(ge=1, le=DAY_S, description="A cell or host of runs that is blocked this long is restarted."),
    ] = BY_DEFAULT.loop_fatal_s
    frozen_s: Annotated[
        float, Field(ge=5, le=DAY_S, description="Any other process that is frozen this long is replaced.")
    ] = BY_DEFAULT.frozen_s
    idle_passivate_s: Annotated[
        float, Field(ge=1, le=366 * DAY_S, description="An agent without messages this long leaves memory.")
    ] = BY_DEFAULT.idle_passivate_s
    idle_pool_s: Annotated[
        float, Field(ge=1, le=366 * DAY_S, description="Processes that have no agents this long end.")
    ] = BY_DEFAULT.idle_pool_s
    idle_run_s: Annotated[
        float,
        Field(
            ge=1,
            le=DAY_S,
            description="A run that only waits for a person or a call this long has no process.",
        ),
    ] = BY_DEFAULT.idle_run_s
    update_watch_s: Annotated[
        float,
        Field(
            ge=0,
            le=DAY_S,
            description="An update whose work fails within this time raises an alert; 0: never.",
        ),
    ] = BY_DEFAULT.update_watch_s
    code_grace_s: Annotated[
        float,
        Field(ge=1, le=DAY_S, description="`aip gc` spares newer code. It must outlast a submission."),
    ] = BY_DEFAULT.code_grace_s
    run_hosts: Annotated[
        int, Field(ge=1, le=64, description="Processes that runs share, up to 4,000 runs each.")
    ] = BY_DEFAULT.run_hosts
    broker_partitions: Annotated[
        int,
        Field(ge=1, le=16, description="Processes of the broker, among which people's chats are divided."),
    ] = BY_DEFAULT.broker_partitions
    idle_stop_s: Annotated[
        float,
        Field(
            ge=0,
            le=366 * DAY_S,
            description="A platform without work this long ends; 0: never. `aip up --idle-stop` overrides it.",
        ),
    ] = BY_DEFAULT.idle_stop_s
    ended_processes_max: Annotated[
        int,
        Field(ge=1, le=10**9, description="The orchestrator restarts after so many, to free Ray's records."),
    ] = BY_DEFAULT.ended_processes_max
    workspace_command_s: Annotated[
        float, Field(ge=1, le=3_000, description="Time limit of a command in a workspace.")
    ] = BY_DEFAULT.workspace_command_s
    workspace_memory_bytes: Annotated[
        int, Field(ge=64 * 2**20, le=2**40, description="Memory of all processes of such a command.")
    ] = BY_DEFAULT.workspace_memory_bytes
    workspace_processes_max: Annotated[
        int, Field(ge=4, le=4_096, description="Processes and threads of such a command.")
    ] = BY_DEFAULT.workspace_processes_max
    workspace_bytes_max: Annotated[
        int, Field(ge=2**20, le=2**31, description="Size of the files of one workspace.")
    ] = BY_DEFAULT.workspace_bytes_max
    workspace_files_max: Annotated[
        int, Field(ge=16, le=200_000, description="Files and folders of one workspace.")
    ] = BY_DEFAULT.workspace_files_max
    workspace_commands_max: Annotated[
        int, Field(ge=1, le=256, description="Commands at a time in one process of agents.")
    ] = BY_DEFAULT.workspace_commands_max

    @model_validator(mode="after")
    def _a_warning_comes_first(self) -> Self:
        if self.loop_warn_s >= self.loop_fatal_s:
            raise ValueError("loop_warn_s must be less than loop_fatal_s")
        return self
