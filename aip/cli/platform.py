"""`aip up | down | status | metrics | doctor`: starts, stops and inspects the platform on this machine."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

import click

from ..errors import AIPError, PlatformUnavailable
from ..storage.settings import DATABASE_URL
from .framework import text
from .framework.arguments import DURATION, NODES, behind_tls_proxy
from .framework.command import Command
from .framework.exit_code import ExitCode
from .framework.output import Column, show_rows, show_value
from .framework.session import Json, Session, current_session, memory_bytes, platform_cost

if TYPE_CHECKING:
    from aip.actors.records.processes import Stopped

    from ..gateway.lifecycle import Opening
    from ..telemetry.metrics import Measure


@click.command(
    "up",
    cls=Command,
    examples="""
    aip up
    aip up --dashboard --idle-stop 2h
    aip up --foreground --gateway 127.0.0.1:8700
    aip up --nodes 3 --slots-per-node 2000
    aip up --nodes 0..5 --node-idle 10m
    aip up --nodes 3 --replicas 3
    aip up --restore
    aip up --database postgresql://aip@db.example.com/shop
    aip up --address 127.0.0.1:6379
    """,
)
@click.option(
    "--foreground",
    is_flag=True,
    help="For a process manager: stay, log to stderr, drain on SIGTERM, and exit with 7 if the platform dies.",
)
@click.option(
    "--drain", type=DURATION, help="With --foreground: wait this long for work in progress (default: 20s)."
)
@click.option(
    "--gateway",
    metavar="HOST:PORT",
    help="Also open the gateway there, without TLS. `aip gateway up` has its other options.",
)
@behind_tls_proxy
@click.option("--dashboard", is_flag=True, help="Also start Ray's dashboard.")
@click.option(
    "--idle-stop", type=DURATION, help="End the platform after this long without work (default: 30m)."
)
@click.option(
    "--nodes",
    type=NODES,
    default="0",
    help="Further Ray nodes, as processes of this machine: `3`, or `0..5` to scale with demand.",
)
@click.option(
    "--slots-per-node",
    type=click.IntRange(1),
    default=2000,
    show_default=True,
    help="The number of agents that each of them takes.",
)
@click.option(
    "--node-idle", type=DURATION, help="With `0..5`: end a node after this long without use (default: 1m)."
)
@click.option(
    "--upscaling-speed",
    type=click.FloatRange(0.0, min_open=True),
    help="With `0..5`: start at most this many nodes at once for each running one, but up to five (default: 1).",
)
@click.option(
    "--address",
    default="",
    metavar="HOST:PORT",
    help="Join a Ray that already runs on this machine; `auto` for RAY_ADDRESS, or the only one.",
)
@click.option(
    "--replicas",
    type=click.Choice(["1", "3", "5"]),
    help="Keep journals and files on this many nodes (default: as in aip.yaml, else as last time, else 1).",
)
@click.option("--restore", is_flag=True, help="Restore a lost data directory from a majority of its mirrors.")
@click.option(
    "--restore-if-lost",
    is_flag=True,
    help="For start scripts: restore if the data directory is empty and the nodes have mirrors; fail without its keys.",
)
def up(
    session: Session,
    foreground: bool,
    drain: float | None,
    gateway: str | None,
    behind_tls_proxy: bool,
    dashboard: bool,
    idle_stop: float | None,
    nodes: tuple[int, int],
    slots_per_node: int,
    node_idle: float | None,
    upscaling_speed: float | None,
    address: str,
    replicas: str | None,
    restore: bool,
    restore_if_lost: bool,
) -> None:
    """Start the platform, unless it is running.

    The platform keeps running after this command exits, and stops by itself when it has been idle for a while, or on `aip
    down`. With --foreground it runs as long as this command does, and has no idle timeout. A gateway that was open before is
    reopened.

    With --database or AIP_DATABASE_URL, the state is in PostgreSQL, and the data directory may be empty. The platform then has
    no idle timeout. If another head is running, the command fails, or stands by with --foreground.
    """
    from aip.actors.launch.ray_head import LaunchOptions
    from aip.actors.records.running import find

    from ..base.system.extras import require

    require("ray", "`aip up`")
    if address and (dashboard or any(nodes)):
        raise click.UsageError("--address joins an existing Ray, so --nodes and --dashboard have no effect")
    if not nodes[1] and (node_idle is not None or upscaling_speed is not None):
        raise click.UsageError(
            "--node-idle and --upscaling-speed need a range of nodes, such as --nodes 0..5"
        )
    if foreground and idle_stop is not None:
        raise click.UsageError("with --foreground the platform never stops when idle: leave out --idle-stop")
    if drain is not None and not foreground:
        raise click.UsageError(
            "--drain needs --foreground; to drain a background platform, use `aip down --drain`"
        )
    opening = None if gateway is None else _opening(gateway, is_behind_proxy=behind_tls_proxy)
    launch = LaunchOptions(
        address, dashboard, nodes=nodes[0], nodes_max=nodes[1], slots_per_node=slots_per_node
    )
    launch = replace(launch, replicas=int(replicas or 0), restore=restore, restore_if_lost=restore_if_lost)
    if node_idle is not None:
        launch = replace(launch, node_idle_s=node_idle)
    if upscaling_speed is not None:
        launch = replace(launch, upscaling_speed=upscaling_speed)
    head = None
    if os.environ.get(DATABASE_URL, "").strip():
        if replicas or restore or restore_if_lost or idle_stop is not None:
            raise click.UsageError(
                "a platform on a database has no replicas and never stops when idle: "
                "leave out --replicas, --restore, --restore-if-lost and --idle-stop"
            )
        from aip.actors.launch.database_head import Head, hide_url

        hide_url()
        head = Head(session.home, stands_by=foreground)
    else:
        _warn_of_disk(session, is_replicated=launch.replicas > 1 or restore or restore_if_lost)

    def stay(on_ready: Callable[[Any], None] = lambda _: None) -> None:
        from aip.actors.launch.drain import DRAIN_S

        from .foreground import serve

        stopped = serve(
            session, launch, gateway=opening, drain_s=drain or DRAIN_S, on_ready=on_ready, head=head
        )
        if stopped.ended or stopped.left:
            _report_end(session, stopped)

    if foreground:
        stay()
        return
    if head is not None and not head.is_running():
        from .foreground import detach

        detach(session, stay)
        opening = None
    options: dict[str, Any] = {"start": True, "on_progress": session.say}
    if launch != LaunchOptions():
        options["options"] = launch
    if idle_stop is not None:
        options["idle_stop_s"] = idle_stop
    running = find(session.home)
    if running is not None and running.is_embedded:
        from aip.actors.launch.launcher import refuse_embedded

        refuse_embedded(running)
    with closing(session.client.connect(session.home, **options)) as platform:
        status = platform.status()
    if running is not None:
        from aip.actors.launch.unmet_options import refuse_unmet

        refuse_unmet(running, launch, idle_stop not in (None, status.get("idle_stop_s")))
    if opening is None:
        session.reopen_gateway()
    else:
        from ..gateway.lifecycle import open_gateway

        open_gateway(session.home, opening)
        session.say(f"the gateway is open at {opening.endpoint.url}")
    line = f"platform {status.get('platform_id')} at {status.get('address')}"
    show_value(session, status, lambda: session.write(line))
    if problem := status.get("not_ready"):
        session.say(f"{problem['message']}; {problem['hint']}")
    if status.get("dashboard_url"):
        session.say(f"dashboard: {status['dashboard_url']}")
    if status.get("is_guest"):
        from ..governance.kill import settings

        if lacking := settings.signers_lacking(session.home):
            session.say(f"{lacking}: register operators before you need them, with `aip kill reset key NAME`")
    session.say(platform_cost(status))


def _warn_of_disk(session: Session, *, is_replicated: bool) -> None:
    """Warn if the data directory will not last, unless replicas hold its files too."""
    from ..base.system.lasting_disk import CURE, loss_warning

    warning = loss_warning(session.home.root, allows_temporary=True)
    if warning and not (is_replicated or session.home.is_replicated):
        session.say(f"warning: {warning}: {CURE}")


def _opening(address: str, *, is_behind_proxy: bool) -> Opening:
    from ..gateway.lifecycle import Opening
    from ..gateway.transport.listen import Endpoint

    match = re.fullmatch(r"(?:\[([^]]+)\]|([^:\[\]]+)):([0-9]{1,5})", address)
    if match is None or not 0 < int(match[3]) < 2**16:
        raise click.UsageError(f"--gateway takes HOST:PORT, such as 127.0.0.1:8700, not {address!r}")
    opening = Opening(Endpoint(match[1] or match[2], int(match[3])), is_behind_proxy=is_behind_proxy)
    opening.check()  # The platform need not start for this refusal.
    return opening


class NotEnded(AIPError):
    """Some of the platform's processes or files still exist after `aip down`."""

    code = "platform.not_ended"
    retryable = True


@click.command(
    "down",
    cls=Command,
    examples="""
    aip down
    aip down --drain 5m
    """,
)
@click.option("--drain", type=DURATION, help="Wait this long for work in progress (default: 20s).")
def down(drain: float | None) -> None:
    """End the platform and all its processes.

    Agents first finish their work in progress and run their `on_stop`, while new calls are refused. Ctrl-C skips this wait.

    Other Ray clusters are not touched, including one that the platform joined with `aip up --address`. Records of runs are
    kept, and unfinished runs continue when the platform starts again.
    """
    end_platform(current_session(), drain)


def end_platform(session: Session, drain: float | None = None) -> None:
    from aip.actors.launch import launcher
    from aip.actors.launch.drain import DRAIN_S

    stopped = launcher.stop(
        session.home, on_progress=session.say, drain_s=DRAIN_S if drain is None else drain
    )
    if stopped.platform_id is not None and session.home.has_database:
        from aip.actors.launch.database_head import await_release

        await_release(session.home)
    _report_end(session, stopped)


def _report_end(session: Session, stopped: Stopped) -> None:
    _end_consoles(session)

    def render() -> None:
        if stopped.platform_id is None:
            session.say("no platform was running")
        elif not stopped.left:
            count = text.count(len(stopped.ended), "process")
            session.say(f"ended {count} in {text.duration(stopped.took_s)}; nothing is left")
        if stopped.unsigned:
            session.say(f"the last entries of the audit log are not signed: {stopped.unsigned}")

    show_value(session, asdict(stopped), render)
    if stopped.left:
        raise NotEnded(
            f"could not end or remove: {', '.join(stopped.left)}",
            hint="inspect them with `ps`, then run `aip down` again",
            left=list(stopped.left),
        )


def _end_consoles(session: Session) -> None:
    """Revoke the keys of all browser sessions of the console."""
    from ..governance.projects import ProjectStore
    from ..governance.projects.sign_in import end_all, is_open

    store = ProjectStore(session.home)
    if is_open(store.page(), session.clock()):
        from .audit.log import recorder

        with store.changed(recorder(session)) as page:
            end_all(page, session.clock())


@click.command(
    "status",
    cls=Command,
    examples="""
    aip status
    aip status -o json
    """,
)
def status(session: Session) -> None:
    """Show the platform's processes, nodes and runs, and their cost.

    Also shows each service's backlog, slow steps, agents that no node has room for, the supervision tree and the kill orders
    in force. A node that does not respond is shown with its last values. Exit code 7 if no platform is running.
    """
    with session.platform() as platform:
        report = platform.status()
    show_value(session, report, lambda: show_status(session, report))


SLOW_STEPS_SHOWN = 10


def show_status(session: Session, status: Json) -> None:
    def write(name: str, value: object) -> None:
        session.write(text.line(f"{name:<8} {value}"))

    up = text.duration(status.get("since_s"))
    guest = ", on an existing Ray" if status.get("is_guest") else ""
    write("platform", f"{status.get('platform_id')} at {status.get('address')}{guest}, up {up}")
    if database := status.get("database"):
        write("state", f"in {database['name']}")
        write("holder", f"{database['holder']}, term {database['term']}, lease {database['lease']}")
    if problem := status.get("not_ready") or (database or {}).get("problem"):
        write("ready", f"no: {problem['message']} ({problem['hint']})")
    write("agents", status.get("agents", 0))
    write(
        "runs", ", ".join(f"{count} {state}" for state, count in (status.get("runs") or {}).items()) or "none"
    )
    write("checks", ", ".join(status.get("checks") or ()) or "none")
    for order in status.get("kill_orders") or ():
        write("killed", f"{order.get('target')} by {order.get('by')}: {order.get('reason')}")
    for alert in status.get("failing_updates") or ():
        session.write(text.line(f"failing  {alert}", text.BLOCK_CHARS_MAX))
    for run, why in (status.get("not_started") or {}).items():
        write("failing", f"{run} has not started, and is tried again: {why}")
    for lack in status.get("unplaced") or ():
        session.write(text.line(f"waiting  {lack['problem']} ({lack['hint']})", text.BLOCK_CHARS_MAX))
    for step in (slow := status.get("slow_steps") or ())[:SLOW_STEPS_SHOWN]:
        session.write(text.line(f"slow     {text.slow_step(step)}", text.BLOCK_CHARS_MAX))
    if len(slow) > SLOW_STEPS_SHOWN:
        write("slow", "and more steps; `aip status -o json` has the oldest hundred")
    for node, ahead_s in (status.get("clocks_off") or {}).items():
        relation = "ahead of" if ahead_s > 0 else "behind"
        off = f"{node} is {text.duration(abs(ahead_s))} {relation} the control node"
        write("clock", f"{off}: synchronize it with NTP")
    for node, why in (status.get("nodes_refused") or {}).items():
        write("refused", f"{node} does not get the platform's keys: {why}")
    for kind, market in (status.get("slot_markets") or {}).items():
        highest = text.amount("usd_micro", market["highest_bid"])
        bids = f"{text.count(market['waiting'], 'bid')} waiting, up to ${highest} an hour"
        bought = f"bought by {text.count(market['running'], 'run')}"
        write("slots", f"{kind}: {bought}, {bids}" if market["waiting"] else f"{kind}: {bought}")
    if group := status.get("consensus"):
        from .consensus import headline

        write("replicas", headline(group))
    if site := status.get("headquarters"):
        write("site", headquarters_line(site))
    show_backlog(session, status.get("backlog", ()))
    if "tree" not in status:
        return  # A gateway shows processes to the platform's owner only.
    session.write("")
    for line in tree_lines(status.get("tree") or {}):
        session.write(line)
    show_nodes(session, status.get("nodes") or {})
    session.write("")
    if not status.get("is_embedded") and (status.get("processes") or not database):
        show_rows(session, status.get("processes") or [], PROCESS_COLUMNS, nothing="no processes")
    if not session.is_remote:
        session.say(platform_cost(status))


def show_backlog(session: Session, services: Sequence[Json] | None) -> None:
    """Print a table of the open messages, with a row for each agent, after a total for a service that has several."""
    if services is None:
        session.write("backlog  unknown: the broker does not answer")
    rows = []
    for service in services or ():
        name = f"{service['project']}/{service['service'] or '-'}".removeprefix("default/")
        agents = [("(all)", service)] * (len(service["agents"]) > 1) + sorted(service["agents"].items())
        rows += [{**counts, "service": name, "agent": agent} for agent, counts in agents]
        for away, count in sorted(service.get("outages", {}).items()):
            session.write(text.line(f"outage   {away} holds up {text.count(count, 'message')} of {name}"))
    if rows:
        session.write("")
        show_rows(session, rows, BACKLOG_COLUMNS, nothing="")


BACKLOG_COLUMNS = (
    Column("SERVICE", lambda row: row["service"]),
    Column("AGENT", lambda row: row["agent"]),
    Column("READY", lambda row: row["ready"], right=True),
    Column("OLDEST", lambda row: text.duration(row["oldest_s"]) if row["ready"] else "", right=True),
    Column("RUNNING", lambda row: row["running"], right=True),
    Column("WAITING", lambda row: row["waiting"], right=True),
)


def headquarters_line(site: Json) -> str:
    """Describe an edge site's connection to its headquarters, the central platform from which it gets kill orders.

    If the connection has failed, also say how much longer the site may perform effects.
    """
    if not site["problem"]:
        return f"of {site['of']}, heard {text.duration(site['silent_s'])} ago"
    left = f"effects end in {text.duration(site['left_s'])}" if site["left_s"] else "effects have ended"
    return f"of {site['of']}, not heard for {text.duration(site['silent_s'])}: {left} ({site['problem']})"


PROCESS_COLUMNS = (
    Column("PROCESS", lambda row: row.get("role", "")),
    Column("PID", lambda row: row.get("pid", ""), right=True),
    Column("MEMORY", lambda row: text.size(memory_bytes(row)), right=True),
    Column("CPU", lambda row: text.duration(row.get("cpu_s")), right=True),
)


def tree_lines(node: Mapping[str, Any], indent: str = "") -> Iterator[str]:
    """Yield the supervision tree as lines, with children indented below their supervisor."""
    if not node:
        return
    restarts = int(node.get("restarts") or 0)
    line = f"{node.get('name')}  {node.get('state')}"
    line += f"  pid {node['pid']}" if node.get("pid") else ""
    line += f"  restarted {text.count(restarts, 'time')}" if restarts else ""
    yield indent + text.line(line)
    for child in node.get("children") or ():
        yield from tree_lines(child, indent + "  ")


def show_nodes(session: Session, nodes: Mapping[str, Mapping[str, Any]]) -> None:
    """Print a table of nodes, unless there is just a single, responsive node."""
    if len(nodes) > 1 or any(row["state"] != "answers" for row in nodes.values()):
        session.write("")
        show_rows(session, [{"node": name, **row} for name, row in nodes.items()], NODE_COLUMNS, nothing="")


def _node_state(row: Mapping[str, Any]) -> str:
    if row["state"] in ("silent", "lost"):
        return f"{row['state']} for {text.duration(row['heard_s'])}"
    return str(row["state"])


NODE_COLUMNS = (
    Column("NODE", lambda row: row["node"]),
    Column("STATE", _node_state, style=lambda state: {"answers": "green", "empty": ""}.get(state, "red")),
    Column("LEASE", lambda row: row.get("lease", "")),
    Column("ORDERS", lambda row: row.get("epoch", ""), right=True),
    Column("PROCESSES", lambda row: row.get("processes", ""), right=True),
    Column("CELLS", lambda row: row.get("cells", ""), right=True),
    Column("AGENTS", lambda row: row.get("agents", ""), right=True),
    Column("MESSAGES", lambda row: row.get("mail", ""), right=True),
    Column("MEMORY", lambda row: text.size(row["memory_bytes"]) if "memory_bytes" in row else "", right=True),
)


@click.command(
    "metrics",
    cls=Command,
    examples="""
    aip metrics
    aip metrics -o json
    aip metrics --targets > configs/prometheus/targets.json
    """,
)
@click.option(
    "--targets",
    is_flag=True,
    help="Print the scrape address of each node, as Prometheus' file_sd_configs reads it.",
)
def metrics(session: Session, targets: bool) -> None:
    """Print the platform's metrics in Prometheus' text format.

    Ray exports the same series. With -o json each series is a row. Exit code 7 if no platform is running.
    """
    from ..client.monitoring import database_metrics
    from ..telemetry.metrics import prometheus_text

    if targets:
        with session.local_platform() as platform:
            groups = [{"targets": [address], "labels": {}} for address in platform.exporters().values()]
        session.write(text.pretty_json(groups))
        return
    try:
        with session.local_platform() as platform:
            nodes = platform.metrics()
    except PlatformUnavailable as problem:
        if "age_s" not in problem.details:
            raise
        nodes = database_metrics(problem)
    if session.machine:
        show_rows(session, metric_rows(nodes), (), nothing="")
    else:
        for line in prometheus_text(nodes):
            session.write(line)


def metric_rows(nodes: Mapping[str, Sequence[Measure]]) -> Iterator[Json]:
    from ..telemetry.metrics import label_of, metric_of

    for node, measures in nodes.items():
        for name, value, label in measures:
            if metric_of(name) is not None:  # Skip unknown metrics, which a node with a newer AIP may send.
                labels = {label_of(name): label} if label_of(name) else {}
                yield {"name": name, "node": node, "labels": labels, "value": value}


@click.command("doctor", cls=Command, examples="aip doctor")
def doctor(session: Session) -> None:
    """Check whether this machine can run a platform.

    Prints a hint for each problem. Exit code 1 if a problem prevents a platform from running.
    """
    from aip.cli.doctor import doctor as examine

    findings = [asdict(finding) for finding in examine(session.home)]
    show_rows(session, findings, FINDING_COLUMNS, nothing="nothing was checked")
    if not session.machine:
        for finding in findings:
            if finding["status"] != "ok" and finding.get("hint"):
                session.say(f"next  {finding.get('check')}: {finding['hint']}")
    if any(finding["status"] == "fail" for finding in findings):
        click.get_current_context().exit(ExitCode.FAILED)


FINDING_COLUMNS = (
    Column(
        "STATUS",
        lambda row: row["status"],
        style=lambda level: {"ok": "green", "warn": "yellow", "fail": "red"}.get(level, ""),
    ),
    Column("CHECK", lambda row: row.get("check", "")),
    Column("FOUND", lambda row: row.get("text", "")),
)
