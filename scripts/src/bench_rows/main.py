"""`scripts/bench NAME [--json] [--peers] [--large]`: measurements, each beside a floor or another system in the same run.

Rows are printed as they are measured: as JSON, one object a line (docs/benchmarks.md), or as a table at the end, with the
progress on stderr. The exit code is 0 even if a goal is missed; `--strict` makes it 1.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import click
from failures.main import main as failures
from rich.console import Console
from rich.table import Table

from bench_rows import (
    ask,
    audit,
    backlog,
    breaker,
    chat,
    cluster,
    compute,
    consensus,
    conversations,
    database,
    durable,
    economy,
    effects,
    embedded,
    fleet,
    gateway,
    guard,
    health,
    identity,
    idle,
    journal,
    kept,
    keys,
    kill,
    knowledge,
    loop,
    memory,
    messages,
    paid_calls,
    partitions,
    peers,
    plan_check,
    policy,
    proxy,
    registry,
    rules,
    run_machine,
    scale,
    sealing,
    service_load,
    sleepers,
    small_runs,
    start,
    steady,
    wake,
    workspace,
)
from bench_rows.row import Row
from bench_rows.stage import stage

Plain = dict[str, Any]
MARKS = {True: "[green]met[/]", False: "[red]missed[/]", None: ""}


@dataclass(frozen=True, slots=True)
class Options:
    peers: bool
    large: bool
    questions: Path | None = None
    turns: int = 1
    commit: str = ""
    places: tuple[int, ...] = tuple(scale.PLACES)


def runtime(options: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("asking agents")
        yield from plain(asked := ask.rows(platform))
        say("waking agents")
        yield from plain(woken := wake.rows(platform, large=options.large))
        say("looking at health")
        yield from plain(health.rows(platform))
    yield from _peers(options, "runtime", [*asked, *woken])
    say("breaker and journal")
    yield from breaker.rows()
    yield from journal.rows()


def plans(options: Options) -> Iterator[Plain]:
    def ours(rounds: int) -> list[Row]:
        with stage() as platform:
            say("running durable plans")
            return durable.rows(platform, rounds=rounds)

    if options.peers:
        yield from plain(peers.in_turns(lambda: ours(1), peers.PEERS["plans"], options.turns))
    else:
        yield from plain(ours(durable.ROUNDS))
    say("checking plans, driving the run's machine")
    yield from plan_check.rows()
    yield from run_machine.rows()


def many_runs(options: Options) -> Iterator[Plain]:
    def ours() -> list[Row]:
        with stage() as platform:
            say("submitting small runs")
            return small_runs.rows(platform)

    yield from plain(peers.in_turns(ours, peers.PEERS["runs"], options.turns) if options.peers else ours())
    with stage() as platform:
        say("keeping a thousand runs at work")
        yield small_runs.memory_row(platform).plain()


def idling(_: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("leaving a platform with a gateway alone")
        yield from plain(idle.rows(platform))


def in_application(options: Options) -> Iterator[Plain]:
    say("starting an application that embeds the platform")
    yield from plain(
        peers.in_turns(embedded.rows, [embedded.PEER], options.turns) if options.peers else embedded.rows()
    )


def looping(options: Options) -> Iterator[Plain]:
    def ours() -> list[Row]:
        with stage() as platform:
            say("asking an agent whose model calls a tool nine times")
            return loop.rows(platform)

    yield from plain(peers.in_turns(ours, peers.PEERS["loop"], options.turns) if options.peers else ours())


def fleets(options: Options) -> Iterator[Plain]:
    with fleet.endpoint() as url:
        with stage() as platform:
            say("fleets of agents that call a model")
            yield from plain(ours := list(fleet.size_rows(fleet.Fleet(platform, url), large=options.large)))
        for peer in peers.PEERS["fleet"] if options.peers else ():
            say(f"asking {peer.name} the same")
            yield from plain(peers.rows(peer, ours, peer.name, url))
        with stage(fleet.NODES) as platform:
            say("a fleet on three nodes, then under a rate limit")
            yield from plain(list(fleet.node_rows(on_nodes := fleet.Fleet(platform, url))))
            yield from plain(list(fleet.limit_rows(on_nodes)))
        if options.large:
            with stage(fleet.FROM_ZERO) as platform:
                say("a fleet for which nodes have to come")
                yield from plain(list(fleet.autoscaling_rows(fleet.Fleet(platform, url))))


def at_scale(options: Options, names: Iterable[str] = scale.BENCHES) -> Iterator[Plain]:
    count, rounds = (scale.COUNT_LARGE, scale.ROUNDS_LARGE) if options.large else (scale.COUNT, scale.ROUNDS)
    loads = {
        scale.CALLS: scale.call_rows(count, rounds, with_peers=options.peers),
        scale.MESSAGES: scale.message_rows(count),
        scale.FLEET: scale.fleet_rows(count, options.places),
        scale.CHAT: scale.chat_rows(count, options.places),
    }
    for name in names:
        say(f"{name}, {count:,} at a time")
        yield from plain(loads[name])


def killing(options: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("ordering ten thousand agents to stop, again and again")
        yield from plain(kill.rows(platform, rounds=kill.ROUNDS_LARGE if options.large else kill.ROUNDS))


def several_nodes(options: Options) -> Iterator[Plain]:
    with stage(cluster.BETWEEN) as platform:
        say("asking from node to node")
        yield from plain(cluster.between_rows(platform))
    if options.large:
        with stage(cluster.FLOW) as platform:
            say("ten thousand agents come, and nodes with them")
            yield from plain(cluster.flow_rows(platform))


def http(options: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("asking agents over HTTP")
        yield from plain(gateway.rows(platform))
        say("searching among agents")
        yield from plain(registry.rows(platform))


def chatting(_: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("one conversation, then a thousand at once")
        yield from plain(chat.rows(platform))


def divided_broker(_: Options) -> Iterator[Plain]:
    for count in partitions.COUNTS:
        say(f"a crowd, with broker_partitions: {count}")
        with stage(settings=partitions.settings(count)) as platform:
            yield from plain(list(partitions.rows(platform, count)))


def steady_turns(options: Options) -> Iterator[Plain]:
    say("streamed turns at steady rates, on each server in turn")
    try:
        yield from (row.plain() for row in steady.rows(with_peers=options.peers, commit=options.commit))
    except peers.PeerFailed as failed:
        raise click.ClickException(str(failed)) from None


def loaded_service(options: Options) -> Iterator[Plain]:
    yield from steady_turns(options)
    with stage() as platform:
        say("turns and webhooks at a rising rate, then a crowd at once")
        crowd = service_load.CROWD_LARGE if options.large else service_load.CROWD
        yield from plain(service_load.rows(platform, crowd=crowd))


def guarded_server(_: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("calling a tool server with and without the guard")
        yield from plain(guard.rows(platform))


def model_proxy(options: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("calling a model through each proxy in turn")
        yield from plain(proxy.rows(platform, with_peer=options.peers))


def first_second(_: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("typing commands")
        yield from plain(start.command_rows(platform))
        say("calling agents with new code")
        yield from plain([start.pool_row(platform)])
    say("starting platforms and bare Rays in turn")
    yield from plain(start.up_rows())


def identities(_: Options) -> Iterator[Plain]:
    say("verifying credentials")
    yield from plain(identity.rows())
    with stage() as platform:
        say("waking agents, none of which gets a key")
        yield from plain(wake.rows(platform, passive=1_000))


def idle_memories(options: Options) -> Iterator[Plain]:
    say("filling memories and dropping them")
    yield memory.idle_memory(memory.MEMORIES_LARGE if options.large else memory.MEMORIES).plain()


def memories(options: Options) -> Iterator[Plain]:
    say("searching memories")
    for row in memory.rows(options.questions, large=options.large, beside=options.peers):
        yield row.plain()


def messaging(options: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("sending messages")
        yield from plain(messages.rows(platform))
    ours: list[Row] = []
    for host in backlog.HOSTS:
        say(f"draining backlogs, {host}")
        for row in backlog.rows(host, backlog.SIZES_LARGE if options.large else backlog.SIZES):
            ours.append(row)
            yield row.plain()
    if options.peers:
        say(f"asking {backlog.PEER.name} the same")
        yield from plain(peers.rows(backlog.PEER, ours))


def selling(_: Options) -> Iterator[Plain]:
    with stage() as platform:
        say("paying, and selling calls")
        yield from plain(economy.rows(platform))
        say("calls that strangers pay for")
        yield from plain(paid_calls.rows(platform))


def at_rest(_: Options) -> Iterator[Plain]:
    say("running durable plans in a sealed home and in an open one")
    yield from plain(sealing.rows())


def threshold_keys(_: Options) -> Iterator[Plain]:
    say("signing and unsealing with four nodes")
    yield from plain(keys.rows())


def replicated(options: Options) -> Iterator[Plain]:
    say("writing to three replicas, and killing their leaders")
    yield from plain(list(consensus.rows(peers=options.peers, kills=100 if options.large else 10)))


def services(_: Options) -> Iterator[Plain]:
    say("calling a service that sleeps, and one that is awake")
    yield from plain(compute.rows())
    with stage() as platform:
        say("keeping effects")
        yield from plain(kept.rows(platform))


def workspaces(_: Options) -> Iterator[Plain]:
    with stage(settings=workspace.SETTINGS) as platform:
        say("running commands and editing files in a workspace")
        yield from plain(workspace.rows(platform))


def governance(options: Options) -> Iterator[Plain]:
    """The checks on the path of every message: policy, audit, effects, kill."""
    for name in ("policy", "audit", "effects", "kill"):
        say(name)
        yield from BENCHES[name](options)


BENCHES: dict[str, Callable[[Options], Iterator[Plain]]] = {
    "runtime": runtime,
    "plans": plans,
    "runs": many_runs,
    "idle": idling,
    "loop": looping,
    "embedded": in_application,
    "database": lambda options: plain(database.rows(with_peers=options.peers, is_large=options.large)),
    "fleet": fleets,
    "scale": at_scale,
    **{name: partial(at_scale, names=[name]) for name in scale.BENCHES},
    "breaker": lambda _: iter(breaker.rows()),
    "journal": lambda _: iter(journal.rows()),
    "shard": lambda options: plain(
        sleepers.rows(sleepers.AGENTS_LARGE if options.large else sleepers.AGENTS)
    ),
    "policy": lambda _: plain(policy.rows() + rules.rows()),
    "audit": lambda options: plain(
        audit.rows(audit.SIZE_LARGE, audit.KILLS_LARGE) if options.large else audit.rows()
    ),
    "effects": lambda _: effects.rows(),
    "kill": killing,
    "gateway": http,
    "chat": chatting,
    "service": loaded_service,
    "steady": steady_turns,
    "partitions": divided_broker,
    "conversations": lambda options: plain(
        conversations.rows(conversations.COUNT_LARGE if options.large else conversations.COUNT)
    ),
    "guard": guarded_server,
    "proxy": model_proxy,
    "governance": governance,
    "identity": identities,
    "keys": threshold_keys,
    "memory": memories,
    "knowledge": lambda options: (row.plain() for row in knowledge.rows(options.questions, options.large)),
    "workspace": workspaces,
    "idle_memory": idle_memories,
    "messages": messaging,
    "cluster": several_nodes,
    "compute": services,
    "consensus": replicated,
    "economy": selling,
    "plan_check": lambda _: iter(plan_check.rows()),
    "start": first_second,
    "sealing": at_rest,
    "run_machine": lambda _: iter(run_machine.rows()),
}
PARTS = (
    "breaker",
    "journal",
    "plan_check",
    "run_machine",
    "policy",
    "audit",
    "effects",
    "kill",
    "steady",
    *scale.BENCHES,
)  # Other benchmarks include these.
ALL = tuple(name for name in BENCHES if name not in PARTS)


def _peers(options: Options, bench: str, ours: list[Row]) -> Iterator[Plain]:
    """Once our platform is down: a peer has the machine for itself, as we had it."""
    if options.peers:
        for peer in peers.PEERS[bench]:
            say(f"asking {peer.name} the same")
            yield from plain(peers.rows(peer, ours))


def plain(rows: Iterable[Row]) -> Iterator[Plain]:
    return (row.plain() for row in rows)


def say(text: str) -> None:
    print(f"bench: {text}", file=sys.stderr, flush=True)


def table(rows: list[Plain]) -> Table:
    shown = Table(title=f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}", title_justify="left")
    for column in ("row", "value", "beside", "ratio", "goal", ""):
        shown.add_column(column, justify="right" if column in ("value", "ratio", "goal") else "left")
    bench = ""
    for row in rows:
        if row["bench"] != bench:
            bench = row["bench"]
            shown.add_section()
        reference = f"{row['reference'] or ''} {_number(row['reference_value'])}".strip()
        value = f"{_number(row['value'])} {row['unit']}" if row["value"] is not None else "did not end"
        goal = _number(row["goal"])
        shown.add_row(row["row"], value, reference, _number(row["ratio"]), goal, MARKS[row["met"]])
    return shown


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if abs(value) >= 1_000 else f"{value:.3g}"


@click.command()
@click.argument("name", type=click.Choice([*BENCHES, "all"]))
@click.option("--json", "as_json", is_flag=True, help="One JSON object a row, as they are measured.")
@click.option("--peers", is_flag=True, help="Beside other systems too, in environments under AIP_BENCH_HOME.")
@click.option("--large", is_flag=True, help="Also what takes a gigabyte or a minute.")
@click.option(
    "--questions",
    type=click.Path(exists=True, path_type=Path),
    help="For memory: measure only recall, on a file or folder of REALTALK, FriendsQA or MuSiQue. "
    "For knowledge: of SQuAD, XQuAD, TAT-QA or ObliQA, or a folder of similar documents.",
)
@click.option(
    "--turns",
    type=click.IntRange(1),
    default=peers.TURNS,
    show_default=True,
    help="For plans, runs, loop and embedded with --peers: how often each system is measured.",
)
@click.option(
    "--commit", default="", help="For service and steady: measure AIP at this commit in the same run."
)
@click.option(
    "--nodes",
    type=click.IntRange(1, 2),
    help="For scale_fleet and scale_chat: measure only on one node, or only on two.",
)
@click.option("--strict", is_flag=True, help="Exit code 1 where a goal is missed.")
def main(
    name: str,
    as_json: bool,
    peers: bool,
    large: bool,
    questions: Path | None,
    turns: int,
    commit: str,
    nodes: int | None,
    strict: bool,
) -> None:
    """Measure the platform. Numbers of a busy machine say little: compare ratios.

    `scripts/bench failures` shows what becomes of payments when things go wrong. It has its own --help, and is no part of `all`.
    """
    if commit and name not in ("service", "steady", "all"):
        raise click.UsageError(f"--commit applies only to service and steady, and not to {name}")
    if nodes and name not in ("scale", scale.FLEET, scale.CHAT, "all"):
        raise click.UsageError(f"--nodes applies only to scale_fleet and scale_chat, and not to {name}")
    places = (nodes,) if nodes else tuple(scale.PLACES)
    found: list[Plain] = []
    began = time.monotonic()
    for bench in ALL if name == "all" else (name,):
        for row in BENCHES[bench](Options(peers, large, questions, turns, commit, places)):
            found.append(row)
            if as_json:
                print(json.dumps(row), flush=True)
    if not as_json:
        width = None if sys.stdout.isatty() else 160
        Console(width=width).print(table(found))
    say(f"{len(found)} rows in {time.monotonic() - began:.0f} s")
    if strict and any(row["met"] is False for row in found):
        raise SystemExit(1)


if __name__ == "__main__":
    if sys.argv[1:2] == ["failures"]:  # It gives verdicts and no measurements, so it has its own options.
        failures(sys.argv[2:], prog_name="scripts/bench failures")
    main(prog_name="scripts/bench")
