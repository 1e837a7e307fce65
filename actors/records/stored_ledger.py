"""Opens the journal of the platform's budget ledger, and imports the spending totals from three legacy journals.

The legacy journals are read only until the ledger's first snapshot is written, which contains the totals. So a migration can
safely be killed at any step.
"""

from __future__ import annotations

import shutil
import time
from contextlib import closing, suppress

import msgspec

from aip.base.ids import project_account
from aip.errors import Corrupt
from aip.orchestration.platform_ledger import (
    CHANGE,
    FORM,
    USD,
    Account,
    Forget,
    Hold,
    PlatformLedger,
    Settle,
    encode,
    pseudonym,
)
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import open_copy
from aip.runtime.journal.state_journal import StateJournal, replay
from aip.runtime.spending import DAY_S
from aip.storage import stores
from aip.storage.settings import Home

FORMER = stores.FORMER_PROXY, stores.FORMER_CALLS


def stored_ledger(home: Home) -> PlatformLedger:
    """Return a read-only copy of the ledger, whether or not the platform is running."""
    ledger = PlatformLedger()
    if not replay(open_copy(stores.LEDGER.at(home), FORM), ledger)[0]:
        _take_former(home, ledger)
    return ledger


def open_ledger(home: Home, holder: str) -> tuple[PlatformLedger, StateJournal]:
    ledger, storage = PlatformLedger(), DiskStorage(stores.LEDGER.at(home), holder=holder)
    try:
        journal = StateJournal(storage, ledger, form=FORM)
        if not journal.journal.snapshot_index:
            _take_former(home, ledger)
            journal.journal.append(
                CHANGE, encode((time.time(), Forget("")))
            )  # This record changes nothing, but the snapshot below needs at least one record.
            journal.journal.compact(ledger.snapshot())
        # An earlier start has already imported the legacy journals, so delete them. That start kept them, since readers might
        # still use them, and replicas might lack the new snapshot.
        else:
            for store in FORMER:
                shutil.rmtree(store.at(home), ignore_errors=True)
    except BaseException:
        storage.close()
        raise
    return ledger, journal


def erase_spender(home: Home, person: str) -> None:
    """Erase `person` from the spending report, and from the stored history for policy rules. The platform must be stopped."""
    ledger, opened = open_ledger(home, "an erasure")
    with closing(opened.journal) as journal:
        ledger.spending.erase(person, None)
        journal.compact(ledger.snapshot())
    if (folder := stores.RULE_MEMORY.at(home)).exists():
        from aip.governance.policy import rule_memory

        memory, storage = rule_memory.RuleMemory(), DiskStorage(folder, holder="an erasure")
        with closing(StateJournal(storage, memory, form=rule_memory.FORM).journal) as journal:
            if memory.erase(pseudonym(person), None):
                journal.compact(memory.snapshot())


def _take_former(home: Home, ledger: PlatformLedger) -> None:
    from aip.runtime.transcripts import step_log

    decode, now = msgspec.msgpack.decode, time.time()
    proxy, called = (open_copy(store.at(home)) for store in FORMER)
    changes = decode(snapshot.state) if (snapshot := proxy.newest_snapshot()) else []
    changes += [decode(record.payload) for record in proxy.replay()]
    for change in msgspec.convert(changes, list[Hold | Settle | Forget]):
        if isinstance(change, Hold):  # Charge no project: its total, imported below, includes this amount.
            msgspec.structs.force_setattr(change.account, "payer", "")
        ledger.change(change, now)
    days = decode(snapshot.state) if (snapshot := called.newest_snapshot()) else {}
    days |= {project: rest for project, *rest in (decode(record.payload) for record in called.replay())}
    for project, (day, spent) in days.items():
        ledger.change(Hold("", Account("", payer=project_account(project)), {}), day * DAY_S)
        ledger.change(Settle("", {USD: spent}), now)
    with suppress(Corrupt):  # The shard reports the damage, and budgets do not depend on the spending report.
        replay(open_copy(stores.STEPS.at(home), step_log.FORM), steps := step_log.StepTable())
        ledger.spending = steps.spending
