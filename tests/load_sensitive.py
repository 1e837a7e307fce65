"""The tests that a busy machine can fail without a fault of the product. `scripts/test` repeats these, and no others.

A test belongs here if real work (a process that starts, a request over a socket, an fsync) has to end within a short deadline,
and the deadline cannot be longer, because the test also waits for it to pass or because it is the product's own. A test that only
waits for a deadline to pass does not belong here, and neither does one that fails for an unknown reason: that may be a race.

This module is a plugin of pytest. It gives the listed tests the mark `load_sensitive`, and reports outcomes to `scripts/test`.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

MARK = "load_sensitive"
NODES = "the kill lease and the heartbeats of other nodes last seconds"
ELECTIONS = "members that are slow for some seconds lose the lead, or their majority"

# Files, or tests with all their parameters, below `tests`; and the deadline that load can break.
LISTED = {
    "ray/test_ray_nodes.py": NODES,
    "ray/test_ray_keys.py": NODES,
    "ray/test_ray_clocks.py": NODES,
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
    "ray/test_ray_bad_agents.py::test_a_flood_fills_one_mailbox_to_its_limit_and_what_is_too_much_is_turned_away": (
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
    "ray/test_ray_tools.py::test_a_call_ends_at_its_timeout_and_the_server_serves_on": "a server has to answer within 1 s",
    "ray/test_ray_upgrade.py::test_a_version_that_fails_one_turn_in_five_goes_back_and_loses_nothing": (
        "enough turns have to fit into the time of a trial"
    ),
    "actors/test_audit_log_process.py::test_a_disk_that_refuses_means_that_no_effect_begins": "an fsync has to end within 0.2 s",
    "actors/test_bank.py::test_a_late_answer_is_paid_for_by_its_seller": "the agent has to begin within 0.05 s",
    "actors/test_launch_pure.py::test_stop_ends_the_tree_and_its_files_and_nobody_else": "five processes have to end within 2 s",
    "actors/test_launch_pure.py::test_a_process_that_ignores_a_polite_end_is_killed_and_named": (
        "a shell has to set its trap before the signal comes"
    ),
    "actors/test_paid_calls.py::test_an_answer_that_the_gateway_did_not_send_can_be_fetched": (
        "a sale has to be marked as sent within 0.05 s"
    ),
    "actors/test_service.py::test_a_caller_who_leaves_cancels_the_work": "the agent has to begin within 0.2 s",
    "compute/sandbox/test_sandbox_holds.py::test_a_hang_ends_with_the_deadline_and_takes_only_itself": (
        "a sandbox has to begin its turn within 0.3 s"
    ),
    "compute/sandbox/test_sandbox_holds.py::test_who_ignores_a_cancellation_is_ended": (
        "a sandbox has to begin its turn within 0.3 s"
    ),
    "compute/sandbox/test_sandbox_holds.py::test_a_flood_of_output_waits_and_holds_nobody_up": (
        "a sandbox has to begin its turn within 1 s"
    ),
    "examples/secure_execution/test_secure_cage.py::test_a_fork_bomb_that_never_gives_up_ends_with_its_time": (
        "a cage has to close within 3 s"
    ),
    "examples/secure_execution/test_secure_cage.py::test_a_sleeper_ends_with_the_wall_clock": "a cage has to close within 3 s",
    "examples/secure_execution/test_secure_cage.py::test_threads_count_as_processes": "a snippet has to end within 5 s",
    "examples/secure_execution/test_secure_cage.py::test_who_leaves_the_group_and_its_parent_ends_all_the_same": (
        "a snippet has to end within 5 s"
    ),
    "governance/effects/test_effect_web.py::test_a_connection_is_kept_for_its_time_and_no_longer": (
        "a second request has to follow within 0.05 s"
    ),
    "governance/policy/test_policy_opa_client.py::test_nothing_is_allowed_by": "a request has to arrive within 0.05 s",
    "models/test_model_agent.py::test_a_call_that_runs_out_of_time_closes_the_connection_behind_it": (
        "a request has to arrive within 1 s"
    ),
    "models/test_model_endpoint.py::test_a_stalled_endpoint_is_left_and_its_connection_closed": (
        "a request has to arrive within 1 s"
    ),
    "models/test_model_endpoint.py::test_a_stream_that_falls_silent_is_left_after_the_idle_time": (
        "the first words have to arrive within 1 s"
    ),
    "protocols/a2a/test_remote_agent.py::test_a_call_ends_in_time_and_with_it_the_task_outside": (
        "a task has to begin outside within 0.5 s"
    ),
    "protocols/mcp_client/test_server_questions.py::test_the_time_of_an_answer_is_not_the_tools": (
        "a server has to ask within 0.3 s"
    ),
    "protocols/mcp_client/test_server_questions.py::test_of_several_calls_each_gets_its_own_question_or_none": (
        "two calls have to meet within 0.2 s"
    ),
    "protocols/mcp_client/test_tool_server_hostile.py::test_a_tool_that_never_answers_ends_at_its_time_and_is_told": (
        "a call has to arrive within 1 s"
    ),
    "protocols/mcp_client/test_tool_server_web.py::test_a_slow_tool_reports_progress_and_ends_at_its_time": (
        "a server has to answer within 0.5 s"
    ),
    "runtime/test_messages.py::test_a_call_ends_at_its_deadline_and_the_agent_is_told": "the agent has to begin within 1 s",
}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--outcomes", type=Path, help="Append a line of JSON to this file for each outcome.")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", f"{MARK}: a busy machine can break its deadline; `scripts/test` repeats it"
    )
    if (path := config.getoption("outcomes")) is not None:
        config.pluginmanager.register(Outcomes(path))


@pytest.hookimpl(tryfirst=True)  # Before `-m` chooses by marks.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        test = item.nodeid.removeprefix("tests/").partition("[")[0]
        if reason := LISTED.get(test) or LISTED.get(test.partition("::")[0]):
            item.add_marker(getattr(pytest.mark, MARK)(reason))


class Outcomes:
    """Writes each outcome as it comes, with its duration, and `null` at the end, which is missing after a crash of pytest."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._marked: set[str] = set()
        self._took_s = 0.0  # The phases of the current test so far.

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._marked = {item.nodeid for item in session.items if item.get_closest_marker(MARK)}

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._write(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._took_s = report.duration + (0.0 if report.when == "setup" else self._took_s)
        if report.when == "call" or not report.passed:
            self._write(report)

    def pytest_sessionfinish(self) -> None:
        with self._path.open("a") as file:
            print("null", file=file)

    def _write(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        with self._path.open("a") as file:
            print(
                json.dumps([report.nodeid, report.outcome, report.nodeid in self._marked, self._took_s]),
                file=file,
            )
