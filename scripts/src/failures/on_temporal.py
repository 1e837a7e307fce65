"""Temporal's development server, and the releases and cures of its programs."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from bench_rows.peers import TEMPORAL, PeerFailed

from aip.actors.launch.ray_head import free_port

from .extra_scenarios import CHANGED_AMOUNT, READS_THE_TOTAL
from .peer_environment import LOOK_UP, MCP_ERROR_ENDS_CHAT, RENAMED_FIELD, peer_host
from .systems import Cure, Host, Program, System
from .trial import START_TIMEOUT_S, until


@contextmanager
def with_server(folder: Path) -> Iterator[Host]:
    """The trials share a server, which no scenario kills, and each has a task queue of its own."""
    ((name, package),) = TEMPORAL.programs
    on_path = shutil.which(name)
    host = peer_host("temporalio", *([] if on_path else [package]))
    program, port = on_path or str(host.python.with_name(name)), str(free_port())
    address = f"127.0.0.1:{port}"
    variables = {"PATH": os.environ["PATH"], "HOME": str(folder), "TEMPORAL_VERSION_CHECK_DISABLED": "true"}

    def ask(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [program, *arguments], env=variables, capture_output=True, text=True, check=False
        )

    def is_serving() -> bool:
        return ask("workflow", "list", "--address", address).returncode == 0

    release = re.search(r"Server ([\d.]+)", ask("--version").stdout)
    command = [program, "server", "start-dev", "--headless", "--ip", "127.0.0.1", "--port", port]
    with (
        (folder / "server.log").open("wb") as log,
        subprocess.Popen(command, env=variables, stdout=log, stderr=log) as server,
    ):
        try:
            if (
                not until(lambda: server.poll() is not None or is_serving(), START_TIMEOUT_S)
                or server.returncode
            ):
                raise PeerFailed(f"Temporal's server did not start: {Path(log.name).read_text()[-400:]}")
            yield replace(
                host,
                versions={**host.versions, "Temporal's server": release[1] if release else "unknown"},
                variables=lambda _: {"TEMPORAL_ADDRESS": address},
            )
        finally:
            server.terminate()


SYSTEM = System("temporal", "Temporal", "temporal", with_server, is_peer=True)

_FILES = ("temporal_door.py", "temporal_manager.py", "temporal_chat.py", "peer_bank.py")
_PAY = '        await execute(pay, "cleaner", cleaning)\n'
_NOTE = '        await execute(note, "inspected")\n'
_ANNOUNCE = '        await execute(note, "announced")\n'
_RENAMED_FLOW = [("Deposit", "ReturnDeposit")]
_OLD_FIELD = """    late_fees: int = 0
    balance: int = 0

    def __post_init__(self) -> None:
        self.credit, self.balance = self.credit + self.balance, 0
"""
_ONCE = "temporalio.common.RetryPolicy(maximum_attempts=1)"
_IF_FAILED = "id_reuse_policy=temporalio.common.WorkflowIDReusePolicy.ALLOW_DUPLICATE_FAILED_ONLY"
_IMPORT = (
    "from temporalio import ",
    "import temporalio.common\nimport temporalio.exceptions\nfrom temporalio import ",
)
_NO_REUSE = Cure("an ID reuse policy", [_IMPORT, ("id=key,", f"id=key, {_IF_FAILED},")])
_PAY_BY_INVOICE = f"""    client, queue = temporalio.activity.client(), temporalio.activity.info().task_queue
    try:
        await client.start_workflow("Payment", args=[to, amount], id=queue + invoice, task_queue=queue, {_IF_FAILED})
    except temporalio.exceptions.WorkflowAlreadyStartedError:
        pass
    return await client.get_workflow_handle(queue + invoice).result()
"""
MANAGER = Program(
    "temporal",
    "manager",
    _FILES,
    releases={
        "added step": [(_PAY, _ANNOUNCE + _PAY)],
        "removed step": [(_NOTE, "")],
        "renamed flow": _RENAMED_FLOW,
        "changed amount": CHANGED_AMOUNT,
        "renamed field": RENAMED_FIELD,
    },
    cures={
        **dict.fromkeys((2, 3, 4), Cure("a look-up in the activity", LOOK_UP)),
        **dict.fromkeys((6, 7, 19), _NO_REUSE),
        11: Cure(
            "`workflow.patched`",
            release=[(_PAY, f'        if workflow.patched("announce"):\n    {_ANNOUNCE}{_PAY}')],
        ),
        12: Cure(
            "`workflow.patched`", release=[(_NOTE, f'        if not workflow.patched("quiet"):\n    {_NOTE}')]
        ),
        13: Cure(
            "the old name in `@workflow.defn`",
            release=[
                *_RENAMED_FLOW,
                ("defn\nclass ReturnDeposit", 'defn(name="Deposit")\nclass ReturnDeposit'),
            ],
        ),
        14: Cure(
            "`workflow.patched`",
            release=[("cleaning = 80", 'cleaning = 95 if workflow.patched("dearer") else 80')],
        ),
        15: Cure(
            "a class that reads its old field",
            release=[*RENAMED_FIELD, ("    late_fees: int = 0\n", _OLD_FIELD)],
            is_own_code=True,
        ),
        20: Cure(
            "an ID reuse policy for the children",
            [
                _IMPORT,
                ('id=f"{day}-{owner}"', f'id=f"{{day}}-{{owner}}", {_IF_FAILED}'),
                ("(outcome, str)", "(outcome, (str, exceptions.WorkflowAlreadyStartedError))"),
            ],
        ),
        21: Cure(
            "a workflow whose ID is the invoice",
            [_IMPORT, ("    return await temporal_manager.pay(to, amount)\n", _PAY_BY_INVOICE)],
        ),
        23: Cure(
            '`tool_error_behavior="error"` and `maximum_attempts=1`',
            [
                _IMPORT,
                *MCP_ERROR_ENDS_CHAT,
                (
                    "handler=stream",
                    f'handler=stream, toolset_activity_config={{"contractors": {{"retry_policy": {_ONCE}}}}}',
                ),
            ],
        ),
    },
    own_code={24: "a workflow for each day keeps its total"},
)
_EXTRA_FILES = ("temporal_extra.py", *_FILES)
_READ = 'await peer_bank.post("/look", None, to="statement", key=str(os.getpid()))'
PROGRAMS = (
    MANAGER,
    Program(
        "temporal",
        "extra",
        _EXTRA_FILES,
        releases={"reads the total": READS_THE_TOTAL},
        cures={
            32: Cure(
                "an activity that returns only the amount",
                [(_READ, f'{{"due": ({_READ})["due"]}}')],
                is_own_code=True,
            )
        },
    ),
    Program(
        "temporal",
        "versioned",
        _EXTRA_FILES,
        releases={"changed amount": [*CHANGED_AMOUNT, ('BUILD = "1"', 'BUILD = "2"')]},
        edits=[("BUILD = None", 'BUILD = "1"')],
    ),
)
