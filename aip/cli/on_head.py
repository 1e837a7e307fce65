"""The remote end of `aip submit --address`: a Ray job on the head of a cluster, started as `python -m aip.cli.on_head`.

Do not rename this module: its name is part of the protocol between two installations of AIP.

The job's folder contains `submission.json`, and the plan's folder as `plan/`. This module submits the plan to the cluster's
platform, and first starts that platform if necessary. On SIGTERM it cancels the run, and keeps reporting until the run ends.

The job prints its progress as JSON records: `{"say": …}`, `{"run": …}`, `{"view": …}`, `{"file": …}`, `{"end": …}` and
`{"error": …}`. Ray mixes these with the job's other output. Each record's line therefore begins with the control character RS
(RFC 7464, JSON text sequences). A `view` record holds the run's state, which can be large. After the first such record, only
changed tasks are sent (`ViewPatches`).
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aip.actors.launch.external_ray import AUTO
from aip.actors.launch.ray_head import LaunchOptions
from aip.actors.records.platform import versions_here

from ..base.system.extras import installed_name
from ..client.view_patches import ViewPatches
from ..errors import AIPError, PlatformUnavailable
from .framework.exit_code import ExitCode, of_error
from .framework.output import error_as_json
from .framework.session import Json, Session
from .run.view import last_moved_by, read

if TYPE_CHECKING:
    from rich.text import Text

    from ..client.api.platform import PlatformAPI

COMMAND = 'exec "${AIP_INTERPRETER:-python}" -m aip.cli.on_head'
VIEWS_EVERY_S = 1.0  # Ray forwards the output of a job about once a second.
FILE_PART_CHARS = 2**18  # Ray forwards output in messages of 4 MiB at most.
SUBMISSION = "submission.json"
FOLDER = "plan"
RS = "\x1e"


class OtherVersion(PlatformUnavailable):
    """Client and cluster have different versions of AIP."""

    code = "platform.unavailable.version"
    retryable = False


# Records --------------------------------------------------------------------------------------------------------------


def encode_record(record: Json) -> str:
    return f"{RS}{json.dumps(record, ensure_ascii=False, separators=(',', ':'))}\n"


def read_records(chunks: Iterable[str]) -> Iterator[Json | str]:
    """Yield the records in a job's output, and its other lines as text. Chunks may be split anywhere."""
    rest = ""
    for chunk in chunks:
        *lines, rest = (rest + chunk).split("\n")
        yield from map(_parse_line, lines)
    if rest:
        yield _parse_line(rest)


def _parse_line(line: str) -> Json | str:
    if line.startswith(RS):
        try:
            record = json.loads(line[1:])
        except ValueError:  # The process was killed in the middle of a record.
            return line[1:]
        if isinstance(record, dict):
            return record
    return line


# The job --------------------------------------------------------------------------------------------------------------


class _JobSession(Session):
    """A session that sends its stderr messages to the client as `say` records."""

    def say(self, words: str | Text) -> None:
        send({"say": words if isinstance(words, str) else words.plain})


def send(record: Json) -> None:
    sys.stdout.write(encode_record(record))
    sys.stdout.flush()


def send_error(error: AIPError) -> None:
    send(error_as_json(error, of_error(error.code)))


def compare_versions(theirs: dict[str, str], ours: dict[str, str]) -> list[str]:
    """Describe harmless version differences between client and cluster. Raises `OtherVersion` if their AIP versions differ."""
    if theirs["AIP"] != ours["AIP"]:
        raise OtherVersion(
            f"the cluster has AIP {ours['AIP']} and you have {theirs['AIP']}",
            hint=f"install the cluster's version: pip install {installed_name()}=={ours['AIP']}",
        )
    return [
        f"the cluster has {name} {ours[name]} and you have {theirs[name]}: the plan runs with the cluster's"
        for name in ("Python", "Ray")
        if theirs[name].split(".")[:2] != ours[name].split(".")[:2]
    ]


def follow(platform: PlatformAPI, run_id: str, with_files: bool) -> None:
    """Send the run's changes every second, then its output files and the logs of its failed tasks."""
    from .run.follow import FAILED_TASKS_SHOWN_MAX, TAIL_LINES

    patches = ViewPatches()
    sent_s = 0.0
    for view in platform.watch(run_id):
        if time.monotonic() - sent_s >= VIEWS_EVERY_S:
            send({"view": patches.patch(view)})
            sent_s = time.monotonic()
        if read(view).at_rest:
            break
    last = platform.run(run_id)
    send({"view": last})  # Send the run's full state, in case the client missed an incremental update.
    for name, content in platform.files(run_id).items() if with_files else ():
        for at in range(0, len(content) or 1, FILE_PART_CHARS):
            send({"file": [name, at, content[at : at + FILE_PART_CHARS]]})
    failed = read(last).failed_tasks[:FAILED_TASKS_SHOWN_MAX]
    logs = {task.name: list(platform.logs(run_id, task.name))[-TAIL_LINES:] for task in failed}
    send({"end": {"logs": logs, "moved_by": last_moved_by(platform.events(run_id))}})


def submit(session: Session, submission: dict[str, Any]) -> None:

    for difference in compare_versions(submission["versions"], versions_here()):
        session.say(f"note: {difference}")
    plan = Path(FOLDER, submission["plan"]).absolute()
    with session.started_platform(options=LaunchOptions(AUTO)) as platform, session.saying_warnings():
        run_id = platform.submit(
            plan,
            submission["inputs"],
            idempotency_key=submission["idempotency_key"],
            by=submission["by"],
            rank_by=submission["rank_by"],
            **{name: True for name in ("update", "force", "finish_old") if submission.get(name)},
        )
        if submission["detach"]:
            send({"run": run_id})
            return
        try:
            send({"run": run_id})  # A Ctrl-C that follows this message at once has to cancel the run too.
            follow(platform, run_id, submission["files"])
        except KeyboardInterrupt:
            if submission.get("update"):
                # This submission updates a service that may already have been running. Ctrl-C must not cancel that service.
                raise
            platform.cancel(run_id, "Ctrl-C")
            follow(platform, run_id, submission["files"])


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        submit(_JobSession(), json.loads(Path(SUBMISSION).read_bytes()))
    except AIPError as error:
        send_error(error)
    except KeyboardInterrupt:
        sys.exit(ExitCode.INTERRUPTED)


if __name__ == "__main__":
    main()
