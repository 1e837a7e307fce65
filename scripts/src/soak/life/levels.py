"""Reads what a platform holds when its service is cancelled and collected, and finds the levels that keep growing.

A level keeps growing if each value of the later half of the rounds is above each of the earlier half, and the rise since the
second round is more than its slack. The first round of a series warms the platform up.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from aip.actors.records.platform import read_record
from aip.actors.records.processes import process_costs
from aip.storage.settings import Home

from ..meter import add_files, named_processes
from ..verdict import AUDIT, MIB, OPEN_FILES_SLACK

Levels = Mapping[str, int]  # By names such as "files in runs", whose first word is the kind of level.

ROUNDS_MIN = 4  # Fewer rounds get no verdict.
REQUESTS = "requests so far"
ON_DISK = ("files", "bytes")  # The kinds of level that outlast a restart.
# Thread pools and heaps grow by steps until they have reached their size.
SLACK = {"bytes": 16 * 2**10, "memory": 8 * MIB, "descriptors": OPEN_FILES_SLACK, "threads": 4}
SLACK["bytes in cache"] = 4 * MIB  # SQLite reuses its write-ahead log from this size on.
SLACK["bytes in state/registry"] = MIB  # Its journal is compacted once a day.
COUNT_SLACK = 1
# No setting shortens the week for which a message is kept, or the day for which its transcript is.
KEPT_A_REQUEST = {
    "memory": 8_192,
    "bytes in state/broker": 1_024,
    "bytes in state/transcripts": 1_024,
    "files in state/transcripts": 1,
}
# The audit log is never deleted. Ray keeps the logs of a hundred ended processes, which `--minutes` checks.
NOT_JUDGED = (AUDIT, "temporary/r")
# These classes and collections may grow during a test. Add one only if a named limit or a time bounds it.
BOUNDED = (
    "aip.messaging.",  # The kept messages.
    "aip.errors.ErrorRecord",  # Their errors.
    "aip.actors.guard.principal.PrincipalCheck.",  # KNOWN_MAX
    "aip.actors.guard.seen_labels.SeenLabels._cached",  # CACHED_MAX
    "aip.governance.audit.entry.AuditChain._producers",  # PRODUCERS_MAX
    "aip.governance.policy.",  # The caches of decisions.
    "aip.runtime.delivery.frames.FrameReceiver._last",  # SOURCES_MAX
    "aip.runtime.delivery.live_text.",  # KEPT_S
    "aip.runtime.delivery.peer_identity.PeerVerifier._newest",  # NAMES_MAX
    "aip.runtime.hosting.spare_agents.",  # KEPT_MAX
    "aip.storage.settings.Home",  # It is part of the key of each cached plan in `plan_rules.py`.
    "aip.telemetry.metrics.",  # SILENT_AFTER_S and LABELS_MAX
)


def read_levels(home: Home, application: psutil.Process | None) -> dict[str, int]:
    """Read the disk and the processes. `application` is the process that embeds the platform, if one does."""
    sizes, files = Counter[str](), Counter[str]()
    add_files(home.root, "", sizes, files)
    if (record := read_record(home)) is not None:
        add_files(Path(record.temp_dir), "temporary/", sizes, files)
    levels = {
        f"{kind} in {folder}": counts[folder]
        for kind, counts in zip(ON_DISK, (files, sizes), strict=True)
        for folder in files.keys() - NOT_JUDGED
    }
    if application is None:
        named = named_processes(home)
        names = {cost.pid: named.get(cost.pid, cost.role) for cost in process_costs(home)}
    else:
        names = {one.pid: "the application" for one in (application, *application.children(recursive=True))}
    for pid, name in names.items():
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(pid)
            memory = process.memory_info()
            levels[f"memory of {name} ({pid})"] = memory.rss - getattr(memory, "shared", 0)
            levels[f"descriptors of {name} ({pid})"] = process.num_fds()
            levels[f"threads of {name} ({pid})"] = process.num_threads()
    return levels | {"processes": len(names)}


def growing(rounds: Sequence[Levels], kinds: Sequence[str] = ()) -> Iterator[str]:
    """Describe each level that keeps growing. `kinds` limits the check to these kinds of level."""
    requests, half = rounds[-1][REQUESTS] - rounds[1][REQUESTS], len(rounds) // 2
    for name in sorted(rounds[-1].keys() - {REQUESTS}):
        kind, values = name.split()[0], [levels.get(name, 0) for levels in rounds]
        if (kinds and kind not in kinds) or name.rpartition(" ")[2].startswith(BOUNDED):
            continue
        kept = requests * KEPT_A_REQUEST.get(name, KEPT_A_REQUEST.get(kind, 0))
        noise = MIB if kind == "memory" else 0  # A heap that has grown by one step still gains a few pages.
        is_rising = min(values[half:]) > max(values[:half]) and values[-1] > values[half] + noise
        if is_rising and values[-1] - values[1] > kept + SLACK.get(name, SLACK.get(kind, COUNT_SLACK)):
            yield f"{name}: {', '.join(map(str, values))}"
