"""The tests that need a quiet machine. `scripts/test` runs them at its end, one after the other, with nothing beside them.

A test belongs here if it depends on a deadline of the product or of Ray, in processes whose clocks it cannot move. Any other
test waits for its event, and skips a deadline with `skipped_deadlines.py`. A test that fails for an unknown reason does not
belong here: it may have found a race.

This module is a plugin of pytest. It gives the listed tests the mark `quiet`.
"""

from __future__ import annotations

import pytest

MARK = "quiet"
NODES = "the kill lease and the heartbeats of other nodes last seconds"
ELECTIONS = "members that are slow for some seconds lose the lead, or their majority"

# Files, or tests with all their parameters, below `tests`; and the deadline that load can break.
LISTED = {
    "ray/test_ray_nodes.py": NODES,
    "ray/test_ray_keys.py": NODES,
    "ray/test_ray_clocks.py": NODES,
    "ray/test_ray_crowd.py": "the gateway says that it is not ready if the orchestrator has not answered within 2 s",
    "ray/test_autoscaling.py": "a node has to get its cell before it has idled for 3 s",
    "ray/test_ray_macos.py": "without a fork server, each process has to start while its caller waits",
    "ray/test_ray_replicas.py": ELECTIONS,
    "ray/test_ray_stored_home.py::test_a_home_of_3b230011_is_restored_from_its_replicas": ELECTIONS,
    "ray/test_launch.py::test_ctrl_c_during_a_start_leaves_nothing": "the signal has to meet a start halfway",
    "ray/test_launch.py::test_what_a_killed_starter_leaves_is_no_platform_and_the_next_stop_ends_it": (
        "the signal has to meet a start halfway"
    ),
    "ray/test_kill_on_ray.py::test_a_cell_whose_agent_holds_on_after_its_kill_is_ended_and_its_neighbours_come_back": (
        "its cell has to be ended before the agent lets go after 29 s"
    ),
    "ray/test_ray_bad_agents.py::test_a_flood_fills_one_mailbox_to_its_limit_and_the_rest_waits_with_its_sender": (
        "an agent has to send 12,000 calls before the watchdog ends its cell after 30 s"
    ),
    "ray/test_ray_bypass.py::test_through_ray_only_a_fresh_seal_of_a_running_process_is_accepted": (
        "a driver has to start while a seal is fresh, which is 15 s"
    ),
    "ray/test_foreign_ray.py::test_a_platform_comes_works_and_goes_and_ray_stays": (
        "Ray has to start the registry's process within 30 s"
    ),
    "ray/test_ray_messages.py::test_no_message_is_lost_or_overtaken_when_broker_cell_or_replica_is_killed": (
        "Ray Serve has to start two replicas within 240 s"
    ),
    "ray/test_ray_metrics.py::test_who_only_looks_does_not_keep_an_idle_platform_up": (
        "the client has to join a platform that ends after 5 s"
    ),
    "ray/test_ray_upgrade.py::test_a_version_that_fails_one_turn_in_five_goes_back_and_loses_nothing": (
        "enough turns have to fit into the time of a trial"
    ),
}


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", f"{MARK}: a busy machine can break its deadline, so `scripts/test` runs it alone"
    )


@pytest.hookimpl(tryfirst=True)  # Before `-m` chooses by marks.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        test = item.nodeid.removeprefix("tests/").partition("[")[0]
        if reason := LISTED.get(test) or LISTED.get(test.partition("::")[0]):
            item.add_marker(getattr(pytest.mark, MARK)(reason))
