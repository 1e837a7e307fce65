"""`scripts/cluster/faults [--only NAME] [--json]`: hosts of a cluster fail, and the promises of docs/reference/semantics.md are
checked.

Each fault has a platform of its own: its control node on one host, agents on others, and clients that ask them all the time.
What happened is printed as it happens, with each promise and whether it held; at the end, all faults in a line each.
Exit code 0 means that all of them held; 1 that one did not; 3 that this machine cannot do it, with the reason.
"""

from __future__ import annotations

import json
import runpy
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import click
from hosts import HOME, Hosts, NotHere, alone, missing
from lab import ROOT, Broken, Client, Lab, Refused, until
from load import Load

CANNOT = 3
AGENTS = 4  # Clients at once for each host: enough to meet every moment, few enough for two cores.
SLOTS = 600  # One cell of 500 agents fits.
CUT_S = 40.0
BUSY_S = 120.0  # Longer than Ray takes to give a node up that is cut off.
DELAY_MS = 250  # A round trip of 0.5 s. A lease holds up to 0.7 (K9).
LATE_S, EARLY_S = 90, 3600  # More than a seal may be old, and than a call has time.
DISK = "64m"  # Room for the journals of such a platform, twice.
LEASE_S = 2.0
EFFECT, CHECKPOINT = "effect begins", "checkpoint: done"  # As the agents write it down.
SLACK_S = 0.5  # Between a check of the lease and the line that the agent then writes, on a busy machine.
FLEET = 1_000  # Agents that call a model: two cells.
MOVED_TIMEOUT_S = 150.0

Say = Callable[[str], None]


@dataclass(slots=True)
class FaultReport:
    """The observations of one fault."""

    name: str
    say: Say
    promises: dict[str, bool] = field(default_factory=dict)
    seen: dict[str, Any] = field(default_factory=dict)
    began_s: float = field(default_factory=time.monotonic)
    took_s: float = 0.0

    def note(self, what: str, **seen: Any) -> None:
        self.say(f"{time.monotonic() - self.began_s:6.1f} s  {what}")
        self.seen |= seen

    def check(self, rows: str, what: str, held: bool, why: Any = "") -> None:
        self.promises[f"{rows}: {what}"] = held
        self.say(f"          {'held' if held else 'BROKEN'}  {rows}: {what}{'' if held else f' ({why})'}")


def deploy(lab: Lab, client: Client, version: str) -> str:
    """Start keepers in a pool of their own, as another version of their code, and return the beginning of their addresses."""
    folder = lab.head.root / HOME[1:] / f"agents-{version}"
    folder.mkdir()
    (folder / "keepers.py").write_text((ROOT / "scripts" / "cluster" / "keepers.py").read_text())
    (folder / "VERSION").write_text(version)
    address: str = client.ask("deploy", f"{HOME}/agents-{version}", "keepers:Keeper/any").result()
    return address.partition("/")[0]


def start_agents(lab: Lab, report: FaultReport) -> tuple[Client, list[str], list[str]]:
    """Agents on worker-1, others on worker-2, and room on worker-2 for all of them."""
    client = lab.start()
    groups = []
    for name, slots in (("worker-1", SLOTS), ("worker-2", 2 * SLOTS)):
        lab.add(name, slots)
        kind = deploy(lab, client, name)
        group = [f"{kind}/{number}" for number in range(AGENTS)]
        for agent in group:
            host = client.call(agent, "count", 90.0)["host"]
            if host != name:
                raise Broken(f"{agent} lives on {host}, not on {name}")
        groups.append(group)
    report.note(f"{AGENTS} agents on each of worker-1 and worker-2 answer")
    return client, groups[0], groups[1]


def partition(lab: Lab, report: FaultReport) -> None:
    """A worker is disconnected for 40 s while its agents work; one of them is killed meanwhile."""
    cut(lab, report, lambda load, agents, cut_s: time.sleep(CUT_S))


def long_partition(lab: Lab, report: FaultReport) -> None:
    """A worker is disconnected until its agents have started elsewhere, and the old ones still live when it is back."""
    # Ray on a node that does not hear of its head for 60 s ends itself; here it must not.
    lab.environment["RAY_gcs_rpc_server_reconnect_timeout_s"] = "600"

    def wait(load: Load, agents: list[str], cut_s: float) -> None:
        until(lambda: load.answered_since(cut_s, agents), MOVED_TIMEOUT_S, "the agents answer from elsewhere")
        time.sleep(5.0)

    cut(lab, report, wait)


def cut(lab: Lab, report: FaultReport, wait: Callable[[Load, list[str], float], None]) -> None:
    client, agents, others = start_agents(lab, report)
    host = lab.workers["worker-1"]
    kind = agents[0].partition("/")[0]
    busy, neighbour = f"{kind}/busy", f"{kind}/neighbour"
    work = {"neighbour": neighbour, "seconds": BUSY_S}
    client.ask("call", busy, "go_on", work, timeout_s=600.0)
    load = Load(client, agents + others)
    until(lambda: load.answered_since(0.0, agents + others), 30.0, "all agents answer")
    until(lambda: traces(lab.agent_log(host), 0.0).get("tick"), 30.0, "the busy agent leaves traces")

    cut_s = lab.link(host, "down")
    report.note("worker-1 is cut off")
    client.ask("kill", neighbour, "raised during a partition").result()
    killed_s = time.monotonic()
    report.note("the neighbour of its busy agent is killed, by an order on the control node")
    # Nobody can ask the busy agent while it is busy: its first answer is its successor's, or comes when it is done.
    load.add(busy)
    agents.append(busy)
    wait(load, agents, cut_s)
    back_s = lab.link(host, "up")
    report.note(f"worker-1 is back; calls meanwhile: {load.outcomes(cut_s)}")
    until(lambda: load.answered_since(back_s, agents + others), MOVED_TIMEOUT_S, "all agents answer again")
    time.sleep(10.0)  # For what the old ones may still do.
    load.end()
    log = lab.agent_log(host)
    report.note(
        f"the busy agent wrote on worker-1 after the cut: {traces(log, cut_s)}", old=traces(log, cut_s)
    )

    check_calls(report, load, agents, others, cut_s)
    began_s = load.first_answer_s(busy, cut_s)
    began = [(line["at_s"], line["what"]) for line in log]
    late = [at_s - killed_s for at_s, what in began if what == "tick" and at_s > killed_s + LEASE_S + SLACK_S]
    report.check("K9", "the killed agent began nothing later than the lease", not late, late[:5])
    late = [
        at_s - cut_s for at_s, what in began if what == EFFECT and cut_s + LEASE_S + SLACK_S < at_s < back_s
    ]
    report.check("K9", "no effect began on the cut-off side later than the lease", not late, late[:5])
    late = [at_s - began_s for at_s, what in began if what in (EFFECT, CHECKPOINT) and at_s > began_s]
    report.check(
        "A3", "no effect or checkpoint of an agent is taken after its successor began", not late, late[:5]
    )
    try:
        client.call(neighbour, "tick", 10.0, number=0)
    except Refused as error:
        report.check("K4", "the order stands afterwards", error.code == "refused.killed", error.code)
    else:
        report.check("K4", "the order stands afterwards", False, "it answered")


def node_lost(lab: Lab, report: FaultReport) -> None:
    """Every process of a worker is ended with SIGKILL."""
    client, agents, others = start_agents(lab, report)
    load = Load(client, agents + others)
    until(lambda: load.answered_since(0.0, agents + others), 30.0, "all agents answer")
    time.sleep(3.0)
    lost_s = time.monotonic()
    report.note(f"{lab.kill_all(lab.workers['worker-1'])} processes of worker-1 are killed")
    until(lambda: load.answered_since(lost_s, agents + others), MOVED_TIMEOUT_S, "all agents answer again")
    time.sleep(3.0)
    load.end()
    check_calls(report, load, agents, others, lost_s)


def slow_link(lab: Lab, report: FaultReport) -> None:
    """Each frame to and from a worker takes 250 ms longer."""
    client, agents, others = start_agents(lab, report)
    host = lab.workers["worker-1"]
    kind = agents[0].partition("/")[0]
    lab.hosts.delay(host, DELAY_MS)
    report.note(f"the link of worker-1 takes {DELAY_MS} ms longer, each way")
    slow_s = time.monotonic()
    load = Load(client, agents + others)
    busy = {"neighbour": f"{kind}/neighbour", "seconds": 600.0}
    client.ask("call", f"{kind}/busy", "go_on", busy, timeout_s=600.0)
    time.sleep(30.0)
    client.ask("kill", f"{kind}/neighbour", "raised over a slow link").result()
    killed_s = time.monotonic()
    time.sleep(5.0)
    load.end()
    log = lab.agent_log(host)
    report.note(f"the busy agent wrote: {traces(log, slow_s)}", busy=traces(log, slow_s))
    check_calls(report, load, agents, others, slow_s)
    took_s = sorted(one.took_s for one in load.asked if one.agent in agents and one.is_answered)
    median_s = took_s[len(took_s) // 2]
    report.note(f"half of the answers took {median_s * 1e3:.0f} ms at most", median_s=median_s)
    if median_s < 2 * DELAY_MS / 1e3:
        raise Broken("the link was not slow")
    errors = load.errors(agents)
    report.check("N1", "what crosses a slow link is slow, and nothing else", not errors, errors)
    ended = [line["what"] for line in log if line["what"].startswith("effect: ") and line["at_s"] > slow_s]
    report.check("K9", "effects go on: the lease holds", set(ended) == {"effect: done"}, Counter(ended))
    late = [line["at_s"] - killed_s for line in log if line["what"] == "tick" and line["at_s"] > killed_s]
    held = max(late, default=0.0) <= LEASE_S + SLACK_S
    report.check("K9", "an order holds there no later than the lease", held, late[-1:])


def clock_set(lab: Lab, report: FaultReport) -> None:
    """A worker's clock is late, and then set too far ahead; after that the control node's own is set ahead and back."""
    lab.have_clocks()
    host = lab.host("worker-1")
    lab.set_clock(host, -LATE_S)
    client, agents, others = start_agents(lab, report)
    report.note(f"the clock of worker-1 is {LATE_S} s late")
    kind = agents[0].partition("/")[0]
    load = Load(client, agents + others)
    busy = {"neighbour": f"{kind}/neighbour", "seconds": 600.0}
    client.ask("call", f"{kind}/busy", "go_on", busy, timeout_s=600.0)
    time.sleep(10.0)
    set_s = lab.set_clock(host, EARLY_S)
    report.note(f"it is set to {EARLY_S} s ahead")
    time.sleep(15.0)
    told = client.ask("status").result()["clocks_off"]
    client.ask("kill", f"{kind}/neighbour", "raised under a wrong clock").result()
    killed_s = time.monotonic()
    time.sleep(5.0)
    load.end()
    log = lab.agent_log(host)
    report.note(f"the busy agent wrote since then: {traces(log, set_s)}", busy=traces(log, set_s))
    check_calls(report, load, agents, others, load.asked[0].began_s)
    errors = load.errors(agents)
    report.check("N8", "agents under a wrong clock answer as others do", not errors, errors)
    ended = Counter(line["what"] for line in log if line["what"].startswith("effect: "))
    report.check("N8", "and have their effects", set(ended) == {"effect: done"}, ended)
    late = [line["at_s"] - killed_s for line in log if line["what"] == "tick" and line["at_s"] > killed_s]
    held = max(late, default=0.0) <= LEASE_S + SLACK_S
    report.check("K9", "an order holds there no later than the lease", held, late[-1:])
    held = [round(ahead_s, -1) for ahead_s in told.values()] == [EARLY_S]
    report.check("N8", "the node whose clock is off is named", held, told)

    for ahead_s in (LATE_S, 0):
        set_control_clock(lab, report, client, agents + others, ahead_s)


def set_control_clock(lab: Lab, report: FaultReport, client: Client, agents: list[str], ahead_s: int) -> None:
    load = Load(client, agents)
    until(lambda: load.answered_since(0.0, agents), 30.0, "all agents answer")
    set_s = lab.set_clock(lab.head, ahead_s)
    until(lambda: load.answered_since(set_s + 2.0, agents), MOVED_TIMEOUT_S, "all agents answer again")
    load.end()
    silent_s = max(load.first_answer_s(agent, set_s + 2.0) for agent in agents) - set_s
    report.note(
        f"the control node's clock is set to {ahead_s} s ahead: all answer {silent_s:.0f} s later, calls: {load.outcomes(set_s)}"
    )
    report.check("N8", f"with that clock set to {ahead_s:+d} s they answer again soon", silent_s < 15.0)
    bad = load.without_one_end()
    report.check("D1", f"each call ended once, also then ({ahead_s:+d} s)", not bad, bad[:5])


def control_store_lost(lab: Lab, report: FaultReport) -> None:
    """Ray's control store is killed and started again 10 s later; its state is in a Redis on another host."""
    redis(lab)
    client, agents, others = start_agents(lab, report)
    load = Load(client, agents + others)
    until(lambda: load.answered_since(0.0, agents + others), 30.0, "all agents answer")
    lost_s = time.monotonic()
    start = lab.kill_control_store()
    report.note("the control store is killed")
    time.sleep(10.0)
    report.note(f"calls without it: {load.outcomes(lost_s)}", without=load.outcomes(lost_s))
    start()
    back_s = time.monotonic()
    report.note("it is started again")
    until(
        lambda: load.answered_since(back_s + 20.0, agents + others),
        MOVED_TIMEOUT_S,
        "all agents answer again",
    )
    moved_s = time.monotonic()
    killed = lab.kill_all(lab.workers["worker-1"])
    report.note(f"{killed} processes of worker-1 are killed: whether actors are started elsewhere")
    until(
        lambda: load.answered_since(moved_s, agents),
        MOVED_TIMEOUT_S,
        "the agents of worker-1 answer elsewhere",
    )
    load.end()
    before = [one for one in load.asked if one.began_s + one.took_s < moved_s]
    errors = {one.outcome for one in before if not one.is_answered}
    report.check("D1", "agents talk on while the control store is away", not errors, errors)
    check_calls(report, load, agents, others, moved_s)


def head_lost(lab: Lab, report: FaultReport) -> None:
    """Every process of the control node is killed; Ray and the platform are started there again, with the same Redis."""
    redis(lab)
    client, agents, others = start_agents(lab, report)
    load = Load(client, agents + others)
    until(lambda: load.answered_since(0.0, agents + others), 30.0, "all agents answer")
    lost_s = time.monotonic()
    report.note(f"{lab.kill_all(lab.head)} processes of the control node are killed")
    load.end()
    client = lab.start()
    report.note("Ray and the platform are started again")
    after = Load(client, agents + others)
    until(lambda: after.answered_since(0.0, agents + others), MOVED_TIMEOUT_S, "all agents answer again")
    after.end()
    after.asked += [one for one in load.asked if one.is_answered]
    silent_s = max(after.first_answer_s(agent, lost_s) for agent in agents + others) - lost_s
    report.note(
        f"all agents answer {silent_s:.0f} s after the loss: {after.outcomes(lost_s)}", silent_s=silent_s
    )
    bad = after.without_one_end()
    report.check("D1", "each call ended in one answer or one typed error, in time", not bad, bad[:5])
    lost = after.lost()
    report.check("A5", "no acknowledged count is lost or given twice", not lost, lost)


def replicas_lost(lab: Lab, report: FaultReport) -> None:
    """With three replicas, the leader's host is cut off for good; then the control node is lost with its disk."""

    def voters() -> set[str]:
        return {
            row["member"] for row in lab.aip("consensus", "members") if row["role"] in ("leader", "follower")
        }

    redis(lab)
    client, agents, others = start_agents(lab, report)
    lab.aip("down")
    lab.up("--replicas", "3")
    lab.add("worker-3", 2 * SLOTS)
    lab.aip("project", "create", "acme")
    lab.aip("bank", "deposit", "acme", "1")
    (folder,) = (lab.workers["worker-1"].root / HOME[1:]).glob(".aip.nodes/*/*/m-*")
    lab.aip("consensus", "transfer", folder.name)
    cut_s = lab.link(lab.workers["worker-1"], "down")
    lab.aip("bank", "deposit", "acme", "1")
    report.note(f"a payment was durable {time.monotonic() - cut_s:.1f} s after the leader's host was cut off")
    until(lambda: "m-4" in voters(), MOVED_TIMEOUT_S, "a new member votes")
    took_s = time.monotonic() - cut_s
    report.note(f"m-4 votes after {took_s:.0f} s", replaced_s=took_s)
    report.check("C4", "the place of a lost member is taken within a minute", took_s < 60.0, took_s)

    load = Load(lab.client(), agents + others)
    until(lambda: load.answered_since(0.0, agents + others), MOVED_TIMEOUT_S, "all agents answer")
    load.end()
    lab.aip("bank", "deposit", "acme", "1")
    lost_s = time.monotonic()
    lab.kill_all(lab.head)
    lab.head.run("rm", "-r", f"{HOME}/.aip", f"{HOME}/.aip.nodes")
    client = lab.start("--restore")
    after = Load(client, agents + others)
    until(lambda: after.answered_since(0.0, agents + others), MOVED_TIMEOUT_S, "all agents answer again")
    report.note(f"all agents answer {time.monotonic() - lost_s:.0f} s after the loss of the control node")
    after.end()
    after.asked += [one for one in load.asked if one.is_answered]
    report.check("C1", "no count from before the last payment is lost", not after.lost(), after.lost())
    paid = [row["usd_micro"] for row in lab.aip("bank", "accounts") if row["account"] == "project:acme"]
    report.check("C1", "no payment is lost", paid == [3_000_000], paid)


def redis(lab: Lab) -> None:
    """A host with Redis, which Ray's control store is told to keep its state in."""
    store = lab.hosts.add("store")
    store.start(
        "redis-server",
        "--bind",
        store.address,
        "--protected-mode",
        "no",
        "--dir",
        "/tmp",
        output=subprocess.DEVNULL,
    )
    lab.environment["RAY_REDIS_ADDRESS"] = f"{store.address}:6379"


def disk_full(lab: Lab, report: FaultReport) -> None:
    """The disk of AIP_HOME is full for a while."""
    home = f"{HOME}/.aip"
    lab.head.run("sh", "-c", f"mkdir -m 700 {home} && mount -t tmpfs -o size={DISK},mode=700 home {home}")
    client, agents, others = start_agents(lab, report)
    load = Load(client, agents + others)
    until(lambda: load.answered_since(0.0, agents + others), 30.0, "all agents answer")
    lab.head.run("sh", "-c", f"cat /dev/zero >{home}/ballast 2>/dev/null || true")
    full_s = time.monotonic()
    report.note("the disk is full")
    time.sleep(25.0)
    report.note(f"calls meanwhile: {load.outcomes(full_s)}", meanwhile=load.outcomes(full_s))
    lab.head.run("rm", f"{home}/ballast")
    room_s = time.monotonic()
    report.note("there is room again")
    until(lambda: load.answered_since(room_s, agents + others), MOVED_TIMEOUT_S, "all agents answer again")
    load.end()
    said = Counter(one.text for one in load.asked if not one.is_answered)
    report.note(f"what the errors said: {dict(said.most_common(5))}", said=dict(said))
    bad = load.without_one_end()
    report.check("D1", "each call ended in one answer or one typed error, in time", not bad, bad[:5])
    lost = load.lost()
    report.check("A5", "no acknowledged count is lost or given twice", not lost, lost)


def check_calls(report: FaultReport, load: Load, agents: list[str], others: list[str], lost_s: float) -> None:
    """The promises that must hold after the host of `agents` had a fault and the host of `others` had none."""
    silent_s = [load.first_answer_s(agent, lost_s) - lost_s for agent in agents]
    report.note(
        f"its agents answered again after {min(silent_s):.0f} to {max(silent_s):.0f} s", silent_s=silent_s
    )
    report.note(f"calls since then: {load.outcomes(lost_s)}", calls=load.outcomes(lost_s))
    bad = load.without_one_end()
    report.check("D1", "each call ended in one answer or one typed error, in time", not bad, bad[:5])
    errors = load.errors(others)
    report.check("N6", "agents of the other host never noticed", not errors, errors)
    lost = load.lost()
    report.check("A5", "no acknowledged count is lost or given twice", not lost, lost)


def traces(log: list[dict[str, Any]], when_s: float) -> dict[str, str]:
    """The traces after that time: their number, and the delay of the last one."""
    found = Counter(line["what"] for line in log if line["at_s"] > when_s)
    last_s = {line["what"]: line["at_s"] - when_s for line in log}
    return {what: f"{times}, the last after {last_s[what]:.1f} s" for what, times in found.most_common()}


def summary(reports: list[FaultReport]) -> Iterator[str]:
    """Print a line for each fault, with the broken promises below it."""
    for report in reports:
        broken = [what for what, held in report.promises.items() if not held]
        verdict = "BROKEN" if broken else "held"
        yield f"{verdict:6}  {report.name:18}  {len(report.promises):2} promises  {report.took_s:4.0f} s"
        yield from (f"        {what}" for what in broken)


def fleet(lab: Lab, report: FaultReport) -> None:
    """A thousand agents on two workers call a model on a host of its own, and one worker is killed."""
    client, vendor = lab.start(), lab.hosts.add("vendor")
    workers = [lab.add(name, 2 * SLOTS) for name in ("worker-1", "worker-2")]
    until(
        lambda: len(client.ask("ask", "orchestrator", "status").result()["nodes"]) == 3,
        MOVED_TIMEOUT_S,
        "both workers have joined",
    )
    report.note("both workers have joined")
    script = str(ROOT / "scripts" / "src" / "bench_peers" / "fleet_endpoint.py")
    load, command = runpy.run_path(script), vendor.command([sys.executable, script, vendor.address])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as model:
        assert model.stdout is not None
        url, steps = model.stdout.readline().strip(), FLEET * load["STEPS"]

        def seen() -> Counter[str]:
            return Counter(json.loads(vendor.run("curl", "-s", f"{url}/seen", capture_output=True).stdout))

        folder = lab.head.root / HOME[1:] / "fleet"
        folder.mkdir()
        (folder / "clerk.py").write_text(load["AGENT"])
        (folder / "plan.yaml").write_text(
            load["plan"](url, FLEET, api_key="secret:WRITER", concurrency=FLEET // 2)
        )
        keep = (sys.executable, "-m", "aip.cli", "secret", "set", "WRITER")
        lab.head.run(*keep, env=lab.environment, stdin=None, input="sk-of-the-model", capture_output=True)
        run = client.ask("submit", f"{HOME}/fleet/plan.yaml", {"items": list(range(FLEET))}).result()
        until(lambda: seen()["steps"] > steps // 3, MOVED_TIMEOUT_S, "a third of the steps is made")
        lab.kill_all(workers[0])
        report.note(f"worker-1 is killed; the model has seen {dict(seen())}")
        until(
            lambda: client.ask("run", run).result()["state"] != "running", 2 * MOVED_TIMEOUT_S, "the run ends"
        )
        view, calls = client.ask("run", run).result(), seen()
    items, spent = view["tasks"]["work"]["items"], view["spend"]["spent"]["tokens"]
    report.note(
        f"the run has {view['state']} and was charged {spent} tokens; the model has seen {dict(calls)}",
        **calls,
    )
    report.check("N6", "every item was finished", items["done"] == FLEET, items)
    report.check("N11", "no request left from the control node", not calls[lab.head.address], calls)
    report.check("N12", "both workers made requests", all(calls[one.address] for one in workers), calls)
    report.check(
        "W1", "only calls in flight were made again", steps <= calls["steps"] <= steps + FLEET // 2, calls
    )
    report.check("L4", "the run was charged at least what the model counted", spent >= calls["tokens"], spent)
    verify = (sys.executable, "-m", "aip.cli", "audit", "verify")
    verified = lab.head.run(*verify, env=lab.environment, check=False, capture_output=True)
    report.check("N11", "the one audit log verifies", not verified.returncode, verified.stdout)


FAULTS: dict[
    str, tuple[Callable[[Lab, FaultReport], None], tuple[str, ...]]
] = {  # And Debian's packages for it.
    "partition": (partition, ()),
    "long-partition": (long_partition, ()),
    "node-lost": (node_lost, ()),
    "fleet": (fleet, ("curl",)),
    "slow-link": (slow_link, ("vde-switch", "vde-wirefilter")),
    "clock-set": (clock_set, ()),
    "control-store-lost": (control_store_lost, ("redis-server",)),
    "head-lost": (head_lost, ("redis-server",)),
    "replicas-lost": (replicas_lost, ("redis-server",)),
    "disk-full": (disk_full, ()),
}


@click.command()
@click.option("--only", type=click.Choice(list(FAULTS)), help="One fault instead of all.")
@click.option("--json", "machine", is_flag=True, help="One JSON object on stdout; the report goes to stderr.")
def main(only: str | None, machine: bool) -> None:
    """Hosts of a cluster fail, on this machine."""

    def say(line: str) -> None:
        click.echo(line, err=machine)

    why = missing()
    if why:
        click.echo(f"faults: {why}", err=True)
        sys.exit(CANNOT)
    alone()
    reports = []
    for name in [only] if only else FAULTS:
        fault, packages = FAULTS[name]
        say(f"{name}: {(fault.__doc__ or '').strip()}")
        report = FaultReport(name, say)
        reports.append(report)
        try:
            with Hosts(say, packages) as hosts:
                fault(Lab(hosts, say), report)
        except NotHere as error:
            click.echo(f"faults: {error}", err=True)
            sys.exit(CANNOT)
        except (Broken, Refused) as error:
            report.check("all", "the platform went on", False, error)
        report.took_s = time.monotonic() - report.began_s
    for line in summary(reports):
        say(line)
    if machine:
        told = {report.name: {"promises": report.promises, "seen": report.seen} for report in reports}
        click.echo(json.dumps(told))
    sys.exit(0 if all(all(report.promises.values()) for report in reports) else 1)


if __name__ == "__main__":
    main()
