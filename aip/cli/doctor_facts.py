"""Reads the facts about this machine that `aip doctor` examines (`doctor.py`), and changes nothing."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import os
import resource
import shutil
import stat
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from aip.actors.guard import central_opa
from aip.actors.launch import launcher, ray_head, volume
from aip.actors.records import frozen, processes, running
from aip.actors.records.platform import (
    OutOfReach,
    PlatformRecord,
    holder_lock_path,
    is_held,
    read_record,
    version_difference,
    versions_here,
)
from aip.actors.records.stored_ledger import stored_ledger
from aip.actors.retention import growth
from aip.base.system import (
    SHARED_MEMORY,
    all_processes,
    extras,
    is_linux,
    lasting_disk,
    open_files_max,
    process_errors,
)
from aip.client.database import holds
from aip.compute.sandbox import HostFeatures, Podman, podman_here, probe
from aip.governance.audit import log_path
from aip.governance.audit.entry_fields import text_of
from aip.governance.audit.lookup import lines_of_kinds
from aip.governance.kill import settings as kill_settings
from aip.governance.kill.nodes import NodeReports
from aip.governance.kill.site import headquarters_status
from aip.governance.policy import opa_client
from aip.governance.projects import names
from aip.memory import settings as memory_settings
from aip.results.approvals import BudgetStatus
from aip.runtime.journal.disk import open_journals
from aip.runtime.transcripts.index import agent_name
from aip.runtime.turns.ungoverned import PASSED
from aip.storage.at_rest import NODES, seal_of, sealing_of
from aip.storage.at_rest.conversion import lying_open
from aip.storage.at_rest.settings import key_name
from aip.storage.settings import Home
from aip.storage.settings.file import SettingsInvalid, check, section

from ..errors import AIPError
from ..storage import stores

RAY_IMPORT_TIMEOUT_S = 60.0
# Modules that slow down `import ray` if they are installed. Ray imports jsonschema, and jsonschema imports `rfc3987_syntax`.
# That import spends a second of CPU time compiling a grammar.
SLOW_IMPORTS = ("rfc3987_syntax",)
# How long a request that bypassed the guard is reported: long enough to catch a weekly job, but not forever after a fix.
UNGOVERNED_DAYS = 7


@dataclass(frozen=True, slots=True)
class Facts:
    """Facts about the machine. None means that something does not exist or cannot be read."""

    python: tuple[int, int]
    ray_version: str | None
    ray_import_s: float | None
    ray_import_error: str
    slow_imports: tuple[str, ...]
    shm_free_bytes: int | None
    open_files_hard: int
    memory_available_bytes: int
    home: str
    home_problem: str
    home_free_bytes: int
    temp_root: str | None
    temp_problem: str
    temp_free_bytes: int
    platform_mode: int | None
    token_mode: int | None
    settings_problem: str
    signers_lacking: str  # A warning if there are too few operator keys to lift a kill order, or else "".
    record_state: str  # absent | running | guest (running on another program's Ray) | stale | corrupt | held
    other_rays: int
    difference: str  # How the running platform's versions differ from this installation's.
    ray_open_files: int | None  # The open-file limit of the running Ray's processes.
    sandbox: HostFeatures
    podman: Podman | None
    podman_problem: str
    opa: str  # The organisation's OPA server and its reply; empty if none is configured.
    opa_problem: str
    headquarters: Mapping[str, Any] | None  # An edge site's link to headquarters, as in `aip status`.
    embedding: str  # The embedding model that memories use for semantic search.
    embedding_problem: str
    sealed_under: str  # The name of the key that encrypts secrets on disk; empty if they are unencrypted.
    at_rest_problem: str
    now_s: float
    installed_at_s: float
    # For each node with a wrong clock, the seconds by which it is ahead of this machine.
    clocks_off: Mapping[str, float]
    home_file_system: str = ""  # The file system type of the data directory, such as `ext4`.
    parts: tuple[growth.Part, ...] = ()  # The size and growth of each store in the data directory.
    is_linux: bool = True
    budgets: tuple[BudgetStatus, ...] = ()
    ledger_problem: str = ""
    # (agent, what, why) for each recent request that bypassed the guard, latest first.
    ungoverned: tuple[tuple[str, str, str], ...] = ()
    audit_problem: str = ""
    name_problems: tuple[tuple[str, str], ...] = ()  # (problem, hint) pairs about people's names.
    has_unreplicated_data: bool = False
    # Unresponsive platform processes, with their seconds of silence.
    silent: tuple[tuple[str, float], ...] = ()
    loss_warning: str = ""  # Why the data directory's disk will not last, if that is known.
    out_of_reach: OutOfReach | None = None  # Why the running platform cannot be used from here.
    is_embedded: bool = False  # Whether an application, and not Ray, runs the platform or ran it last.
    lacking_extras: tuple[str, ...] = ()  # The extras that a slim installation does not have.
    has_both_distributions: bool = False


def gather(home: Home) -> Facts:
    import_s, import_error = _time_ray_import()
    temp_root, temp_problem = _temp_root()
    record, record_state, other_rays, out_of_reach = _platform(home)
    is_copy = home.has_database and not holds(home)  # Its health pages are those of an earlier term.
    sandbox = probe()
    podman, podman_problem = _podman(sandbox.podman)
    settings_problem, signers_lacking = _settings_of(home)
    opa, opa_problem = _opa_server(home)
    embedding, embedding_problem = _embedding_of(home)
    sealed_under, at_rest_problem = _sealing(home)
    return Facts(
        python=sys.version_info[:2],
        ray_version=extras.version_of("ray"),
        ray_import_s=import_s,
        ray_import_error=import_error,
        slow_imports=tuple(name for name in SLOW_IMPORTS if importlib.util.find_spec(name) is not None),
        shm_free_bytes=_free(str(SHARED_MEMORY)),
        open_files_hard=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        memory_available_bytes=psutil.virtual_memory().available,
        home=str(home.root),
        home_problem=_home_problem(home.root),
        home_free_bytes=_free(str(_nearest(home.root))) or 0,
        temp_root=temp_root,
        temp_problem=temp_problem,
        temp_free_bytes=_free(temp_root or "/") or 0,
        platform_mode=_mode(home.platform),
        token_mode=_mode(home.platform / "token"),
        settings_problem=settings_problem,
        signers_lacking=signers_lacking,
        record_state=record_state,
        other_rays=other_rays,
        difference=version_difference(record.versions, versions_here()) if record else "",
        ray_open_files=open_files_max(record.pid) if record and not record.is_embedded else None,
        sandbox=sandbox,
        podman=podman,
        podman_problem=podman_problem,
        opa=opa,
        opa_problem=opa_problem,
        embedding=embedding,
        embedding_problem=embedding_problem,
        sealed_under=sealed_under,
        at_rest_problem=at_rest_problem,
        now_s=time.time(),
        installed_at_s=Path(launcher.__file__).stat().st_mtime,
        headquarters=headquarters_status(stores.KILL.at(home), time.time()),
        clocks_off=NodeReports(stores.KILL.at(home)).clocks_off(),
        home_file_system=lasting_disk.mount_of(home.root).kind,
        loss_warning="" if home.is_replicated or home.has_database else lasting_disk.loss_warning(home.root),
        out_of_reach=out_of_reach,
        is_embedded=holder_lock_path(home).exists(),
        parts=growth.measure(home, time.time()),
        is_linux=is_linux(),
        lacking_extras=tuple(filter(extras.lacks, extras.SLIM_MODULES)),
        has_both_distributions=all(map(extras.version_of, (extras.WHOLE, extras.SLIM))),
        has_unreplicated_data=home.is_replicated and any(stores.DATA.at(home).glob("*/*/*")),
        silent=tuple(frozen.silent_processes(home.platform / "health").items())
        if record and not is_copy
        else (),
        name_problems=(*_name_problems(home), *_issuer_questions(home)),
        **_ledger_of(home),
        **ungoverned_of(home, time.time()),
    )


def ungoverned_of(home: Home, now_s: float) -> dict[str, Any]:
    """Read recent requests that bypassed the guard from the audit log, and return them as fields of `Facts`."""
    path, last_at = log_path(home.audit), dict[tuple[str, str, str], float]()
    try:
        for line in lines_of_kinds(path, [PASSED]) if path.exists() else ():
            entry = json.loads(line) if PASSED.encode() in line and line.endswith(b"\n") else {}
            if entry.get("kind") == PASSED and entry["at"] >= now_s - UNGOVERNED_DAYS * 86_400:
                agent = agent_name(entry["subject"])
                last_at[agent, text_of(entry, "what"), text_of(entry, "why")] = entry["at"]
    except (AIPError, OSError, ValueError) as error:
        return {"audit_problem": str(error)}
    return {"ungoverned": tuple(sorted(last_at, key=last_at.__getitem__, reverse=True))}


def _name_problems(home: Home) -> tuple[tuple[str, str], ...]:
    try:
        return tuple(names.names_file(home).current().problems())
    except (AIPError, OSError) as error:
        return ((str(error), "restore it from a backup"),)


def _issuer_questions(home: Home) -> list[tuple[str, str]]:
    from ..gateway import settings

    try:
        issuers = settings.load(home).issuers
    except (AIPError, OSError) as error:
        return [(str(error), "correct gateway.yaml")]
    return [
        (
            f"does {issuer.issuer} verify every address in `{issuer.person}`? One counts now even if its token does not say so",
            "write `trust_emails: true` for it in gateway.yaml if people cannot choose their address there, else `false`",
        )
        for issuer in issuers
        if issuer.needs_trust_setting
    ]


def _ledger_of(home: Home) -> dict[str, Any]:
    try:
        return {"budgets": tuple(stored_ledger(home).budgets(time.time()))}
    except (AIPError, OSError) as error:
        return {"ledger_problem": str(error)}


def _sealing(home: Home) -> tuple[str, str]:
    """Return `(key name, problem)` for the encryption of the data directory. Each is "" if there is none."""
    try:
        sealing = sealing_of(home)
        if sealing is None:
            wanted = key_name(home)
            problem = f"aip.yaml has a key, {wanted}, but this data directory is not encrypted yet"
            return "", problem if wanted else ""
        # With `key: nodes` in aip.yaml, only the running nodes hold the encryption key. So check it only while a platform runs.
        if sealing.key != NODES or running.is_running(home):
            seal_of(home, sealing)
        plaintext = lying_open(home) + open_journals(home)
    except SettingsInvalid:
        return "", ""  # The settings check reports this error.
    except (AIPError, OSError) as error:
        return "", str(error)
    if plaintext:
        more = f" and {len(plaintext) - 1} more" if len(plaintext) > 1 else ""
        return (
            sealing.key,
            f"this data directory is encrypted, but {plaintext[0]}{more} is unencrypted on disk",
        )
    return sealing.key, ""


def _time_ray_import() -> tuple[float | None, str]:
    """Import Ray in a child process, as an actor does. The time includes the short start of the interpreter."""
    began_s = time.monotonic()
    try:
        child = subprocess.run(
            [sys.executable, "-c", "import ray"],
            capture_output=True,
            text=True,
            check=False,
            timeout=RAY_IMPORT_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        return None, f"not done after {RAY_IMPORT_TIMEOUT_S:g} s"
    if child.returncode:
        return None, (child.stderr.strip().splitlines() or [f"exit code {child.returncode}"])[-1]
    return time.monotonic() - began_s, ""


def _temp_root() -> tuple[str | None, str]:
    try:
        return ray_head.temp_root(), ""
    except AIPError as error:
        return None, error.message


def _settings_of(home: Home) -> tuple[str, str]:
    """Return the error in aip.yaml, and a warning if too few operator keys exist to lift a kill order. Each may be ""."""
    try:
        check(home)
        return "", kill_settings.signers_lacking(home)
    except AIPError as error:
        return error.message, ""


def _platform(home: Home) -> tuple[PlatformRecord | None, str, int, OutOfReach | None]:
    """Return `(record, state, raylets, out_of_reach)` for the data directory `home`.

    `record` describes the running platform, and is None if no platform runs. `state` is the value for `Facts.record_state`.
    `raylets` counts the Ray node processes on this machine that do not belong to this platform.
    """
    record, state, ours = None, "absent", set[int]()
    found = out_of_reach = None
    try:
        record, found = read_record(home), running.find(home)
    except OutOfReach as error:
        out_of_reach = error
    except AIPError:
        state = "corrupt"
    if record is not None:
        alive = "guest" if record.is_guest else "running"
        state = alive if found or running.head_is_alive(record) else "held" if is_held(home) else "stale"
        ours = {record.pid, *(process.pid for process in processes.owned_processes(record))}
    raylets = [p for p in all_processes() if p.pid not in ours and _is_raylet(p)]
    return record if state in {"running", "guest"} else None, state, len(raylets), out_of_reach


def _is_raylet(process: psutil.Process) -> bool:
    try:
        return process.name() == "raylet"
    except process_errors():
        return False


def _opa_server(home: Home) -> tuple[str, str]:
    try:
        settings = opa_client.load_settings(home)
        if not settings.url:
            return "", ""
        revision = asyncio.run(central_opa.ask_opa_once(settings, home))
        return f"{settings.url} answers ({revision or 'without a revision'})", ""
    except SettingsInvalid:
        return "", ""  # The settings check reports this error.
    except AIPError as error:
        return "", error.message


def _embedding_of(home: Home) -> tuple[str, str]:
    try:
        extras.require("memory", "an embedding model")
        from aip.memory import embedding, reranker

        settings = section(home, memory_settings.NAME, memory_settings.MemorySettings)
        embedding.load(name := settings.embedding)
        reranker.load(settings.reranker)
        return name, "" if name != memory_settings.NONE else "no embedding model is set"
    except SettingsInvalid:
        return "", ""  # The settings check reports this error.
    except AIPError as error:
        return "", error.message


def _podman(place: str) -> tuple[Podman | None, str]:
    if not place:
        return None, ""
    try:
        return podman_here(place), ""
    except AIPError as error:
        return None, error.message


def _nearest(path: Path) -> Path:
    """Return the path if it exists, or else its nearest existing parent."""
    return next(folder for folder in (path, *path.parents) if folder.exists())


def _home_problem(root: Path) -> str:
    nearest = _nearest(root)
    if not nearest.is_dir():
        return f"{nearest} is not a folder"
    if not os.access(nearest, os.W_OK | os.X_OK):
        return f"{nearest} cannot be written to"
    # A pod's volume is owned by root, and the pod has access through the group.
    owners = (os.getuid(), 0) if volume.IN_POD in os.environ else (os.getuid(),)
    if nearest == root and root.stat().st_uid not in owners:
        return f"{root} belongs to another user"
    return ""


def _mode(path: Path) -> int | None:
    try:
        return stat.S_IMODE(path.stat().st_mode)
    except OSError:
        return None


def _free(path: str) -> int | None:
    try:
        return shutil.disk_usage(path).free
    except OSError:
        return None
