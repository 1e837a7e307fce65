"""Reports a run's spending to the kill switch once a second, if its spend-rate trigger is on.

Spending that could not be reported is part of the next report. Only runs with a budget count their spending, and only the units
that the trigger watches are reported.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from aip.errors import AIPError
from aip.governance.kill import settings as kill_settings
from aip.governance.kill.settings import KillSettings
from aip.runtime.ports import CellLost, NotSent
from aip.storage.settings import Home
from aip.storage.settings.current import last_good, stamp
from aip.storage.settings.file import FILE, SettingsInvalid

from ..clients.kill import KillClient

TELL_EVERY_S = 1.0
TELL_TIMEOUT_S = 1.0


class WatchedUnits:
    """Returns the budget units that the spend-rate trigger watches according to aip.yaml, or none if it is off."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._seen: object = self  # This sentinel differs from every file stamp.
        self._units: frozenset[str] = frozenset()

    def __call__(self) -> frozenset[str]:
        seen = stamp(self._home.root / FILE)
        if seen != self._seen:
            self._seen = seen
            settings = self._read().triggers.spend_rate
            self._units = frozenset(settings.per_minute) if settings.enabled else frozenset()
        return self._units

    def _read(self) -> KillSettings:
        """Return the active kill settings, or the last valid ones. The kill switch itself reports an invalid file."""
        try:
            return kill_settings.load(self._home)
        except SettingsInvalid:
            return last_good(self._home, kill_settings.NAME, KillSettings) or KillSettings()


class SpendReporter:
    """Reports a run's spending to the kill switch. `units` returns the units to report, and `spent` the totals by unit."""

    def __init__(
        self,
        run: str,
        units: Callable[[], frozenset[str]],
        spent: Callable[[], Mapping[str, int]],
        kill: KillClient,
    ) -> None:
        self._run = run
        self._units = units
        self._spent = spent
        self._kill = kill
        self._reported: dict[str, int] = {}

    async def keep(self) -> None:
        while True:
            await asyncio.sleep(TELL_EVERY_S)
            await self.report()

    async def report(self) -> None:
        units = self._units()
        for unit, total in self._spent().items():
            if unit not in units:
                # Mark an unmonitored unit's spending as reported, or it would appear as a jump once monitoring begins.
                self._reported[unit] = total
                continue
            amount = total - self._reported.get(unit, 0)
            if amount <= 0:
                continue
            try:
                async with asyncio.timeout(TELL_TIMEOUT_S):
                    await self._kill.observe.once("spent", run=self._run, unit=unit, amount=amount)
            except TimeoutError, AIPError, NotSent, CellLost:
                return  # The kill switch is unreachable, and gets the amount with a later report.
            self._reported[unit] = total
