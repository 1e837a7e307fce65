"""Real clients from npm against the mounted routes: Vercel's `useChat`, and one that is generated from the OpenAPI document."""

import shutil
import subprocess
import threading
from pathlib import Path

import pytest
from signed_in_shop import gates, paid, running, served, site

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
        web.post("/release")(gates["held"].set)
        web.post("/approve")(lambda: [staff.decide_approval(row["id"]) for row in staff.approvals()])
        with served(web) as url:
            yield url


def test_use_chat_works_unchanged(run, shop):
    paid.clear()
    run(f"node use_chat.mjs {shop}")
    assert sorted(paid) == [f"yes{number}" for number in range(1, 7)]


def test_a_generated_client_passes_the_type_checker_and_chats(run, shop):
    run(f"npx --no -- openapi-typescript {shop}/aip/openapi.json --default-non-nullable=false -o aip.d.ts")
    run("npx --no -- tsc --strict --target es2022 --module nodenext client.ts")
    assert run(f"node client.js {shop}").strip() == "text Answer 1 to Hi good"
