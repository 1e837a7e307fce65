"""Unmodified programs of three frameworks under `aip guard --budget usd=2`, with a fake vendor on loopback.

The suite is a folder with the frameworks. The two for Python need different versions of the vendors' packages:

    python3 -m venv frameworks/crewai && frameworks/crewai/bin/pip install 'crewai[anthropic]==1.15.44'
    python3 -m venv frameworks/langchain
    frameworks/langchain/bin/pip install langchain==1.7.1 langchain-anthropic langchain-openai python-dotenv
    npm install --prefix frameworks ai@6 @ai-sdk/anthropic@3 @ai-sdk/openai@3 zod

The programs are in tests/conformance/guarded, and their keys only in a `.env` file. Each runs twice with each vendor:

    answers     it calls its tool and answers, streamed and not; AIP's report equals the vendor's bill
    runs away   the model never stops calling the tool, and bills all that each request allows; the bill stays within the budget
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from itertools import product
from pathlib import Path
from typing import Any

from bench_rows.stage import temporary_home
from genai_prices import Usage, calc_price

from .outcome import Outcome
from .sdk import SUITE_S

TESTS = Path(__file__).resolve().parents[3] / "tests"
MODELS = {"anthropic": "claude-opus-5-5", "openai": "gpt-5.4"}
OUTPUT_TOKENS_MAX = 128_000  # Of both.
BUDGET_USD = 2
KEY = "sk-made-up-for-the-suite"
NO_TELEMETRY = {
    **dict.fromkeys(
        ("CREWAI_DISABLE_TELEMETRY", "CREWAI_DISABLE_TRACKING", "CREWAI_DISABLE_VERSION_CHECK"), "true"
    ),
    **dict.fromkeys(("CREWAI_TRACING_ENABLED", "LANGSMITH_TRACING", "ANONYMIZED_TELEMETRY"), "false"),
    "OTEL_SDK_DISABLED": "true",
}


class Vendor:
    """Answers in each of the three APIs, and keeps its own bill."""

    def __init__(self, runs_away: bool) -> None:
        self.usd_micro = self.calls = 0
        self._runs_away = runs_away

    def __call__(self, request: dict[str, Any]) -> Any:
        fakes, server = import_module("api_fakes"), import_module("scripted_server")
        if request["model"] == MODELS["anthropic"] and "max_tokens" not in request:
            return server.Reply({"input_tokens": 100})  # Counting tokens is free.
        limits = (request.get(name) for name in ("max_tokens", "max_completion_tokens", "max_output_tokens"))
        output = next(filter(None, limits), OUTPUT_TOKENS_MAX) if self._runs_away else 20
        self.calls += 1
        self.usd_micro += round(
            calc_price(Usage(input_tokens=100, output_tokens=output), request["model"]).total_price * 10**6
        )
        is_done = "has left the depot" in json.dumps(request) and not self._runs_away
        said = server.Say(
            "Shipped." if is_done else None,
            () if is_done else (("order", {"number": f"A{self.calls}"}),),
            {"prompt_tokens": 100, "completion_tokens": output, "total_tokens": 100 + output},
            first_call=self.calls,
        )
        if "input" not in request and request["model"] == MODELS["openai"]:
            return said
        fake = fakes.FAKES["responses" if "input" in request else "messages"]()
        document = fake.document(said) | {"usage": {"input_tokens": 100, "output_tokens": output}}
        if request.get("stream"):
            return server.Raw(fakes.sse(list(fake.events(document))), "text/event-stream")
        return server.Reply(document)


def outcomes(node: str, suite: str, say: Callable[[str], None]) -> Iterator[Outcome]:
    sys.path.append(str(TESTS / "models"))
    installed = Path(suite).absolute()
    programs = (
        ("crewAI", "crewai", str(installed / "crewai/bin/python"), "crew.py"),
        ("LangChain", "langchain", str(installed / "langchain/bin/python"), "chain.py"),
        ("Vercel AI SDK", "node_modules/ai", node, "vercel.mjs"),
    )
    with temporary_home() as home:
        folder = Path(shutil.copytree(TESTS / "conformance" / "guarded", home.root.parent / "program"))
        (folder / "node_modules").symlink_to(installed / "node_modules")
        (folder / ".env").write_text(f"OPENAI_API_KEY={KEY}\nANTHROPIC_API_KEY={KEY}\n")
        for name, needed, program, script in programs:
            if not (installed / needed).exists() or not shutil.which(program):
                yield Outcome(
                    name, not_run=1, reason=f"install it in {suite}: see scripts/src/conformance/guard.py"
                )
                continue
            say(f"running {name}")
            found = {
                f"{model} {'runs away' if runs_away else 'answers'}": _problem(
                    home.root, folder, [program, script, vendor, model], runs_away
                )
                for (vendor, model), runs_away in product(MODELS.items(), (False, True))
            }
            failures = {scenario: problem for scenario, problem in found.items() if problem}
            yield Outcome(name, len(found) - len(failures), len(failures), failures=failures)


def _problem(home: Path, folder: Path, command: list[str], runs_away: bool) -> str:
    vendor = Vendor(runs_away)
    with import_module("scripted_server").scripted(vendor) as server:
        places = {"AIP_HOME": str(home), "HOME": str(folder), "PATH": os.environ["PATH"]}
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "aip.cli",
                "guard",
                "-o",
                "json",
                "--budget",
                f"usd={BUDGET_USD}",
                "--",
                *command,
            ],
            env={**places, **NO_TELEMETRY, "OPENAI_BASE_URL": server.url, "ANTHROPIC_BASE_URL": server.url},
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SUITE_S,
            check=False,
        )
    is_stopped = done.returncode and "AIP: " in done.stderr and vendor.usd_micro > 0.75 * BUDGET_USD * 10**6
    if not (is_stopped if runs_away else done.stdout.count("answer: Shipped.") == 2):
        return f"after {vendor.calls} calls: {done.stdout[-300:]} {done.stderr[-1_000:]}"
    if not all(KEY in str(headers) for headers in server.headers):
        return "a request has reached the vendor without its key"
    spent = json.loads(done.stderr.splitlines()[-1])["spent"]["usd_micro"]
    is_right = spent == vendor.usd_micro <= BUDGET_USD * 10**6
    return "" if is_right else f"the vendor bills {vendor.usd_micro} usd_micro, and AIP reports {spent}"
