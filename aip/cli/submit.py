"""`aip submit`: runs a plan on this machine's platform, or on a cluster, and follows it.

With `--address` the plan's folder is sent to a cluster as a Ray job. That job (`on_head.py`) submits the plan to the cluster's
platform, and prints the run's progress. `JobPlatform` reads the progress from the job's output. The display and the exit codes
are the same as for a local run.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import random
import shutil
import signal
import tempfile
import threading
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..errors import AIPError, PlatformUnavailable, UsageError
from .framework import text
from .framework.arguments import RUN, RunAddress, collect_inputs, input_option, threshold_options
from .framework.command import Command
from .framework.exit_code import ExitCode
from .framework.output import show_value
from .framework.session import Json, Session, person
from .plan.check import check_file, has_models, model_warnings, parse_file, read_file
from .run.show import save_files

if TYPE_CHECKING:
    from aip.actors.launch.ray_job import Job

    from ..client.api.platform import PlatformAPI
    from ..results.runs import LogLine, RunEvent, RunView

# How many of a job's last plain output lines are kept, since they may explain a crash.
FOREIGN_LINES_MAX = 20
# The range of the delay before each kill: early enough for a short run, late enough to hit work in progress.
CHAOS_DELAY_S = (0.1, 0.8)
CHAOS_POLL_S = 0.05


@click.command(
    "submit",
    cls=Command,
    examples="""
    aip submit plan.yaml
    aip submit plan.yaml -i topic=bees -i sources=5
    aip submit plan.yaml -i claims=claims.csv
    aip submit plan.yaml --detach -o json
    aip submit desk.yaml --update
    aip submit desk.yaml --update --finish-old
    aip submit desk.yaml --update --rehearsal last --max actions=3
    aip submit plan.yaml --address http://head.example.com:8265 --files report
    """,
)
@click.argument("plan", type=click.Path(path_type=Path))
@input_option()
@click.option("-d", "--detach", is_flag=True, help="Print the run's id and do not follow it.")
@click.option(
    "--update",
    is_flag=True,
    help="If this service is already running, give it this plan and code, and keep its state.",
)
@click.option(
    "--force", is_flag=True, help="Go on although stored work, states, keys or sums do not fit this code."
)
@click.option(
    "--finish-old",
    is_flag=True,
    help="With --update on Ray, let begun messages that do not fit this code finish on the code that runs now.",
)
@click.option("--rehearsal", type=RUN, help="Update only if this rehearsal tried these files, and passes.")
@threshold_options
@click.option(
    "-f",
    is_flag=True,
    expose_value=False,
    hidden=True,
    help="Ignored; accepted for those who are used to kubectl's -f.",
)
@click.option(
    "--idempotency-key",
    default="",
    metavar="KEY",
    help="A second submission with the same key returns the first run.",
)
@click.option(
    "--rank-by",
    type=click.Choice(["hops", "measured"]),
    default="measured",
    show_default=True,
    help="Start tasks on the longest path first, measured by durations in earlier runs or by the number of tasks.",
)
@click.option(
    "--address",
    metavar="URL",
    default="",
    help="Run the plan on a cluster: the address of its Ray dashboard, such as http://HEAD:8265.",
)
@click.option(
    "--files",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write the files that tasks returned into this folder when the run ends or waits for a person.",
)
@click.option(
    "--chaos", type=int, metavar="SEED", hidden=True, help="Kill a cell and the run's process while it runs."
)
def submit(
    session: Session,
    plan: Path,
    inputs: tuple[tuple[str, str], ...],
    detach: bool,
    update: bool,
    idempotency_key: str,
    rank_by: str,
    address: str,
    folder: Path | None,
    chaos: int | None,
    rehearsal: RunAddress | None = None,
    force: bool = False,
    finish_old: bool = False,
    **thresholds: Any,
) -> None:
    """Run a plan and follow it.

    Starts a platform if none is running. The first Ctrl-C cancels the run and waits until it has ended; a second Ctrl-C exits
    immediately.

    A plan without tasks is a service. With --update a running service keeps its conversations, checkpoints, approvals, timers and
    spending; if the update fails, the old version keeps serving.
    """
    from ..governance.audit import log_path
    from ..orchestration.parse import resolve_inputs
    from ..orchestration.parse.check import unused_keys

    if detach and folder is not None:
        raise UsageError(
            "--detach and --files exclude each other: the run has no files yet",
            hint="write them later: aip run files RUN --to DIR",
        )
    if update and (folder is not None or chaos is not None):
        raise UsageError(
            "--files and --chaos need a followed run, but --update is for a service, whose run is not followed",
            hint="leave out --files and --chaos",
        )
    if finish_old and not update:
        raise UsageError("--finish-old is an option of an update", hint="add --update")
    if chaos is not None and (detach or address):
        raise UsageError(
            "--chaos needs a run that is followed on this machine", hint="leave out --detach and --address"
        )
    if rehearsal or any(thresholds.values()):
        from .rehearse import Gate

        if not (rehearsal and update) or address:
            raise UsageError(
                "requiring a passed rehearsal needs --update and --rehearsal RUN, and cannot be combined with --address",
                hint="see `aip rehearse -h`",
            )
        gate = Gate(**thresholds)
    parsed = parse_file(plan)
    if update and parsed.tasks:
        raise UsageError(
            f"{plan} has tasks, and only a service can be updated",
            hint="leave out --update; `aip resume RUN --code current` gives a run new code",
        )
    if warnings := [*unused_keys(parsed), *model_warnings(session, parsed, runs_here=not address)]:
        session.say("\n".join(f"{w.file}:{w.line}: warning: {w.message}; {w.suggestion}" for w in warnings))
    resolved = resolve_inputs(parsed, collect_inputs(inputs), Path.cwd())
    # Leave out inputs that are None, so that the platform applies their defaults.
    values = {name: value for name, value in resolved.items() if value is not None}
    options: dict[str, Any] = {"idempotency_key": idempotency_key, "by": person(), "rank_by": rank_by}
    flags = {"update": update, "force": force, "finish_old": finish_old}
    options |= {name: True for name, is_set in flags.items() if is_set}
    if address:
        from ..client.deployment.copy_warnings import warn_of_upload
        from ..client.deployment.environment import refuse_local_files

        if parsed.environment is not None:
            refuse_local_files(parsed.environment)
        warn_of_upload(read_file(plan), plan)
        if parsed.tables:
            from ..orchestration.parse.tables import attached

            values = attached(parsed, values)
        submission = {"inputs": values, **options, "detach": detach, "files": folder is not None}
        click.get_current_context().exit(submit_job(session, address, plan, submission, folder))
    with session.started_platform(lambda: check_file(plan, session.client)) as platform:
        from .audit.log import LogReader
        from .run.follow import StartFailureWatch, follow, show_outcome

        if rehearsal:
            gate.admit(session, platform, rehearsal, plan)
        log = LogReader.from_end(log_path(session.home.audit))
        with session.saying_warnings():
            run_id = platform.submit(plan.absolute(), values, **options)
        if detach:
            show_run_id(session, run_id)
            return
        session.say(f"run {run_id}")

        def show_folders() -> None:
            if has_models(parsed):
                from .run.indexing import show_indexing

                show_indexing(session, platform, run_id)

        # Skip `follow`, which cancels the run on Ctrl-C. That would stop a service that was already running.
        if update:
            show_folders()
            *_, view = platform.watch(run_id)
            code = show_outcome(session, platform, view)
            _name_fixable(session, platform, parsed.name, parsed.retry_after_update_s)
            click.get_current_context().exit(code)
        disturbance = contextlib.nullcontext() if chaos is None else Chaos(session, platform, run_id, chaos)
        with disturbance, StartFailureWatch(session, run_id, log):
            code = follow(session, platform, run_id, show_folders)
        if folder is not None:
            save_files(session, platform.files(run_id), folder)
    click.get_current_context().exit(code)


def _name_fixable(
    session: Session, platform: PlatformAPI, service: str, retried_within_s: float | None
) -> None:
    """Name the failed messages that the updated service may finish."""
    from .inbox import name_fixable

    # The update has succeeded, even if its deploy key may not read the inbox.
    with contextlib.suppress(AIPError):
        name_fixable(session, rows := platform.inbox(agent=service, new_code=True))
        if rows and retried_within_s:
            session.say(
                f"those of the last {text.duration(retried_within_s)} are being retried by themselves"
            )


def show_run_id(session: Session, run_id: str) -> None:
    show_value(session, {"run": run_id}, lambda: session.write(run_id))
    if run_id.startswith("m-"):  # Running a trigger's schedule returns a message id, not a run id.
        session.say(f"next  aip messages show {run_id}")
    else:
        session.say(f"next  aip logs -f {run_id}   or   aip run show {run_id}")


# On a cluster ---------------------------------------------------------------------------------------------------------


def submit_job(session: Session, address: str, plan: Path, submission: Json, folder: Path | None) -> ExitCode:
    """Send a plan to a cluster, and follow its run unless `detach` is set. Files of the run are written into `folder`."""
    from aip.actors.launch.ray_job import token_of

    from .run.follow import follow

    session.say(f"sending {plan} to {address}")
    platform = JobPlatform(session, start_job(address, token_of(os.environ), plan, submission))
    try:
        run_id = platform.run_id()
    except KeyboardInterrupt:
        platform.cancel("", "Ctrl-C")
        raise
    if submission["detach"]:
        show_value(session, {"run": run_id, "address": address}, lambda: session.write(run_id))
        session.say(f"next  on the cluster's head: aip logs -f {run_id}")
        return ExitCode.OK
    session.say(f"run {run_id}")
    code = follow(session, platform, run_id)
    if folder is not None:
        save_files(session, platform.files(run_id), folder)
    return code


def start_job(address: str, token: str, plan: Path, submission: Json) -> Job:
    """Start the Ray job that submits the plan. Raises `PlatformUnavailable`, or `UsageError` if the folder is too large."""
    from aip.actors.launch.ray_job import Job
    from aip.actors.records.platform import versions_here

    from ..compute.bundle import digest_of, files_to_copy
    from . import on_head

    folder = plan.absolute().parent
    files = files_to_copy(folder)
    with tempfile.TemporaryDirectory(prefix="aip-submit-") as scratch:
        root = Path(scratch)
        # Put the plan's files in a subfolder, so that none of its modules can shadow AIP's.
        for file in files:
            copy = root / on_head.FOLDER / file
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(folder / file, copy)
        document = {**submission, "plan": plan.name, "versions": versions_here()}
        (root / on_head.SUBMISSION).write_text(json.dumps(document), encoding="utf-8")
        metadata = {"plan": plan.name, "by": submission["by"], "code": digest_of(folder, files)}
        return Job.submit(address, token, root, on_head.COMMAND, metadata)


class JobPlatform:
    """A `RunWatcher` for a run that was submitted as a Ray job. It reads the run's progress from the job's output."""

    def __init__(self, session: Session, job: Job) -> None:
        from ..client.view_patches import ViewPatches

        self._session = session
        self._job = job
        self._received: queue.SimpleQueue[Json | str | Exception | None] = queue.SimpleQueue()
        self._views = ViewPatches()
        self._last: RunView | None = None
        self._end: Json = {}
        self._files: dict[str, str] = {}
        self._foreign_lines: deque[str] = deque(maxlen=FOREIGN_LINES_MAX)
        # Read the job's output in a thread. In the main thread, Ctrl-C would end the output iterator and lose later output.
        threading.Thread(target=self._read, name="aip-job", daemon=True).start()

    def _read(self) -> None:
        from .on_head import read_records

        try:
            for record in read_records(self._job.output()):
                self._received.put(record)
            self._received.put(None)
        except Exception as error:  # noqa: BLE001  # `_records` re-raises it in the waiting thread.
            self._received.put(error)

    def _records(self) -> Iterator[tuple[str, Any]]:
        """Yield the job's records as (kind, value) pairs. `say` records are printed, and `error` records are raised."""
        while (record := self._received.get()) is not None:
            if isinstance(record, Exception):
                raise record
            if isinstance(record, str):
                self._foreign_lines.append(record)
            elif "say" in record:
                self._session.say(record["say"])
            elif "error" in record:
                raise _error_of(record["error"])
            else:
                yield from record.items()

    def run_id(self) -> str:
        """Wait until the platform has accepted the run, and return its id."""
        for kind, value in self._records():
            if kind == "run":
                return str(value)
        raise self._lost()

    def watch(self, run_id: str) -> Iterator[RunView]:
        for kind, value in self._records():
            if kind == "view":
                self._last = self._views.whole(value)
                yield self._last
            elif kind == "file":
                # A chunk of a file, with its offset. After an interruption the offset restarts at 0.
                name, at, part = value
                self._files[name] = self._files.get(name, "")[:at] + part
            elif kind == "end":
                self._end = value
                return
        raise self._lost()

    def run(self, run_id: str) -> RunView:
        if not self._end:  # Read the job's remaining output, since logs and files may follow the last view.
            for _ in self.watch(run_id):
                pass
        if self._last is None:
            raise self._lost()
        return self._last

    def files(self, run_id: str) -> dict[str, str]:
        return self._files

    def cancel(self, run_id: str, reason: str = "", by: str = "") -> None:
        self._job.stop()

    def logs(self, run_id: str, task: str | None = None, follow: bool = False) -> Iterator[LogLine]:
        lines: list[LogLine] = self._end.get("logs", {}).get(task, [])
        return iter(lines)

    def events(self, run_id: str, after: int = 0, follow: bool = False) -> Iterator[RunEvent]:
        return iter([{"event": "run_moved", "by": self._end.get("moved_by", "")}])

    def _lost(self) -> PlatformUnavailable:
        output = "\n".join(text.line(line) for line in self._foreign_lines if line.strip())
        if "No module named" in output or "not found" in output:
            hint = "install AIP in the Python environment of the cluster's Ray: see docs/operate/cluster.md"
        else:
            hint = "if the run had started, it continues on the cluster"
        return PlatformUnavailable(
            f"job {self._job.name} ended without a result of the run\n{output or self._job.trouble()}",
            hint=hint,
        )


def _error_of(record: Json) -> AIPError:
    kind = AIPError.by_code.get(record["code"], AIPError)
    error = kind(record["message"], hint=record["hint"], **record["details"])
    if kind is AIPError:
        error.code = record["code"]  # type: ignore[misc]  # The class is not known here, only its code.
    return error


# Chaos ----------------------------------------------------------------------------------------------------------------


class Chaos:
    """Implements `--chaos SEED`: sends SIGKILL once to a cell and once to the run's process while the run is active.

    This demonstrates that a run survives crashes with the same result. The seed determines the order and timing. Other runs
    that share these processes recover too. Leaving the `with` block waits for the killing thread.
    """

    def __init__(self, session: Session, platform: PlatformAPI, run_id: str, seed: int) -> None:
        self._session, self._platform, self._run = session, platform, run_id
        self._rng = random.Random(seed)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._kill_processes, name="chaos", daemon=True)

    def __enter__(self) -> Chaos:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def _kill_processes(self) -> None:
        processes = self._find_processes()
        self._rng.shuffle(processes)
        has_ended = not processes
        for name, pid in processes:
            if has_ended := self._ended.wait(self._rng.uniform(*CHAOS_DELAY_S)):
                break
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                self._session.say(f"chaos: killed {name} (process {pid})")
        if has_ended:
            self._session.say("chaos: the run ended before all processes were killed")

    def _find_processes(self) -> list[tuple[str, int]]:
        """Wait for the run's process and one of its cells, and return their names and pids; [] if the run ends first."""
        from aip.actors.records.run_spec import read_spec

        run_process = f"run-{self._run}"
        pools = [use.spec.pool for use in read_spec(self._session.home, self._run).pools]
        while not self._ended.wait(CHAOS_POLL_S):
            # Asking for the status may fail while another process is restarted.
            with contextlib.suppress(AIPError):
                pids = dict(_processes(self._platform.status()["tree"]))
                cells = sorted(name for pool in pools for name in pids if name.startswith(f"cell-{pool}-"))
                if cells and run_process in pids:
                    cell = self._rng.choice(cells)
                    return [(cell, pids[cell]), (run_process, pids[run_process])]
        return []


def _processes(node: Json) -> Iterator[tuple[str, int]]:
    if node["pid"]:
        yield node["name"], node["pid"]
    for child in node["children"]:
        yield from _processes(child)
