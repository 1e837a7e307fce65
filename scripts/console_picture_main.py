"""Runs examples/release-gate over its planted environment until it asks a person, and saves what a browser shows of that run."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import sync_playwright

GATE = Path(__file__).resolve().parents[1] / "examples" / "release-gate"
AIP = (sys.executable, "-P", "-m", "aip.cli")
HELD = 4  # The exit code of a run that waits for a person.
TASK = "verdict"
WIDTH, HEIGHT = 1_440, 1_010
SHOWN_WITHIN_MS = 120_000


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
        page.locator(".graph").wait_for()
        page.get_by_role("button", name="Approve").wait_for()
        page.get_by_text("Attempts", exact=True).wait_for()
        page.screenshot(path=target)
        browser.close()


def main(target: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="aip-") as folder:
        # The picture shows paths and the person, so these are not the checkout's and yours.
        shutil.copytree(GATE, Path(folder, GATE.name), symlinks=True)
        os.environ.update(AIP_HOME=f"{folder}/home", AIP_CONTEXT="local", LOGNAME="ada")
        try:
            submit = [*AIP, "submit", f"{GATE.name}/plan.yaml", "-i", f"environment={GATE.name}/planted"]
            if (code := subprocess.run(submit, cwd=folder, check=False).returncode) != HELD:
                raise SystemExit(f"console-picture: the run does not wait for a person: exit code {code}")
            console = [*AIP, "console", f"last/{TASK}", "--no-browser", "--port", "0"]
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
