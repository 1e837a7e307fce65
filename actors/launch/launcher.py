"""Starts, finds and stops a platform's own Ray cluster, which has one head for each AIP_HOME.

`start` runs `ray start --head --block` as a detached child in its own session. The head outlives the program that started it,
until `stop` or a shutdown of the machine. This module starts Ray only; `boot` starts the actors.

Guarantees
    One platform per directory  flock serialises concurrent calls of `start`; the second returns the platform of the first.
    All or nothing              A start that fails or is interrupted ends all its processes and removes its files.
    No foreign process          Only processes that provably descend from this head are killed. `ray stop` is never used.
    No stale record             `find` returns a record only if the recorded pid has the platform's id in its environment.
                                So a record left by kill -9 or a reboot is ignored, even if its pid was reused.
    No live record is removed   A start or a stop is refused while an application holds the directory, and while a platform
                                runs on it in another container. Their locks show this (`records/running.py`).
    Copies are independent      Commands in a copy of a data directory never reach or stop the original's platform.
    No access from outside      All ports are on loopback, behind a token that only this user can read (0600 in a 0700 folder).
                                Ray's session folder is world-writable, so it is placed inside a 0700 folder.
                                With `LaunchOptions.node_ip` other machines reach the ports, behind the same token.

Limits
    SIGKILL of the program that calls `start` (or a second Ctrl-C) leaves processes behind. The next `start` or `stop` finds them
    through platform.json, which is written before the head starts. `stop` first lets the actors finish (`drain.py`).

    state     platform.json      head                          event -> next state
    absent    none               none                          start -> starting
    starting  without address    none, or not yet ready        ready -> running; failure, Ctrl-C -> absent
    running   complete           running; platform id matches  stop -> absent; kill -9, reboot -> stale
    stale     any                ended; its pid may be reused  start -> starting; stop -> absent

`records/processes.py` defines which processes belong to a platform. `ray_head.py` leaves out unneeded parts of Ray.
`local_nodes.py` starts further nodes, on request or for Ray's autoscaler (`nodes_max`). With `LaunchOptions.address` the
platform joins a running Ray instead (`external_ray.py`).
"""

from __future__ import annotations

import argparse
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from dataclasses import replace
from pathlib import Path

from aip.base.system import birth_of
from aip.base.system.private_file import write_private
from aip.errors import AIPError, PlatformUnavailable, Unavailable, UsageError
from aip.governance.kill.nodes import NodeReports
from aip.storage import stores
from aip.storage.environment_name import admit_to
from aip.storage.settings import DATABASE_URL, RECOVERY_RECORD, Home

from ..records.platform import (
    LOOPBACK,
    LocalNode,
    PlatformRecord,
    head_log_path,
    holder_lock_path,
    is_held,
    locked,
    original_of,
    out_of_reach,
    processes_lock_path,
    read_record,
    refuse_half_restored,
    refuse_without_database,
    versions_here,
    write_record,
)
from ..records.processes import Stopped, end
from ..records.running import (
    find as find,  # Re-exported for this module's callers.
    head_is_alive,
)
from . import external_ray, local_nodes
from .drain import DRAIN_S, drain, mark_as_asked
from .ray_head import (
    LaunchOptions,
    Progress,
    free_port,
    head_command,
    head_environment,
    temp_root,
    wait_until_ready,
)


def silent(_: str) -> None:
    """Discard a progress message."""


def start(
    home: Home,
    options: LaunchOptions | None = None,
    on_progress: Progress = silent,
    *,
    is_attached: bool = False,
) -> PlatformRecord:
    """Return the data directory's platform, starting it if necessary. With `is_attached`, the caller holds a database's lease.

    Raises `PlatformUnavailable`, or `FromLater` if a newer AIP version wrote the data directory.
    """
    # Imported late: every command imports this module.
    from aip.base.system.extras import require
    from aip.runtime.journal.later_versions import refuse_later_home

    from . import keys, replicas

    options = options or LaunchOptions()
    refuse_later_home(home)
    with locked(home):
        running = find(home)
        if running is not None:
            if options.address and external_ray.find_raylet(options.address).node_id != running.host_node_id:
                raise PlatformUnavailable(
                    f"the platform of this data directory runs on the Ray at {running.address}, not on the requested Ray",
                    hint="stop the platform first: `aip down` ends it",
                )
            return running
        require("ray", "a platform of its own", "start the application that calls `aip.embed`")
        refuse_without_database()
        refuse_cache(home, is_attached=is_attached)
        limits = clear_for_start(home, on_progress)
        holder_lock_path(home).unlink(missing_ok=True)
        formation = replicas.formation_of(home, options)
        options = keys.with_holders(home, options, replicas.with_nodes(home, options, formation))
        keys.before_ray(home, may_restore=options.restore or options.restore_if_lost)
        if options.address:
            on_progress("joining Ray")
            starting = external_ray.attach(home, options.address, limits)
        else:
            starting = _prepare(home, limits, options)
        try:
            running = starting if options.address else _bring_up(home, starting, options, on_progress)
            replicas.form(home, running, formation, on_progress)
            if formation.mode:
                refuse_later_home(home)
            keys.after_ray(home, running, on_progress)
            if formation.mode:  # Apply aip.yaml again, since a restore may have replaced it.
                keys.seal(home)
                write_record(home, running := replace(running, limits=_limits(home)))
            return running
        except BaseException:  # This includes Ctrl-C: an interrupted start must leave nothing behind.
            end(home, read_record(home) or starting, grace_s=1.0)
            _forget_processes(home)
            _forget_key(home)
            raise


def stop(
    home: Home, grace_s: float = 10.0, on_progress: Progress = silent, drain_s: float | None = 0.0
) -> Stopped:
    """Stop the data directory's platform and sign its audit log. Idempotent.

    Work in progress gets `drain_s` to finish, and agents run their `on_stop`. Then Ray is told to terminate, then each process,
    and any survivors are killed. If `drain_s` is None the drain is skipped, which suits a platform that does not answer.
    """
    if not home.platform.is_dir():
        return Stopped(None)
    with locked(home):
        record = read_record(home)
        _refuse_held(home)
        running = find(home)
        if record is None:
            _forget_key(home)
            return Stopped(None)
        _make_room(home)
        if drain_s is None:
            mark_as_asked(running or record)  # Pretend that a drain has begun, or SIGTERM would start one.
        elif running is not None:
            drain(running, drain_s, on_progress)
        if drain_s is not None and home.is_replicated and find(home) is not None:
            from ..clients.replicas import send_rest

            send_rest(running or record, on_progress)
        if record.is_guest:
            on_progress("ending the actors")
            stopped = external_ray.leave(home, record, grace_s)
        else:
            on_progress("stopping Ray")
            stopped = end(home, record, grace_s)
            head_log_path(home).unlink(missing_ok=True)  # A failed start keeps this log for diagnosis.
        return replace(stopped, unsigned=clear_after_end(home))


def refuse_cache(home: Home, *, is_attached: bool) -> None:
    """Raise `UsageError` for a platform that would run on the cache of a database, without that database."""
    if home.has_database and not is_attached:
        raise UsageError(
            f"{home.root} is only the cache of a database, and a platform that ran on it alone would do work twice",
            hint=f"set {DATABASE_URL}, or move the state to a folder with `aip database export`; "
            "repeat an import or export that was interrupted",
        )


def clear_for_start(home: Home, on_progress: Progress) -> dict[str, float]:
    """Check a data directory before a start, and clean up after its previous platform. Return the `limits` of aip.yaml."""
    from aip.runtime.guard.restore_record import refuse_unsettled  # Every command imports this module.

    _refuse_held(home)
    admit_to(home, runs=True)
    refuse_half_restored(home)
    refuse_unsettled(home)
    _require_extras(home)
    _make_room(home)
    _refuse_shared_nodes(home)
    stale = read_record(home)
    if stale is not None:
        _refuse_moved(home, stale)
        on_progress("cleaning up after a platform that did not end well")
        end(home, stale, grace_s=1.0)
    _forget_processes(home)  # A copy of a running data directory still lists the original's processes.
    _forget_key(home)
    return _limits(home)


def clear_after_end(home: Home) -> str:
    """Clear a stopped platform's runtime state and sign its audit log. Return the reason if signing fails."""
    from aip.base.system.forwarding import directly  # Imported late: every command imports this module.

    _forget_processes(home)
    with directly():  # A database's holder commits the signature as it closes.
        unsigned = _sign_audit_log(home)
    _forget_key(home)
    return unsigned


def refuse_embedded(record: PlatformRecord | None) -> None:
    """Raise `Unavailable` if the platform runs inside an application."""
    if record is not None and record.is_embedded:
        where = "" if record.address.endswith(f":{birth_of(record.pid)}") else " of another container"
        raise Unavailable(
            f"the platform of {record.home.root} runs inside an application, process {record.pid}{where}",
            hint="stop the application first; `aip kill --all` stops only its agents",
        )


def _refuse_held(home: Home) -> None:
    """Raise an error if an application holds the data directory. The caller has the launch lock, so none can begin to."""
    if is_held(home):
        refuse_embedded(record := read_record(home))
        raise out_of_reach(home, record)


def _require_extras(home: Home) -> None:
    """Raise `ExtraMissing` if the data directory has data or settings that a slim installation would have to ignore."""
    # Imported late: every command imports this module.
    from aip.base.system.extras import lacks, require
    from aip.governance.policy.opa_client import load_settings

    for extra, path in (
        ("memory", stores.MEMORY.at(home)),
        ("memory", stores.OUTSIDE.at(home)),
        ("mcp", stores.LOGINS.at(home)),
        ("keys", home.root / RECOVERY_RECORD),
    ):
        if path.exists():
            require(extra, f"the data in {path}")
    if lacks("opa") and load_settings(home).url:
        require("opa", "`opa` in aip.yaml")


def _make_room(home: Home) -> None:
    """If the disk is full, delete part of the files that reserve disk space.

    A start needs room for its files, and a stop needs room for the audit log's last entries.
    """
    from aip.runtime.journal.disk_space import Reserve  # Imported late: every command imports this module.

    Reserve(home).make_room()


def _refuse_shared_nodes(home: Home) -> None:
    """Raise `PlatformUnavailable` if this data directory is a copy whose nodes would overwrite the original's data.

    That data is the replicas and the key shares.
    """
    if (original := original_of(home)) is None:
        return
    from aip.consensus.settings import folder_of  # Imported late: every command imports this module.

    if (folder := folder_of(home)) and folder == folder_of(original):
        raise PlatformUnavailable(
            f"this data directory is a copy of {original.root}, whose nodes keep their files in {folder} too",
            hint="set another `consensus.folder` in the copy's aip.yaml",
        )


def _refuse_moved(home: Home, record: PlatformRecord) -> None:
    """Raise `PlatformUnavailable` if the data directory was moved while in use by a platform that is still running."""
    # On an external Ray, `head_is_alive` stays true after the platform has stopped. So also check the platform's temporary
    # folder, which a stop removes.
    if not record.is_of(home) and head_is_alive(record) and os.path.isdir(record.temp_dir):
        raise PlatformUnavailable(
            f"this data directory was moved from {record.home.root} while its platform was running",
            hint="end that platform with `aip down`, then start it here; or move the folder back",
        )


def _limits(home: Home) -> dict[str, float]:
    """Return the limits set in aip.yaml. Raises `SettingsInvalid`, so that a platform never starts with an invalid file."""
    # Imported late: every command imports this module.
    from aip.storage.settings.file import check

    return check(home)["limits"].model_dump(exclude_defaults=True)


def _sign_audit_log(home: Home) -> str:
    """Sign the audit entries that the audit process left unsigned. Return the error text, or "" on success."""
    # Imported late: every command imports this module.
    from aip.governance.audit.log_writer import sign_rest
    from aip.governance.audit.segments import is_log, log_path
    from aip.governance.audit.signed_note import signer_of

    key = stores.KEYS.at(home) / "audit.key"
    if not is_log(log_path(home.audit)) or not key.exists():
        return ""
    try:
        sign_rest(home.audit, signer_of(key, "aip/audit", os.urandom))
    except (AIPError, OSError) as error:
        return str(error)
    return ""


def _forget_key(home: Home) -> None:
    """Erase the in-memory copy of the key that was fetched from the nodes, and delete unused decrypted working copies."""
    from aip.compute.working_copy import remove_unused_copies
    from aip.storage.at_rest import memory  # Imported late: every command imports this module.

    memory.forget(home)
    remove_unused_copies()


def _forget_processes(home: Home) -> None:
    """Delete a stopped platform's node and process records, which `aip kill` would otherwise report as unreachable."""
    NodeReports(stores.KILL.at(home)).clear()
    shutil.rmtree(home.platform / "health", ignore_errors=True)
    processes_lock_path(home).unlink(missing_ok=True)


def _prepare(home: Home, limits: dict[str, float], options: LaunchOptions) -> PlatformRecord:
    """Create the temporary folder, the token and a record without a pid, so that a later crash can be cleaned up."""
    temp_dir = tempfile.mkdtemp(prefix="aip-", dir=temp_root())
    token_path = home.platform / "token"
    starting = PlatformRecord(
        uuid.uuid4().hex,
        "",
        str(token_path),
        0,
        time.time(),
        temp_dir,
        options.node_ip,
        versions=versions_here(),
        limits=limits,
    )
    write_record(home, starting)
    write_private(token_path, options.token or secrets.token_hex(32), replace=True, sync=False)
    return starting


def _bring_up(
    home: Home, starting: PlatformRecord, options: LaunchOptions, on_progress: Progress
) -> PlatformRecord:
    on_progress("starting Ray")
    if options.dashboard:
        port = options.dashboard_port or free_port()
        starting = replace(starting, dashboard_url=f"http://{LOOPBACK}:{port}")
    environment = head_environment(home, starting, options, os.environ)
    if options.nodes_max:
        local_nodes.write_autoscaler_config(starting, options)
        environment |= local_nodes.autoscaled_head_settings()
    log_path = head_log_path(home)
    write_private(log_path, b"", replace=True, sync=False)
    with log_path.open("ab") as log:
        head = subprocess.Popen(  # noqa: S603  # our own interpreter and arguments
            head_command(starting, options),
            env=environment,
            cwd=starting.temp_dir,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    # A daemon thread reaps the head when it ends, so that a long-lived caller keeps no zombie.
    threading.Thread(target=head.wait, name="aip-head-reaper", daemon=True).start()
    starting = replace(starting, pid=head.pid)
    write_record(home, starting)
    running = wait_until_ready(head, starting, log_path, options.start_timeout_s, on_progress)
    if not options.nodes_max:
        local_nodes.start(running, options, options.nodes, on_progress)
    write_record(home, running)
    return running


def add_nodes(home: Home, count: int = 1, options: LaunchOptions | None = None) -> list[LocalNode]:
    """Start further Ray nodes for the running platform, as processes of this machine."""
    with locked(home):
        running = find(home)
        if running is None or running.is_guest or running.is_embedded:
            raise PlatformUnavailable(
                f"cannot add nodes: no platform with a Ray of its own runs in {home.root}"
            )
        return local_nodes.start(running, options or LaunchOptions(), count)


def main() -> int:
    """Stop a platform for `stop_from_inside`. Run as `python -m aip.actors.launch.launcher --stop HOME`."""
    parser = argparse.ArgumentParser(prog="python -m aip.actors.launch.launcher")
    parser.add_argument("--stop", metavar="HOME", required=True, type=Path)
    parser.add_argument("--grace", metavar="SECONDS", type=float, default=10.0)
    options = parser.parse_args()
    if os.fork():
        return 0
    os.setsid()
    try:
        stopped = stop(Home(options.stop), options.grace, drain_s=DRAIN_S)
    except AIPError as error:
        print(f"{error.code}: {error.message}", file=sys.stderr)
        return 1
    return 1 if stopped.left else 0


if __name__ == "__main__":
    sys.exit(main())
