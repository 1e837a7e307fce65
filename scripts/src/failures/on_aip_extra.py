"""AIP's programs for the extra scenarios, and their cures."""

from __future__ import annotations

from .extra_scenarios import CHANGED_AMOUNT, READS_THE_TOTAL
from .on_aip import MANAGER
from .systems import Cure, Program

_FILES = ("aip_extra_door.py", "aip_extra.py", *MANAGER.files)
_IDEMPOTENT = Cure(
    "`idempotent=True`", [("key=ctx.once(reference))", "key=ctx.once(reference), idempotent=True)")]
)
_CHECK = "    answer.raise_for_status()\n"
_OUTAGE = Cure(
    "`aip.Outage`",
    [(_CHECK, f'    if answer.status_code == 503:\n        raise aip.Outage("bank")\n{_CHECK}')],
)
PROGRAMS = (
    Program(
        "aip",
        "extra",
        _FILES,
        releases={"reads the total": READS_THE_TOTAL},
        cures={
            25: _IDEMPOTENT,
            26: _OUTAGE,
            27: Cure(
                "`step_timeout_s=20`",
                [("True)\n    async def settle(", "True, step_timeout_s=20)\n    async def settle(")],
            ),
            28: Cure(
                "`retry_after_update`",
                [("aip_extra.AGENTS}", 'aip_extra.AGENTS, "retry_after_update": "24h"}')],
            ),
        },
    ),
    Program(
        "aip",
        "versioned",
        _FILES,
        {"changed amount": CHANGED_AMOUNT},
        {30: MANAGER.cures[14]},
        cures_on={"aip-ray": {30: Cure("`--finish-old`", [("update=True", "update=True, finish_old=True")])}},
    ),
)
