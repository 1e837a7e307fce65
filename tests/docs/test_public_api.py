"""Documents and examples import only public names, and the API reference is complete and its examples run."""

import ast
import importlib
import inspect
import re
from fnmatch import fnmatchcase
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import pytest

from aip.public_api import MODULES, names_of

ROOT = Path(__file__).parents[2]
ATTACK = "asi07-forged-message"  # It forges a message from internals.
PAGE = (ROOT / "docs" / "reference" / "api.md").read_text(encoding="utf-8")
EXAMPLES = {
    name: block
    for block in re.findall(r"(?s)```python\n(.*?)```", PAGE)
    for name in re.findall(r"def (test_\w+)", block)
}
# The entries that docs/ and examples/ use most often.
MOST_USED = """
    capability Agent Agent.on_start Approval File LLMAgent LLMAgent.ask Message connect Context Context.call Context.checkpoint
    Context.data_dir Context.effect Context.idempotency_key Context.log Context.memory Context.model Context.principal
    Context.question Context.restored Context.send Context.sleep Context.step Context.wait_for_event Platform.call
    Platform.submit adapters.pydantic_ai.agent_of client.chat.ChatAPI memory.Memory memory.Memory.recall memory.Memory.remember
    secret.resolve testing.platform testing.TestPlatform.call
"""


@pytest.fixture
def api_page() -> Any:
    return importlib.import_module("generators.api_page")


def test_documents_and_examples_import_only_public_names() -> None:
    public = {*MODULES, *(f"{module}.{name}" for module in MODULES for name in names_of(module))}
    for path in [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]:
        text = "" if ATTACK in path.parts else path.read_text(encoding="utf-8")
        for line in re.findall(r"(?m)^ *((?:from|import) (?:aip|actors)\b[^(\n]*(?:\([^)]*\))?)", text):
            (node,) = ast.parse(line).body
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            assert {prefix + one.name for one in node.names} <= public, path


def test_the_guides_name_only_public_functions_and_classes() -> None:
    public = {f"{module}.{name}" for module in MODULES for name in names_of(module)}
    for path in [ROOT / "README.md", *ROOT.glob("docs/guides/*.md")]:
        for name in re.findall(r"(?<![\w./-])aip(?:[.:]\w+)+", path.read_text(encoding="utf-8")):
            try:
                value = resolve_name(name)
            except (
                ImportError,
                AttributeError,
                ValueError,
            ):  # Such as the file aip.yaml, or a span's attribute.
                continue
            dotted = name.replace(":", ".")
            assert inspect.ismodule(value) or {dotted, dotted.rpartition(".")[0]} & public, (path, name)


def listed(title: str, text: str) -> set[str]:
    """The names in the lists under a title, such as Args."""
    sections = re.findall(rf"\*\*{title}\*\*\n\n((?:.+\n?)+)", text)
    return set(re.findall(r"(?m)^- `(\w+)`:", "\n".join(sections)))


def test_every_public_entry_has_a_docstring(api_page: Any) -> None:
    assert [path for path, value in api_page.entries() if not api_page.docstring(value)] == []


def test_every_function_is_shown_with_its_signature(api_page: Any) -> None:
    for path, value in api_page.entries():
        if inspect.isfunction(value):
            assert ast.parse(api_page.declaration(value)).body[0].name == path.rpartition(".")[2]


def test_documented_arguments_exist(api_page: Any) -> None:
    for path, value in api_page.entries():
        if names := listed("Args", api_page.prose(value)):
            assert names <= set(inspect.signature(value).parameters), path


def test_every_public_parameter_is_described(api_page: Any) -> None:
    missing = []
    for path, value in api_page.entries():
        known = listed("Args", api_page.described(path, value))
        if inspect.isclass(value):  # A field may have a comment instead, above it or beside it.
            source = api_page.declaration(value)
            known |= {
                *re.findall(r"(?m)^    #.*\n    (\w+):", source),
                *re.findall(r"(?m)^    (\w+):.*  # ", source),
            }
        missing += [f"{path}({name})" for name in api_page.parameters(value) if name not in known]
    assert missing == [], (
        "describe them in the docstring's Args, or in scripts/src/generators/api_parameters.md"
    )


def test_every_shared_description_has_a_parameter(api_page: Any) -> None:
    taken = {path: api_page.parameters(value) for path, value in api_page.entries()}
    for patterns, text in api_page.sections("api_parameters.md"):
        names = {item[1] for item in api_page.ITEM.finditer(text)}
        used = [
            names & {name for path in taken if fnmatchcase(path, pattern) for name in taken[path]}
            for pattern in patterns.split()
        ]
        assert all(used), patterns
        assert set().union(*used) == names, patterns


def test_the_most_used_entries_have_an_example_that_runs(api_page: Any) -> None:
    examples = api_page.examples()
    runs = r"async def test_|aip\.connect\("  # Here, or in tests/ray/test_ray_api_examples.py.
    assert [name for name in MOST_USED.split() if not re.search(runs, examples.get(f"aip.{name}", ""))] == []


def test_the_examples_have_distinct_names() -> None:
    assert len(EXAMPLES) == len(re.findall(r"def test_", PAGE))


def test_documented_errors_exist() -> None:
    errors = (ROOT / "docs" / "reference" / "errors.md").read_text(encoding="utf-8")
    names = listed("Raises", PAGE)
    assert names
    assert [name for name in names if f"| `{name}` |" not in errors] == []


def test_every_example_belongs_to_an_entry(api_page: Any) -> None:
    assert api_page.examples().keys() <= dict(api_page.entries()).keys()


@pytest.mark.parametrize("name", EXAMPLES)
async def test_an_example_of_the_reference_runs(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIP_HOME", str(tmp_path))
    names: dict[str, Any] = {"__name__": "example"}
    exec(EXAMPLES[name], names)
    await names[name]()
