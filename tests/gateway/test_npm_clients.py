"""Real clients from npm against the mounted routes: Vercel's `useChat`, and one that is generated from the OpenAPI document."""

import os
import shutil
import subprocess
import threading
from pathlib import Path
from typing import Annotated

import pytest
from fastapi import Body
from signed_in_shop import gates, paid, running, served, site

GUIDE = Path(__file__).parents[2] / "docs/guides/front-ends.md"
SEEDS = int(os.environ.get("CHAT_SEEDS", "8"))

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(shutil.which("npm") is None, reason="there is no npm on this machine"),
]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("npm")
    shutil.copytree(Path(__file__).with_name("npm_clients"), folder, dirs_exist_ok=True)

    def run(command):
        done = subprocess.run(
            command.split(), cwd=folder, capture_output=True, text=True, check=False, timeout=300
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run("npm ci --ignore-scripts --no-audit --no-fund")
    return run


@pytest.fixture(scope="module")
def shop():
    with running() as platform:
        web, staff = site(platform), platform.as_user("boss", app="shop", role="approver")
        gates["held"] = threading.Event()
        web.post("/hold")(gates["held"].clear)
        web.post("/paid")(lambda: paid)
        web.post("/release")(gates["held"].set)
        web.post("/approve")(lambda: [staff.decide_approval(row["id"]) for row in staff.approvals()])

        @web.post("/decide")
        def decide(order: Annotated[str, Body()], approve: Annotated[bool, Body()]) -> None:
            (row,) = (row for row in staff.approvals() if row["arguments"] == {"id": order})
            staff.decide_approval(row["id"], approve)

        with served(web) as url:
            yield url


def test_use_chat_works_unchanged_and_catches_up_with_generated_orders_of_events(run, shop):
    paid.clear()
    run(f"node use_chat.mjs {shop} {GUIDE} {SEEDS}")
    assert sorted(id for id in paid if id.startswith(("yes", "no"))) == [
        f"yes{number}" for number in range(1, 7)
    ]


def test_a_generated_client_passes_the_type_checker_and_chats(run, shop):
    run(f"npx --no -- openapi-typescript {shop}/aip/openapi.json --default-non-nullable=false -o aip.d.ts")
    run("npx --no -- tsc --strict --target es2022 --module nodenext client.ts")
    assert run(f"node client.js {shop}").strip() == "text Answer 1 to Hi good"
