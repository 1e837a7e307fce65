"""Builds AIP's wheel, installs it outside the checkout and runs the README's assistant with it, without a network."""

from __future__ import annotations

import json
import os
import re
import resource
import signal
import subprocess
import sys
import venv
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

sys.path += [str(Path(__file__).parent / name) for name in ("models", "ray")]
from ray_kit import until
from scripted_server import Say, scripted

ROOT = Path(__file__).parents[1]
WAITS_FOR_A_PERSON = 4
FILE_BYTES_MAX = 400 * 2**20  # Above Ray's object store, and above the largest file of a package.
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")


def clone(source: Path, *, has_links: bool = True) -> Path:
    """Clone the committed files, and apply the changes that git knows of."""
    links = f"core.symlinks={str(has_links).lower()}"
    subprocess.run(["git", "clone", "--quiet", "--shared", "--config", links, ROOT, source], check=True)
    diff = ["git", "diff", "--binary", "HEAD"]
    if changed := subprocess.run(diff, cwd=ROOT, check=True, capture_output=True).stdout:
        subprocess.run(["git", "apply"], cwd=source, input=changed, check=True)
    return source


def build(place: Path, source: Path | None = None) -> Path:
    """Build the wheel of a folder or an sdist; by default of a new clone, since setuptools writes beside what it packs."""
    source = source or clone(place / "source")
    options = ["--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir", "--wheel-dir", place]
    subprocess.run([*PIP, "wheel", *options, source], check=True)
    (wheel,) = place.glob("*.whl")
    return wheel


def install(wheel: Path, place: Path, extra: str = "") -> None:
    """Make an environment with the wheel, and with links to the installed packages that it requires with this extra."""
    venv.create(place, symlinks=True)
    options = ["--no-deps", "--no-index", "--no-compile"]
    subprocess.run([*PIP, "--python", place / "bin" / "python", "install", *options, wheel], check=True)
    (site,) = place.glob("lib/python*/site-packages")
    (ours,) = metadata.distributions(path=[str(site)])
    for needed in map(metadata.distribution, required_by(ours, extra)):
        tops = {line.partition(",")[0].partition("/")[0] for line in needed.read_text("RECORD").splitlines()}
        for top in tops - {"..", "__pycache__"}:
            if not (site / top).exists():
                (site / top).symlink_to(needed.locate_file(top))


def limit_files() -> None:
    """Limit the size of this process's files. If Ray packed its own folder again, the test would fail before the disk is full."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (FILE_BYTES_MAX, FILE_BYTES_MAX))


def run_assistant(aip: Callable[..., str], project: Path) -> None:
    """Have the README's assistant refund an order after an approval. `aip` types a command in `project`, and returns its output.

    The plan is moved beside the project's pyproject.toml, if there is one, so that its dependencies count.
    """
    aip("init", "desk", "--template", "assistant")
    for name in ("agents.py", "plan.yaml"):
        (project / name).write_bytes((project / "desk" / name).read_bytes())
    plan = project / "plan.yaml"
    with scripted(Say(calls=(("refund", {"order_id": "A17"}),)), Say("Your money is on its way.")) as model:
        local = f'writer: {{base_url: "{model.url}", model: small, prices: {{input: 1, output: 1}}}}'
        plan.write_text(re.sub(r"writer: .*", local, plan.read_text()))
        aip("submit", "plan.yaml")
        aip("chat", "desk.support", "Refund A17", code=WAITS_FOR_A_PERSON)
        (waiting,) = until(lambda: json.loads(aip("approve", "-o", "json")))
        aip("approve", waiting["id"])
        aip("chat", "--continue")  # Follows the turn, unless it has ended already.
    assert "refunded a lamp" in model.requests[1]["messages"][-1]["content"]


DESK = """
import os
from pathlib import Path

import aip


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True)
    def refund(self, order_id: str, usd: int) -> str:
        with Path(os.environ["PAYMENTS"]).open("a") as payments:
            print(order_id, usd, file=payments)
        return f"refunded {usd} USD"
"""
DESK_PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
limits: {budget: {usd: 5}}
rules:
  - {name: large, capability: refund, when: args.usd > 50, then: approval}
  - {name: huge, capability: refund, when: args.usd > 1000, then: deny}
models:
  writer: {base_url: "URL", model: small, prices: {input: 1, output: 1}}
agents:
  support: {use: "desk:Support"}
"""
APPLICATION = """
import sys

import aip

with aip.embed("plan.yaml"):
    print("open", flush=True)
    sys.stdin.read()
"""


@contextmanager
def application(python: Path, folder: Path, environment: Mapping[str, str]) -> Iterator[None]:
    """Run an application that embeds the folder's plan, and end it with `kill -9`."""
    with subprocess.Popen(
        [python, "-c", APPLICATION],
        cwd=folder,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            assert process.stdout.readline() == "open\n"
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def run_desk(aip: Callable[..., str], python: Path, folder: Path, environment: Mapping[str, str]) -> None:
    """Run the slim distribution's main job: an embedded chat agent, whose refund waits for an approval through `kill -9`."""
    payments = folder.parent / "payments.txt"
    environment = {**environment, "PAYMENTS": str(payments)}
    refunds = [
        ("refund", {"order_id": name, "usd": usd}) for name, usd in [("A", 9), ("B", 5_000), ("C", 80)]
    ]
    with scripted(*(Say(calls=(call,)) for call in refunds), Say("Your money is on its way.")) as model:
        (folder / "desk.py").write_text(DESK)
        (folder / "plan.yaml").write_text(DESK_PLAN.replace("URL", model.url))
        with application(python, folder, environment):
            assert "no problem found" in aip("plan", "check", "plan.yaml")
            aip("chat", "desk.support", "Refund my three orders", code=WAITS_FOR_A_PERSON)
        assert payments.read_text() == "A 9\n"
        with application(python, folder, environment):
            (waiting,) = until(lambda: json.loads(aip("approve", "-o", "json")))
            aip("approve", waiting["id"])
            until(lambda: len(model.requests) == len(refunds) + 1)
            aip("erase", "user:nobody", "--yes")
            aip("kill", "platform", "--reason", "a test")
    assert payments.read_text() == "A 9\nC 80\n"
    assert "huge" in model.requests[2]["messages"][-1]["content"]
    aip("audit", "verify")


def required_by(first: metadata.Distribution, first_extra: str = "") -> set[str]:
    seen: set[tuple[str, str]] = set()
    waiting = [(first, first_extra)]
    while waiting:
        distribution, extra = waiting.pop()
        for needed in map(Requirement, distribution.requires or ()):
            if needed.marker is None or needed.marker.evaluate({"extra": extra}):
                new = {(canonicalize_name(needed.name), one) for one in ("", *needed.extras)} - seen
                waiting += [(metadata.distribution(name), one) for name, one in new]
                seen |= new
    return {name for name, _ in seen}
