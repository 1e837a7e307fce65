"""Files and folders that other programs leave anywhere in a data directory change nothing."""

import json
import logging
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

import aip
from aip.actors.broker.files import PeopleFiles
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.orchestration.artifact import ArtifactStore
from aip.storage import stores
from aip.storage.settings import Home
from aip.storage.stores.lookup import copy_of

sys.path.append(str(Path(__file__).parents[1] / "surface"))
from stored_home import record_of, unpack_at_its_time

FILES = (".DS_Store", "Thumbs.db", ".nfs0001", ".notes.swp", "notes.txt")
FOLDERS = ("lost+found", "Old copies", "old")
OF_THE_MOMENT = ("ray import", "memory", "growth")  # These checks of the doctor vary with the load.
JUNK = b"\x00\x05\x16\x07\xff\xfe junk\n" * 700
PROGRAM = """
import aip

class Clerk(aip.Agent):
    @aip.capability
    async def note(self, text: str, ctx: aip.Context) -> str:
        await ctx.memory().remember(text=text)
        return text * 2_000

    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def refund(self) -> str:
        return "paid"

    @aip.capability
    def read(self, file: aip.File) -> str:
        return file.name
"""
SERVICE = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: shop}\nagents: {clerk: {use: 'littered:Clerk'}}\n"
BATCH = (
    SERVICE.replace("shop", "batch")
    + "tasks: {note: {agent: clerk, capability: note, with: {text: Fine.}}}\n"
)


def litter(root):
    """Leave foreign names in each folder, and beside each file its Finder companion and an editor's backup."""
    paths = [root, *root.rglob("*")]
    for folder in filter(Path.is_dir, paths):
        for name in FILES:
            (folder / name).write_bytes(JUNK)
        for name in FOLDERS:
            (folder / name).mkdir()
            (folder / name / ".DS_Store").write_bytes(JUNK)
    for path in paths[1:]:
        path.with_name(f"._{path.name}").write_bytes(JUNK)
        path.with_name(f"{path.name}~").write_bytes(JUNK)


def typed(root, line):
    done = CliRunner().invoke(command_line, [*line.split(), "-o", "json"], obj=Session(Home(root)))
    assert done.exit_code == 0, f"{line}: {done.output} {done.exception!r}"
    return done.stdout


def until_ended(platform, id):
    while not (message := platform.message(id))["ended_at"]:
        time.sleep(0.05)
    return message["answer"]


def test_a_used_home_works_with_foreign_names_in_every_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    root, app = tmp_path / "home", tmp_path / "app"
    app.mkdir()
    for name, text in {"littered.py": PROGRAM, "plan.yaml": SERVICE, "batch.yaml": BATCH}.items():
        (app / name).write_text(text)
    monkeypatch.syspath_prepend(app)
    monkeypatch.chdir(tmp_path)
    listings = ("run list", "memory list", "secret list", "keys list", "kill --list", "schedule list")

    def listed():
        rows = [json.loads(typed(root, line)) for line in listings]
        return [len(found) for found in rows]

    def examined():
        findings = json.loads(typed(root, "doctor"))
        return {row["check"]: row["status"] for row in findings if row["check"] not in OF_THE_MOMENT}

    with aip.embed(app / "plan.yaml", home=root) as platform:
        typed(root, f"submit {app}/batch.yaml")
        typed(root, "kill reset key ada")
        typed(root, "kill other/agent")
        platform.call("shop.clerk/a", "note", {"text": "Tea at five."})
        until_ended(platform, platform.send("shop.clerk/reader", {"file": aip.File("a.txt", "text")}, "read"))
        refund = platform.send("shop.clerk/a", {}, "refund")
        while not platform.approvals():
            time.sleep(0.05)
        typed(root, "backup first.aip")
        before, checks = listed(), examined()
    litter(root)
    caplog.clear()
    with aip.embed(app / "plan.yaml", home=root) as platform:
        litter(root / "platform" / "health")  # Each start makes this folder anew.
        assert listed() == before
        for line in ("status", "kill status", "kill third/agent", f"submit {app}/batch.yaml", "audit verify"):
            printed = typed(root, line)
            assert not any(name in printed for name in FILES), line
        typed(root, "backup copy.aip")
        (approval,) = platform.approvals()
        platform.decide_approval(approval["id"])
        assert until_ended(platform, refund) == "paid"
        typed(root, "gc --older-than 0.001s --yes")
        typed(root, "erase ada --yes")
        assert examined() == checks
    assert not [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    for name in ("lost+found", "runs", "state/broker"):
        (tmp_path / "restored" / name).mkdir(parents=True)
        (tmp_path / "restored" / name / ".DS_Store").write_bytes(JUNK)
    typed(tmp_path / "restored", "restore copy.aip")
    assert json.loads(typed(tmp_path / "restored", "audit verify"))["ok"]
    assert not list((tmp_path / "restored" / "keys").glob("._*"))
    with aip.embed(app / "plan.yaml", home=tmp_path / "restored") as platform:
        assert platform.call("shop.clerk/b", "note", {"text": "."})


@pytest.mark.parametrize("commit", ["3b230011", "84fc0344", "c647e968"])
def test_a_home_with_each_kind_of_store_prints_the_same(commit, tmp_path, monkeypatch):
    root = unpack_at_its_time(commit, tmp_path, monkeypatch)
    now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: now_s)
    # A project's use of the disk counts every file in its folders.
    before = {line: typed(root, line) for line in record_of(commit)["stopped"] if "project show" not in line}
    litter(root)
    assert {line: typed(root, line) for line in before} == before


async def test_the_sweep_of_attachments_takes_only_its_own_files(tmp_path):
    root = stores.ATTACHMENTS.at(Home(tmp_path)) / "default"
    store = ArtifactStore(root / ("ab" * 16))
    store.hold("day-1", [ref := store.put(b"text")])
    litter(root)
    (root / ("ab" * 16) / "refs" / "day-1.bak").touch()
    await PeopleFiles(root, lambda: time.time() + 86_400).sweep(list)
    assert not store.has(ref)
    assert (root / ("ab" * 16) / "objects" / ref.sha256[:2] / "notes.txt").exists()


@pytest.mark.parametrize(
    ("path", "is_copied"),
    [
        ("keys/._audit.key", False),
        ("audit/lost+found/", False),
        ("memory/default/lost+found/", True),
        ("data/default/notes/draft~", True),
        (f"code/{'a' * 64}/pictures/Thumbs.db", True),
    ],
)
def test_a_backup_leaves_out_foreign_names_but_none_of_an_application(path, is_copied):
    assert (copy_of(path) is not None) == is_copied
