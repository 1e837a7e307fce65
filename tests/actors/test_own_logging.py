"""An application's own logging beside the log of its run."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import asyncio, contextlib, logging.config, sys, time
from pathlib import Path
import aip, aip.testing
from aip.actors.base.run_log import capture

HANDLERS = {"file": {"class": "logging.FileHandler", "filename": "shop.log"}, "console": {"class": "logging.StreamHandler"}}
BOTH = {"handlers": ["file", "console"], "level": "INFO"}

def configure(**more):
    logging.config.dictConfig({"version": 1, "handlers": HANDLERS, "root": BOTH, **more})

class Shop(aip.Agent):
    @aip.capability
    def order(self, ctx: aip.Context) -> str:
        exec(sys.argv[1])
        ctx.log.info("from the context")
        logging.getLogger("shop").info("from the shop")
        return {}["A17"]

async def main():
    capture(Path("runs"), time.time)
    async with aip.testing.platform(Shop) as platform:
        with contextlib.suppress(aip.errors.AgentFailed):
            await platform.call("shop/a", "order", fields={"run": "r-a"})

asyncio.run(main())
"""


@pytest.mark.parametrize(
    "setup",
    [
        "configure()",
        "configure(disable_existing_loggers=False, loggers={'shop': {**BOTH, 'propagate': False}})",
        "logging.basicConfig(level='INFO', filename='shop.log')",
        "logging.basicConfig(level='INFO', force=True, handlers=[logging.FileHandler('shop.log'), logging.StreamHandler()])",
    ],
)
def test_both_logs_have_each_line_once(setup: str, tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM, setup], cwd=tmp_path, check=True)
    lines = (tmp_path / "runs/r-a/log.jsonl").read_text().splitlines()
    for log in ("\n".join(json.loads(line)["text"] for line in lines), (tmp_path / "shop.log").read_text()):
        texts = ("from the context", "from the shop", ", in order", "KeyError: 'A17'")
        assert [log.count(text) for text in texts] == [1] * 4, log
