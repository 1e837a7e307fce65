"""The model proxy of `aip guard` and of the gateway, beside LiteLLM's proxy, in front of one endpoint that answers at once.

Each has one process for HTTP. They take turns in each round, under the same client. AIP checks a key, kill orders and the policy,
journals a reservation, and writes audit log and transcript. LiteLLM checks its master key and has no budget: that needs
PostgreSQL and Prisma's engines, which no package has.
"""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import urlsplit

from aip.actors.launch.ray_head import free_port
from aip.actors.serving import deployment
from aip.gateway.settings import APP
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

from . import peers
from .gateway import CONNECTIONS, SETTINGS, Load, _request, load
from .row import Row, measured
from .stage import Stage

BENCH = "proxy"
ROUNDS = 5
ONE_S, MANY_S = 1.0, 2.0
GOAL = 3  # Times LiteLLM's rate, and as a part of its added latency.
MODEL, KEY = "gpt-4o-mini", "sk-only-for-this-benchmark"
LITELLM = ("litellm[proxy]==1.108.*", "httptools")  # uvicorn's fast parser, which AIP has too.
# Without these it downloads files at its start.
LOCAL = ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "AUTOROUTER_PRESETS", "BLOG_POSTS", "POLICY_TEMPLATES")
LENDS = "import os, sys; print(os.environ['OPENAI_BASE_URL'], os.environ['OPENAI_API_KEY'], flush=True); sys.stdin.read()"
DIRECT = "the endpoint alone"
NOTE = "a prompt of 4 KB, 20 words without pauses; with budget, policy, audit log and transcript"


class Target(NamedTuple):
    url: str
    key: str

    def load(self, is_stream: bool, connections: int, seconds: float) -> Load:
        url = urlsplit(self.url)
        streamed = {"stream": True, "stream_options": {"include_usage": True}} if is_stream else {}
        # Prompts differ, since a transcript stores only what a request adds to the one before.
        prompts = (
            [{"role": "user", "content": f"{number} " + "sea " * 1_000}] for number in range(CONNECTIONS + 1)
        )
        bodies = ({"model": MODEL, "max_tokens": 100, "messages": one, **streamed} for one in prompts)
        requests = [_request(f"{url.path}/chat/completions", self.key, body) for body in bodies]
        return asyncio.run(load(url.port or 0, requests, connections, seconds, b"finis", in_turn=True))


def rows(stage: Stage, *, with_peer: bool, rounds: int = ROUNDS) -> list[Row]:
    found: list[Row] = []
    with ExitStack() as stack:
        port = stack.enter_context(_first_line([str(peers.SCRIPTS / "proxy_endpoint.py")], {}))
        url = f"http://127.0.0.1:{port}/v1"
        guard = ["-P", "-m", "aip.cli", "guard", "--budget", "usd=1000", "--", sys.executable, "-c", LENDS]
        given = {
            "AIP_HOME": str(stage.home.root),
            "AIP_CONTEXT": "local",
            "OPENAI_BASE_URL": url,
            "OPENAI_API_KEY": KEY,
        }
        ours = {
            "aip guard": Target(*stack.enter_context(_first_line(guard, given)).split()),
            "gateway": _gateway(stage, url),
        }
        targets, peer = {DIRECT: Target(url, KEY), **ours}, ""
        if with_peer:
            try:
                peer, target = stack.enter_context(_litellm(stage, url))
                targets[peer] = target
            except (peers.PeerFailed, subprocess.SubprocessError, TimeoutError) as failed:
                found.append(Row(BENCH, f"LiteLLM: {failed}"[: peers.SAID_MAX], None, ""))
        for is_stream in (False, True):
            added_ms, per_s = _measure(targets, is_stream, rounds)
            for name in ours:
                label = f"{name}, streamed" if is_stream else name
                latency = measured(BENCH, f"{label}: added latency, p50", added_ms[name], "ms", note=NOTE)
                rate = measured(
                    BENCH,
                    f"{label}: requests, {CONNECTIONS} connections",
                    per_s[name],
                    "req/s",
                    more_is_better=True,
                )
                other_ms, other_per_s = (statistics.median(one[peer or DIRECT]) for one in (added_ms, per_s))
                rate = replace(rate, reference=peer or DIRECT, reference_value=other_per_s)
                if peer:
                    latency = replace(latency, reference=peer, reference_value=other_ms, goal=other_ms / GOAL)
                    rate = replace(rate, goal=other_per_s * GOAL)
                found += latency, rate
    return found


def _measure(
    targets: Mapping[str, Target], is_stream: bool, rounds: int
) -> tuple[dict[str, list[float]], dict[str, list[float]]]:
    """The added latencies and the rates of each target."""
    added_ms, per_s = defaultdict(list), defaultdict(list)
    for target in targets.values():
        target.load(is_stream, 1, ONE_S / 10)
        target.load(is_stream, CONNECTIONS, ONE_S)
    for _ in range(rounds):
        took_ms = {name: target.load(is_stream, 1, ONE_S).p50_ms for name, target in targets.items()}
        for name, target in targets.items():
            added_ms[name].append(took_ms[name] - took_ms[DIRECT])
            per_s[name].append(target.load(is_stream, CONNECTIONS, MANY_S).per_s)
    return added_ms, per_s


@contextmanager
def _first_line(arguments: Sequence[str], variables: Mapping[str, str]) -> Iterator[str]:
    """Run a Python program that ends with its standard input."""
    with subprocess.Popen(
        [sys.executable, *arguments],
        env={**os.environ, **variables},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()


def _gateway(stage: Stage, url: str) -> Target:
    with ProjectStore(stage.home).changed(lambda changes: None) as page:
        record, key = mint(DEFAULT, Role.OPERATOR, "user:bench", time.time(), budget={"usd_micro": 10**9})
        page.add_key(record)
    proxy = json.dumps({"openai": {"base_url": url, "api_key": ""}})
    (stage.home.root / "gateway.yaml").write_text(f"{SETTINGS}proxy: {proxy}\n")
    port = free_port()
    deployment.up(stage.home, deployment.Deployment(APP, ({"host": "127.0.0.1", "port": port},)))
    return Target(f"http://127.0.0.1:{port}/proxy/openai/v1", key)


@contextmanager
def _litellm(stage: Stage, url: str) -> Iterator[tuple[str, Target]]:
    python, port, config = peers.environment(LITELLM), free_port(), stage.home.root / "litellm.yaml"
    model = {
        "model_name": MODEL,
        "litellm_params": {"model": f"openai/{MODEL}", "api_base": url, "api_key": KEY},
    }
    config.write_text(json.dumps({"model_list": [model], "general_settings": {"master_key": KEY}}))
    variables = {f"LITELLM_LOCAL_{name}": "True" for name in LOCAL} | {
        "PATH": os.environ["PATH"],
        "DO_NOT_TRACK": "1",
        "LITELLM_MODE": "PRODUCTION",
        "LITELLM_LOG": "ERROR",
    }
    asked = [str(python), "-c", "from importlib.metadata import version; print(version('litellm'))"]
    version = subprocess.check_output(asked, text=True).strip()
    options = ["--config", str(config), "--host", "127.0.0.1", "--port", str(port), "--telemetry", "False"]
    with subprocess.Popen(
        [python.with_name("litellm"), *options], env=variables, stdout=subprocess.DEVNULL
    ) as server:
        try:
            target = Target(f"http://127.0.0.1:{port}/v1", KEY)
            target.load(False, 1, ONE_S)
            yield f"LiteLLM {version} without budgets", target
        finally:
            server.terminate()
