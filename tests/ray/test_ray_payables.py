"""examples/payables as a service: its books outlast an update, and a bug in a tool is found from a chat turn."""

import os
import shutil
import subprocess
import time
from pathlib import Path

from ray_kit import CommandLine, until
from test_ray_console import link  # noqa: F401
from test_ray_teams import Say, scripted
from warm_python import WARM_PYTHON

from aip.client import Place, RemotePlatform
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

EXAMPLE = Path(__file__).parents[2] / "examples" / "payables"
INVOICE = {"number": "A17", "vendor": "Lamps Ltd", "usd": "80", "issued": "2026-01-15"}
CALLS = [
    ("add_invoice", {"invoice": INVOICE}),
    ("due_date", {"issued": "2026-01-15"}),
    ("pay", {"number": "A17", "usd": 80}),
]


def clerk(request):
    done = sum(one["role"] == "tool" for one in request["messages"])
    return Say(calls=(CALLS[done],)) if done < len(CALLS) else Say("Entered and paid.")


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def test_a_bug_in_a_tool_is_found_and_mended(platform, home, tmp_path, link):  # noqa: F811
    aip, folder = CommandLine(home), shutil.copytree(EXAMPLE, tmp_path / "payables")
    books, plan = folder / "src/payables/books.py", folder / "plan.yaml"
    edit(books, "months=1", "monts=1")
    edit(plan, "name: payables", "name: buggy")
    edit(plan, "data: books", "data: buggy")
    record, key = mint(DEFAULT, Role.USER, "user:uma", time.time())
    with ProjectStore(home).changed(lambda changes: None) as book:
        book.add_key(record)
    aip("project", "grant", "default", "chat:buggy.clerk")

    def replay(*words, typed=""):
        command = [WARM_PYTHON, "-P", "-m", "aip.cli", "transcript", "replay", row["id"], *words]
        environment = {**os.environ, "AIP_HOME": str(home.root), "AIP_CONTEXT": "local"}
        done = subprocess.run(
            command, input=typed, env=environment, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout + done.stderr

    with scripted(clerk) as server, RemotePlatform(Place(link.partition("/console")[0], key)) as uma:
        edit(plan, "http://127.0.0.1:8080/v1", server.url)
        run = platform.submit(plan, {})
        until(lambda: platform.run(run)["state"] == "serving")
        turn = uma.chat.send("Enter and pay A17.", agent="buggy.clerk")
        events = list(uma.chat.events(turn["conversation"], turn["turn"]))
        assert [one["result"] for one in events if "result" in one][1:] == ["error: the tool failed", "paid"]
        assert "monts" not in f"{events}{uma.chat.conversation(turn['conversation'])}"

        (row,) = platform.transcripts(run=run)["transcripts"]
        assert 'File "src/payables/books.py", line' in aip("logs", run)
        database = home.data("", "buggy") / "books.db"
        database.rename(tmp_path / "kept.db")
        code, shown = replay("--pdb", typed="p issued.year + 1000\nc\n")
        assert (code, "3026" in shown) == (0, True), shown
        assert not database.exists()
        (tmp_path / "kept.db").rename(database)

        edit(books, "monts=1", "months=1")
        aip("submit", plan, "--update")
        assert platform.call("buggy.clerk/a", "add_invoice", {"invoice": INVOICE})["is_paid"]
        database.unlink()
        code, shown = replay()
        assert (code, "2026-02-28" in shown) == (1, True), shown
        assert len(server.requests) == len(CALLS) + 1
        platform.cancel(run)
