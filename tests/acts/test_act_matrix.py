"""Each road of an outside act against each check (E2, E3, E5, E11, E12, E13, E15, K1, P2, P5, W24).

    act_table.py      the right outcome of each cell
    act_checks.py     what each check does, on any road
    once_checks.py    the same for business keys
    act_drivers.py    how each road is used
    act_office.py     the application, in a process that the tests kill
    act_outside.py    the ledger, which is the witness

The id of a cell is ROAD-CHECK, so `-k connector-killed` tries one cell, and `-k connector-` one road. The
application is built for the selected cells only. Cells that wait for the same crash or policy share it.

The roads share the code of business keys. So CI tries each of those checks on one or two roads in turn, and the night on all.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from act_checks import CHECKS, VARIANTS, Check, Unexpected, rule_for
from act_drivers import Driver, driver_of
from act_office import Office, opened
from act_table import CELLS
from once_checks import ONCE_CHECKS
from simulation.roads import ROADS

from aip.errors import PlanInvalid

OF_VARIANTS = {
    ("listed_mcp", "final_error"): "doubt",
    ("capability", "scheduled_repeat"): "uses none",
    ("function", "entered_restart"): "doubt",
    ("function", "idempotent_after_error"): "acts twice",
    ("function", "idempotent_after_loss"): "acts twice",
}

Cell = tuple[str, str]


EXPECTED = {cell: outcome for cell, outcome in (CELLS | OF_VARIANTS).items() if isinstance(outcome, str)}


def check_of(cell: Cell) -> Check:
    return (CHECKS | ONCE_CHECKS | VARIANTS)[cell[1]]


def in_order() -> list[Cell]:
    """Return the cells with those last that change the application for all others."""
    events = "", "policy", "restart", "release"
    return sorted(EXPECTED, key=lambda cell: events.index(check_of(cell).shares))


def is_nightly(cell: Cell) -> bool:
    road, check = cell
    if check.startswith("redone_"):  # Only a connector's record is compared in a way of its own.
        return cell not in (
            ("function", "redone_alike"),
            ("connector", "redone_under_key"),
            ("spend", "redone_otherwise"),
        )
    if check not in ONCE_CHECKS:
        return False
    roads = [other for other in ROADS if (other, check) in EXPECTED]
    turn = (roads.index(road) + list(ONCE_CHECKS).index(check)) % len(roads)
    return turn not in ((0, 2) if check.startswith("once_") else (0,))


class Matrix:
    """Tries the selected cells in one office."""

    def __init__(self, office: Office, cells: list[Cell]) -> None:
        self._office, self._cells = office, cells
        self._begun: dict[Cell, tuple[Driver, Iterator] | Exception] = {}

    def outcome(self, cell: Cell) -> str:
        if "_".join(cell) in self._office.unruled:
            return "the policy is invalid"
        try:
            return self._try(cell)
        except Unexpected as outcome:
            return str(outcome)
        except PlanInvalid as error:
            return "the plan is invalid: " + " ".join(str(error).split())

    def _try(self, cell: Cell) -> str:
        check = check_of(cell)
        if check.shares and cell not in self._begun:
            self._share(check.shares)
        if isinstance(begun := self._begun.get(cell), Exception):
            raise begun
        driver, steps = begun or (self._driver(cell), None)
        try:
            return next(steps) if steps else check.run(driver)
        finally:
            driver.end_runs()

    def _driver(self, cell: Cell) -> Driver:
        return driver_of(self._office, cell[0], "_".join(cell))

    def _share(self, event: str) -> None:
        """Start the work of all cells that wait for the event, hold each at its point, and let the event happen."""
        office = self._office
        cells = [cell for cell in self._cells if check_of(cell).shares == event]
        for cell in cells:
            self._begun[cell] = (driver := self._driver(cell)), check_of(cell).run(driver)
        holds = self._advance(cells * 2)  # All work starts before the first wait for any.
        if event == "policy":
            office.add_to_policy({"_".join(cell): rules_of(cell, check_of(cell).later) for cell in cells})
            for hold in holds.values():
                hold.is_over.set()
            return
        office.kill()
        for hold in holds.values():
            hold.drop()
        if event == "release":
            office.redeclare()
        office.start()
        for number in range(max(check_of(cell).rounds_after for cell in cells)):
            self._advance([cell for cell in cells if check_of(cell).rounds_after > number])

    def _advance(self, cells: list[Cell]) -> dict:
        """Let the check of each cell go on to its next `yield`, and return what they have yielded."""
        yielded = {}
        for cell in cells:
            if not isinstance(begun := self._begun[cell], Exception):
                try:
                    yielded[cell] = next(begun[1])
                except Exception as error:
                    self._begun[cell] = error
        return yielded


def rules_of(cell: Cell, rules: tuple[dict, ...]) -> list[dict]:
    return [rule_for(cell[0], "_".join(cell), rule) for rule in rules]


def opened_for(cells: list[Cell], root: Path) -> AbstractContextManager[Office]:
    rules = {}
    for cell in cells:
        plan, policy = check_of(cell).plan, check_of(cell).policy
        if cell[0] == "x402":  # A sold call belongs to no plan, so only the policy can have rules on it.
            plan, policy = (), plan + policy
        rules |= {
            ("plan", "_".join(cell)): rules_of(cell, plan),
            ("policy", "_".join(cell)): rules_of(cell, policy),
        }
    return opened(root, {"_".join(cell): cell[0] for cell in cells}, rules)


@pytest.fixture(scope="module")
def matrix(request, tmp_path_factory) -> Iterator[Matrix]:
    cells = [
        item.callspec.params["cell"]
        for item in request.session.items
        if item.path == request.path and "matrix" in item.fixturenames and not item.get_closest_marker("skip")
    ]
    with opened_for(cells, tmp_path_factory.mktemp("acts")) as office:
        yield Matrix(office, cells)


@pytest.mark.parametrize(
    "cell",
    [
        pytest.param(cell, marks=[pytest.mark.nightly] * is_nightly(cell), id="-".join(cell))
        for cell in in_order()
    ],
)
def test_an_act_has_the_outcome_that_the_table_says(matrix, cell: Cell):
    assert matrix.outcome(cell) == EXPECTED[cell]
