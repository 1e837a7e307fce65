"""The private parts of Ray that the platform relies on. After a raise of Ray's pin, a failure here names what has changed.

A name that is still there may behave in another way: the tests of `tests/ray` show that.
"""

from __future__ import annotations

import ast
import inspect
import os
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest
import ray

from aip.actors import doctor, peers
from aip.actors.launch import fork_server, ray_job, record, worker
from aip.cluster import kuberay

RAY = Path(ray.__file__).parent
PRIVATE = ("ray._", "ray.autoscaler.v2.", "ray.experimental.")
# Names that are imported, called or replaced, with the parameters on which a caller relies.
NAMES = {
    "ray._private.authentication.http_token_authentication:get_auth_headers_if_auth_enabled": [
        "user_headers"
    ],
    "ray._private.node:Node._drain_node_before_shutdown": [],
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
    "ray._private.state:state.get_draining_nodes": [],
    "ray._private.utils:get_dashboard_dependency_error": [],
    "ray._raylet:persist_port": [],
    "ray._raylet:setproctitle": [],
    "ray.actor:ActorHandle._get_local_state": [],
    "ray.autoscaler.v2.sdk:get_cluster_resource_state": ["gcs_client"],
    "ray.autoscaler.v2.utils:is_autoscaler_v2": [],
    "ray.experimental.internal_kv:_internal_kv_get": ["key"],
    "ray.experimental.internal_kv:internal_kv_get_gcs_client": [],
}
# Modules that are run, imported in advance, left out or silenced by their names.
MODULES = [
    worker.WORKER,
    *fork_server.UNUSED_COMMANDS,
    *(name for name in fork_server.LATE_IMPORTS if name.startswith("ray.")),
    *ray_job.VERBOSE_MODULES,
]
# Marks, flags, variables, and a function whose import takes seconds, each with a file of Ray that has it.
WORDS = {
    "__ray_tracing_wrapped__": "util/tracing/tracing_helper.py",
    "def main():": "scripts/scripts.py",
    "RAY_START_HOOK": "scripts/scripts.py",
    "RAY_AUTH_SKIP_METRICS": "_private/authentication/authentication_utils.py",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "_private/ray_constants.py",
    "--runtime-env-hash": "_private/workers/default_worker.py",
    "--node_id=": "_private/services.py",
    "--node_ip_address=": "_private/services.py",
    "--gcs-address=": "_private/services.py",
    "--python_worker_command=": "_private/services.py",
}


@pytest.mark.parametrize("name", NAMES)
def test_ray_has_each_private_name(name: str) -> None:
    found = pkgutil.resolve_name(name)
    if NAMES[name]:
        assert set(NAMES[name]) <= inspect.signature(found).parameters.keys()


def test_each_private_import_of_the_platform_is_listed() -> None:
    listed = [f"{name.replace(':', '.')}." for name in NAMES]
    imported = {
        f"{node.module}.{alias.name}."
        for path in Path(peers.__file__).parent.rglob("*.py")
        if "from ray" in (text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    private = {name for name in imported if name.startswith(PRIVATE)}
    assert private
    assert not {name for name in private if not any(known.startswith(name) for known in listed)}


@pytest.mark.parametrize("name", MODULES)
def test_ray_has_each_module_that_is_named(name: str) -> None:
    assert RAY.joinpath(*name.split(".")[1:]).with_suffix(".py").is_file()


@pytest.mark.parametrize("word", WORDS)
def test_ray_knows_each_mark_flag_and_variable(word: str) -> None:
    assert word in (RAY / WORDS[word]).read_text()


def test_the_constants_that_are_copied_from_ray_are_its_own() -> None:
    from ray.core.generated.gcs_pb2 import ActorTableData

    assert peers.RAY_ALIVE == ActorTableData.ALIVE
    assert record.PORT_FILE == ray._raylet.DASHBOARD_AGENT_LISTEN_PORT_NAME
    assert ray._raylet.GCS_SERVER_PORT_NAME == "gcs_server_port"
    assert ray.JobID.nil().hex() == fork_server.NO_JOB
    assert ray.__version__.startswith(f"{doctor.RAY_VERSION}.")
    assert kuberay.RAY.startswith(f"{doctor.RAY_VERSION}.")


def test_ray_asks_for_a_token_by_default() -> None:
    """`external_ray.token_of` joins a Ray whose environment names no mode."""
    program = (
        "from ray._private.authentication.authentication_utils import is_token_auth_enabled as f; print(f())"
    )
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    assert subprocess.check_output([sys.executable, "-c", program], env=environment, text=True) == "True\n"
