"""Checks that examples in the documents work and that their tables are complete.

Commands go through click's parser, Python blocks through the compiler, plans through the plan parser; agents that a page
defines are instantiated. No command runs and no platform starts.
"""

from __future__ import annotations

import ast
import importlib.util
import os
import pkgutil
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click
import pytest
from generators.plan_keys_page import tables

from aip import Agent, errors, testing
from aip.agent import manifest
from aip.cli.framework.exit_code import ExitCode
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.orchestration.parse import parse
from aip.orchestration.parse.vocabulary import NOT_YET, NOT_YET_USES, NOT_YET_VALUES
from aip.storage.settings import DEFAULT_LIMITS, Home

ROOT = Path(__file__).parents[2]
GUIDE = ROOT / "examples" / "guide" / "README.md"
COMMANDS = (ROOT / "docs" / "reference" / "commands.md").read_text(encoding="utf-8")
PLANS = (ROOT / "docs" / "reference" / "plans.md").read_text(encoding="utf-8")
DOCUMENTS = sorted(
    [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").glob("*/README.md")]
)

# Programs that documents may use beside `aip` and the scripts of this repository.
OTHER_PROGRAMS = {
    "cat",
    "cd",
    "cp",
    "createdb",
    "curl",
    "docker",
    "sleep",
    "uvicorn",
    "echo",
    "export",
    "sed",
    "uv",
    "git",
    "journalctl",
    "kill",
    "kubectl",
    "less",
    "ls",
    "mkdir",
    "npx",
    "openssl",
    "pip",
    "ps",
    "python",
    "python3",
    "ray",
    "rm",
    "sudo",
    "systemctl",
    "tail",
    "tar",
    "useradd",
}
# Names in documents that look like files and modules: the version of plans, paths of a policy, attributes of spans.
NO_FILES = {"aip/v1", "aip/v2", "aip/v3", "aip/blocked/data.yaml", "aip/decision"}
NO_MODULES = {"aip.plan.output", "aip.run.id", "aip.spent.UNIT"}


class Block(NamedTuple):
    document: Path
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.document.name}:{self.line}"


def blocks(*languages: str) -> list[Block]:
    found = []
    for document in DOCUMENTS:
        text = document.read_text(encoding="utf-8")
        for match in re.finditer(r"^```(\w+)\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
            if match[1] in languages:
                found.append(Block(document, text[: match.start()].count("\n") + 1, match[1], match[2]))
    return found


def lines_typed(block: Block) -> Iterator[str]:
    """The lines that a reader types: after `$ ` in a console block, every line of a bash block."""
    for line in block.text.splitlines():
        if block.language == "console":
            if line.startswith("$ "):
                yield line[2:]
        elif line.strip() and not line.lstrip().startswith("#"):
            yield line


def commands(line: str) -> Iterator[list[str]]:
    """The simple commands of a shell line, without assignments and redirections."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words: list[str] = []
    skip = False
    for word in [*lexer, ";"]:
        if set(word) <= set(";&|"):
            if words:
                yield words
            words = []
        elif set(word) <= set("<>"):
            skip = True
        elif skip:
            skip = False
        elif words or not re.fullmatch(r"[A-Z_]+=.*", word):
            words.append(word)


def typed_lines() -> list[tuple[str, str]]:
    return [(str(block), line) for block in blocks("console", "bash") for line in lines_typed(block)]


def parse_as_aip(args: list[str], home: Home) -> None:
    """Parse a command line as click does before it calls the command: names, options, types."""
    command: click.Command = aip
    context = command.make_context("aip", list(args), obj=Session(home=home))
    while isinstance(command, click.Group):
        rest = [*context._protected_args, *context.args]
        name, found, rest = command.resolve_command(context, rest)
        assert found is not None
        context = found.make_context(name, rest, parent=context)
        command = found


@pytest.mark.parametrize(("where", "line"), typed_lines())
def test_every_command_in_the_documents_parses(where: str, line: str, tmp_path: Path) -> None:
    for program, *args in commands(line):
        if program.rpartition("/")[2] == "aip":
            parse_as_aip(args, Home(tmp_path))
        elif program.startswith(("scripts/", "examples/")):
            assert (ROOT / program).is_file(), f"{where}: {program} is not in the repository"
        else:
            name = program.rpartition("/")[2]
            assert name in OTHER_PROGRAMS, f"{where}: {program} is not known to this test"


def test_a_command_that_does_not_exist_would_be_found(tmp_path: Path) -> None:
    with pytest.raises(click.UsageError):
        parse_as_aip(["run", "shwo", "last"], Home(tmp_path))
    with pytest.raises(click.UsageError):
        parse_as_aip(["submit", "plan.yaml", "--dteach"], Home(tmp_path))


@pytest.mark.parametrize("block", blocks("python"), ids=str)
def test_every_python_block_compiles(block: Block) -> None:
    compile(block.text, str(block), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def defined_in(block: Block) -> dict[str, Any]:
    """The classes and functions that a Python block defines."""
    names: dict[str, Any] = {"__name__": "of_a_document"}
    exec(compile(block.text, str(block), "exec", dont_inherit=True), names)
    return {name: one for name, one in names.items() if getattr(one, "__module__", "") == "of_a_document"}


@pytest.mark.parametrize("block", [b for b in blocks("python") if "Agent):" in b.text], ids=str)
def test_every_agent_in_the_documents_works(block: Block) -> None:
    agents = [one for one in defined_in(block).values() if isinstance(one, type) and issubclass(one, Agent)]
    assert agents
    assert [agent for agent in agents if not manifest(agent)["capabilities"]] == []


async def test_the_configured_agent_of_the_reference_gets_its_configuration() -> None:
    writer = defined_in(next(one for one in blocks("python") if "class Config" in one.text))["Writer"]
    critic = testing.configured(writer, "critic", tone="harsh", token="secret:MISSING")
    async with testing.platform(critic) as p:
        assert await p.call("critic/any", "sign", text="no") == "no (harsh)"
        with pytest.raises(errors.NotFound, match="MISSING"):
            await p.call("critic/any", "post", text="hello")


@pytest.mark.parametrize("block", [b for b in blocks("yaml") if "apiVersion: aip/" in b.text], ids=str)
def test_every_plan_in_the_documents_is_a_valid_plan(block: Block) -> None:
    plan = parse(block.text.encode(), str(block), DEFAULT_LIMITS)
    assert plan.tasks or plan.serves


def anchors(document: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)$", document.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_link_between_documents_works(document: Path) -> None:
    text = re.sub(r"^```.*?^```", "", document.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)
    missing = set()
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if link.startswith(("https://", "mailto:")):
            continue
        path, _, anchor = link.partition("#")
        target = (document.parent / path).resolve() if path else document
        if not target.exists():
            missing.add(link)
        elif anchor:
            assert anchor in anchors(target), f"{link} names no heading"
    assert missing == set()


def test_links_lead_from_the_readme_to_every_page() -> None:
    reached, todo = set(), [(ROOT / "README.md").resolve()]
    while todo:
        if (page := todo.pop()) not in reached and page.is_file():
            reached.add(page)
            links = re.findall(r"\]\(([\w./-]+\.md)[)#]", page.read_text(encoding="utf-8"))
            todo += [(page.parent / link).resolve() for link in links]
    assert {page.resolve() for page in (ROOT / "docs").rglob("*.md")} - reached == set()


def test_each_page_and_heading_that_the_source_names_exists() -> None:
    files = [*ROOT.glob("aip/**/*.py"), *ROOT.glob("actors/**/*.py"), *ROOT.glob("configs/**/*.yaml")]
    named = {
        link for file in files for link in re.findall(r"(?<!/)(docs/[\w/-]+\.md)#?([\w-]*)", file.read_text())
    }
    assert len(named) > 20
    for path, anchor in sorted(named):
        assert anchor in {"", *anchors(ROOT / path)}, f"{path}#{anchor}"


PATHS = r"`((?:aip|actors|configs|docs|examples|policies|scripts|tests)/[\w./*-]*)`"
MODULES = r"`((?:aip|actors)(?:\.\w+){2,})`"


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_file_and_module_in_a_document_exists(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    paths = set(re.findall(PATHS, text)) - NO_FILES
    assert [path for path in paths if not any(ROOT.glob(path.rstrip("/")))] == []
    for name in re.findall(MODULES, text):
        if name not in NO_MODULES:
            pkgutil.resolve_name(name)


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_no_document_has_a_path_of_one_machine(document: Path) -> None:
    found = re.findall(r"(?<![\w.])/(?:work|root|home|Users|mnt)/\S*", document.read_text(encoding="utf-8"))
    assert found == []


def test_the_guides_example_runs_the_snippet_of_the_guide_itself() -> None:
    source = ROOT / "examples" / "guide" / "run.py"
    spec = importlib.util.spec_from_file_location("guide_run", source)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    snippet = module.snippet(GUIDE.read_text(encoding="utf-8"))
    assert "await orchestrator.execute(plan)" in snippet
    nodes = module.snippet(GUIDE.read_text(encoding="utf-8"), module.MULTI)
    assert "discover_agent" in module.part(nodes, "node3")
    assert "execute(" not in source.read_text(encoding="utf-8")
    with pytest.raises(LookupError):
        module.snippet("# another guide")


def test_the_agents_of_the_hello_example_pass_their_own_tests() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "test_agents.py"],
        cwd=ROOT / "examples" / "hello",
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stdout


# The reference is complete ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("code", ExitCode)
def test_every_exit_code_is_listed(code: ExitCode) -> None:
    assert f"\n| {code.value} | " in COMMANDS


def test_every_key_of_a_plan_is_in_the_reference_plan() -> None:
    plan = max((block.text for block in blocks("yaml") if block.document.name == "plans.md"), key=len)
    # That plan runs another, so it cannot have limits by period, or the keys of a service.
    guides = "models.md", "messages.md", "limits.md"
    plan += "".join(block.text for block in blocks("yaml") if block.document.name in guides)
    used = set(re.findall(r"([\w$]+):", re.sub(r" #.*", "", plan)))
    assert {key for keys in tables().values() for key in keys} - used == set()


@pytest.mark.parametrize("word", sorted({*NOT_YET_USES}.union(*NOT_YET.values(), *NOT_YET_VALUES.values())))
def test_every_reserved_word_of_the_plan_language_is_listed(word: str) -> None:
    assert re.search(rf"`(?:\w+: )?{re.escape(word)}`", PLANS)


@pytest.mark.parametrize("section", sorted(NOT_YET))
def test_no_word_that_works_is_listed_as_reserved(section: str) -> None:
    said = re.search(rf"^\| {section} \| (.*?)(?:;| \|$)", PLANS, re.MULTILINE)
    assert said is not None
    assert set(re.findall(r"`(\w+)`", said[1])) - NOT_YET[section] == set()


@pytest.mark.parametrize(
    "name",
    [
        "check",
        "check-console",
        "generate/dashboards",
        "generate/locks",
        "generate/reference",
        "models/install",
        "python_image",
        "test",
    ],
)
def test_a_script_that_is_asked_for_help_does_nothing_else(name: str, tmp_path: Path) -> None:
    script = ROOT / "scripts" / name
    absent = {
        "PATH": os.defpath,
        "AIP_VENV": str(tmp_path / "none"),
    }  # It would have to make an environment first.
    done = subprocess.run([script, "--help"], env=absent, capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[0] == script.read_text(encoding="utf-8").splitlines()[1].removeprefix(
        "# "
    )
    assert list(tmp_path.iterdir()) == []
