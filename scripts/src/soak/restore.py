"""Takes a backup under the soak's load, goes on, loses the data directory, and restores it (semantics H3, H7).

Encryption at rest is on. A seed chooses the moments of the backup and of the loss. Only a copy of the audit log survives.

    without the log   a new invoice is paid, and nothing else, although the person approves all that is asked
    with it           all work of the backup ends, each of its effects is in its ledger once, and no other effect is there twice

The person decides on the work that stays held by a look at the ledgers. Work that was accepted after the backup is not in it,
and its senders do not repeat it. So its invoices are lost unless the original has paid them; they are counted.
"""

from __future__ import annotations

import json
import os
import random
import re
import secrets
import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import psutil
from acceptance.user import Failed, User

import aip
from aip.actors.launch.ray_head import free_port
from aip.actors.records.processes import process_costs, signal_all
from aip.cli.framework.exit_code import ExitCode
from aip.client import connect
from aip.client.local import Platform
from aip.client.restored import work_of
from aip.operations.backup.create import back_up
from aip.operations.backup.restore import restore
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.results.approvals import ApprovalRow
from aip.runtime.guard.restore_record import last_restore
from aip.storage.settings import Home

from .load import DONE_WITHIN_S, Load, expect_none, ledger_faults
from .manager import Manager
from .payables import PAYER, Payables, wrong_payments
from .project import PARTS, clients, deploy, project
from .vendor import order

BACKUP_WITHIN_S = 2.0  # After work of each kind has ended.
LOSS_WITHIN_S = (
    5.0  # After the backup is written. Most of its work ends in that time, so a later loss is an easier one.
)
NEW_INVOICE = "after-the-restore"
_LEDGER_KEY = re.compile(r"\b(?:invoice|message|run)-\d+")


@dataclass(slots=True)
class Outcome:
    """The counts of one seed."""

    gap_s: float = 0.0  # From the backup's instant to the loss.
    payments: int = 0
    held: int = 0
    settled: Counter[str] = field(default_factory=Counter)  # By action.
    reasons: Counter[str] = field(default_factory=Counter)  # Of the work that needs a person.
    doubts: set[str] = field(default_factory=set)  # The effects in doubt after the settlement.
    lost: int = 0  # The unpaid invoices that were accepted after the backup.

    def __str__(self) -> str:
        return (
            f"lost {self.gap_s:.1f} s after the backup; {self.payments} payments, {self.held} held, "
            f"{self.settled.total()} settled, {self.reasons.total()} for a person, {len(self.doubts)} in doubt"
        ) + "".join(f"; {count} {reason}" for reason, count in self.reasons.items())


def summary(outcomes: Sequence[Outcome]) -> Iterator[str]:
    settled = sum((outcome.settled for outcome in outcomes), Counter[str]())
    reasons = sum((outcome.reasons for outcome in outcomes), Counter[str]())
    yield f"payments: {sum(outcome.payments for outcome in outcomes)}"
    yield f"held: {sum(outcome.held for outcome in outcomes)}"
    yield f"settled by the log: {settled.total()} {dict(settled)}"
    yield f"left to a person: {reasons.total()}"
    yield from (f"  {count} {reason}" for reason, count in reasons.most_common())
    yield f"effects in doubt: {sum(len(outcome.doubts) for outcome in outcomes)}"
    yield f"unpaid invoices from after the backup, which are lost: {sum(outcome.lost for outcome in outcomes)}"


def lose_and_restore(user: User, seed: int, rate: float, is_embedded: bool) -> Outcome:
    """Raises `Failed`."""
    rng, home, backup = random.Random(seed), Home(user.home), user.folder / "backup.tar.gz"
    # This process needs the key too, since it submits the runs.
    os.environ["HOME_KEY"] = user.environment["HOME_KEY"] = secrets.token_hex(32)
    with project(user, at_rest={"key": "secret:HOME_KEY"}):
        with Manager(user, free_port(), is_embedded) as manager:
            deploy(user, manager)
            with clients(user, manager, rate) as (load, payables):
                load.start()
                payables.start()
                payables.wait_for_each()
                load.wait_for_each()
                time.sleep(rng.uniform(0, BACKUP_WITHIN_S))
                owed = {invoice.name for invoice in payables.invoices if invoice.acknowledged_s}
                owed |= load.effects().keys()
                back_up(home, backup, plain=True)
                time.sleep(rng.uniform(0, LOSS_WITHIN_S))
                wrong, lost_at_s = [*load.wrong, *payables.wrong], _kill(home, manager)
                payables.abandon()
                load.abandon()
                expect_none(wrong)
        shutil.copytree(home.audit, user.folder / "audit")
        if not is_embedded:
            user.stop_platform()  # It removes Ray's session.
        shutil.rmtree(home.root)
        restore(home, backup, "user:ada")
        # The hold alone must protect the time until the log turns up.
        user.aip("restored", "settle", "--without-log", code=(0, 4))
        outcome, paid = Outcome(gap_s=lost_at_s - last_restore(home).taken_at_s), _lines(load, payables)
        with _restored(user, is_embedded) as platform:
            _Recovery(user, platform, load, payables, outcome, paid).check(owed)
    return outcome


@contextmanager
def _restored(user: User, is_embedded: bool) -> Iterator[Platform]:
    """Start the restored platform. An embedded one runs in this process, which saves its imports for each seed."""
    if is_embedded:
        sys.path.insert(0, str(PARTS / "plans"))  # The OpenAI Agents SDK is named `agents` too.
        with aip.embed(user.folder / "plans/service.yaml", home=user.home) as platform:
            yield platform
    else:
        with Manager(user, free_port()) as manager:
            manager.await_start(DONE_WITHIN_S)
            with connect(user.home) as platform:
                yield platform


def _kill(home: Home, manager: Manager) -> float:
    """End all processes of the platform as a loss of power does, and return the time."""
    manager.stop_restarting()
    processes = [manager.process(), *(psutil.Process(cost.pid) for cost in process_costs(home))]
    signal_all(processes, "suspend")  # So that none sees the end of another.
    lost_at_s = time.time()
    signal_all(processes, "kill")
    return lost_at_s


@dataclass(slots=True)
class _Recovery:
    """The person at the restored platform, and the checks of the ledgers."""

    user: User
    platform: Platform
    load: Load
    payables: Payables
    outcome: Outcome
    paid_before: list[str]

    def check(self, owed: set[str]) -> None:
        """`owed` has the ledger keys of the work that had been acknowledged before the backup."""
        self._pay_a_new_invoice()
        held = {work_of(row): _key_of(row) for row in self.platform.approvals(kinds=["restored"])}
        self.user.expect(bool(held), "the backup has no unfinished work")
        self.outcome.held = len(held)
        for work, reason in self._settle().items():
            self.outcome.reasons[re.sub(r"\b[mr]-\w+", "ID", reason)] += 1
            self.platform.decide_restored("resolve" if held[work] in self._ledgers() else "release", [work])
        self.user.until(self._has_all_ended, "restored work has not ended", DONE_WITHIN_S)
        doubted = {key for work, key in held.items() if self._answer(work, key) == "in doubt"}
        self._check_ledgers((owed | set(filter(None, held.values()))) - doubted)

    def _answer(self, work: str, key: str) -> object:
        """Return what the clerk has answered. It goes on after an effect in doubt, which may then be missing from the ledger."""
        if key.startswith("run-"):
            return (self.platform.run(work).get("outputs") or {}).get("write")
        return self.platform.message(work).get("answer") if key.startswith("message-") else None

    def _ledgers(self) -> list[str]:
        return _lines(self.load, self.payables)

    def _pay_a_new_invoice(self) -> None:
        turn = self.platform.chat.send(order(NEW_INVOICE, 1), agent=PAYER)["turn"]

        def has_ended() -> bool:
            for row in self.platform.approvals(kinds=["approval"]):
                self.payables.decide(row, self.platform)
            return self.platform.message(turn)["ended_at"] is not None

        self.user.until(has_ended, "a new invoice is open", DONE_WITHIN_S)
        if (paid := Counter(self._ledgers()) - Counter(self.paid_before)) != {NEW_INVOICE: 1}:
            raise Failed(f"without the log, the restored platform has paid {dict(paid)}")

    def _settle(self) -> dict[str, str]:
        """Return the reason for each piece of work that stays held."""
        command = ("restored", "settle", "audit", "--complete", "-o", "json")
        settlement = json.loads(self.user.aip(*command, code=(0, ExitCode.DENIED_OR_HELD)).stdout)
        self.outcome.settled.update({act: len(settlement[act]) for act in ("resolve", "release", "cancel")})
        return dict(settlement["held"])

    def _has_all_ended(self) -> bool:
        is_open = any(message["ended_at"] is None for message in self.platform.messages())
        is_open |= any(run["tasks"] and run["state"] not in ENDED for run in self.platform.runs())
        for row in self.platform.approvals(kinds=["approval", "doubt"]):
            self.payables.decide(row, self.platform)
            if row["kind"] == "doubt":
                self.outcome.doubts.add(row["id"].rpartition("/")[2])
        return not is_open

    def _check_ledgers(self, owed: set[str]) -> None:
        invoices, payments = self.payables.invoices, self.payables.payments()
        del payments[NEW_INVOICE]
        expect_none(wrong_payments(invoices, payments))
        lines, denied = self._ledgers(), {invoice.name for invoice in invoices if invoice.is_denied}
        expect_none(ledger_faults(lines, dict.fromkeys({*lines, *(owed - denied)}, "written")))
        acknowledged = {invoice.name for invoice in invoices if invoice.acknowledged_s}
        self.outcome.payments, self.outcome.lost = len(payments), len(acknowledged - denied - payments.keys())


def _lines(load: Load, payables: Payables) -> list[str]:
    """Return the key of each line in both ledgers."""
    return [*load.written(), *(name for name, times in payables.payments().items() for _ in times)]


def _key_of(row: ApprovalRow) -> str:
    """Return the key under which the work of a row writes into a ledger; "" for work without an effect."""
    found = _LEDGER_KEY.search(json.dumps(row["arguments"]))
    return found[0] if found else ""
