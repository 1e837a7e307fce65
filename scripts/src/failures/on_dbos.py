"""DBOS's environment, and the releases and cures of its programs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .extra_scenarios import CHANGED_AMOUNT, READS_THE_TOTAL
from .peer_environment import LOOK_UP, MCP_ERROR_ENDS_CHAT, RENAMED_FIELD, peer_host
from .systems import Cure, Host, Program, System


@contextmanager
def on_sqlite(_: Path) -> Iterator[Host]:
    yield peer_host("dbos")


SYSTEM = System("dbos", "DBOS", "dbos", on_sqlite, is_peer=True)

_FILES = ("dbos_door.py", "dbos_manager.py", "dbos_chat.py", "peer_bank.py")
_PAY = '    await pay("cleaner", cleaning)\n'
_NOTE = '    await note("inspected")\n'
_ANNOUNCE = '    await note("announced")\n'
_RENAMED_FLOW = [("def deposit(", "def return_deposit("), (": deposit,", ": return_deposit,")]
_OLD_FIELD = """class Account:
    def __setstate__(self, state: dict) -> None:
        self.credit = state.get("credit", state.get("balance"))

"""
_REWIND = """    for child in await DBOS.list_workflows_async(parent_workflow_id=key, status="ERROR"):
        await DBOS.rewind_workflow_async(child.workflow_id)
    await start("batch", again"""
_PAY_BY_INVOICE = """    with dbos_manager.SetWorkflowID(invoice):
        return await dbos_manager.payment(to, amount)
"""


def _option(decorator: str, function: str, option: str) -> list[tuple[str, str]]:
    return [
        (f"@DBOS.{decorator}()\nasync def {function}(", f"@DBOS.{decorator}({option})\nasync def {function}(")
    ]


MANAGER = Program(
    "dbos",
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
        **dict.fromkeys(
            (2, 3, 4),
            Cure(
                "a look-up in a step with retries",
                [*LOOK_UP, *_option("step", "pay", "retries_allowed=True")],
            ),
        ),
        7: Cure(
            '`workflow_id_reuse_policy="reject"`',
            [("SetWorkflowID(key)", 'SetWorkflowID(key, workflow_id_reuse_policy="reject")')],
        ),
        11: Cure(
            "`DBOS.patch`",
            release=[(_PAY, f'    if await DBOS.patch_async("announce"):\n    {_ANNOUNCE}{_PAY}')],
        ),
        12: Cure(
            "`DBOS.patch`", release=[(_NOTE, f'    if not await DBOS.patch_async("quiet"):\n    {_NOTE}')]
        ),
        13: Cure(
            "the old name in `@DBOS.workflow`",
            release=[*_option("workflow", "deposit", 'name="deposit"'), *_RENAMED_FLOW],
        ),
        14: Cure(
            "`DBOS.patch`",
            release=[("cleaning = 80", 'cleaning = 95 if await DBOS.patch_async("dearer") else 80')],
        ),
        15: Cure(
            "a class that reads its old field",
            release=[*RENAMED_FIELD, ("class Account:\n", _OLD_FIELD)],
            is_own_code=True,
        ),
        16: Cure(
            "a message in place of the cancellation",
            [("DBOS.cancel_workflow_async(key)", 'DBOS.send_async(key, False, "approval")')],
            is_own_code=True,
        ),
        18: Cure("`automatic_backfill`", [("schedule=monthly", "schedule=monthly, automatic_backfill=True")]),
        20: Cure("a rewind of the declined payments", [('    await start("batch", again', _REWIND)]),
        21: Cure(
            "a workflow whose ID is the invoice",
            [("    return await dbos_manager.pay(to, amount)\n", _PAY_BY_INVOICE)],
        ),
        22: Cure(
            "retries in `model_step_config`",
            [
                ('api_key="unused"', 'api_key="unused", max_retries=0'),
                ("handler=stream", 'handler=stream, model_step_config={"retries_allowed": True}'),
            ],
        ),
        23: Cure('`tool_error_behavior="error"`', MCP_ERROR_ENDS_CHAT),
    },
    own_code={24: "a durable object keeps the day's total, behind a partitioned queue"},
)
_EXTRA_FILES = ("dbos_extra.py", *_FILES)
PROGRAMS = (
    MANAGER,
    Program(
        "dbos",
        "extra",
        _EXTRA_FILES,
        releases={"reads the total": READS_THE_TOTAL},
        cures={
            26: Cure(
                "ten attempts of the step", _option("step", "pay", "retries_allowed=True, max_attempts=10")
            ),
            27: Cure(
                "a step with `timeout_seconds` and retries",
                _option("step", "read_statement", "timeout_seconds=20, retries_allowed=True"),
            ),
        },
    ),
    Program(
        "dbos",
        "versioned",
        _EXTRA_FILES,
        releases={"changed amount": CHANGED_AMOUNT},
        edits=[(', "application_version": "1"', "")],  # The version is then a hash of the source.
    ),
)
