"""The settings of a platform: its home folder (`Home`) and its limits (`Limits`), each with its reason."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

from .. import stores

VERSION = "0.1.0"
GROUP_RECORD = stores.GROUP.path  # A home with replicas has this file.
GATEWAY_RECORD = stores.GATEWAY.path  # A home whose gateway returns with the platform has this file.
SHARED_KEYS = {"issuing": "keys/issuer.json", "home": "keys/home.json"}  # Records of keys that nodes hold.
RECOVERY_RECORD = "keys/recovery.json"


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one platform, on everything that an untrusted caller or a mistake could let grow.

    `aip.testing.platform(limits=Limits(mailbox_max=2))` tests an agent under other limits.
    """

    # Messages
    # A larger value belongs in an artifact: it would delay its whole frame.
    payload_bytes_max: int = 8 * 2**20
    payload_depth_max: int = 64  # Deeper JSON attacks recursive readers.
    frame_items_max: int = 2_000  # One delivery must fit well inside a second of a receiver's loop.
    frame_bytes_max: int = 16 * 2**20  # One delivery between two processes.
    call_depth_max: int = 32  # A chain of calls this long is a loop that changes its keys.
    call_timeout_s: float = 60.0  # The deadline of calls that set none.
    # Mailboxes
    mailbox_max: int = 1_000  # Messages that wait for one agent.
    stalled_max: int = 10_000  # Messages of one cell that wait for a full mailbox somewhere.
    pairs_max: int = 4_096  # Senders whose last sequence number one agent remembers.
    # Cells
    density: int = 500  # Agents of one cell, unless the pool sets another number.
    agents_per_cell_max: int = 200_000  # The highest `density` that a plan may set.
    spawn_per_agent_max: int = 10_000  # Children one agent may spawn: spawning without end ends here.
    threads_max: int = 16  # Synchronous capabilities of one cell that run at the same time.
    idle_passivate_s: float = 300.0  # An agent without messages this long is checkpointed and leaves memory.
    idle_pool_s: float = 120.0  # A pool without agents and runs keeps its cells this long.
    checkpoint_bytes_max: int = 16 * 2**20  # The state that one `ctx.checkpoint` saves.
    # Audit entries that agents write themselves. They are kept for good, and must not fill the disk: 1.4 GB a day at most.
    note_bytes_max: int = 16 * 2**10
    notes_per_s: float = 10.0  # The rate of such entries.
    note_bytes_per_s: float = 16 * 2**10  # The rate of their bytes.
    notes_ahead_s: float = 10.0  # Bursts may use these rates for so many seconds at once.
    stream_window: int = 64  # Chunks of one stream in flight before its agent waits for its reader.
    loop_warn_s: float = 1.0  # The watchdog reports the agent that blocks its cell's loop this long.
    loop_fatal_s: float = 30.0  # After this long the cell is ended, for the sake of its other agents.
    # Any other process of the platform that is silent this long is replaced, which takes up to 20 s more on a busy machine.
    frozen_s: float = 25.0
    # Failed starts of one agent within agent_restart_window_s before it is given up.
    agent_restarts_max: int = 5
    agent_restart_window_s: float = 60.0  # The time in which failed starts are counted.
    idle_stop_s: float = 1_800.0  # A platform that is unused this long ends itself; 0: never.
    # The orchestrator restarts after so many ends of its children. Ray keeps about 15 KB of each in it (`root/leftovers.py`).
    ended_processes_max: int = 10_000
    # Plans
    idle_run_s: float = 15.0  # A run that only waits for a person this long gives up its processes.
    # An update of a service whose work fails within this time is rolled back.
    update_watch_s: float = 3_600.0
    plan_bytes_max: int = 8 * 2**20  # The file of a plan.
    plan_depth_max: int = 50  # Levels of nesting in its YAML.
    plan_tasks_max: int = 20_000  # Tasks of one plan.
    fan_out_max: int = 100_000  # Items of one for_each.
    inline_bytes_max: int = 4 * 2**10  # Larger results are artifacts; the journal keeps their hashes.
    bundle_bytes_max: int = 32 * 2**20  # Code and data beside a plan, copied to the cells.
    # Journals
    segment_bytes_max: int = 32 * 2**20  # One file of a journal.
    record_bytes_max: int = 16 * 2**20  # One record of a journal.
    # Runs
    run_hosts: int = 2  # Processes that runs share.
    # Workspaces
    workspace_command_s: float = 120.0  # The time of one command.
    workspace_memory_bytes: int = 2**30  # The memory of all processes of a command.
    workspace_processes_max: int = 128  # The processes and threads of a command.
    workspace_bytes_max: int = 256 * 2**20  # The files of one workspace, without its attachments.
    workspace_files_max: int = 20_000  # The files and folders of one workspace.
    workspace_commands_max: int = 8  # The commands that one cell runs at a time.
    # The broker
    broker_partitions: int = 1  # The processes among which people's chats are divided.

    def but(self, **changes: float) -> Limits:
        """A copy with some limits changed.

        Args:
            changes: New values, by the names of their limits.
        """
        return replace(self, **changes)  # type: ignore[arg-type]


DEFAULT_LIMITS = Limits()


@dataclass(frozen=True, slots=True)
class Home:
    """The folder with all state of one platform (`AIP_HOME`, default `~/.aip`)."""

    root: Path
    embedded: ClassVar[Home | None] = None

    @classmethod
    def find(cls, given: Home | Path | str | None = None) -> Home:
        """The given data directory, else the one that this process embeds, else that of `AIP_HOME`, else `~/.aip`."""
        if isinstance(given, Home):
            return given
        if not given and Home.embedded is not None:
            return Home.embedded
        return cls(Path(given or os.environ.get("AIP_HOME") or Path.home() / ".aip").expanduser().absolute())

    def make(self) -> None:
        """Create the folder, for its owner only: it has the inputs and answers of agents."""
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)

    @property
    def platform(self) -> Path:
        """Files of the running platform: token, address, sockets, fence page, health pages, logs."""
        return stores.PLATFORM.at(self)

    @property
    def runs(self) -> Path:
        return stores.RUNS.at(self)

    @property
    def artifacts(self) -> Path:
        return stores.ARTIFACTS.at(self)

    @property
    def code(self) -> Path:
        """Bundles of user code by digest."""
        return stores.CODE.at(self)

    @property
    def state(self) -> Path:
        """Journals of the control actors: orchestrator, registry, checkpoint shards."""
        return self.root / "state"

    def data(self, project: str, name: str) -> Path:
        """Create and return the folder of the agents with `data: NAME`."""
        folder = stores.DATA.at(self, project, name)
        if not folder.exists() and self.is_replicated:
            import logging

            logging.getLogger("aip.data").warning(
                "the folder of `data: %s` begins empty on this head; if an earlier head had files in it, "
                "copy them to %s from that node or from a backup",
                name,
                folder,
            )
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        return folder

    @property
    def audit(self) -> Path:
        return stores.AUDIT.at(self)

    @property
    def is_replicated(self) -> bool:
        return (self.root / GROUP_RECORD).exists()

    @property
    def shared_keys(self) -> list[str]:
        """The names of the keys that nodes hold."""
        return [name for name, record in SHARED_KEYS.items() if (self.root / record).exists()]
