"""Talks to the README's assistant in a browser until a refund awaits approval, and saves what the console shows.

Platform, agent and console are real. The tutorial's endpoint speaks for the model, from the script below.
"""

from __future__ import annotations

import os
import runpy
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import sync_playwright

STAND_IN = Path(__file__).resolve().parents[3] / "examples" / "tutorial" / "model.py"
AIP = (sys.executable, "-P", "-m", "aip.cli")
MODEL = "anthropic:claude-sonnet-5-5"
QUESTION, REQUEST = "What did I buy with order A17?", "It arrived broken. Can I have my money back?"
WIDTH, HEIGHT = 1_100, 730
SHOWN_WITHIN_MS = 120_000


@contextmanager
def scripted_model() -> Iterator[str]:
    """Yield the model's entry for a plan."""
    stand_in = runpy.run_path(str(STAND_IN))
    call = stand_in["call"]
    script = [
        call("order", {"order_id": "A17"}),
        {"content": "Order A17 is a lamp for 80 USD."},
        {"content": "I am sorry to hear that. I will refund it.", **call("refund", {"order_id": "A17"})},
    ]
    with stand_in["server"](0, lambda request: script.pop(0)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/v1"
        yield f'{{base_url: "{url}", model: scripted, prices: {{input: 3, output: 15}}}}'
        server.shutdown()


def photograph(link: str, target: Path) -> None:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), chromium_sandbox=os.getuid() != 0
        )
        page = browser.new_page(
            viewport={"width": WIDTH, "height": HEIGHT}, device_scale_factor=1.5, color_scheme="dark"
        )
        page.set_default_timeout(SHOWN_WITHIN_MS)
        page.goto(link)
        for message, last_button in ((QUESTION, "Transcript"), (REQUEST, "Approve")):
            page.get_by_role("textbox", name="Message").fill(message)
            page.get_by_role("button", name="Send").click()
            page.get_by_role("button", name=last_button).wait_for()
        page.screenshot(path=target)
        browser.close()


def main(target: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="aip-") as folder, scripted_model() as model:
        # The picture shows the person, so it is not you.
        os.environ.update(AIP_HOME=f"{folder}/home", AIP_CONTEXT="local", LOGNAME="ada")
        plan = Path(folder, "desk", "plan.yaml")
        subprocess.run([*AIP, "init", plan.parent, "--template", "assistant", "--model", MODEL], check=True)
        plan.write_text(plan.read_text().replace(MODEL, model))
        try:
            subprocess.run([*AIP, "submit", plan], check=True)
            console = [*AIP, "console", "--chat", "desk.support", "--no-browser", "--port", "0"]
            with subprocess.Popen(console, stdout=subprocess.PIPE, text=True) as serving:
                assert serving.stdout is not None
                try:
                    photograph(serving.stdout.readline().strip(), target)
                finally:
                    serving.send_signal(signal.SIGTERM)
        finally:
            subprocess.run([*AIP, "down"], check=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
