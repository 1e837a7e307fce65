"""Each road of an outside act against each check (E2, E3, E5, E11, E12, E13, K1, P2, P5, W24).

    act_table.py      the right outcome of each cell
    act_checks.py     what each check does, on any road
    act_drivers.py    how each road is used
    act_office.py     the application, in a process that the tests kill
    act_outside.py    the ledger, which is the witness

The id of a cell is ROAD-CHECK, so `-k connector-killed` tries one cell, and `-k connector-` one road. The application is built
for the selected cells only. Cells that wait for the same crash or policy share it.
"""

from collections.abc import Iterator

import pytest
from act_checks import CHECKS, VARIANTS, Check, Unexpected, rule_for
from act_drivers import Driver, driver_of
from act_office import Office, opened
from act_table import CELLS

from aip.errors import PlanInvalid

EXPECTED = {cell: outcome for cell, outcome in CELLS.items() if isinstance(outcome, str)} | {
    ("listed_mcp", "final_error"): "doubt",
    ("capability", "scheduled_repeat"): "uses none",
    ("function", "entered_restart"): "doubt",
    ("function", "idempotent_after_error"): "acts twice",
    ("function", "idempotent_after_loss"): "acts twice",
}

Cell = tuple[str, str]


def check_of(cell: Cell) -> Check:
    return (CHECKS | VARIANTS)[cell[1]]


def in_order() -> list[Cell]:
    """Return the cells with those last that change the application for all others."""
    events = "", "policy", "restart", "release"
    return sorted(EXPECTED, key=lambda cell: events.index(check_of(cell).shares))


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
        office, holds = self._office, {}
        cells = [cell for cell in self._cells if check_of(cell).shares == event]
        for cell in cells:
            self._begun[cell] = (driver := self._driver(cell)), check_of(cell).run(driver)
        for cell in cells * 2:  # All work starts before the first wait for any.
            if not isinstance(begun := self._begun[cell], Exception):
                try:
                    holds[cell] = next(begun[1])
                except Exception as error:
                    self._begun[cell] = error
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


def rules_of(cell: Cell, rules: tuple[dict, ...]) -> list[dict]:
    return [rule_for(cell[0], "_".join(cell), rule) for rule in rules]


@pytest.fixture(scope="module")
def matrix(request, tmp_path_factory) -> Iterator[Matrix]:
    tests = [
        item for item in request.session.items if item.path == request.path and "matrix" in item.fixturenames
    ]
    cells, rules = [item.callspec.params["cell"] for item in tests], {}
    for cell in cells:
        plan, policy = check_of(cell).plan, check_of(cell).policy
        if cell[0] == "x402":  # A sold call belongs to no plan, so only the policy can have rules on it.
            plan, policy = (), plan + policy
        rules |= {
            ("plan", "_".join(cell)): rules_of(cell, plan),
            ("policy", "_".join(cell)): rules_of(cell, policy),
        }
    with opened(
        tmp_path_factory.mktemp("acts"), {"_".join(cell): cell[0] for cell in cells}, rules
    ) as office:
        yield Matrix(office, cells)


@pytest.mark.parametrize("cell", in_order(), ids="-".join)
def test_an_act_has_the_outcome_that_the_table_says(matrix: Matrix, cell: Cell):
    assert matrix.outcome(cell) == EXPECTED[cell]
