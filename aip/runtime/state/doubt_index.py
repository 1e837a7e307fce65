"""Says who may resolve an effect in doubt, and indexes the doubts for pages of the inbox and for the warnings on approvals.

The pages use a `RowIndex`. For the warnings (`open_doubts.py`), each open or closed doubt is in these lanes, under its project
and under the names of its effect and its capability:

    key    arguments    the lane has the doubts
    -      -            of that name
    KEY    -            with this idempotency key
    -      DIGEST       with these arguments; the digest is "" if they cannot be compared
    KEY    DIGEST       with both, which must not be counted twice

An open doubt is also in the lane of its work.

A lane of closed doubts is sorted by the time of the resolution, so those that still warn are at its end. A warning reads the
first few of each lane, and counts the rest by their positions. An end user's warning reads all doubts of that user and name.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Hashable, Iterator, Sequence
from itertools import product

from msgspec.structs import replace

from ...base.ids import name_in_plan, plain_type
from ...base.principals import folded, is_of_other_application, is_same
from ..guard.approvers import approving_role, is_owner
from ..guard.credential import owner_digest
from ..guard.row_index import SOMEBODY, Entry, Filing, Found, Lanes, RowIndex, stand_in
from ..guard.waiting import IsApprover, Place, Reader, WaitQuery
from .doubt import Doubt, person_digest
from .effect_table import new_doubt
from .open_doubts import (
    MENTIONED_MAX,
    SAME_LATER_S_MAX,
    UNCOMPARED_LATER_S_MAX,
    Call,
    Caution,
    digest_under,
    first_key,
    warning,
)

Roles = tuple[str, tuple[str, ...]]  # A project, and the roles among some approvers.


def is_own(owner: str, by: str, role: str, doubt: Doubt) -> bool:
    """Return whether `by` has requested the effect, and is not the platform's `owner`."""
    if is_owner(owner, by, role):
        return False
    # An effect that a crash has kept out of the audit log names its person only by a digest, until its work is retried.
    if not doubt.person and doubt.asked and doubt.asked.owner:
        return doubt.asked.owner == owner_digest(by) or is_same(by, owner)
    return is_same(by, doubt.person or owner)


def may_resolve(owner: str, by: str, role: str, is_approver: IsApprover, doubt: Doubt) -> bool:
    """Return whether the person `by` with `role` may record the outcome of `doubt`, an effect with an unknown outcome.

    The platform's owner always may, and nobody else for their own effect. Admins may. Operators may too, but if the effect
    has approvers, the operator must be one of them. The reason is that recording "it did not happen" runs the effect again.

    The role `approver` may resolve only an effect that has this person among its approvers. The effect must not be that of
    another application's user.
    """
    if is_own(owner, by, role, doubt):
        return False
    if role == "approver":
        approvers = doubt.resolvers or doubt.approvers
        return (
            bool(approvers)
            and is_approver(doubt.project, approvers, True)
            and not is_of_other_application(by, doubt.person)
        )
    return role in ("", "admin") or (role == "operator" and is_approver(doubt.project, doubt.approvers, True))


def agent_name(doubt: Doubt) -> str:
    """Return the name of the effect's agent without its key, which may hold personal data."""
    return (name_in_plan(doubt.agent) or plain_type(doubt.agent)).partition("/")[0]


class DoubtIndex:
    def __init__(self) -> None:
        self._rows = RowIndex(_filing_of)
        self._warning: dict[str, Doubt] = {}
        self._lanes = Lanes[Hashable]()

    def put(self, id: str, doubt: Doubt | None) -> None:
        """Add or replace an open or closed doubt, or remove it if `doubt` is None."""
        self._rows.put(id, None if doubt is None or doubt.is_closed or doubt.is_retried else doubt)
        if before := self._warning.pop(id, None):
            for lane in _lanes_of(before):
                self._lanes.remove(lane, _entry(before))
        if doubt:
            self._warning[id] = doubt
            for lane in _lanes_of(doubt):
                self._lanes.add(lane, _entry(doubt))

    def roles(self, project: str | None) -> list[Roles]:
        """Return the sets of roles that may resolve the open doubts."""
        doubts = (doubt for doubt in self._rows.specimens() if project in (None, doubt.project))
        named = {
            (doubt.project, _roles_in(of)) for doubt in doubts for of in (doubt.approvers, doubt.resolvers)
        }
        return [(of, roles) for of, roles in named if roles]

    def of_work(self, work: str) -> list[str]:
        return [id for _, id in self._lanes.get(work, ())]

    def page(
        self, reader: Reader, query: WaitQuery, owner: str, held: Collection[Roles], start: Place, limit: int
    ) -> Found[Doubt]:
        """Return the doubts that match `query`. `held` has those results of `roles` of which the reader has a role.

        The doubts that the reader may resolve have the rank 0. Members of the project see the others too, with the rank 1.
        """

        def is_approver(project: str, approvers: Sequence[str], is_of_call: bool) -> bool:
            is_named = approving_role(approvers, reader.person, ()) is not None
            return is_named or (project, _roles_in(approvers)) in held

        def rank_of(doubt: Doubt) -> int | None:
            if reader.project not in (None, doubt.project) or not query.takes("doubt", agent_name(doubt)):
                return None
            if may_resolve(owner, reader.person, reader.role, is_approver, doubt):
                return 0
            return 1 if query.all and reader.sees in ("all", "shared") else None

        return self._rows.find(rank_of, [folded(reader.person)], start, limit, query.id)

    def caution(self, call: Call, end_user: str | None = None) -> Caution | None:
        """Return the warning for an approval of `call`. An end user is warned only of their own effects."""
        if end_user is not None:
            own = self._lanes.get((call.project, call.name, person_digest(end_user)), ())
            same = call.repeats(self._oldest_first({id for _, id in own}))
            return _caution(same, len(same), names_staff=False)
        # Without a digest of the call's arguments, no doubt can be compared with it.
        ways: list[tuple[str | None, float]] = [("" if call.arguments else None, UNCOMPARED_LATER_S_MAX)]
        ways += [(call.arguments, SAME_LATER_S_MAX)] if call.arguments else []
        terms: list[tuple[int, str | None, str | None, float]] = [(1, call.key, None, SAME_LATER_S_MAX)]
        terms += [(sign, key, *way) for sign, key in ((1, None), (-1, call.key)) for way in ways]
        count, ids = 0, set[str]()
        for (sign, key, digest, later_s_max), is_closed in product(terms, (False, True)):
            if lane := self._lanes.get((call.project, call.name, key, digest, is_closed)):
                first = bisect_left(lane, (call.since_s - later_s_max, "")) if is_closed else 0
                count += sign * (len(lane) - first)
                ids.update(id for _, id in lane[first : first + MENTIONED_MAX])
        return _caution(call.repeats(self._oldest_first(ids)), count, names_staff=True)

    def _oldest_first(self, ids: set[str]) -> list[Doubt]:
        return sorted(map(self._warning.__getitem__, ids), key=_entry)


def _caution(same: list[Doubt], count: int, *, names_staff: bool) -> Caution | None:
    ids = [doubt.id for doubt in same[:MENTIONED_MAX]]
    return (ids, warning(same, count, names_staff=names_staff)) if same else None


def _entry(doubt: Doubt) -> Entry:
    return doubt.resolved_at or doubt.at, doubt.id


def _lanes_of(doubt: Doubt) -> Iterator[Hashable]:
    if doubt.work:
        yield doubt.work
    for name in {doubt.effect, doubt.capability} - {""}:
        yield doubt.project, name, doubt.person if doubt.is_closed else person_digest(doubt.person)
        for key, digest in product((None, first_key(doubt)), (None, digest_under(name, doubt))):
            yield doubt.project, name, key, digest, doubt.is_closed


def _roles_in(approvers: Sequence[str]) -> tuple[str, ...]:
    return tuple(name for name in approvers if name.startswith("role:"))


_BLANK = new_doubt("", "", "", "", 0.0, "")  # A specimen has only the fields that rights depend on.


def _filing_of(doubt: Doubt) -> Filing[Doubt]:
    bare = replace(_BLANK, agent=agent_name(doubt), project=doubt.project)

    def specimen(reader: str) -> Doubt:
        def among(approvers: tuple[str, ...]) -> tuple[str, ...]:
            people = (name for name in approvers if not name.startswith("role:"))
            return *_roles_in(approvers), *sorted(
                {name if folded(name) == reader else SOMEBODY for name in people}
            )

        person = doubt.person if folded(doubt.person) == reader else stand_in(doubt.person)
        return replace(
            bare, person=person, approvers=among(doubt.approvers), resolvers=among(doubt.resolvers)
        )

    named = (doubt.person, *doubt.approvers, *doubt.resolvers)
    people = {folded(name) for name in named if name and not name.startswith("role:")}
    return Filing(doubt.at, specimen(SOMEBODY), {name: specimen(name) for name in people})
