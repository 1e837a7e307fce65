"""The data directory (`Home`) and the limits (`Limits`) of a platform."""

from __future__ import annotations

import os
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import ClassVar

from ...errors import UsageError
from .. import stores

VERSION = "0.1.0"
GROUP_RECORD = stores.GROUP.path  # This file exists if the data directory is replicated to other nodes.
# This file exists if the data directory is the cache of a database.
DATABASE_RECORD = f"{stores.PLATFORM.path}/database.json"
DATABASE_URL, DATABASE_KEY, DATABASE_SCHEMA = "AIP_DATABASE_URL", "AIP_DATABASE_KEY", "AIP_DATABASE_SCHEMA"
# The record file of each key that is split into shares among the nodes, by key name.
SHARED_KEYS = {"issuing": "keys/issuer.json", "home": "keys/home.json"}
RECOVERY_RECORD = "keys/recovery.json"


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one platform, on everything that an untrusted caller or a mistake could let grow.

    `aip.testing.platform(limits=Limits(mailbox_max=2))` tests an agent under other limits.
    """

    # The largest payload. A larger value would delay its whole frame, and belongs in an artifact.
    payload_bytes_max: int = 8 * 2**20
    payload_depth_max: int = 64  # Deeper JSON could overflow the stack of recursive readers.
    frame_items_max: int = 2_000  # Messages per frame. A receiver must handle a frame in well under a second.
    frame_bytes_max: int = 16 * 2**20  # The size of one frame between two processes.
    call_depth_max: int = 32  # A longer chain of calls is assumed to be a loop with changing keys.
    call_timeout_s: float = 60.0  # The deadline of calls that set none.
    # Mailboxes
    mailbox_max: int = 1_000  # The maximum number of messages that wait for one agent.
    # With this many messages waiting in one process for space in full mailboxes, a client's further ones are refused.
    stalled_max: int = 10_000
    pairs_max: int = 4_096  # The number of senders whose last sequence number one agent remembers.
    # Cells
    density: int = 500  # The number of agents per cell, unless the pool sets its own.
    agents_per_cell_max: int = 200_000  # The highest `density` that a plan may set.
    # The maximum number of children that one agent may spawn, which stops runaway spawning.
    spawn_per_agent_max: int = 10_000
    # The maximum number of synchronous capabilities that one cell runs at the same time.
    threads_max: int = 16
    idle_passivate_s: float = 300.0  # An agent that is idle this long is checkpointed and unloaded.
    idle_pool_s: float = 120.0  # A pool without agents and runs keeps its cells this long.
    checkpoint_bytes_max: int = 16 * 2**20  # The maximum size of the state that one `ctx.checkpoint` saves.
    # The maximum size of an audit entry that an agent writes. The audit log never deletes entries, so the next two settings
    # limit each agent to 1.4 GB a day.
    note_bytes_max: int = 16 * 2**10
    notes_per_s: float = 10.0  # The rate at which agents may write audit entries.
    note_bytes_per_s: float = 16 * 2**10  # The byte rate of agents' audit entries.
    # A burst of audit entries may use this many seconds of the allowed rates at once.
    notes_ahead_s: float = 10.0
    stream_window: int = 64  # A streaming agent waits for its reader once this many chunks are unread.
    loop_warn_s: float = 1.0  # The watchdog reports the agent that blocks its cell's loop this long.
    loop_fatal_s: float = 30.0  # A cell that is blocked this long is killed, to protect its other agents.
    # A platform process other than a cell is replaced if it is unresponsive this long. On a busy machine, the replacement may
    # come up to 20 s later.
    frozen_s: float = 25.0
    # An agent is no longer restarted after this many failed starts within agent_restart_window_s.
    agent_restarts_max: int = 5
    agent_restart_window_s: float = 60.0  # The time in which failed starts are counted.
    idle_stop_s: float = 1_800.0  # A platform that is unused this long stops itself; 0 means never.
    # The orchestrator restarts after this many of its child processes have exited. Ray keeps about 15 KB for each of them until
    # that restart (`root/cleanup.py`).
    ended_processes_max: int = 10_000
    # Plans
    # A run releases its processes after this long with nothing to do but wait for a person.
    idle_run_s: float = 15.0
    # A service update is rolled back if the updated service's work fails within this time.
    update_watch_s: float = 3_600.0
    plan_bytes_max: int = 8 * 2**20  # The maximum size of a plan file.
    plan_depth_max: int = 50  # The maximum nesting depth of a plan's YAML.
    plan_tasks_max: int = 20_000  # The maximum number of tasks in one plan.
    fan_out_max: int = 100_000  # The maximum number of items in one for_each.
    # Larger results are stored as artifacts, and the journal keeps only their hashes.
    inline_bytes_max: int = 4 * 2**10
    # The maximum total size of the code and data files in a plan's folder, which are copied for its cells.
    bundle_bytes_max: int = 32 * 2**20
    # Journals
    segment_bytes_max: int = 32 * 2**20  # The maximum size of one journal file.
    record_bytes_max: int = 16 * 2**20  # The maximum size of one journal record.
    # Runs
    run_hosts: int = 2  # The number of processes that runs share.
    # Workspaces
    workspace_command_s: float = 120.0  # The time limit of one command.
    workspace_memory_bytes: int = 2**30  # The memory limit for all processes of a command.
    workspace_processes_max: int = 128  # The maximum number of processes and threads of a command.
    workspace_bytes_max: int = 256 * 2**20  # The total size of a workspace's files, without attachments.
    workspace_files_max: int = 20_000  # The maximum number of files and folders in one workspace.
    workspace_commands_max: int = 8  # The maximum number of commands that one cell runs at a time.
    # The broker
    broker_partitions: int = 1  # The number of broker processes among which people's chats are divided.
    # Retention spares code for this long after its submission, since a bundle is packed before a run or a pool uses it.
    code_grace_s: float = 600.0
    # Overload
    # How many agents of one type a cell starts at a time, and how many of its writes may wait before it begins no more turns.
    starts_max: int = 1_000

    def but(self, **changes: float) -> Limits:
        """Return a copy with some limits changed.

        Args:
            changes: New values, by the names of their limits.
        """
        return replace(self, **changes)  # type: ignore[arg-type]


DEFAULT_LIMITS = Limits()


@dataclass(frozen=True, slots=True)
class DatabaseSettings:
    """The database that a program has named. An empty key or schema is read from the environment when it is needed."""

    url: str = field(default="", repr=False)
    key: str = field(default="", repr=False)
    schema: str = ""

    @classmethod
    def of(cls, url: str | None, key: str | None, schema: str | None) -> DatabaseSettings:
        """Check the arguments of `aip.embed` or `aip.connect`. A `url` of None is that of the environment."""
        for name, value in ("database", url), ("database_key", key), ("database_schema", schema):
            if not isinstance(value, str | None):
                raise UsageError(f"`{name}` must be a string, not {type(value).__name__}")
        url = (os.environ.get(DATABASE_URL, "") if url is None else url).strip()
        if not url and (key or schema):
            raise UsageError(
                f"`{'database_key' if key else 'database_schema'}` is given, but no database is named",
                hint=f"pass its URL as `database`, or set {DATABASE_URL}",
            )
        return cls(url, key or "", schema or "")

    def completed(self) -> DatabaseSettings:
        """Return these settings with the key and the schema that the environment has now, where they are empty."""
        key = (self.key or os.environ.get(DATABASE_KEY, "")).strip()
        return DatabaseSettings(self.url, key, self.schema or os.environ.get(DATABASE_SCHEMA) or "aip")

    def over(self, other: DatabaseSettings) -> DatabaseSettings:
        """Return these settings, with the empty ones taken from `other`."""
        return DatabaseSettings(self.url or other.url, self.key or other.key, self.schema or other.schema)


@dataclass(frozen=True, slots=True)
class Home:
    """The data directory, which holds all state of one platform (`AIP_HOME`, default `~/.aip`)."""

    root: Path
    embedded: ClassVar[Home | None] = None
    # This counts only while `embedded` is set.
    embedded_database: ClassVar[DatabaseSettings] = DatabaseSettings()

    @classmethod
    def embedded_with(cls, schema: str) -> Home | None:
        """Return the data directory that this process embeds, unless `schema` names another platform's state."""
        return cls.embedded if schema in ("", cls.embedded_database.schema) else None

    @classmethod
    def find(
        cls, given: Home | Path | str | None = None, database: str | None = None, schema: str = ""
    ) -> Home:
        """Return the given data directory, else the one that this process embeds, else `AIP_HOME`, else `~/.aip`.

        With the URL `database` or `AIP_DATABASE_URL`, the last resort is that database's own folder in `~/.aip-databases`.
        """
        if isinstance(given, Home):
            return given
        if not given and (embedded := Home.embedded_with(schema)):
            return embedded
        path = Path(given or os.environ.get("AIP_HOME") or _default_folder(database, schema))
        try:
            return cls(path.expanduser().absolute())
        except RuntimeError:
            raise UsageError(
                f"cannot find the data directory {path}: this user has no home folder",
                hint="set AIP_HOME to a folder on a lasting disk",
            ) from None

    def make(self) -> None:
        """Create the data directory, accessible only to its owner because it holds agents' inputs and answers."""
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)

    @property
    def platform(self) -> Path:
        """The folder of the running platform's token, address, sockets, logs, and shared memory for kill orders and health."""
        return stores.PLATFORM.at(self)

    @property
    def runs(self) -> Path:
        return stores.RUNS.at(self)

    @property
    def artifacts(self) -> Path:
        return stores.ARTIFACTS.at(self)

    @property
    def code(self) -> Path:
        """The folder with the bundles of user code, by digest."""
        return stores.CODE.at(self)

    @property
    def state(self) -> Path:
        """The folder with the journals of the control actors: orchestrator, registry and checkpoint shards."""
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
    def has_database(self) -> bool:
        """Whether the folder is only a cache, and a database has the state."""
        return (self.root / DATABASE_RECORD).exists()

    @property
    def shared_keys(self) -> list[str]:
        """The names of the keys that are secret-shared among the nodes."""
        return [name for name, record in SHARED_KEYS.items() if (self.root / record).exists()]


def _default_folder(database: str | None, schema: str) -> str:
    if not (url := database or os.environ.get(DATABASE_URL)):
        return "~/.aip"
    import hashlib

    from ...base.formats.postgres_url import place_of

    # The password is left out, so that the folder outlasts it. A cleaner of temporary files must not remove the holder's.
    place = f"{place_of(url)} {DatabaseSettings(schema=schema).completed().schema}"
    return f"~/.aip-databases/{hashlib.sha256(place.encode()).hexdigest()[:16]}"
