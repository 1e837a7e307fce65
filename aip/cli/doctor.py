"""The checks of `aip doctor`: whether this machine can run a platform, and whether the running platform is healthy.

`gather` (`doctor_facts.py`) reads facts about the machine. `examine` is pure, and derives one `Finding` per check from those
facts. A check's status is `ok`, `warn` (a platform can run, with some drawback) or `fail` (a platform cannot run).
"""

from __future__ import annotations

import resource
import time
from contextlib import closing
from dataclasses import dataclass
from enum import StrEnum

from aip.actors.launch import ray_head
from aip.actors.records.platform import read_record
from aip.actors.retention import growth
from aip.base.system import (
    SHARED_MEMORY,
    extras,
    lasting_disk,
)
from aip.client import connect
from aip.client.approvals import how_to_raise
from aip.client.database import DatabaseClient
from aip.compute.sandbox import DEFAULT, Demand, HostFeature
from aip.consensus.postgres.deployment import read_site
from aip.consensus.postgres.tables import is_migrated
from aip.runtime.guard.restore_record import COPY_CURE
from aip.runtime.guard.waiting import budget_warning
from aip.runtime.turns.ungoverned import PASSED, cure
from aip.storage.settings import DATABASE_URL, Home

from ..errors import AIPError, Corrupt, FromLater
from ..runtime.journal.later_versions import refuse_later_home
from ..storage.stores.table import readable
from .doctor_backups import check_backups
from .doctor_facts import UNGOVERNED_DAYS, Facts, gather
from .twins import stored_conflicts

PYTHON = (3, 14)  # The supported version, as in pyproject.toml.
RAY_VERSION = "2.61"  # Pinned, because ray_head.py depends on this version's session folder and start hook.
# Warn if importing Ray takes longer. It takes about 0.4 s on a machine from 2020, and each actor does it.
RAY_IMPORT_WARN_S = 1.2
# An idle Ray takes 0.3 GiB, and each cell 50 MB. With less memory than this, Ray's memory monitor kills workers early.
MEMORY_BYTES_MIN = 2 * 2**30
# Journals and artifacts need disk space, and the raylet accepts no work when the disk is 95 % full.
DISK_BYTES_MIN = 1 * 2**30
FULL_WARN_DAYS = 30  # Warn this many days before the disk is full, which leaves time to get a larger one.
# With less shared memory, Ray keeps its object store on disk. Containers often have 64 MiB.
SHM_BYTES_MIN = 128 * 2**20
OPEN_FILES_MIN = 4_096  # Each worker needs three descriptors in the raylet and two in Ray's control store.
UNGOVERNED_SHOWN = 5
TWINS_SHOWN = 20
STATUS_WITHIN_S = 5.0
PARTS_SHOWN = 8  # How many of the fastest-growing stores are listed.
# File system types that other machines can write to, named as in the kernel's mount table.
NETWORK_FILE_SYSTEMS = frozenset(
    {
        "9p", "afs", "ceph", "cifs", "gpfs", "lustre", "nfs", "nfs4", "smb3", "smbfs", "afpfs", "webdav",
        "fuse.ceph-fuse", "fuse.gcsfuse", "fuse.glusterfs", "fuse.juicefs", "fuse.rclone", "fuse.s3fs", "fuse.sshfs",
    }
)  # fmt: skip


class Status(StrEnum):
    OK = "ok"
    WARN = "warn"
    FAIL = "fail"


@dataclass(frozen=True, slots=True)
class Finding:
    check: str
    status: Status
    text: str
    hint: str = ""


def doctor(home: Home) -> list[Finding]:
    database = _database(home)
    try:
        refuse_later_home(home)
    except (FromLater, Corrupt) as error:  # The other checks would misread this directory's files.
        return [Finding("home", Status.FAIL, error.message, error.hint)]
    backups = _finding("backups", *check_backups(home, time.time()))
    return [*database, *examine(gather(home)), *_placement(home), backups, *_twins(home)]


def _database(home: Home) -> list[Finding]:
    """Check the database that has the state, if there is one, and load that state for the other checks."""
    if (client := DatabaseClient.of(home)) is None:
        text = f"{home.root} is the cache of a database, which is not named here"
        return [Finding("database", Status.WARN, text, f"set {DATABASE_URL}")] * home.has_database
    try:
        client.follow()
        client.await_follower()
        found, has_keys = client.status(), client.run(is_migrated)
        facts, site = client.lease().deployment, client.run(read_site)
        [(refused,)] = client.run(
            lambda connection: connection.execute("SELECT count(refusal) FROM {schema}.inbox")
        )
    except AIPError as error:
        return [Finding("database", Status.FAIL, error.message, error.hint)]
    text = (
        f"{found['name']}; holder {found['holder'] or 'none'}, term {found['term']}, lease {found['lease']}"
    )
    if problem := found.get("problem"):
        return [Finding("database", Status.FAIL, problem["message"], problem["hint"])]
    unmigrated = (
        "the table `lease` lacks its primary key, which logical replication needs, or its newer columns"
    )
    cure = (
        "a worker of this version adds it if its role owns the table, and no other session has a lock on it"
    )
    return [
        *([] if has_keys else [Finding("tables", Status.WARN, unmigrated, cure)]),
        _finding(
            "database", text, found["lease"] == "held", "start a worker of the application, or `aip up`"
        ),
        _finding(
            "environment",
            facts.environment or "the state has no name, so any process with its URL and key can run it",
            bool(facts.environment),
            "set AIP_ENVIRONMENT in the deployment's manifest, and then run `aip deployment environment NAME`",
        ),
        *[Finding("copy", Status.WARN, "this database is a copy of another", COPY_CURE)]
        * site.is_copy_of(facts.site),
        *[
            Finding(
                "pin",
                Status.WARN,
                "a release is pinned, so no deployment takes over",
                "`aip deployment unpin` ends that",
            )
        ]
        * bool(facts.pins),
        _finding(
            "inbox",
            f"messages from transactions that wait as refused: {refused}",
            not refused,
            "see `aip database inbox`",
        ),
    ]


def _placement(home: Home) -> list[Finding]:
    """Return a finding for each pool of the running platform for whose cell no node has room."""
    try:
        if (record := read_record(home)) is None or record.is_embedded:
            return []
        with closing(connect(home)) as platform:
            status = platform.get(platform.orchestrator.status.within(STATUS_WITHIN_S)())
    except AIPError:
        return []  # The check `platform` reports one that does not run or answer.
    findings = [
        Finding("placement", Status.WARN, lack["problem"], lack["hint"]) for lack in status["unplaced"]
    ]
    return findings or [Finding("placement", Status.OK, "no agent waits for room on a node")]


def _twins(home: Home) -> list[Finding]:
    """Return a finding for each agent of a service whose state a person must choose."""
    try:
        conflicts = stored_conflicts(home)
    except (AIPError, OSError) as error:
        return [Finding("twins", Status.WARN, f"the agents' states cannot be read: {error}")]
    findings = [
        Finding(
            "twins",
            Status.WARN,
            f"{conflict}, so it does not start",
            f"compare the states, then add --keep own or --keep twin: {conflict.command}",
        )
        for conflict in conflicts[:TWINS_SHOWN]
    ]
    if len(conflicts) > TWINS_SHOWN:
        more = f"{len(conflicts) - TWINS_SHOWN} more agents have two states"
        findings.append(Finding("twins", Status.WARN, more, "list them all: aip agents choose"))
    return findings


def examine(facts: Facts) -> list[Finding]:
    """Run all checks, in the order in which their problems should be fixed."""
    return [
        _python(facts),
        *_installation(facts),
        *(() if "ray" in facts.lacking_extras else (_ray(facts), _ray_import(facts))),
        _home(facts),
        _sockets(facts),
        _permissions(facts),
        _settings(facts),
        _signers(facts),
        _record(facts),
        _versions(facts),
        _shared_memory(facts),
        _open_files(facts),
        _memory(facts),
        _disk(facts),
        _growth(facts),
        *_unreplicated(facts),
        _budgets(facts),
        _ungoverned(facts),
        _at_rest(facts),
        _clock(facts),
        _sandbox(facts),
        _images(facts),
        _opa(facts),
        _headquarters(facts),
        *(() if "memory" in facts.lacking_extras else (_embedding(facts),)),
        _other_rays(facts),
        *_names(facts),
    ]


def _finding(check: str, text: str, is_ok: bool, hint: str, status: Status = Status.WARN) -> Finding:
    """Return a finding with the given text: `ok` if `is_ok`, otherwise `status` with the hint."""
    return Finding(check, Status.OK, text) if is_ok else Finding(check, status, text, hint)


def _python(facts: Facts) -> Finding:
    text = f"Python {facts.python[0]}.{facts.python[1]}"
    hint = f"use Python {PYTHON[0]}.{PYTHON[1]}"
    return _finding("python", text, facts.python == PYTHON, hint, Status.FAIL)


def _installation(facts: Facts) -> list[Finding]:
    if facts.has_both_distributions:
        text = f"{extras.WHOLE} and {extras.SLIM} are both installed, and overwrite each other's files"
        return [Finding("installation", Status.WARN, text, "uninstall both, then install one")]
    text = f"slim, without the extras {', '.join(facts.lacking_extras)}"
    return [Finding("installation", Status.OK, text)] if facts.lacking_extras else []


def _ray(facts: Facts) -> Finding:
    hint = f'install it: pip install "ray[default]=={RAY_VERSION}.*"'
    if facts.ray_version is None:
        return Finding("ray", Status.FAIL, "Ray is not installed", hint)
    if not facts.ray_version.startswith(RAY_VERSION + "."):
        return Finding("ray", Status.FAIL, f"Ray {facts.ray_version}, not {RAY_VERSION}", hint)
    return Finding("ray", Status.OK, f"Ray {facts.ray_version}")


def _ray_import(facts: Facts) -> Finding:
    if facts.ray_import_s is None:
        hint = "reinstall Ray in this environment"
        return Finding("ray import", Status.FAIL, f"`import ray` fails: {facts.ray_import_error}", hint)
    text = f"`import ray` takes {facts.ray_import_s:.1f} s, once in every actor"
    hint = "the machine is busy or slow"
    if facts.slow_imports:
        hint = f"{', '.join(facts.slow_imports)} takes most of a second of it: uninstall it if no program needs it"
    return _finding("ray import", text, facts.ray_import_s <= RAY_IMPORT_WARN_S, hint)


def _home(facts: Facts) -> Finding:
    if facts.home_problem:
        hint = "set AIP_HOME to a folder that you own and can write to"
        return Finding("home", Status.FAIL, facts.home_problem, hint)
    if facts.loss_warning:
        return Finding("home", Status.WARN, facts.loss_warning, lasting_disk.CURE)
    if facts.home_file_system in NETWORK_FILE_SYSTEMS:
        text = f"AIP_HOME is {facts.home}, on a network file system ({facts.home_file_system})"
        hint = "use a local disk, or use it from this machine only: replicas miss what another machine writes there"
        return Finding("home", Status.WARN, text, hint)
    return Finding("home", Status.OK, f"AIP_HOME is {facts.home}")


def _sockets(facts: Facts) -> Finding:
    if facts.temp_root is None:
        hint = (
            f"set TMPDIR to a writable folder with a path of at most {ray_head.temp_root_bytes_max()} bytes"
        )
        return Finding("sockets", Status.FAIL, facts.temp_problem, hint)
    return Finding("sockets", Status.OK, f"Ray's sockets are in {facts.temp_root}")


def _permissions(facts: Facts) -> Finding:
    """Check that no other account can read the platform's token file, which lets its reader run code as this user."""
    for name, mode, path in (
        ("platform folder", facts.platform_mode, f"{facts.home}/platform"),
        ("token", facts.token_mode, f"{facts.home}/platform/token"),
    ):
        if mode is not None and mode & 0o077:
            hint = f"chmod go= {path}, then `aip down` and `aip up`: the token may have been read"
            return Finding(
                "permissions", Status.FAIL, f"other accounts can access the {name} (mode {mode:o})", hint
            )
    return Finding("permissions", Status.OK, "only this account can access the token and the platform folder")


def _settings(facts: Facts) -> Finding:
    if not facts.settings_problem:
        return Finding("settings", Status.OK, "aip.yaml is valid, or does not exist")
    hint = "correct it: no platform starts with it, and a running one keeps its former settings"
    return Finding("settings", Status.FAIL, facts.settings_problem, hint)


def _names(facts: Facts) -> list[Finding]:
    return [Finding("people", Status.WARN, problem, hint) for problem, hint in facts.name_problems]


def _signers(facts: Facts) -> Finding:
    if not facts.signers_lacking:
        return Finding("kill orders", Status.OK, "enough operators are registered to lower one")
    hint = "register operators with `aip kill reset key NAME` before there is an order to lower"
    return Finding("kill orders", Status.WARN, facts.signers_lacking, hint)


def _record(facts: Facts) -> Finding:
    if facts.record_state == "corrupt":
        hint = f"remove {facts.home}/platform/platform.json"
        return Finding("platform", Status.FAIL, "the record of the platform is unreadable", hint)
    if facts.out_of_reach is not None:
        return Finding("platform", Status.WARN, facts.out_of_reach.message, facts.out_of_reach.hint)
    if facts.record_state == "stale" and facts.is_embedded:
        hint = "its next start continues the work, and removes what it left"
        return Finding("platform", Status.WARN, "the application ended without closing its platform", hint)
    if facts.record_state == "stale":
        hint = "`aip up` or `aip down` removes what it left"
        return Finding("platform", Status.WARN, "the last platform ended without `aip down`", hint)
    if facts.silent:
        names = ", ".join(f"{name} for {silent_s:.0f} s" for name, silent_s in facts.silent)
        hint = "a frozen process is replaced within 45 s; if it stays silent, look at the machine's load and disk"
        if facts.is_embedded:
            hint = "another worker takes over from a frozen one; if they stay silent, end the worker that holds the platform"
        return Finding("platform", Status.WARN, f"processes of the platform are silent: {names}", hint)
    text = {
        "running": "a platform is running",
        "held": "an application holds the data directory, and its platform is not ready yet",
        "guest": "a platform is running on a Ray that another program started",
    }.get(facts.record_state, "no platform is running")
    return Finding("platform", Status.OK, text)


def _versions(facts: Facts) -> Finding:
    if not facts.difference:
        return Finding("versions", Status.OK, "the platform and this installation have the same versions")
    hint = "use the installation that started the platform, or restart it with this one"
    hint += "" if facts.is_embedded else ": `aip down`, `aip up`"
    return Finding(
        "versions", Status.FAIL, f"the running platform has other versions: {facts.difference}", hint
    )


def _shared_memory(facts: Facts) -> Finding:
    if not facts.is_linux:
        return Finding("shared memory", Status.OK, "Ray's object store is a temporary file on this system")
    free_bytes = facts.shm_free_bytes
    text = "no shared memory" if free_bytes is None else f"{size(free_bytes)} of shared memory free"
    hint = f"give {SHARED_MEMORY} {size(SHM_BYTES_MIN)} (docker run --shm-size): otherwise large values are on disk"
    return _finding("shared memory", text, (free_bytes or 0) >= SHM_BYTES_MIN, hint)


def _open_files(facts: Facts) -> Finding:
    if facts.ray_open_files is not None and 0 <= facts.ray_open_files < OPEN_FILES_MIN:
        text = f"the running Ray may open {facts.ray_open_files:,} files: about {facts.ray_open_files // 3:,} processes"
        return Finding("open files", Status.WARN, text, "start it after `ulimit -n 65536`")
    unbounded = facts.open_files_hard == resource.RLIM_INFINITY
    text = "open files are unlimited" if unbounded else f"up to {facts.open_files_hard:,} open files"
    hint = f"raise the hard limit of ulimit -n to {OPEN_FILES_MIN:,} or more"
    return _finding("open files", text, unbounded or facts.open_files_hard >= OPEN_FILES_MIN, hint)


def _memory(facts: Facts) -> Finding:
    text = f"{size(facts.memory_available_bytes)} of memory available"
    hint = f"free some: {size(MEMORY_BYTES_MIN)} or more is recommended"
    return _finding("memory", text, facts.memory_available_bytes >= MEMORY_BYTES_MIN, hint)


def _disk(facts: Facts) -> Finding:
    free, where = min((facts.home_free_bytes, facts.home), (facts.temp_free_bytes, facts.temp_root or "/"))
    text = f"{size(free)} free on the disk of {where}"
    return _finding(
        "disk", text, free >= DISK_BYTES_MIN, "free some: journals and artifacts are written there"
    )


def _growth(facts: Facts) -> Finding:
    if not facts.parts:
        return Finding("growth", Status.OK, "the data directory is still empty")
    sizes = "; ".join(
        f"{part.name} {size(part.size_bytes)}, +{size(part.bytes_a_day)} a day"
        + (f", kept {part.kept_days:g} days" if part.kept_days else "")
        for part in facts.parts[:PARTS_SHOWN]
    )
    days = growth.days_until_full(facts.parts, facts.home_free_bytes)
    full = "not full within ten years"
    if days is not None:
        full = f"full in about {days} days" if days > 1 else "full within two days"
    is_unset = any(part.name == "runs" and part.kept_days is None for part in facts.parts)
    unset = ". Runs are kept for good: aip.yaml has no `retention.runs_days`" if is_unset else ""
    text = f"at this rate the disk is {full}: {sizes}{unset}"
    hint = "set a shorter `retention` in aip.yaml and run `aip gc`, move audit/archive to other storage, or add room"
    return _finding("growth", text, days is None or days > FULL_WARN_DAYS, hint)


def _unreplicated(facts: Facts) -> list[Finding]:
    if not facts.has_unreplicated_data:
        return []
    text = "the replicas lack agents' own files in data/, so the loss of this node loses them"
    return [
        Finding(
            "replicas",
            Status.WARN,
            text,
            "run `aip backup` regularly, or keep such data in a database server",
        )
    ]


def _budgets(facts: Facts) -> Finding:
    if facts.ledger_problem:
        return Finding("budgets", Status.WARN, "the ledger cannot be read", facts.ledger_problem)
    low = [budget for budget in facts.budgets if budget["state"] != "ok"]
    if not low:
        return Finding("budgets", Status.OK, "none is spent or nearly spent")
    worst = min(low, key=lambda row: (row["people"] is not None, row["state"] != "spent"))
    more = f" See `aip approve` for {len(low) - 1} more." if low[1:] else ""
    return Finding("budgets", Status.WARN, budget_warning(worst) + more, how_to_raise(worst["run"], worst))


def _ungoverned(facts: Facts) -> Finding:
    if facts.audit_problem:
        return Finding("ungoverned", Status.WARN, "the audit log cannot be read", facts.audit_problem)
    if not facts.ungoverned:
        text = f"no agent has reported a request past the guard for {UNGOVERNED_DAYS} days"
        return Finding("ungoverned", Status.OK, text)
    listed, more = facts.ungoverned[:UNGOVERNED_SHOWN], len(facts.ungoverned) - UNGOVERNED_SHOWN
    summary = "; ".join(f"{agent} used {what} ({why})" for agent, what, why in listed)
    if more > 0:
        summary += f"; see `aip audit query --kind {PASSED}` for {more} more"
    cures = dict.fromkeys(cure(what, why) for _, what, why in listed)
    hint = f"{'; '.join(cures)}. `ungoverned: refuse` in a plan stops such requests"
    return Finding(
        "ungoverned", Status.WARN, f"past the guard in the last {UNGOVERNED_DAYS} days: {summary}", hint
    )


def _at_rest(facts: Facts) -> Finding:
    """Report which data is unencrypted, and so readable by anyone who steals the disk."""
    others = ", ".join(readable())
    if facts.at_rest_problem:
        hint = "provide the key, and run `aip keys seal` while no platform runs: see docs/operate/security.md"
        text = f"{facts.at_rest_problem}; unencrypted on disk are {others}"
        return Finding("data at rest", Status.WARN, text, hint)
    if facts.sealed_under:
        text = (
            f"secrets, keys, runs, artifacts and journals are encrypted with {facts.sealed_under}; unencrypted on disk "
            f"are {others}"
        )
        return Finding("data at rest", Status.OK, text)
    text = (
        f"unencrypted on disk are secrets, keys, runs, artifacts, journals (so memories too), {others}: use an "
        "encrypted disk"
    )
    return Finding("data at rest", Status.OK, text)


def _clock(facts: Facts) -> Finding:
    """Check the clocks of this machine and of the other nodes (docs/reference/semantics.md, N8).

    This machine's clock counts as wrong if it shows a time before AIP was installed.
    """
    if facts.now_s < facts.installed_at_s:
        days = (facts.installed_at_s - facts.now_s) / 86_400
        text = f"the clock is {days:.1f} days before AIP was installed"
        return Finding("clock", Status.WARN, text, "set it, by NTP")
    if facts.clocks_off:
        offsets = ", ".join(f"{node} by {ahead_s:+.1f} s" for node, ahead_s in facts.clocks_off.items())
        hint = (
            "enable NTP there (timedatectl set-ntp true): AIP corrects the difference, other programs do not"
        )
        return Finding("clock", Status.WARN, f"clocks of other nodes are wrong: {offsets}", hint)
    return Finding("clock", Status.OK, "the clock is plausible")


def _other_rays(facts: Facts) -> Finding:
    if not (count := facts.other_rays):
        return Finding("other Rays", Status.OK, "no other Ray on this machine")
    text = f"{count} other Ray node{'s' if count > 1 else ''} on this machine, which AIP does not touch"
    return Finding("other Rays", Status.OK, text)


def _sandbox(facts: Facts) -> Finding:
    """Report the host features that confine sandboxes and workspaces.

    If a required feature is missing, only plans that use a sandbox or a workspace are refused.
    """
    if not facts.is_linux:
        hint = "plans with a `workspace`, `isolation: container` or an `image` are refused here: see docs/operate/install.md"
        return Finding("sandbox", Status.WARN, "sandboxes need Linux, and so do workspaces", hint)
    features = facts.sandbox
    present = ", ".join(mean.value for mean in sorted(features.has)) or "none"
    if missing := features.missing(Demand()):
        absent = "; ".join(f"{mean.value} ({features.why.get(mean, 'not there')})" for mean in missing)
        hint = (
            "only plans with a `workspace` or with `isolation: container` are refused here; "
            "Ubuntu needs AIP's AppArmor profile, and Docker its seccomp profile: see docs/guides/sandbox.md"
        )
        return Finding("sandbox", Status.WARN, f"missing: {absent}; there: {present}", hint)
    further = ", ".join(f"no {mean.value}" for mean in HostFeature if mean not in features.has | DEFAULT)
    text = f"`isolation: container` and workspaces use {features.user}, {present}"
    return Finding("sandbox", Status.OK, f"{text}; {further}, which is optional" if further else text)


def _images(facts: Facts) -> Finding:
    """Check whether podman can run agents that have an `image`. Plans without images do not need podman."""
    hint = "only plans with an `image` are refused here: see docs/guides/sandbox.md"
    if facts.podman_problem:
        return Finding("images", Status.WARN, f"podman does not work: {facts.podman_problem}", hint)
    if facts.podman is None:
        return Finding("images", Status.OK, "no podman: only plans with an `image` are refused")
    text = f"podman {facts.podman.version} with {facts.podman.runtime}"
    if facts.podman.uncontrolled:
        return Finding(
            "images", Status.WARN, f"{text} cannot limit {', '.join(facts.podman.uncontrolled)}", hint
        )
    return Finding("images", Status.OK, f"`image` is run by {text}")


def _opa(facts: Facts) -> Finding:
    """Check that the organisation's OPA server responds. If one is configured, every connector effect needs its decision."""
    if facts.opa_problem:
        hint = "effects through connectors are refused until it answers: see docs/guides/rules.md#ask-your-own-opa-server"
        return Finding("OPA server", Status.WARN, facts.opa_problem, hint)
    text = facts.opa or "no OPA server is configured: the active policy decides alone"
    return Finding("OPA server", Status.OK, text)


def _headquarters(facts: Facts) -> Finding:
    """If this platform is an edge site, check that it can reach its central platform.

    An edge site stops performing effects after it has been disconnected for too long.
    """
    site = facts.headquarters
    if site is None:
        return Finding("headquarters", Status.OK, "this platform is not an edge site")
    if not site["problem"]:
        return Finding("headquarters", Status.OK, f"{site['of']} answers")
    days = site["silent_s"] / 86_400
    text = f"{site['of']} was not heard for {days:.1f} days: {site['problem']}"
    left = f"end in {site['left_s'] / 86_400:.1f} days" if site["left_s"] else "have ended, until it answers"
    hint = f"restore the connection, or correct `site:` of aip.yaml: effects {left}"
    return Finding("headquarters", Status.WARN, text, hint)


def _embedding(facts: Facts) -> Finding:
    """Check whether memories have an embedding model for semantic search."""
    if facts.embedding_problem:
        hint = "memories search without this model: see docs/guides/memory.md"
        return Finding("embedding", Status.WARN, facts.embedding_problem, hint)
    return Finding("embedding", Status.OK, f"memories compare meanings with the model `{facts.embedding}`")


def size(count_bytes: int) -> str:
    """Format a number of bytes, such as `3.5 GiB`."""
    value, units = float(count_bytes), ["B", "KiB", "MiB", "GiB"]
    while value >= 1024 and len(units) > 1:
        value /= 1024
        units.pop(0)
    return f"{value:.4g} {units[0]}"
