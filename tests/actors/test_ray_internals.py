"""The private parts of Ray that the platform relies on. After a raise of Ray's pin, a failure here names what has changed.

A name that is still there may behave in another way: the tests of `tests/ray` show that.
"""

from __future__ import annotations

import ast
import inspect
import os
import pkgutil
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
import ray

from aip.actors.ipc import peers
from aip.actors.launch import fork_server, ray_head, ray_job, worker
from aip.actors.nodes.cluster import ENDED_ON_PURPOSE
from aip.actors.records import platform as record, processes
from aip.cli import doctor
from aip.operations.cluster import kuberay, ray_up

RAY = Path(ray.__file__).parent
PRIVATE = ("ray._", "ray.autoscaler.v2.", "ray.core.", "ray.experimental.")
# Names that are imported, called or replaced, with the parameters on which a caller relies.
NAMES = {
    "ray._private.authentication.http_token_authentication:get_auth_headers_if_auth_enabled": [
        "user_headers"
    ],
    "ray._private.node:Node._drain_node_before_shutdown": [],
    "ray._private.node:Node.dead_processes": [],
    "ray._private.node:Node.get_session_dir_path": [],
    "ray._private.node:Node.node_id": [],
    "ray._private.node:Node.start_api_server": [],
    "ray._private.node:Node.start_raylet": [],
    "ray._private.parameter:RayParams": [
        "dashboard_agent_listen_port",
        "include_dashboard",
        "node_ip_address",
        "ray_client_server_port",
        "worker_path",
    ],
    "ray._private.ray_constants:AUTOSCALER_RESOURCE_REQUEST_CHANNEL": [],
    "ray._private.ray_constants:ENABLE_RAY_CLUSTER": [],
    "ray._private.services:get_node_ip_address": ["address"],
    "ray._private.services:start_ray_process": ["command"],
    "ray._private.state:available_resources_per_node": [],
    "ray._private.state:state.get_draining_nodes": [],
    "ray._private.utils:get_dashboard_dependency_error": [],
    "ray._raylet:persist_port": [],
    "ray._raylet:setproctitle": [],
    "ray.actor:ActorHandle._get_local_state": [],
    "ray.autoscaler.v2.sdk:get_cluster_resource_state": ["gcs_client"],
    "ray.autoscaler.v2.utils:is_autoscaler_v2": [],
    "ray.dashboard.modules.usage_stats.usage_stats_head:UsageStatsHead.run": [],
    "ray.experimental.internal_kv:_internal_kv_get": ["key"],
    "ray.experimental.internal_kv:internal_kv_get_gcs_client": [],
    "ray.serve._private.client:CLIENT_POLLING_INTERVAL_S": [],
    "ray.serve._private.controller:CONTROL_LOOP_INTERVAL_S": [],
}
# Modules that are run, imported in advance, left out or silenced by their names.
MODULES = [
    worker.WORKER,
    *fork_server.UNUSED_COMMANDS,
    *(name for name in fork_server.LATE_IMPORTS if name.startswith("ray.")),
    *ray_job.VERBOSE_MODULES,
]
# Marks, flags, names of files and processes, and a function whose import takes seconds, each with a file of Ray that has it.
WORDS = {
    "__ray_tracing_wrapped__": "util/tracing/tracing_helper.py",
    "def main():": "scripts/scripts.py",
    "deceased = node.dead_processes()": "scripts/scripts.py",
    **{f"--{name}": "scripts/scripts.py" for name in ray_head.AGENT_PORTS},
    "ray-dashboard-": "dashboard/subprocesses/module.py",
    "session_{date_str}_{os.getpid()}": "_private/node.py",
    '"sockets"': "_private/node.py",
    'default_prefix="raylet"': "_private/node.py",
    'default_prefix="plasma_store"': "_private/node.py",
    "REPORTER_UPDATE_INTERVAL_MS": "dashboard/modules/reporter/reporter_consts.py",
    "max_bytes=self.max_bytes": "_private/node.py",
    "head_start_ray_commands": "autoscaler/ray-schema.json",
    "--runtime-env-hash": "_private/workers/default_worker.py",
    "--node_id=": "_private/services.py",
    "--node_ip_address=": "_private/services.py",
    "--gcs-address=": "_private/services.py",
    "--python_worker_command=": "_private/services.py",
}
GCS, RAYLET = "core/src/ray/gcs/gcs_server", "core/src/ray/raylet/raylet"
CONSTANTS = "_private/ray_constants.py"
# Variables of the environment that the platform sets or reads, each with a file of Ray that reads it.
VARIABLES = {
    "RAY_ADDRESS": CONSTANTS,
    "RAY_AUTH_MODE": "_private/authentication/authentication_token_setup.py",
    "RAY_AUTH_SKIP_METRICS": "_private/authentication/authentication_utils.py",
    "RAY_AUTH_TOKEN": RAYLET,
    "RAY_AUTH_TOKEN_PATH": RAYLET,
    "RAY_BACKEND_LOG_LEVEL": RAYLET,
    "RAY_CLOUD_INSTANCE_ID": RAYLET,
    "RAY_ENABLE_UV_RUN_RUNTIME_ENV": CONSTANTS,
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": CONSTANTS,
    "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": CONSTANTS,
    "RAY_JOB_ID": RAYLET,
    "RAY_JOB_STOP_WAIT_TIME_S": "dashboard/modules/job/job_supervisor.py",
    "RAY_NODE_TYPE_NAME": RAYLET,
    "RAY_RAYLET_PID": RAYLET,
    "RAY_REDIS_ADDRESS": "scripts/scripts.py",
    "RAY_ROTATION_BACKUP_COUNT": "_private/node.py",
    "RAY_ROTATION_MAX_BYTES": "_private/node.py",
    "RAY_SERVE_CONTROLLER_CALLBACK_IMPORT_PATH": "serve/_private/constants.py",
    "RAY_SERVE_CONTROL_LOOP_INTERVAL_S": "serve/_private/constants.py",
    "RAY_SERVE_ENABLE_HA_PROXY": "serve/_private/constants.py",
    "RAY_SERVE_EVENT_LOOP_MONITORING_INTERVAL_S": "serve/_private/constants.py",
    "RAY_SERVE_METRICS_EXPORT_INTERVAL_MS": "serve/_private/constants.py",
    "RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S": "serve/_private/constants.py",
    "RAY_SERVE_THROUGHPUT_OPTIMIZED": "serve/_private/constants.py",
    "RAY_START_HOOK": "scripts/scripts.py",
    "RAY_TLS_CA_CERT": "_common/tls_utils.py",
    "RAY_TLS_SERVER_CERT": "_common/tls_utils.py",
    "RAY_TLS_SERVER_KEY": "_common/tls_utils.py",
    "RAY_UP_enable_autoscaler_v2": "autoscaler/_private/commands.py",
    "RAY_USAGE_STATS_ENABLED": "_common/usage/usage_constants.py",
    "RAY_USE_TLS": "_common/tls_utils.py",
    "RAY_enable_autoscaler_v2": GCS,
    "RAY_enable_task_events_to_dashboard_head": RAYLET,
    "RAY_event_stats": RAYLET,
    "RAY_external_storage_namespace": GCS,
    "RAY_gcs_rpc_server_reconnect_timeout_s": GCS,
    "RAY_health_check_failure_threshold": GCS,
    "RAY_health_check_period_ms": GCS,
    "RAY_health_check_timeout_ms": GCS,
    "RAY_kill_idle_workers_interval_ms": RAYLET,
    "RAY_local_fs_monitor_interval_ms": RAYLET,
    "RAY_maximum_gcs_dead_worker_cached_count": GCS,
    "RAY_maximum_gcs_destroyed_actor_cached_count": GCS,
    "RAY_prestart_worker_first_driver": GCS,
    "RAY_raylet_check_gc_period_milliseconds": RAYLET,
    "RAY_worker_niceness": GCS,
    "RAY_ray_events_report_interval_ms": GCS,
    "RAY_task_events_report_interval_ms": RAYLET,
}
# Manifests are only checked for these, which KubeRay's operator sets.
OF_KUBERAY = {
    "RAY_CLUSTER_NAME",
    "RAY_CLUSTER_NAMESPACE",
    "RAY_ROLE",
    "RAY_gcs_storage",
    "RAY_gcs_storage_path",
}


@cache
def sources() -> list[str]:
    folders = (Path(peers.__file__).parents[1], Path(kuberay.__file__).parents[2])
    return [path.read_text() for folder in folders for path in folder.rglob("*.py")]


@pytest.mark.parametrize("name", NAMES)
def test_ray_has_each_private_name(name: str) -> None:
    found = pkgutil.resolve_name(name)
    if NAMES[name]:
        assert set(NAMES[name]) <= inspect.signature(found).parameters.keys()


def test_each_private_name_in_the_platform_is_listed() -> None:
    """Imported ones, those reached through `ray.`, and those in strings."""
    listed = [f"{name.replace(':', '.')}." for name in (*NAMES, *MODULES)]
    used = set()
    for text in (text for text in sources() if re.search(r"\b(from|import) ray\b|\"ray\.", text)):
        used |= set(re.findall(r"\bray(?:\.\w+)+", text))
        imports = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.ImportFrom)]
        used |= {f"{node.module}.{alias.name}" for node in imports for alias in node.names}
    private = {f"{name}." for name in used if name.startswith(PRIVATE)}
    assert private
    assert not {name for name in private if not any(known.startswith(name) for known in listed)}


def test_ray_reads_each_variable_that_the_platform_sets() -> None:
    """Ray ignores a variable that it does not know. Those in lower case are settings of its C++ programs."""
    ours = {name for text in sources() for name in re.findall(r'"(RAY_\w+)["=]', text)} - OF_KUBERAY
    assert ours == set(VARIABLES)
    unknown = []
    for file in set(VARIABLES.values()):
        content, prefix = (RAY / file).read_bytes(), "RAY_" if file == GCS else ""
        names = [name for name in VARIABLES if VARIABLES[name] == file]
        unknown += [name for name in names if name.removeprefix(prefix).encode() not in content]
    assert sorted(unknown) == []


def test_ray_has_the_programs_by_which_its_processes_are_recognised() -> None:
    files = [part for part, _ in processes.RAY_COMMANDS if "/" in part]
    places = (RAY, RAY / "_private", RAY / "core" / "src" / "ray")
    assert [file for file in files if not any((place / file).is_file() for place in places)] == []


@pytest.mark.parametrize("name", MODULES)
def test_ray_has_each_module_that_is_named(name: str) -> None:
    assert RAY.joinpath(*name.split(".")[1:]).with_suffix(".py").is_file()


@pytest.mark.parametrize("word", WORDS)
def test_ray_knows_each_mark_flag_and_variable(word: str) -> None:
    assert word in (RAY / WORDS[word]).read_text()


def test_the_constants_that_are_copied_from_ray_are_its_own() -> None:
    from ray.autoscaler._private.local.config import LOCAL_CLUSTER_NODE_TYPE
    from ray.core.generated.common_pb2 import NodeDeathInfo
    from ray.core.generated.gcs_pb2 import ActorTableData

    on_purpose = ("EXPECTED_TERMINATION", "AUTOSCALER_DRAIN_PREEMPTED", "AUTOSCALER_DRAIN_IDLE")
    assert set(map(NodeDeathInfo.Reason.Value, on_purpose)) == ENDED_ON_PURPOSE
    assert ray_up.HOST_TYPE == LOCAL_CLUSTER_NODE_TYPE
    assert peers.RAY_ALIVE == ActorTableData.ALIVE
    assert record.PORT_FILE == ray._raylet.DASHBOARD_AGENT_LISTEN_PORT_NAME
    assert ray._raylet.GCS_SERVER_PORT_NAME == "gcs_server_port"
    assert ray.JobID.nil().hex() == fork_server.NO_JOB
    assert ray.__version__.startswith(f"{doctor.RAY_VERSION}.")
    assert kuberay.RAY.startswith(f"{doctor.RAY_VERSION}.")


def test_the_autoscaler_reports_its_requests_in_the_fields_that_are_read() -> None:
    from ray.core.generated.autoscaler_pb2 import ClusterResourceState

    state = ClusterResourceState()
    assert not state.cluster_resource_constraints.add().resource_requests.add().request.resources_bundle


def test_ray_asks_for_a_token_by_default() -> None:
    """`external_ray.token_of` joins a Ray whose environment names no mode."""
    program = (
        "from ray._private.authentication.authentication_utils import is_token_auth_enabled as f; print(f())"
    )
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    assert subprocess.check_output([sys.executable, "-c", program], env=environment, text=True) == "True\n"
