"""One admission joins the rules' verdict to their running totals, for every kind of call."""

from __future__ import annotations

from typing import Any

import pytest

from aip.errors import BulkheadFull
from aip.runtime.guard.checks import JUDGEMENTS_MAX, admit_and_count


class Contended:
    """A call whose totals other calls change `changes` times."""

    def __init__(self, changes: int) -> None:
        self.changes, self.checks = changes, 0

    async def check(self) -> Any:
        self.checks += 1
        return self

    async def reserve(self) -> bool:
        return self.checks > self.changes


@pytest.mark.parametrize("changes", [0, 1, JUDGEMENTS_MAX - 1])
async def test_a_call_is_judged_again_after_each_change_of_its_totals(changes: int) -> None:
    call = Contended(changes)
    assert await admit_and_count(call.check, "pay") is call
    assert call.checks == changes + 1


async def test_a_call_whose_totals_keep_changing_is_refused() -> None:
    with pytest.raises(BulkheadFull, match="running totals that the rules check for pay"):
        await admit_and_count(Contended(JUDGEMENTS_MAX).check, "pay")
