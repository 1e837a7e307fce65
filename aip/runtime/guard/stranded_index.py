"""Says who sees and decides stranded work (`aip/runtime/stranded.py`), and indexes it for pages of the inbox."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...base.principals import application_of, folded, is_of_other_application, is_same
from ..stranded import Stranded
from .conversations import owner_name
from .row_index import SOMEBODY, Filing, Found, RowIndex, stand_in

if TYPE_CHECKING:
    from .waiting import Place, Reader, WaitQuery

RANK = 2  # Stranded work comes last in the inbox (`waiting.place_of`).


def sees(reader: Reader, work: Stranded) -> bool:
    is_staff = reader.role == "approver" and application_of(reader.person)
    if (
        reader.project not in (None, work.project)
        or ("runs" if work.kind in ("failed_run", "failing_update") else "agents") not in reader.scopes
        or (reader.sees != "all" and any(owner != owner_name(reader.person) for owner in work.owners))
    ):
        return False
    if is_staff:
        return not is_of_other_application(reader.person, work.person) and work.kind != "failing_update"
    return reader.sees in ("all", "shared") and (
        reader.role in ("", "admin") or work.kind == "failed_run" or work.person in ("", reader.person)
    )


def may_decide(reader: Reader, work: Stranded) -> bool:
    return reader.may_decide and not (reader.role == "approver" and is_same(reader.person, work.person))


class StrandedIndex(RowIndex[Stranded]):
    def __init__(self, listed: Iterable[Stranded] = ()) -> None:
        super().__init__(_filing_of)
        for work in listed:
            self.put(work.id, work)

    def page(
        self, reader: Reader, query: WaitQuery, start: Place, limit: int, without: Collection[str] = ()
    ) -> Found[Stranded]:
        """Return the work that matches the `kinds`, `all` and `id` of `query`."""

        def rank_of(work: Stranded) -> int | None:
            is_wanted = work.kind in query.kinds and (query.all or may_decide(reader, work))
            return RANK if is_wanted and sees(reader, work) else None

        names = (folded(reader.person), owner_name(reader.person)) if reader.person else ()
        return self.find(rank_of, names, start, limit, query.id, without)


def _filing_of(work: Stranded) -> Filing[Stranded]:
    personal = Stranded("", work.kind, work.project, "", "", 0.0, work.person, owners=work.owners)
    common = replace(personal, person=stand_in(work.person), owners=(SOMEBODY,) if work.owners else ())
    names = filter(None, (folded(work.person), *work.owners))
    return Filing(work.since_s, common, dict.fromkeys(names, personal))
