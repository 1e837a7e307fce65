"""AIP's programs for the extra scenarios, and their cures."""

from __future__ import annotations

from .extra_scenarios import CHANGED_AMOUNT, READS_THE_TOTAL
from .on_aip import MANAGER
from .systems import Cure, Program

_FILES = ("aip_extra_door.py", "aip_extra.py", *MANAGER.files)
_IDEMPOTENT = Cure(
    "`idempotent=True`", [("key=ctx.once(reference))", "key=ctx.once(reference), idempotent=True)")]
)
_CONNECTOR = """    import json, os, pathlib
    allowed = [{"url": f"{os.environ['BANK_URL']}/pay", "methods": ["POST"]}]
    bank = {"connector": "http", "allow": allowed, "private": ["127.0.0.1/32"], "keep": "7d"}
    (home := pathlib.Path(os.environ["AIP_HOME"])).mkdir(0o700)
    (home / "effects.yaml").write_text(json.dumps({"connectors": {"bank": bank}}))
"""
_REQUEST = """async def payment(self, to: str, amount: int, ctx: aip.Context) -> Any:
        body = {"to": to, "amount": amount, "key": ctx.agent_key}
        return await ctx.effect("bank", {"method": "POST", "url": f"{os.environ['BANK_URL']}/pay", "json": body})

    @aip.capability(durable=True)
    async def settle("""
_STORE_AND_FORWARD = Cure(
    "a connector with `keep`",
    [
        ("    return await deploy({", _CONNECTOR + "    return await deploy({"),
        ('Bookkeeper"}', 'Bookkeeper", "effects": ["bank"]}'),
        ("async def settle(", _REQUEST),
    ],
)
PROGRAMS = (
    Program(
        "aip",
        "extra",
        _FILES,
        releases={"reads the total": READS_THE_TOTAL},
        cures={
            25: _IDEMPOTENT,
            26: _STORE_AND_FORWARD,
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
