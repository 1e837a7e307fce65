"""`scripts/cluster/guide [--json]`: the architecture guide's multi-node snippet on the hosts node1, node2 and node3.

Each runs its part of the snippet as it is printed (`examples/guide/run.py`). Then node3 calls the agent that it discovered, with
a key of node2, and without one. Exit code 0 means that all of it held; 3 that this machine cannot do it, with the reason.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from hosts import Host, Hosts, NotHere, alone, missing

ROOT = Path(__file__).resolve().parents[2]
CANNOT = 3
STEP_TIMEOUT_S = (
    600.0  # A platform and its gateway start within a minute on a machine that has nothing else to do.
)
ASK = {"message": {"messageId": "1", "role": "ROLE_USER", "parts": [{"text": "Ada"}]}}


class Broken(Exception):
    """Something did not hold."""


def run(host: Host, *words: str) -> str:
    """The output of a command. Raises `Broken` with its end if it fails."""
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "RAY_USAGE_STATS_ENABLED": "0",
        "AIP_BEHIND_TLS_PROXY": "yes",  # The snippet speaks plain HTTP, in a network that ends at the bridge.
    }
    done = host.run(*words, env=environment, check=False, capture_output=True, timeout=STEP_TIMEOUT_S)
    if done.returncode:
        said = "\n".join((done.stdout + done.stderr).strip().splitlines()[-30:])
        raise Broken(
            f"`{shlex.join(words)[:200]}` on {host.name} ended with exit code {done.returncode}:\n{said}"
        )
    return str(done.stdout)


def run_scenario(hosts: Hosts, say: Callable[[str], None]) -> dict[str, Any]:
    """The card that node3 discovered, and the answers to its calls with a key and without one."""
    nodes = [hosts.add(f"node{number}") for number in (1, 2, 3)]
    names = "".join(f"{node.address} {node.name}\n" for node in nodes)
    for node in nodes:
        with (node.root / "etc" / "hosts").open("a") as file:
            file.write(names)
    answer = ""
    for node in nodes:
        began_s = time.monotonic()
        answer = run(node, sys.executable, str(ROOT / "examples" / "guide" / "run.py"), node.name)
        say(f"{node.name} ran its part in {time.monotonic() - began_s:.0f} s")
    card = json.loads(answer)
    url = card["supportedInterfaces"][0]["url"]
    say(f"node3 discovered {card['name']} at {url}")
    made = run(
        nodes[1],
        sys.executable,
        "-m",
        "aip.cli",
        "project",
        "key",
        "default",
        "--role",
        "operator",
        "-o",
        "json",
    )
    called = [
        call(nodes[2], url, header)
        for header in (f"Authorization: Bearer {json.loads(made)['key']}", "X-No: key")
    ]
    say(f"its answers with a key and without one: {called}")
    for node in nodes[:2]:
        run(node, sys.executable, "-m", "aip.cli", "down")
    return {"card": card, "answered": called[0], "refused": called[1]}


def call(host: Host, url: str, header: str) -> Any:
    """The answer of the agent to a message of A2A by HTTP+JSON."""
    headers = [f"-H{one}" for one in (header, "A2A-Version: 1.0", "Content-Type: application/json")]
    return json.loads(run(host, "curl", "-sS", f"{url}/message:send", *headers, "-d", json.dumps(ASK)))


@click.command()
@click.option("--json", "machine", is_flag=True, help="One JSON object on stdout; the report goes to stderr.")
def main(machine: bool) -> None:
    """The architecture guide's multi-node snippet on three hosts."""

    def say(line: str) -> None:
        click.echo(line, err=machine)

    why = missing()
    if why:
        click.echo(f"guide: {why}", err=True)
        sys.exit(CANNOT)
    alone()
    try:
        with Hosts(say, ["curl"]) as hosts:
            found = run_scenario(hosts, say)
    except NotHere as error:
        click.echo(f"guide: {error}", err=True)
        sys.exit(CANNOT)
    except Broken as error:
        click.echo(f"guide: {error}", err=True)
        sys.exit(1)
    if machine:
        click.echo(json.dumps(found))


if __name__ == "__main__":
    main()
