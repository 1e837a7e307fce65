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
_CATCH = "        except aip.EffectFailed:  # Otherwise"
_OUTAGE = Cure(
    "`aip.Outage`",
    [
        (_CHECK, f'    if answer.status_code == 503:\n        raise aip.Outage("bank")\n{_CHECK}'),
        (_CATCH, f"        except aip.Outage:\n            raise\n{_CATCH}"),
    ],
)
_READ = 'await ctx.step("statement", read_statement)'
_TURNS = '{"concurrency": 1, "each": {"key": "arguments.is_urgent", "concurrency": 1}}'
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
                "`asyncio.wait_for` around the step",
                [
                    ("import os\n", "import asyncio\nimport os\n"),
                    (_READ, f"await asyncio.wait_for({_READ[6:]}, 20)"),
                ],
            ),
            31: Cure("a key in `message_limits`, since keys take turns", [('{"concurrency": 1}', _TURNS)]),
            32: Cure(
                "a step that returns only the amount",
                [("return answer.json()", 'return {"due": answer.json()["due"]}')],
                is_own_code=True,
            ),
        },
        impossible={31: "messages have no priority, so the urgent payment is the last"},
    ),
    Program("aip", "versioned", _FILES, {"changed amount": CHANGED_AMOUNT}, {30: MANAGER.cures[14]}),
)
