"""The example of docs/operate/postgres.md does what that page shows."""

import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx2
from database_machines import until
from warm_python import WARM_PYTHON

from aip.actors.launch.ray_head import free_port

EXAMPLE = Path(__file__).parents[2] / "examples" / "postgres"


def get(port, path):
    with suppress(httpx2.ConnectError):
        return httpx2.get(f"http://127.0.0.1:{port}{path}", trust_env=False, timeout=60).json()


def test_each_order_is_charged_once_across_a_takeover(machines):
    with ExitStack() as stack:
        workers = {}
        for name in "one", "two":
            command = [WARM_PYTHON, "-m", "uvicorn", "app:app", "--port", str(port := free_port())]
            workers[name] = stack.enter_context(
                subprocess.Popen(command, cwd=EXAMPLE, env=machines.environment(name))
            )
            stack.callback(workers[name].kill)
            until(lambda: get(port, "/ready") == "ok")
        orders = f"http://127.0.0.1:{port}/orders"
        assert httpx2.post(orders, trust_env=False, timeout=60).json() == {"order": 1}
        until(lambda: get(port, "/orders") == {"1": 1})
        workers["one"].terminate()
        assert httpx2.post(orders, trust_env=False, timeout=60).json() == {"order": 2}
        workers["one"].wait()
        until(lambda: get(port, "/orders")["2"])
        assert (get(port, "/orders"), get(port, "/agents")) == ({"1": 1, "2": 1}, "ok")


def test_the_deployment_fits_the_schema_of_kubernetes(machines):
    checked = machines.aip("one", "cluster", "check", str(EXAMPLE / "kubernetes.yaml"), AIP_DATABASE_URL="")
    assert checked.returncode == 0, checked.stdout + checked.stderr
