"""Settles a table of insurance claims, and saves a table of the results:  python examples/claims/run.py

It runs `aip submit` and `aip run export`. The platform is real. The model is a script unless you name one, so no key is needed.
"""

import argparse
import json
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import yaml

HERE = Path(__file__).resolve().parent
STAND_IN = runpy.run_path(str(HERE.parent / "tutorial" / "model.py"))  # It serves a script in OpenAI's API.
WORDS = {"water": "pipe|leak|flood", "fire": "fire|smoke", "theft": "stole|burglar", "storm": "storm|hail"}
RUN_STATES = (
    0,
    1,
    4,
)  # `aip submit` ends with these codes if its run has succeeded, has failed, or waits for a person.


def scripted_answer(request: dict[str, Any]) -> dict[str, str]:
    """Classify a claim by its words."""
    text = request["messages"][-1]["content"].lower()
    kind = next((kind for kind, words in WORDS.items() if re.search(words, text)), "not covered")
    return {"content": json.dumps({"kind": kind})}


@contextmanager
def scripted_model() -> Iterator[str]:
    """Serve the script on a free port of this machine, and give its address."""
    with STAND_IN["server"](0, scripted_answer) as server:
        server.RequestHandlerClass.log_message = server.handle_error = lambda *_: None
        server.socket.listen(256)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()


def aip(*words: str) -> int:
    with subprocess.Popen([sys.executable, "-P", "-m", "aip.cli", *words]) as command:  # noqa: S603
        try:
            return command.wait()
        except KeyboardInterrupt:  # The command has got the signal too, and cancels its run.
            return command.wait()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "--claims", default=HERE / "claims.csv", metavar="FILE", help="CSV, Excel, JSON Lines or Parquet"
    )
    parser.add_argument(
        "--model", metavar="PROVIDER:NAME", help="a real model, such as anthropic:claude-sonnet-5-5"
    )
    parser.add_argument(
        "--to", default="results.csv", metavar="FILE", help="the table of results (default: results.csv)"
    )
    options = parser.parse_args()
    plan = yaml.safe_load((HERE / "plan.yaml").read_text())
    with tempfile.TemporaryDirectory(prefix="claims-") as folder, ExitStack() as stack:
        if options.model:
            plan["models"]["reader"] = options.model
        else:
            plan["models"]["reader"]["base_url"] = stack.enter_context(scripted_model())
        for name in "agents.py", "bank.py", "fraud.json", "claims.csv":
            shutil.copy(HERE / name, folder)
        Path(folder, "plan.yaml").write_text(yaml.safe_dump(plan, sort_keys=False))
        code = aip("submit", f"{folder}/plan.yaml", "-i", f"claims={options.claims}")
    return (aip("run", "export", "last", "--to", options.to) if code in RUN_STATES else 0) or code


if __name__ == "__main__":
    sys.exit(main())
