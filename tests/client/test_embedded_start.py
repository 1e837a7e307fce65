"""The start of an embedded platform spares the application: it may fail without harm, and ignores the application's data."""

import pytest
from embedded_workers import CONNECT, PLAN, release, start, until, write  # noqa: F401 - `start` is a fixture

import aip
from aip.actors.records.platform import locked
from aip.errors import PlatformUnavailable
from aip.storage.settings import Home

# ruff: noqa: F811 - the tests' parameter `start` is the imported fixture

SETTING = "import aip.client.embedded.worker as worker; worker.{}"
PATCH = "from gevent import monkey; monkey.patch_all()"


@pytest.mark.parametrize("cause", ["plan", "disk"])
def test_a_platform_that_is_not_required_names_its_problem_and_starts_later(tmp_path, start, cause):
    folder = release(tmp_path / "app", "one")
    broken = write(tmp_path, {"app/plan.yaml": PLAN + "limit: {}"} if cause == "plan" else {"home": ""})
    worker = start(folder, "required=False", before=SETTING.format("START_AGAIN_S = 0.1"))
    text = "limit" if cause == "plan" else "FileExistsError"
    chat = "platform.as_user(7, app='shop').chat.send('Hi', agent='help.desk')"
    for request in ("embedded.problem", "ask()", "platform.approvals()", chat):
        assert text in worker.ask(request)
    assert worker.log.count("ERROR:aip.embedded:this worker cannot start the platform") == 1
    write(broken, {"app/plan.yaml": PLAN})
    if cause == "disk":
        (tmp_path / "home").unlink()
    until(lambda: worker.ask("embedded.problem") == "None")
    assert worker.ask() == "one"


def test_a_module_that_exits_at_its_import_does_not_end_the_worker(tmp_path, start):
    folder = write(release(tmp_path / "app", "one"), {"desk.py": "raise SystemExit('BANK_KEY is not set')"})
    assert "BANK_KEY is not set" in start(folder, "required=False").ask("embedded.problem")


def test_a_worker_boots_while_the_data_directory_is_busy(tmp_path, start):
    with locked(Home(tmp_path / "home")):
        folder = release(tmp_path / "app", "one")
        worker = start(folder, "required=False", before=SETTING.format("BOOT_WAIT_S = 0.1"))
        assert "still starting" in worker.ask("embedded.problem")
    assert worker.ask() == "one"


async def test_an_asynchronous_client_names_the_cause(tmp_path):
    async with aip.embed(tmp_path / "missing.yaml", home=tmp_path, required=False) as platform:
        with pytest.raises(PlatformUnavailable, match="cannot read"):
            await platform.call("help.desk/a", "edition")
        with aip.connect(lazy=True) as other, pytest.raises(PlatformUnavailable, match="cannot read"):
            other.status()
    assert Home.embedded is None


@pytest.mark.parametrize("before", ["", SETTING.format("Worker")], ids=["patched first", "imported first"])
def test_gevent_is_refused_with_the_cure(tmp_path, start, before):
    pytest.importorskip("gevent")
    folder = release(tmp_path / "app", "one")
    refused = start(folder, before=f"{before}\n{PATCH}")
    assert refused.process.wait() == 1
    assert "that gevent has patched; use real threads, such as gunicorn's `-k gthread`" in refused.log
    assert "-k gthread" in start(folder, "required=False", before=f"{before}\n{PATCH}").ask()


@pytest.mark.nightly
def test_a_holder_that_gevent_patches_later_gives_way_and_a_pure_client_is_warned(tmp_path, start):
    pytest.importorskip("gevent")
    patched, plain = start(folder := release(tmp_path / "app", "one")), start(folder)
    patched.ask(f"exec({PATCH!r})")
    assert "-k gthread" in patched.ask()
    until(lambda: "this worker holds" in plain.log)
    client = start(folder, before=PATCH, program=CONNECT)
    assert client.ask() == "one"
    assert "Django refuses queries" in client.log
    assert "only one event loop" in client.ask("aip.connect(lazy=True).status()")
    patched.stop()
