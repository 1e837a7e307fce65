"""`aip init --template`: each template is a valid plan whose own test passes without a model."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path

import pytest
from click.testing import Result
from platform_double import Double

from aip.agent import manifest
from aip.cli.init import NEXT
from aip.models.agent import ModelAgent

Type = Callable[..., Result]


@pytest.fixture(autouse=True)
def without_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    for name in ("ANTHROPIC_API_KEY", "OPENAI_API_KEY"):
        monkeypatch.delenv(name, raising=False)
    before = sys.modules.pop("agents", None)  # A package has this name too.
    yield
    sys.modules.pop("agents", None)
    if before is not None:
        sys.modules["agents"] = before


@pytest.mark.parametrize("kind", NEXT)
def test_a_template_is_a_valid_plan_and_passes_its_own_test(
    kind: str, typed: Type, platform: Double, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert typed(f"init desk --template {kind}").exit_code == 0
    monkeypatch.syspath_prepend(tmp_path / "desk")
    for name, found in vars(import_module("agents")).items():
        if getattr(found, "__module__", "") == "agents" and name != "Ticket":
            platform.manifests[f"agents:{name}"] = manifest(found)
    platform.manifests["aip.models.agent:ModelAgent"] = manifest(ModelAgent)
    checked = typed("plan check desk/plan.yaml")
    assert checked.exit_code == 0, checked.stderr
    [test] = [one for name, one in runpy.run_path("desk/test_agents.py").items() if name.startswith("test_")]
    sys.modules.pop("agents")
    sys.path.remove(str(tmp_path / "desk"))  # The test finds its agents through the plan, from any folder.
    test()


def test_the_assistant_has_thirty_two_lines_at_most_and_fifty_with_its_test(typed: Type) -> None:
    typed("init desk --template assistant")
    lines = {file.name: len(file.read_text().splitlines()) for file in Path("desk").iterdir()}
    assert lines["plan.yaml"] + lines["agents.py"] <= 32
    assert sum(lines.values()) <= 50


def test_without_a_key_one_line_says_how_to_get_a_key_or_a_local_server(typed: Type) -> None:
    needed, following = typed("init desk --template assistant").stderr.splitlines()
    assert "aip secret set ANTHROPIC_API_KEY" in needed
    assert "ollama pull" in needed
    assert following == "next  aip dev desk"
    assert "ollama pull" in typed("plan check desk/plan.yaml --no-code").stderr


def test_the_model_is_the_named_one_or_one_whose_key_is_set(
    typed: Type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "not-a-key")
    assert typed("init a -t team").stderr == "next  aip dev a\n"
    assert "writer: openai:" in Path("a/plan.yaml").read_text()
    assert typed("plan check a/plan.yaml --no-code").exit_code == 0
    assert "`ollama pull qwen3:8b`" in typed("init b -t team --model ollama:qwen3:8b").stderr
    assert "writer: ollama:qwen3:8b\n" in Path("b/plan.yaml").read_text()


@pytest.mark.parametrize(
    "more", ["--model ollama:qwen3", "-t team --model gpt", "-t team --model openai:{x}"]
)
def test_a_model_that_cannot_be_used_writes_nothing(more: str, typed: Type) -> None:
    assert typed(f"init desk {more}").exit_code == 2
    assert not Path("desk").exists()


@pytest.mark.parametrize(
    ("folder", "name"),
    [("My Desk.2", "my-desk"), ("2026", "assistant"), ("null", "assistant"), ("x" * 99, "x" * 30)],
)
def test_the_service_is_named_after_its_folder(folder: str, name: str, typed: Type) -> None:
    typed("init", folder, "--template", "assistant")
    assert f"aip chat {name}.support" in Path(folder, "plan.yaml").read_text()
    assert typed("plan", "check", f"{folder}/plan.yaml", "--no-code").exit_code == 0
