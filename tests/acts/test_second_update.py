"""A second piece of work cannot follow one effect with an update, on each road on which they can share a key."""

from collections.abc import Iterator
from itertools import product

import pytest
from act_drivers import Driver
from act_office import PATIENCE_S, Office, opened, until

ROADS = ("function", "connector", "capability", "listed_mcp", "unlisted_mcp")
WORK = ("work", "work_without_steps")
CASES = ("own_text", "across_runs", "plain_key", "crash")
CELLS = {
    f"{road}_{case}_{WORK.index(work)}": (road, case, work)
    for road, case, work in product(ROADS, CASES, WORK)
}
UPDATE = {"update": True}


@pytest.fixture(scope="module")
def office(tmp_path_factory) -> Iterator[Office]:
    with opened(
        tmp_path_factory.mktemp("updates"), {name: cell[0] for name, cell in CELLS.items()}, {}
    ) as office:
        yield office


def cells(*cases: str) -> list[str]:
    return [name for name, cell in CELLS.items() if cell[1] in cases]


def send(office: Office, name: str, *steps: dict) -> str:
    return office.platform.send(f"office.clerk/{name}", {"steps": steps}, CELLS[name][2])


def is_refused(office: Office, message: str) -> bool:
    view = until(lambda: (view := office.platform.message(message))["ended_at"] and view)
    assert view["state"] == "done" or "may be counted twice" in view["error"]["message"], view["error"]
    assert "secret" not in str(view["error"])
    return view["state"] != "done"


@pytest.mark.parametrize("name", cells("own_text", "across_runs", "plain_key"))
def test_the_second_work_that_books_one_effect_is_refused(office: Office, name: str):
    road, case, work = CELLS[name]
    driver = Driver(office, road, name)
    act = driver.act(key="across-runs:secret" if case == "across_runs" else "secret") | {
        "is_plain": case == "plain_key"
    }
    is_shared = case != "plain_key"
    for number in range(2):
        if case == "across_runs":
            has_failed = driver.start(act, UPDATE, UPDATE, capability=work).end().state != "done"
        else:
            has_failed = is_refused(office, send(office, name, act, UPDATE, UPDATE))
        assert has_failed == bool(number and is_shared)
    assert driver.paid() == (10 if is_shared else 20)


@pytest.mark.nightly
def test_work_is_refused_for_other_work_and_not_for_its_own_attempt_before_a_crash(office: Office):
    names = cells("crash")
    drivers = {name: Driver(office, CELLS[name][0], name) for name in names}

    def crash_before_last_update(*steps: dict) -> set[bool]:
        holds = [office.outside.hold(name, "booking") for name in names]
        messages = [
            send(office, name, driver.act(key="secret"), *steps, driver.pause("booking"), UPDATE)
            for name, driver in drivers.items()
        ]
        for hold in holds:
            assert hold.is_reached.wait(PATIENCE_S)
        office.kill()
        for hold in holds:
            hold.drop()
        office.start()
        return {is_refused(office, message) for message in messages}

    assert crash_before_last_update(UPDATE) == {False}
    assert crash_before_last_update() == {True}
    assert {driver.paid() for driver in drivers.values()} == {10}
