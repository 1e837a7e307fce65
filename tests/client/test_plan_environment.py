"""The variables of a plan, and what a submission says and leaves behind. No platform runs."""

import os
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import aip.testing
from aip import secret
from aip.actors.records.run_spec import RunSpec
from aip.cli import main
from aip.cli.framework.session import Session
from aip.client.deployment.build import prepare
from aip.compute.bundle import pack
from aip.errors import AIPError, PlanInvalid
from aip.storage.settings import Home

AGENT = """import os, aip
{top}
class Support(aip.Agent):
    @aip.capability
    def setting(self, name: str) -> str:
        return os.environ[name]
"""
HEAD = (
    "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: shop}\nagents: {support: {use: 'env_shop:Support'}}\n"
)


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path / "home")


def project(home: Home, settings: str = "", top: str = "") -> Path:
    (folder := home.root.with_name("shop")).mkdir(exist_ok=True)
    (folder / "env_shop.py").write_text(AGENT.format(top=top))
    (folder / ".env").write_text("SHOP_KEY=correct-horse\nSHOP_DB=real\nAIP_URL=elsewhere\n")
    (folder / "plan.yaml").write_text(HEAD + settings)
    return folder / "plan.yaml"


def prepared(home: Home, plan: Path) -> RunSpec:
    return prepare(home, plan.read_bytes(), str(plan), plan.parent, {})


def typed(home: Home, *words: str) -> Result:
    return CliRunner().invoke(main.aip, words, obj=Session(), env={"AIP_HOME": str(home.root)})


def test_a_submission_names_databases_and_env_files(home: Home, caplog: pytest.LogCaptureFixture) -> None:
    plan = project(home)
    plan.with_name("orders").write_bytes(b"SQLite format 3\0".ljust(512))
    plan.with_name("db.sqlite3").touch()
    plan.with_name(".aipignore").write_text("db.sqlite3")
    prepared(home, plan)
    for text in ("'orders'", "'db.sqlite3'", "`workdir: .`", "`env_file: .env`"):
        assert text in caplog.text
    caplog.clear()
    plan.with_name("orders").unlink()
    prepared(home, project(home, "env_file: .env\nworkdir: .").rename(plan.with_name("cured.yaml")))
    assert not caplog.text


def test_only_changed_variable_values_make_a_new_pool(home: Home) -> None:
    plan = project(
        home, "env_file: .env\nenv: {PAY: 'secret:PAY'}", "os.environ['SHOP_KEY'], os.environ['PAY']"
    )
    secret.keep_in_file("PAY", "battery-staple", home)
    first = prepared(home, plan)
    assert "correct-horse" not in repr(first)
    assert "battery-staple" not in repr(first)
    assert prepared(home, plan).types == first.types
    secret.keep_in_file("PAY", "rotated", home)
    assert prepared(home, plan).types != first.types
    assert secret.names(home) == ["PAY"]


def test_a_failed_submission_leaves_no_copy_and_shows_no_value(home: Home) -> None:
    plan = project(home, "env_file: .env", "int(os.environ['SHOP_KEY'])")
    with pytest.raises(PlanInvalid, match=r"'\$SHOP_KEY'") as refused:
        prepared(home, plan)
    assert "correct-horse" not in repr(refused.value.details)
    assert [*home.code.iterdir(), *home.root.glob("secrets/*")] == []
    _, of_another_submission = pack(plan.parent, home.code)
    with pytest.raises(PlanInvalid):
        prepared(home, plan)
    assert of_another_submission.is_dir()


def test_the_hint_of_an_import_error_reproduces_it(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    plan = project(home, top="import dotenv; dotenv.load_dotenv(); os.environ['SHOP_KEY']")
    with pytest.raises(PlanInvalid, match="KeyError: 'SHOP_KEY'") as refused:
        prepared(home, plan)
    assert "env_shop.py:2" in refused.value.hint
    _, *words = shlex.split(refused.value.hint.split("`")[1])
    assert "KeyError: 'SHOP_KEY'" in typed(home, *words).output
    monkeypatch.setenv("SHOP_KEY", "exported")
    assert typed(home, *words).exit_code == 0
    assert "KeyError: 'SHOP_KEY'" in typed(home, *words, "--clean-env").output
    plan.write_text(HEAD + "env_file: .env")
    assert typed(home, *words, "--clean-env").exit_code == 0


def test_a_check_refuses_a_scratch_file_in_the_project(home: Home) -> None:
    plan = project(home, top="open(__file__ + '.cache', 'w').close()")
    checked = typed(home, "plan", "check", str(plan))
    assert (checked.exit_code, "env_shop.py.cache" in checked.stderr) == (3, True)
    assert not [*plan.parent.glob("*.cache")]


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("env_file: missing", "missing cannot be read"),
        ("env_file: [.env, env_shop.py]", "env_shop.py:1: unreadable"),
        ("env_file: shop.vars", "would be copied"),
        ("workdir: missing", "there is no folder"),
        ("env: {AIP_HOME: a}", "own process"),
        ("env: {A: '${B}'}", "not expanded"),
        ("env: {DB_PASSWORD: a}", "must be a reference"),
        ("env: {A: 'secret:UNSET'}", "no secret UNSET"),
    ],
)
def test_a_setting_that_cannot_be_obeyed_is_refused(home: Home, settings: str, cause: str) -> None:
    project(home).with_name("shop.vars").write_text("A=b")
    with pytest.raises(AIPError) as refused:
        prepared(home, project(home, settings))
    assert cause in f"{refused.value.message} {refused.value.details}"


async def test_a_test_keeps_its_own_variables(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_DB", "test")
    plan = project(home, "env_file: [.env, missing]", "os.environ['SHOP_KEY']")
    async with aip.testing.platform(plan=plan) as platform:
        assert await platform.call("support/a", "setting", name="SHOP_KEY") == "correct-horse"
        assert await platform.call("support/a", "setting", name="SHOP_DB") == "test"
        assert "AIP_URL" not in os.environ
    assert "SHOP_KEY" not in os.environ


def test_an_agent_with_a_workdir_cannot_ask_for_another_node(home: Home) -> None:
    plan = project(home, "workdir: .")
    plan.write_text(plan.read_text().replace("Support'", "Support', node: gpu"))
    with pytest.raises(PlanInvalid) as refused:
        prepared(home, plan)
    assert "runs on the control node only" in str(refused.value.details)
