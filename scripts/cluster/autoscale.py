"""`scripts/cluster/autoscale [--conversations N] [--kill] [--json]`: the load of a service brings nodes, and gives them back.

Ray's autoscaler runs on `head`, and starts workers over ssh with the commands that `aip cluster render` writes. It may use three
hosts, each with slots for half of the conversations. People chat with a service through the gateway (`chat_on_head.py`):

    load                    workers
    none                    none
    all conversations       two, and both answer
    a tenth of them         one
    none                    none

With `--kill`, the orchestrator gets SIGKILL while the second worker starts, and a cell when the load has fallen. Both happen
while turns wait for the model, and only the turns of that cell may ask the model again.

Exit code 0 means that all of it held, and that each turn was answered once; 3 that this machine cannot do it, with the reason.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from chat_on_head import ANSWER_S
from hosts import HOME, Host, Hosts, NotHere, alone, missing
from lab import ROOT, TOKEN, Broken, Lab, until

from aip.governance.audit import log_path, read
from aip.operations.cluster import node, ray_up
from aip.operations.cluster.spec import ClusterSpec
from aip.storage.settings import Home

CANNOT = 3
WORKERS = ("worker-1", "worker-2", "worker-3")  # One more than the load needs.
GATEWAY_PORT = 8000
STEP_TIMEOUT_S = 300.0
ROUNDS_MAX = 60  # Of one load, each with a turn in every conversation.
IDLE_S = 15  # Of an agent, a pool and a node, instead of minutes.
AGENT = """
import socket

import aip


class Helper(aip.LLMAgent):
    model = "writer"

    def instructions(self):
        return f"{socket.gethostname()} is your host."
"""


def autoscaler_config(head: Host, workers: Sequence[Host], slots: int) -> dict[str, Any]:
    spec = ClusterSpec.model_validate(
        {
            "name": "lab",
            "provider": "local",
            "hosts": {"head": head.address, "workers": [host.address for host in workers]},
            "workers": {"min": 0, "slots": slots},
            "idle_minutes": IDLE_S / 60,
            "tls": False,  # These hosts get a token, but no authority.
            "user": "root",
            "key": "~/.ssh/id_ed25519",
            "environment": str(Path(sys.executable).parent.parent),
        }
    )
    # The token is on the head, where `ray up` would have left it.
    return {**ray_up.document(spec), "file_mounts": {node.SECRETS: node.SECRETS}}


def faults(turns: Sequence[Mapping[str, Any]], asked: Mapping[str, int]) -> list[str]:
    """The turns that were not answered once, on a worker, by an agent that knew the turn before."""
    found = []
    for turn in turns:
        question = turn["question"]
        if "error" in turn:
            found.append(f"{question} failed: {turn['error']}")
        elif asked.get(question) not in ((1, 2) if turn.get("may_repeat") else (1,)):
            found.append(f"{question} reached the model {asked.get(question, 0)} times")
        elif not host_of(turn):
            found.append(f"{question} was answered with {turn['text']!r}")
    return found


def host_of(turn: Mapping[str, Any]) -> str:
    """The worker that gave the right answer; "" for any other text."""
    right = {"question": turn["question"], "before": turn["before"]}
    return next((name for name in WORKERS if turn["text"] == json.dumps({"host": name, **right})), "")


class Scenario:
    def __init__(self, hosts: Hosts, conversations: int, kill: bool, say: Callable[[str], None]) -> None:
        self._victims = ["orchestrator", "cell"] if kill else []
        self._lab, self._conversations, self._say = Lab(hosts, say), conversations, say
        self._workers = [self._lab.host(name) for name in WORKERS]
        self._turns: list[dict[str, Any]] = []
        self._seen: set[str] = set()  # Workers that ran during the load.

    def run(self) -> dict[str, Any]:
        lab, many, few = self._lab, self._conversations, self._conversations // 10
        self._start_platform()
        program = [sys.executable, str(ROOT / "scripts" / "cluster" / "chat_on_head.py"), lab.head.address]
        pipe, environment = subprocess.PIPE, lab.head.environment(lab.environment)
        with subprocess.Popen(
            lab.head.command(program), env=environment, text=True, stdin=pipe, stdout=pipe
        ) as self._people:
            self._submit(self._read().strip())
            until(self._held, STEP_TIMEOUT_S, "a worker came for the service's start")
            self._until_no_worker()
            self._say("the service rests, and there is no worker")

            grown_s, hosts = self._chat(many, lambda hosts: len(hosts) == 2, "two workers answered")
            first_s = min(turn["took_s"] for turn in self._turns[:many])
            self._say(f"{many} conversations: the first answer came after {first_s:.0f} s")
            self._say(f"{many} conversations: after {grown_s:.0f} s the answers came from {_listed(hosts)}")

            shrunk_s, last = self._chat(
                few, lambda _: len(self._held() | self._running()) == 1, "one worker was left"
            )
            self._say(
                f"{few} conversations: after {shrunk_s:.0f} s one worker was left, "
                f"and the answers came from {_listed(last)}"
            )

            emptied_s = self._until_no_worker()
            self._say(f"no conversation: after {emptied_s:.0f} s no worker was left")
        if self._seen != hosts.keys():
            raise Broken(f"the load needed two workers, and these ran: {', '.join(sorted(self._seen))}")
        if self._victims:
            raise Broken(f"the cluster changed its size before the kill of the {self._victims[0]}")
        until(
            lambda: self._noted()["node.left"] >= len(hosts),
            STEP_TIMEOUT_S / 10,
            "the audit log had `node.left`",
        )
        if lost := self._noted()["node.lost"]:
            raise Broken(f"the audit log calls {lost} workers lost")
        retries = Counter(code for turn in self._turns for code in turn["retries"])
        self._say(
            f"each of {len(self._turns)} turns was answered once; {retries.total()} attempts were repeated"
        )
        times = {"first_answer_s": first_s, "grown_s": grown_s, "shrunk_s": shrunk_s, "emptied_s": emptied_s}
        return {
            "conversations": many,
            "turns": len(self._turns),
            "turns_by_host": Counter(map(host_of, self._turns)),
            "retries": retries,
            **{name: round(took_s, 1) for name, took_s in times.items()},
        }

    def _start_platform(self) -> None:
        lab, slots = self._lab, -(-self._conversations // 2)
        limits = {"density": slots, "idle_passivate_s": IDLE_S, "idle_pool_s": IDLE_S}
        self._write(".aip/aip.yaml", json.dumps({"limits": limits}))
        self._write(f"{node.SECRETS.removeprefix('~/')}/token", TOKEN)
        self._write(
            "ray_bootstrap_config.yaml", json.dumps(autoscaler_config(lab.head, self._workers, slots))
        )
        flags = (
            f"--port={node.PORT}",
            f"--autoscaling-config={HOME}/ray_bootstrap_config.yaml",
            "--include-dashboard=false",
        )
        lab.start_ray(
            lab.head, "--head", *flags, more={"RAY_enable_autoscaler_v2": "0"}
        )  # See `node.head_start`.
        lab.up()
        self._aip("gateway", "up", "--port", str(GATEWAY_PORT))
        self._key = lab.aip("project", "key", "default", "--for", "user:ada")["key"]

    def _submit(self, model_url: str) -> None:
        concurrency = 10 * self._conversations  # No node is added for agents that wait at the model's gate.
        plan = {
            "apiVersion": "aip/v3",
            "kind": "Plan",
            "metadata": {"name": "desk"},
            "models": {"writer": {"base_url": model_url, "model": "m", "concurrency": concurrency}},
            "agents": {"helper": {"use": "helpers:Helper"}},
        }
        self._write("desk/helpers.py", AGENT)
        self._write("desk/plan.yaml", json.dumps(plan))
        self._aip("submit", "desk/plan.yaml", "--detach")

    def _chat(
        self, conversations: int, is_done: Callable[[Counter[str]], bool], what: str
    ) -> tuple[float, Counter[str]]:
        """Send rounds of turns until `is_done`. Returns the time that it took, and the last round's answers by host."""
        assert self._people.stdin is not None
        began_s, gateway = time.monotonic(), f"http://127.0.0.1:{GATEWAY_PORT}"
        request = {
            "conversations": conversations,
            "gateway": gateway,
            "key": self._key,
            "agent": "desk.helper",
        }
        for _ in range(ROUNDS_MAX):
            print(json.dumps(request), file=self._people.stdin, flush=True)
            killed = self._kill_if_due(conversations)
            told = json.loads(self._read())
            self._turns += [{**turn, "may_repeat": killed == "cell"} for turn in told["turns"]]
            if found := faults(self._turns, told["asked"]):
                raise Broken("\n  ".join([f"{len(found)} turns were not answered once:", *found[:5]]))
            self._seen |= self._running()
            hosts = Counter(map(host_of, told["turns"]))
            if is_done(hosts) and not killed:
                return time.monotonic() - began_s, hosts
        raise Broken(f"it did not come true within {ROUNDS_MAX} rounds of turns that {what}")

    def _kill_if_due(self, conversations: int) -> str:
        """Kill the next victim in the round that has just begun, if the cluster is changing its size. Returns its name."""
        is_growing = conversations == self._conversations
        victim = "orchestrator" if is_growing else "cell"
        if victim not in self._victims or len(self._held()) < 2 or not self._turns:
            return ""
        self._victims.remove(victim)
        time.sleep(ANSWER_S / 2)
        host = self._lab.head if is_growing else self._lab.host(host_of(self._turns[-self._conversations]))
        title = "ray::Orchestrator" if is_growing else "ray::CellProcess"
        found = [line.split()[0] for line in host.processes() if title in line]
        if not found:
            raise Broken(f"{host.name} has no {victim}: {host.processes()}")
        host.run("sh", "-c", f"kill -KILL {found[0]}")
        self._say(f"kill -9 of the {victim} on {host.name}")
        return victim

    def _until_no_worker(self) -> float:
        began_s = time.monotonic()
        until(lambda: not self._held() and not self._running(), STEP_TIMEOUT_S, "all workers were given back")
        return time.monotonic() - began_s

    def _held(self) -> set[str]:
        """The workers that the autoscaler has taken from its provider, for which a cloud would charge."""
        path = Path(f"/proc/{self._lab.head.pid}/root/tmp/ray/cluster-lab.state")
        states = json.loads(until(path.read_text, STEP_TIMEOUT_S, "the provider wrote its state"))
        return {host.name for host in self._workers if states[host.address]["state"] == "running"}

    def _running(self) -> set[str]:
        """The workers that have any process."""
        return {host.name for host in self._workers if host.processes()}

    def _noted(self) -> Counter[str]:
        """The kinds of the entries in the audit log."""
        return Counter(
            entry["kind"] for entry in read(log_path(Home(self._lab.head.root / HOME[1:] / ".aip").audit))
        )

    def _read(self) -> str:
        assert self._people.stdout is not None
        if not (line := self._people.stdout.readline()):
            raise Broken("the people's program on the head has ended")
        return line

    def _write(self, name: str, text: str) -> None:
        path = self._lab.head.root / HOME[1:] / name
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.write_text(text)

    def _aip(self, *words: str) -> None:
        command, lab = (sys.executable, "-m", "aip.cli", *words), self._lab
        done = lab.head.run(
            *command, env=lab.environment, check=False, capture_output=True, timeout=STEP_TIMEOUT_S
        )
        if done.returncode:
            raise Broken(
                f"`aip {' '.join(words)}` ended with exit code {done.returncode}:\n{done.stdout}{done.stderr}"
            )


def _listed(hosts: Mapping[str, int]) -> str:
    return " and ".join(f"{name} ({count})" for name, count in sorted(hosts.items()))


@click.command(epilog="Example: scripts/cluster/autoscale --conversations 200 --json")
@click.option(
    "--conversations", type=click.IntRange(20, 500), default=100, show_default=True, help="At the peak."
)
@click.option(
    "--kill", is_flag=True, help="Kill the orchestrator and a cell while the cluster changes its size."
)
@click.option("--json", "machine", is_flag=True, help="One JSON object on stdout; the report goes to stderr.")
def main(conversations: int, kill: bool, machine: bool) -> None:
    """Chat with a service on simulated hosts, and check that Ray's autoscaler brings workers and takes them back."""

    def say(line: str) -> None:
        click.echo(line, err=machine)

    try:
        if why := missing():
            raise NotHere(why)
        alone()
        with Hosts(say) as hosts:
            outcome = Scenario(hosts, conversations, kill, say).run()
    except (NotHere, Broken) as error:
        click.echo(f"autoscale: {error}", err=True)
        sys.exit(CANNOT if isinstance(error, NotHere) else 1)
    if machine:
        click.echo(json.dumps(outcome))


if __name__ == "__main__":
    main()
