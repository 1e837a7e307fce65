"""Which files are the code of an embedding application: its data makes no version, and what plans read keeps working (Z3)."""

import os
import socket
import subprocess
from pathlib import Path

import pytest
from embedded_workers import DESK, EMBED, PLAN, release, start, write  # noqa: F401 - `start` is a fixture
from warm_python import WARM_PYTHON

import aip
from aip.client.deployment.move_to_ray import complete_code
from aip.compute.application_files import Selection
from aip.errors import UsageError
from aip.storage.settings import Home

# ruff: noqa: F811 - the tests' parameter `start` is the imported fixture

JOB = """
apiVersion: aip/v3
kind: Plan
metadata: {name: job}
rules: job-rules.yaml
agents:
  clerk: {use: "jobs:Clerk"}
tasks:
  greet: {agent: clerk, capability: greet}
outputs: {text: "${{ tasks.greet.output }}"}
"""
CLERK = """
from pathlib import Path
import aip

GREETING = (Path(__file__).parent / "texts" / "greeting.txt").read_text()

class Clerk(aip.Agent):
    @aip.capability
    def greet(self) -> str:
        return GREETING
"""
SEARCH = """
    @aip.capability
    async def search(self, ctx: aip.Context) -> str:
        return str(await ctx.call("knowledge-handbook", "search_knowledge", {"query": "refunds"}))
"""


def bundles(tmp_path):
    return [path for path in (tmp_path / "home" / "code").iterdir() if path.is_dir()]


def test_the_code_is_the_packages_the_imported_modules_and_the_named_files(tmp_path):
    code = {
        "wsgi.py": "def later():\n    from lib import (\n        one,\n        two as other)\nimport media\n",
        "lib/one.py": "from .deep.three import *",
        "lib/two.py": "",
        "lib/deep/three.py": "",
        "agents/support.py": "from . import tools",
        "agents/tools.py": "",
        "shop/__init__.py": "",
        "shop/migrations/__init__.py": "",
        "shop/migrations/0001.py": "",
        "src/books/__init__.py": "",
        "prompts/a.md": "",
        "handbook/build/index.md": "",
    }
    data = [
        "lib/unused.py",
        "media/a.py",
        "media/b/__init__.py",
        "shop/uploads/c.py",
        "shop/app.log",
        "shop.db",
    ]
    ignored = {
        ".aipignore": "tests/\nlocal.py",
        "tests/__init__.py": "",
        "shop/local.py": "",
        ".hidden.py": "",
    }
    write(tmp_path, code | dict.fromkeys(data, "") | ignored)
    (tmp_path / "dangling.py").symlink_to("nowhere")
    os.mkfifo(tmp_path / "pipe.py")
    selection = Selection(
        str(tmp_path), [".", "src"], ["agents.support"], ["prompts", "../out"], ["handbook"]
    )
    assert selection.files() == sorted(map(Path, code))

    os.truncate(tmp_path / "handbook/build/index.md", 40 << 20)
    assert selection.files() == sorted(Path(name) for name in code if "handbook" not in name)
    with pytest.raises(UsageError, match="32 MiB"):
        selection._replace(documents=["."]).files()
    os.truncate(tmp_path / "prompts/a.md", 40 << 20)
    with pytest.raises(
        UsageError, match="more than 20,000 files or 32 MiB, and is sent whole to the database"
    ):
        selection.files(sent_to="the database")
    assert Path("prompts/a.md") in selection.files()


def test_uploads_logs_and_databases_neither_fail_a_start_nor_make_a_version(tmp_path, start, monkeypatch):
    first = start(folder := release(tmp_path / "app", "one"))
    write(
        folder,
        dict.fromkeys(["media/a.py", "media/plan.yaml", "media/scan.pdf", "site.log", "db.sqlite3"], "("),
    )
    os.truncate(folder / "media/scan.pdf", 40 << 20)
    monkeypatch.chdir(folder)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("gunicorn.sock")
    watch = "opened = []; sys.addaudithook(lambda event, args: event in ('open', 'os.scandir') and opened.append(str(args[0])))"
    second = start(folder, before=watch)
    assert (
        second.ask("[path for path in opened if any(name in path for name in ('app/media', 'site.log'))]")
        == "[]"
    )
    assert (second.ask(), first.holds, len(bundles(tmp_path))) == ("one", True, 1)
    assert "WARNING" not in second.log


def test_a_named_file_makes_a_release_and_a_module_that_is_missed_is_named(tmp_path, start):
    reader = "NAME = open('prompts/name.txt').read()\n__import__('plugins.extra')"
    files = {"edition.py": reader, "prompts/name.txt": "one", "plugins/extra.py": ""}
    old = start(folder := write(release(tmp_path / "app", ""), files), "files=['prompts']")
    assert "makes no new release, since they are in no package beside the plan: 'plugins/extra.py'" in old.log
    new = start(write(folder, {"prompts/name.txt": "two"}), "files=['prompts', 'plugins']")
    assert (new.ask(), old.ask()) == ("two", "two")
    assert "WARNING" not in new.log


@pytest.mark.nightly
def test_a_module_outside_the_plans_folder_makes_a_release(tmp_path, start):
    (folder := release(tmp_path / "app", "one")).joinpath("ai").mkdir()
    (folder / "plan.yaml").rename(folder / "ai" / "plan.yaml")
    program = EMBED.format("").replace("plan.yaml", "ai/plan.yaml")
    old = start(folder, program=program)
    new = start(write(folder, {"edition.py": "NAME = 'two'"}), program=program)
    assert (new.ask(), old.ask()) == ("two", "two")
    old.stop()
    new.stop()
    up = subprocess.run([WARM_PYTHON, "-m", "aip", "up"], capture_output=True, text=True, check=False)
    assert "set PYTHONPATH to its folder" in " ".join(up.stderr.split())


@pytest.mark.nightly
def test_an_upgraded_package_makes_a_release(tmp_path, start):
    environment = f"import site; site.getsitepackages = lambda: [{str(tmp_path)!r}]"
    (package := tmp_path / "billing-1.0.dist-info").mkdir()
    old = start(folder := release(tmp_path / "app", "one"), before=environment)
    assert old.holds
    package.rename(tmp_path / "billing-1.1.dist-info")
    assert start(folder, before=environment).holds


def test_a_release_in_a_new_folder_has_its_own_rules_and_documents(tmp_path, start):
    plan = (
        PLAN
        + """  reader: {use: "aip:LLMAgent", config: {model: writer, knowledge: handbook}}
models: {writer: {base_url: "http://127.0.0.1:9/v1", model: never-called}}
rules: policy/rules.yaml
"""
    )
    desk = DESK + SEARCH
    for edition, rules in (("one", "[]"), ("two", "[{name: closed, capability: desk.edition, then: deny}]")):
        files = {
            "plan.yaml": plan,
            "desk.py": desk,
            "policy/rules.yaml": f"rules: {rules}",
            "handbook/a.md": f"Refunds take {edition} days.",
        }
        worker = start(write(release(tmp_path / edition, "same"), files))
        assert worker.is_ready, worker.log
        assert f"take {edition} days" in worker.ask("ask('search')")
        assert ("closed" if edition == "two" else "same") in worker.ask()
        assert "data directory" not in worker.log
    assert all((bundle / "handbook/a.md").exists() for bundle in bundles(tmp_path))


OUTER = """
apiVersion: aip/v3
kind: Plan
metadata: {name: outer}
"""
SERVICE = OUTER + 'agents: {till: {use: "capped_till:Till"}}\n'


@pytest.mark.parametrize(
    ("outer", "embedded", "submitted"),
    [
        ("", "plan.yaml", "plan.yaml"),
        (SERVICE, "outer.yaml", "plan.yaml"),
        (
            OUTER + "tasks: {wait: {gate: {question: Go}}, job: {needs: [wait], plan: plan.yaml}}",
            "outer.yaml",
            "outer.yaml",
        ),
    ],
    ids=["own plan", "beside a service", "inner plan"],
)
def test_the_stricter_rules_of_a_start_bind_a_waiting_run(tmp_path, outer, embedded, submitted):
    plan = """
apiVersion: aip/v3
kind: Plan
metadata: {name: job}
rules: {rules: [{name: cap, capability: pay, when: args.usd > LIMIT, then: deny}]}
agents: {till: {use: "capped_till:Till"}}
tasks:
  sign: {gate: {question: Pay, approvers: ["role:operator"]}}
  pay: {needs: [sign], agent: till, capability: pay, with: {usd: 400}}
"""
    till = "import aip\nclass Till(aip.Agent):\n    @aip.capability\n    def pay(self, usd: int) -> None: ..."
    folder, run = tmp_path / "app", ""
    for limit in ("1000", "100"):
        write(
            folder, {"plan.yaml": plan.replace("LIMIT", limit), "capped_till.py": till, "outer.yaml": outer}
        )
        with aip.embed(folder / embedded, home=tmp_path / "home") as platform:
            run = run or platform.submit(folder / submitted, {})
            while limit == "100" and (view := platform.run(run))["finished_at_s"] is None:
                for row in platform.approvals(all=True):
                    platform.decide_approval(row["id"])
    assert view["state"] == "failed"
    assert "plan.rules.cap" in str(view["error"])


@pytest.mark.nightly
def test_a_start_warns_of_a_capability_that_cannot_read_its_earlier_records(tmp_path):
    till = "import aip\nclass Till(aip.Agent):\n    @aip.capability({})\n    async def pay(self) -> None: ..."
    program = "import aip\nwith aip.embed('plan.yaml', home='../home'): pass"
    for marks, is_warned in ("", False), ("durable=True", False), ("", True), ("effect=True", True):
        write(tmp_path / "app", {"plan.yaml": SERVICE, "capped_till.py": till.format(marks)})
        done = subprocess.run(
            [WARM_PYTHON, "-c", program], cwd=tmp_path / "app", capture_output=True, text=True, check=True
        )
        assert ("till.pay has changed its `effect=` or `durable=`" in done.stderr) == is_warned


@pytest.mark.nightly
def test_a_command_submits_another_plan_of_the_folder_until_the_code_changes(tmp_path, start):
    files = {"job.yaml": JOB, "job-rules.yaml": "rules: []", "jobs.py": CLERK, "texts/greeting.txt": "hello"}
    worker = start(folder := write(release(tmp_path / "app", "one"), files | {"media/scan.pdf": ""}))
    os.truncate(folder / "media/scan.pdf", 40 << 20)

    def submit():
        command = [WARM_PYTHON, "-B", "-m", "aip", "submit", "job.yaml", "-o", "json"]
        return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)

    assert "hello" in worker.ask("platform.result(platform.submit('job.yaml', {}))"), worker.log
    assert "hello" in (done := submit()).stdout, done.stderr
    write(folder, {"desk.py": DESK + "# edited", "media/scan.pdf": ""})
    done = submit()
    assert "restart it to load changed code" in done.stdout + done.stderr


def test_a_move_to_ray_completes_the_copy_or_names_the_cure(tmp_path, start):
    files = {
        "plan.yaml": PLAN + "env_file: site.env",
        "site.env": "KEY=secret",
        "texts/a.txt": "",
        "media/scan.pdf": "",
    }
    start(folder := write(release(tmp_path / "app", "one"), files)).stop()
    home, (bundle,) = Home(tmp_path / "home"), bundles(tmp_path)
    assert not (bundle / "texts").exists()

    folder.rename(tmp_path / "away")
    with pytest.raises(UsageError, match="is gone"):
        complete_code(home, print)
    (tmp_path / "away").rename(folder)
    os.truncate(folder / "media/scan.pdf", 40 << 20)
    up = subprocess.run([WARM_PYTHON, "-m", "aip", "up"], capture_output=True, text=True, check=False)
    assert up.returncode
    assert "list uploads, logs and databases in" in up.stderr

    write(folder, {".aipignore": "media/"})
    complete_code(home, print)
    assert [(bundle / name).exists() for name in ("texts/a.txt", "site.env", "media")] == [True, False, False]


def test_a_worker_warns_if_the_holder_has_other_instructions(tmp_path, start):
    files = {"desk.py": DESK + "    instructions = open('prompt.md').read()", "prompt.md": "Be brief."}
    start(folder := write(release(tmp_path / "app", "one"), files))
    assert "other `instructions`" in start(write(folder, {"prompt.md": "Be kind."})).log
