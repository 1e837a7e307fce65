"""The tests that must begin and end on one day, because daily and monthly budgets, quotas and sums begin anew at midnight UTC.

This module is a plugin of pytest. Shortly before midnight, it holds a listed test back until the new day has begun.
A test that sets the clock itself does not belong here.
"""

from __future__ import annotations

import time
from collections.abc import Generator

import pytest

DAY_S = 86_400
# The longest time from the start of a test to its last use of a budget or sum, on a busy machine.
ON_RAY_S, IN_PROCESS_S = 600, 60

# Files, or tests with all their parameters, below `tests`.
LISTED = (
    "adapters/test_readme.py",
    "database/test_database_receipts_crashes.py",
    "policies/test_rules_that_remember.py",
    "ray/test_guard.py::test_each_key_of_the_gateway_has_its_budget_and_its_kill_order",
    "ray/test_ray_budgets.py",
    "ray/test_ray_console_service.py",
    "ray/test_ray_gateway.py::test_a_project_takes_no_more_than_its_quota",
    "ray/test_ray_guide_examples.py::test_an_example_prints_what_its_guide_shows",
    "ray/test_ray_hosts.py",
    "ray/test_ray_refund.py",
    "ray/test_ray_rehearsal_promises.py::test_a_service_makes_no_more_model_calls_than_its_budget_has",
    "ray/test_ray_rehearsal_promises.py::test_the_kill_orders_budgets_and_retention_of_the_plan_apply",
    "ray/test_ray_triggers.py",
    "ray/test_ray_users.py",
    "runtime/test_effects_that_raise.py",
)


def wait_s(node_id: str, now_s: float) -> float:
    """Return how long a test has to wait before it begins."""
    test, left_s = node_id.removeprefix("tests/").partition("[")[0], DAY_S - now_s % DAY_S
    is_listed = test in LISTED or test.partition("::")[0] in LISTED
    return left_s + 1 if is_listed and left_s < (ON_RAY_S if test.startswith("ray/") else IN_PROCESS_S) else 0


@pytest.hookimpl(wrapper=True, tryfirst=True)  # Before the time limit of the test begins.
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if pause_s := wait_s(item.nodeid, time.time()):
        time.sleep(pause_s)
    return (yield)
