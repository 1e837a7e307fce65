"""Kills an agent in the middle of a refund, and shows that each item is paid once:  python examples/refund/run.py

The platform, the `kill -9`, the approval and the receipt are real. The model is a script, so no key is needed. All files are
in a temporary folder, and the platform in it is stopped at the end.
"""

import os
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

import aip

HERE = Path(__file__).resolve().parent
STAND_IN = runpy.run_path(str(HERE.parent / "tutorial" / "model.py"))  # Serves a script in OpenAI's API.
ITEMS = (("lamp", 300), ("chair", 400))
PAYMENTS = Path("payments.txt")
PLAN_URL = "http://127.0.0.1:8765/v1"
WAIT_S = 600
POLL_S = 0.1

is_halfway = threading.Event()
is_killed = threading.Event()


def model(request: dict[str, Any]) -> Any:
    """Refund one item after the other. After the first, keep the agent waiting until it is killed."""
    paid = sum(message["role"] == "tool" for message in request["messages"])
    if paid == 1:
        is_halfway.set()
        is_killed.wait()
    if paid == len(ITEMS):
        return {"content": "Ada has her 700 USD back."}
    item, usd = ITEMS[paid]
    return STAND_IN["call"]("refund", {"customer": "ada", "order": "A17", "item": item, "usd": usd})


@contextmanager
def scripted_model() -> Iterator[str]:
    """Serve `model` on a free port of this machine, and give its address."""
    with STAND_IN["server"](0, model) as server:
        # Print neither requests, nor the broken connection of a killed caller.
        server.RequestHandlerClass.log_message = server.handle_error = lambda *_: None
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()


def command(*words: str) -> str:
    """Run a command of `aip`, and return its output."""
    program = [sys.executable, "-P", "-m", "aip.cli"]
    done = subprocess.run([*program, *words], capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        sys.exit(f"`aip {shlex.join(words)}` has failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def show(*words: str) -> None:
    print("$ aip", shlex.join(words))
    print(command(*words), end="")


def show_payments() -> None:
    print(f"$ cat {PAYMENTS}")
    print(PAYMENTS.read_text(), end="")


def wait_for(what: str, has_happened: Callable[[], object], has_ended: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while True:
        is_too_late = has_ended() or time.monotonic() > deadline_s
        if has_happened():
            return
        if is_too_late:
            sys.exit(f"The run has not reached {what}:\n{command('run', 'show', 'last')}")
        time.sleep(POLL_S)


def demonstrate(platform: aip.Platform) -> str:
    """Lead the refund through a crash and an approval, and return the id of its run."""
    run = platform.submit("desk/plan.yaml", {})

    def has_ended() -> bool:
        return platform.run(run)["finished_at_s"] is not None

    wait_for("its first payment", is_halfway.is_set, has_ended)
    print("\n1. The agent refunds Ada's lamp and chair. Its process is killed between the two.")
    show_payments()
    pid = int(PAYMENTS.read_text().split()[-1])
    print(f"$ kill -9 {pid}")
    os.kill(pid, signal.SIGKILL)
    is_killed.set()

    wait_for("its approval", platform.approvals, has_ended)
    print(
        "\n2. A new process goes on. The chair would bring Ada above 500 USD today, so it waits for a person."
    )
    show("approve")
    show("approve", "last")

    wait_for("its end", has_ended, has_ended)
    print(f'\n3. The agent answers "{platform.result(run)["answer"]}" The lamp was not paid again.')
    show_payments()

    print("\n4. The platform stops. The approval's receipt is verified with only the audit log's public key.")
    return run


def main() -> None:
    for number in (signal.SIGTERM, signal.SIGHUP):  # These stop the platform too, as Ctrl-C does.
        signal.signal(number, signal.default_int_handler)
    print("Starting AIP in a temporary folder. The platform is real, and the model is scripted.", flush=True)
    with tempfile.TemporaryDirectory(prefix="aip-") as folder, chdir(folder), scripted_model() as url:
        os.environ.update(AIP_HOME=f"{folder}/home", AIP_CONTEXT="local", PAYMENTS=f"{folder}/{PAYMENTS}")
        Path("desk").mkdir()
        shutil.copy(HERE / "desk.py", "desk")
        shutil.copy(HERE / "rules.yaml", "desk")
        Path("desk/plan.yaml").write_text((HERE / "plan.yaml").read_text().replace(PLAN_URL, url))
        try:
            with aip.connect(start=True) as platform:
                run = demonstrate(platform)
        finally:
            is_killed.set()
            command("down")  # This also signs the audit log up to its last entry.
        Path("audit.vkey").write_text(command("audit", "key"))
        command("audit", "receipt", run, "--out", "refund.receipt")
        show("audit", "verify-export", "refund.receipt", "--trust", "audit.vkey")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("Interrupted.")
