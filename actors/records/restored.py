"""Records a restore of a data directory, from a backup, from replicas or in its database."""

from __future__ import annotations

import os
import time
from contextlib import suppress

import msgspec

from aip.base.system.private_file import append_private, write_private
from aip.errors import Corrupt, UsageError
from aip.governance.audit.segments import entries, is_log, last_index, log_path, verifier_path
from aip.governance.audit.signed_log import verifiers
from aip.governance.audit.signed_note import KEY_BYTES, Signer, signer_of
from aip.governance.policy.rollout import load_versions
from aip.runtime.guard.restore_record import Restore, last_restore, record_path
from aip.storage import stores
from aip.storage.at_rest import write_file
from aip.storage.settings import Home

AUDIT_KEY = "keys/audit.key"
SET_ASIDE = "set-aside"  # This folder of the data directory keeps files that a restore has replaced.


def write_restore(
    home: Home,
    taken_at_s: float,
    *,
    is_held: bool,
    is_intact: bool = True,
    is_traced: bool = True,
    is_drill: bool = False,
    is_unsettled: bool = False,
    resumes: bool = False,
    after_s: float = 0.0,
) -> None:
    """Write the `Restore` record, dated `after_s` or later. With `is_held`, all restored messages and runs wait for an operator.

    Messages and runs that an earlier restore put on hold keep waiting in any case.
    """
    restored_at_s, log = max(taken_at_s, after_s, time.time()), log_path(home.audit)
    index = last_index(log) if is_intact and is_log(log) else None
    last = None if index is None else next(entries(home.audit, index), None)
    record = Restore(
        taken_at_s,
        restored_at_s,
        restored_at_s if is_held else last_restore(home).held_before_s,
        last["index"] + 1 if last else 0,
        last["hash"] if last else "",
        is_traced,
        is_drill,
        erasures=None if is_drill else last_restore(home).erasures,
        is_unsettled=is_unsettled,
        resumes=resumes,
        spent=last_restore(home).spent,
        ended_services=last_restore(home).ended_services,
    )
    with suppress(Corrupt):  # The platform reports that when it starts.
        record = msgspec.structs.replace(record, policy_number=load_versions(stores.POLICY.at(home)).number)
    home.state.mkdir(mode=0o700, exist_ok=True)
    write_private(record_path(home), msgspec.json.encode(record), replace=True)


def rewrite_restore(home: Home, **changes: object) -> None:
    record = msgspec.structs.replace(last_restore(home), **changes)
    write_private(record_path(home), msgspec.json.encode(record), replace=True)


def audit_signer(home: Home) -> Signer:
    """Return the audit log's signer.

    If the signing key was lost, create a new key under the same log name. Add its public key to the log's list of verification
    keys.
    """
    path, log = home.root / AUDIT_KEY, log_path(home.audit)
    existing = verifiers(log)
    if existing and not path.exists():
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(path, f"{Signer(existing[0].name, os.urandom(KEY_BYTES)).private_text}\n".encode())
    signer = signer_of(path, "aip/audit", os.urandom)
    if existing and signer.name != existing[0].name:
        raise UsageError(
            f"{path} is the key of another audit log",
            hint="put the key of the lost data directory there, or move it away; then repeat `aip up --restore`",
        )
    if existing and signer.verifier not in existing:
        append_private(verifier_path(log), f"{signer.verifier}\n".encode())
    return signer
