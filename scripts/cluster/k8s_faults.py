"""The checks of `scripts/cluster/kubernetes`, which runs this program on the cluster's node.

One platform meets one fault after the other, each under load through its Service. Afterwards everything that was acknowledged
must be there: counts (checkpoints), durable messages with an effect each, kill orders and audit entries.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import k8s_platform as platform
from faults import FaultReport, summary
from k8s_load import Books, Gateway, Writer
from k8s_node import ADDRESS
from k8s_programs import Failed
from lab import Broken, Refused, until
from load import Load

CLERK = "ledger.clerk"
PLAN = {
    "apiVersion": "aip/v3",
    "kind": "Plan",
    "metadata": {"name": "ledger"},
    "agents": {"clerk": {"use": "clerks:Clerk", "effects": ["books"]}},
}
COUNTERS = [f"{CLERK}/counter-{number}" for number in range(2)]
SERVED_AGAIN_S = 60.0  # The promise.
SERVED_TIMEOUT_S = 300.0
LOAD_S = 10.0  # Before and after a fault.
UNFINISHED = ("accepted", "working")


@dataclass(frozen=True, slots=True)
class Scene:
    gateway: Gateway
    books: Books
    next_image: str


def start(report: FaultReport, manifests: Path, next_image: str) -> Scene:
    """configs/kubernetes is applied, and a service is submitted."""
    platform.apply(manifests)
    platform.wait_until_ready()
    head, books = platform.head(), Books()
    report.note(f"three pods are ready; the head is {head}", ready_s=time.monotonic() - report.began_s)
    allow = [{"url": books.url, "methods": ["POST"]}]
    connector = {"connector": "http", "allow": allow, "private": [f"{ADDRESS}/32"]}
    platform.copy(head, "$AIP_HOME/effects.yaml", json.dumps({"connectors": {"books": connector}}))
    platform.copy(head, "/tmp/ledger/plan.yaml", json.dumps(PLAN))
    for name in ("keepers.py", "clerks.py"):
        platform.copy(head, f"/tmp/ledger/{name}", Path(__file__).with_name(name).read_text())
    platform.aip("submit /tmp/ledger/plan.yaml")
    key = platform.aip("project key default --for user:ada --role admin")["key"]
    scene = Scene(Gateway(platform.service(), key), books, next_image)
    check_one_platform(scene, report)
    return scene


def head_lost(scene: Scene, report: FaultReport) -> float:
    """The head's pod and its volume are deleted under load."""
    return lose(platform.head(), report)


def member_lost(scene: Scene, report: FaultReport) -> float:
    """Another pod and its volume are deleted under load."""
    return lose(min(set(platform.PODS) - {platform.head()}), report)


def lose(pod: str, report: FaultReport) -> float:
    volume = platform.volume(pod)
    lost_s = platform.lose(pod)
    report.note(f"{pod} and its {volume} are deleted")
    platform.wait_until_ready()
    report.note(f"three pods are ready; the head is {platform.head()}", ready_s=time.monotonic() - lost_s)
    report.check("pods", "the pod is back with a new volume", platform.volume(pod) != volume, volume)
    return lost_s


def rollout(scene: Scene, report: FaultReport) -> float:
    """An image with another version is rolled out under load."""

    def images() -> set[str]:
        return {pod["status"]["containerStatuses"][0]["imageID"] for pod in platform.pods().values()}

    before, began_s = images(), time.monotonic()
    platform.roll_out(scene.next_image)
    platform.wait_until_ready()
    report.note(f"the rollout is complete; the head is {platform.head()}", ready_s=time.monotonic() - began_s)
    report.check("pods", "all run the new image", not images() & before, images())
    return began_s


def restart(scene: Scene, report: FaultReport) -> float:
    """All three pods are deleted at once under load; their volumes stay."""
    began_s = time.monotonic()
    platform.delete_pods()
    platform.wait_until_ready()
    report.note(f"three pods are ready; the head is {platform.head()}", ready_s=time.monotonic() - began_s)
    return began_s


Fault = Callable[[Scene, FaultReport], float]  # Returns when the fault began.
FAULTS: dict[str, Fault] = {
    "head-lost": head_lost,
    "member-lost": member_lost,
    "rollout": rollout,
    "restart": restart,
}


RESTORE = "restore"  # It goes back in time, so it runs without load.


def restore(scene: Scene, manifests: Path, report: FaultReport) -> None:
    """The head's backup fills a new deployment, whose head is then lost."""

    def count(promise: str, wanted: int) -> None:
        found = Gateway(platform.service(), scene.gateway.key).call(f"{CLERK}/restored", "add", 120.0)[
            "count"
        ]
        report.check("checkpoints", promise, found == wanted, found)

    count("a new count begins", 1)
    key = platform.shell(platform.head(), "cat $AIP_HOME/audit/audit.vkey")
    platform.back_up_and_restore(manifests)
    report.note(f"three pods are ready; the head is {platform.head()}")
    count("it goes on after the restore, with the same access key", 2)
    refusals = [failure(pod, "aip restore /dev/null") for pod in platform.PODS]
    report.check(
        "pods", "none takes a second backup", all("does not wait" in one for one in refusals), refusals
    )
    lose(platform.head(), report)
    count("it goes on under the next head", 3)
    platform.copy(head := platform.head(), "/tmp/earlier.vkey", key)
    error = failure(head, "aip audit verify --trust /tmp/earlier.vkey")
    report.check("audit", "the log continues under the same key", not error, error)


def under_load(fault: Fault, scene: Scene, report: FaultReport) -> None:
    gateway = scene.gateway

    def send(entry: str) -> Any:
        message = {"entry": entry, "url": scene.books.url}
        body = {"target": f"{CLERK}/books", "capability": "book", "message": message}
        return gateway.request("/messages", body, key=entry)["message"]

    load = Load(gateway, COUNTERS)
    messages = Writer(report.name, send, 0.5)
    notes = Writer(report.name, lambda entry: gateway.call(f"{CLERK}/notes", "note", entry=entry), 0.2)
    orders = Writer(f"{CLERK}/{report.name}", lambda agent: gateway.request("/kill", {"target": agent}), 1.0)
    writers = (messages, notes, orders)

    def wait_until_served() -> None:
        now_s = time.monotonic()
        until(
            lambda: load.answered_since(now_s, COUNTERS) and all(one.last_s > now_s for one in writers),
            SERVED_TIMEOUT_S,
            "all clients are served",
        )
        time.sleep(LOAD_S)

    try:
        wait_until_served()
        log = platform.shell(platform.head(), "cat $AIP_HOME/audit/audit.checkpoint")
        key = platform.shell(platform.head(), "cat $AIP_HOME/audit/audit.vkey")
        began_s = fault(scene, report)
        wait_until_served()
    finally:
        load.end()
        for writer in writers:
            writer.end()
        report.note(f"calls: {load.outcomes(0.0)}", calls=load.outcomes(0.0))
    check_calls(load, began_s, report)
    check_messages(scene, messages.acknowledged, report)
    check_orders(gateway, list(orders.acknowledged), report)
    check_audit(scene, list(notes.acknowledged), log, key, report)
    check_one_platform(scene, report)


def check_one_platform(scene: Scene, report: FaultReport) -> None:
    pods = platform.pods().values()
    gateways = [Gateway(f"{pod['status']['podIP']}:8000", scene.gateway.key) for pod in pods]
    counts = [one.call(f"{CLERK}/shared-{report.name}", "add", 120.0)["count"] for one in gateways]
    report.check("pods", "each answers at port 8000, from the same agent", counts == [1, 2, 3], counts)
    failures = [failure(pod, "aip doctor") for pod in platform.PODS]
    report.check("pods", "`aip doctor` passes in each", not any(failures), failures)


def failure(pod: str, command: str) -> str:
    """The error of a command in a pod, or ""."""
    try:
        platform.shell(pod, command)
    except Failed as error:
        return str(error)
    return ""


def check_calls(load: Load, began_s: float, report: FaultReport) -> None:
    gaps_s = []
    for agent in COUNTERS:
        answered_s = [
            one.began_s + one.took_s for one in load.asked if one.agent == agent and one.is_answered
        ]
        gaps_s += [after - before for before, after in itertools.pairwise(answered_s) if after > began_s]
    silent_s = max(gaps_s)
    busy = os.getloadavg()[1]  # A takeover is mostly processor time, so a busy machine stretches it.
    report.note(
        f"the longest silence was {silent_s:.1f} s, at a load average of {busy:.0f}", silent_s=silent_s
    )
    report.check("calls", f"served again within {SERVED_AGAIN_S:g} s", silent_s <= SERVED_AGAIN_S, silent_s)
    lost = load.lost()
    report.check("checkpoints", "no acknowledged count is lost or given twice", not lost, lost)


def check_messages(scene: Scene, sent: dict[str, str], report: FaultReport) -> None:
    def outcome(message: str) -> str:
        try:
            found = scene.gateway.request(f"/messages/{message}")
        except Refused as error:
            return error.code
        if found["state"] in UNFINISHED:
            return ""
        return str(found["answer"] if found["state"] == "done" else found["state"])

    def end_of(message: str) -> str:
        return str(until(lambda: outcome(message), SERVED_TIMEOUT_S, f"the message {message} has ended"))

    ends = {entry: end_of(message) for entry, message in sent.items()}
    received = scene.books.entries()
    doubts = [entry for entry, end in ends.items() if end == "in doubt"]
    report.note(
        f"{len(sent)} messages, {len(doubts)} effects in doubt", messages=len(sent), doubts=len(doubts)
    )
    lost = {entry: end for entry, end in ends.items() if end not in ("booked", "in doubt")}
    report.check("messages", "each acknowledged one was handled", not lost, lost)
    absent = [entry for entry, end in ends.items() if end == "booked" and not received[entry]]
    report.check("effects", "each that is reported as done has arrived", not absent, absent)
    twice = [entry for entry, times in received.items() if times > 1]
    report.check("effects", "none has arrived twice", not twice, twice)


def check_orders(gateway: Gateway, agents: list[str], report: FaultReport) -> None:
    def is_killed(agent: str) -> bool:
        try:
            gateway.call(agent, "count")
        except Refused as error:
            return error.code == "refused.killed"
        return False

    alive = [agent for agent in agents if not is_killed(agent)]
    report.note(f"{len(agents)} kill orders", orders=len(agents))
    report.check("kill orders", "each acknowledged one is in force", not alive, alive)


def check_audit(scene: Scene, notes: list[str], checkpoint: str, key: str, report: FaultReport) -> None:
    received = scene.books.entries().total()
    entries = platform.aip("audit query --kind note.entry --kind effect.begun -n 100000")
    noted = {one["detail"]["said"]["entry"] for one in entries if one["kind"] == "note.entry"}
    begun = sum(one["kind"] == "effect.begun" for one in entries)
    report.note(f"{len(notes)} audit entries of agents", notes=len(notes))
    report.check("audit", "each acknowledged entry is in the log", set(notes) <= noted, set(notes) - noted)
    report.check(
        "audit", "each effect that arrived has an entry", begun >= received, f"{begun} of {received}"
    )
    head, promise = platform.head(), "the log continues its earlier checkpoint, under the same key"
    platform.copy(head, "/tmp/earlier.note", checkpoint)
    platform.copy(head, "/tmp/earlier.vkey", key)
    error = failure(head, "aip audit verify --trust /tmp/earlier.vkey --checkpoint /tmp/earlier.note")
    report.check("audit", promise, not error, error)


@click.command()
@click.argument("manifests", type=Path)
@click.argument("next_image")
@click.argument("names", nargs=-1)
@click.option("--json", "machine", is_flag=True)
def main(manifests: Path, next_image: str, names: tuple[str, ...], machine: bool) -> None:
    def say(line: str) -> None:
        click.echo(line, err=machine)

    def begin(name: str, step: object) -> FaultReport:
        say(f"{name}: {step.__doc__}")
        reports.append(FaultReport(name, say))
        return reports[-1]

    reports: list[FaultReport] = []
    platform.remove(manifests)
    try:
        scene = start(begin("start", start), manifests, next_image)
        for name in sorted(names or (*FAULTS, RESTORE), key=RESTORE.__eq__):
            reports[-1].took_s = time.monotonic() - reports[-1].began_s
            if name == RESTORE:
                restore(scene, manifests, begin(name, restore))
            else:
                under_load(FAULTS[name], scene, begin(name, FAULTS[name]))
    except (Broken, Refused, Failed) as error:
        reports[-1].check("all", "the platform went on", False, error)
    reports[-1].took_s = time.monotonic() - reports[-1].began_s
    held = all(all(report.promises.values()) for report in reports)
    if not held:
        say(platform.last_words())
    for line in summary(reports):
        say(line)
    if machine:
        click.echo(json.dumps({one.name: {"promises": one.promises, "seen": one.seen} for one in reports}))
    sys.exit(0 if held else 1)


if __name__ == "__main__":
    main()
