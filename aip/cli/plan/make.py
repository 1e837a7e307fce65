"""`aip plan make "goal"`: generates a plan for a goal, from declared methods or with a model."""

from __future__ import annotations

import ast
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ... import secret
from ...errors import NotFound, UsageError
from ...storage.settings import Home
from ..framework import text
from ..framework.arguments import (
    YAML_ENDINGS,
    collect_inputs,
    input_option,
    parse_value,
    schema_types,
)
from ..framework.command import Command, chosen_output
from ..framework.output import show_value
from ..framework.session import Session

if TYPE_CHECKING:
    from ...orchestration.planner import Capabilities, MadePlan, Method

AGENTS_FILE = "agents.py"
METHODS_FILE = "methods.yaml"
SOURCE_BYTES_MAX = 4 * 2**20  # The maximum number of bytes read from a file of agents or methods.
AGENT_BASES = ("Agent", "LLMAgent")
MODEL_TOKENS_MAX = 8_000


@click.command(
    "make",
    cls=Command,
    output_endings=YAML_ENDINGS,
    output_help="The file to write the plan to, or the output format.",
    examples="""
    aip plan make "search for 'bees', then summarise each page" -o plan.yaml
    aip plan make "write a report, review and revise it" --agents agents.py
    aip plan make "debate whether to publish" --template debate --from registry
    aip plan make "report on bees" --model anthropic:claude-sonnet-5-5
    aip plan make "report on bees" --model-url http://127.0.0.1:8080/v1 --model-name small --api-key secret:KEY
    """,
)
@click.argument("goal", metavar="GOAL")
@input_option("An input for the plan; @FILE for a file's content; repeatable.")
@click.option(
    "--agents",
    "sources",
    multiple=True,
    metavar="FILE|module:Class",
    help=f"Agents to plan with; repeatable (default: {AGENTS_FILE}).",
)
@click.option(
    "--from", "origin", type=click.Choice(["registry"]), help="Plan with the agents of the running platform."
)
@click.option(
    "--methods",
    "methods_path",
    type=click.Path(path_type=Path, dir_okay=False),
    help=f"A file with methods (default: {METHODS_FILE} beside the agents, if it exists).",
)
@click.option("--template", metavar="NAME", help="Use only this template or method.")
@click.option("--model-url", metavar="URL", help="The model's OpenAI-compatible endpoint.")
@click.option(
    "--model-name",
    "--model",
    metavar="NAME",
    help="Ask a model instead: PROVIDER:NAME, or its name at --model-url.",
)
@click.option("--api-key", metavar="secret:NAME", default="", help="The name of the secret with the API key.")
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
def make(
    session: Session,
    goal: str,
    inputs: tuple[tuple[str, str], ...],
    sources: tuple[str, ...],
    origin: str | None,
    methods_path: Path | None,
    template: str | None,
    model_url: str | None,
    model_name: str | None,
    api_key: str,
    force: bool,
) -> None:
    """Generate a plan for a goal.

    Without a model, the planner builds the plan from three sources. These are your recipes in methods.yaml, AIP's templates
    (map-reduce, review-loop, debate, pipeline), and the agents' capabilities. It chooses capabilities by matching words of the
    goal. Exit code 3 if it finds no plan.
    """
    from ...orchestration.planner import capabilities_of, capabilities_of_registry, make as make_plan

    typed = collect_inputs(inputs)
    if origin and sources:
        raise UsageError("--agents and --from registry exclude each other", hint="keep one of them")
    model = None if model_url is None and model_name is None else _model(model_url, model_name, api_key)
    folder, entries = (Path.cwd(), []) if origin else find_agents(sources)
    if origin:
        with session.platform() as platform:
            offers = capabilities_of_registry(
                {**entry, "capabilities": entry["schemas"]} for entry in platform.types(schemas=True)
            )
    else:
        offers = capabilities_of(session.client.inspect_code(folder, entries))
    values = {
        name: value if _takes_text(offers, name) else parse_value(value) for name, value in typed.items()
    }
    if model is not None:
        generated = _ask_model(session, goal, offers, values, model)
    else:
        generated = make_plan(goal, offers, read_methods(folder, methods_path), values, template=template)
    _write_plan(session, generated, force)


def _takes_text(offers: Capabilities, name: str) -> bool:
    """Return whether every capability parameter with this name accepts only strings (or null)."""
    types = {kind for offer in offers for kind in schema_types(offer.parameters.get(name), offer.takes)}
    return types - {"null"} == {"string"}


def _write_plan(session: Session, made: MadePlan, force: bool) -> None:
    """Write the plan to the file given with `-o`, or else to stdout. The planner's notes go to stderr."""
    path = chosen_output()
    for note in made.notes:
        session.say(note)
    for name in made.unused:
        session.say(f"the plan does not use the input {name}")
    if path is not None:
        write_file(Path(path), made.text, force=force)
        session.say(f"next  aip plan graph {path}   or   aip submit {path}")
    result = {
        "plan": made.plan.name,
        "file": path,
        "notes": list(made.notes),
        "unused": list(made.unused),
        "tasks": list(made.plan.tasks),
        "text": made.text,
    }
    if path is None or session.machine:
        show_value(session, result, lambda: session.write(text.block(made.text, 10**7).rstrip("\n")))
    else:
        session.write(path)


def write_file(path: Path, content: str, *, force: bool) -> None:
    """Write a text file. An existing file is overwritten only with `force`."""
    try:
        with path.open("w" if force else "x", encoding="utf-8") as file:
            file.write(content)
    except FileExistsError:
        raise UsageError(
            f"{path} exists already; nothing was written", hint="name another file, or add --force"
        ) from None
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}") from None


def read_methods(folder: Path, path: Path | None) -> list[Method]:
    """Read planning methods from `path`, by default from `methods.yaml` next to the agents."""
    from ...orchestration.planner import parse_methods

    file = path or folder / METHODS_FILE
    if path is None and not file.is_file():
        return []
    return parse_methods(read_source(file), str(file))


def find_agents(sources: tuple[str, ...]) -> tuple[Path, list[str]]:
    """Return the folder of the agents' code and their `module:Class` entries. Files are parsed, not executed."""
    named = sources or (AGENTS_FILE,)
    folders, entries = set[Path](), list[str]()
    for source in named:
        if ":" in source:
            folders.add(Path.cwd())
            entries.append(source)
            continue
        path = Path(source)
        folders.add(path.absolute().parent)
        classes = agents_in(read_source(path), path)
        entries += [f"{path.stem}:{name}" for name in classes]
    if len(folders) > 1:
        raise UsageError(
            f"the agents of a plan must be in one folder, not in {', '.join(sorted(map(str, folders)))}",
            hint="move them into one folder",
        )
    return folders.pop(), list(dict.fromkeys(entries))


def agents_in(source: bytes, path: Path) -> list[str]:
    """Return the names of a module's agent classes: those that have a capability, or extend such a class or `LLMAgent`."""
    try:
        tree = ast.parse(source, str(path))
    except (SyntaxError, ValueError) as error:
        raise UsageError(f"{path} is not valid Python: {error}") from None
    classes: dict[str, None] = {}
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            bases = [_last_name(base) for base in node.bases]
            has_capability = any(_is_capability(method) for method in node.body)
            if has_capability or any(base in classes or base in AGENT_BASES[1:] for base in bases):
                classes[node.name] = None
    if not classes:
        raise NotFound(
            f"{path} has no agent with a capability",
            hint="decorate a method with @aip.capability, or name the class: --agents agents:Greeter",
        )
    return list(classes)


def _is_capability(node: ast.stmt) -> bool:
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return False
    marks = [item.func if isinstance(item, ast.Call) else item for item in node.decorator_list]
    return any(_last_name(mark) == "capability" for mark in marks)


def _last_name(node: ast.expr) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def read_source(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(SOURCE_BYTES_MAX)
    except OSError as error:
        hint = "name the file with your agents: --agents FILE" if path.name == AGENTS_FILE else ""
        raise NotFound(f"cannot read {path}: {error.strerror}", hint=hint) from None


def _model(url: str | None, name: str | None, key: str) -> dict[str, Any]:
    """Build a model's settings from the command-line options."""
    from ...models.profiles.names import with_defaults

    if key and not secret.is_reference(key):
        raise UsageError("--api-key takes a secret's name, not the key", hint="write --api-key secret:NAME")
    options = {"base_url": url, "model": name, "api_key": key}
    settings = with_defaults(written := {field: value for field, value in options.items() if value})
    if not {"base_url", "model"} <= settings.keys():
        hint = "give --model PROVIDER:NAME, or --model-url and --model-name"
        raise UsageError("the model's URL or name is missing", hint=hint)
    return (
        settings
        if "provider" in settings
        else with_defaults({**written, "max_output_tokens": MODEL_TOKENS_MAX})
    )


def _ask_model(
    session: Session, goal: str, offers: Capabilities, given: dict[str, Any], model: dict[str, Any]
) -> MadePlan:
    import asyncio

    from ...orchestration.planner import propose

    async def ask() -> MadePlan:
        async with open_model(model, session.home) as complete:
            return await propose(goal, offers, complete, given)

    session.say(f"asking {model['model']}")
    return asyncio.run(ask())


@asynccontextmanager
async def open_model(model: dict[str, Any], home: Home) -> AsyncIterator[Any]:
    """Yield a function that sends messages and a JSON Schema to the model, and returns the parsed answer.

    An answer that is not JSON is returned as text, which the planner then rejects.
    """
    from pydantic import ValidationError

    from ...models.chat import Request
    from ...models.config import ModelConfig
    from ...models.endpoint import Endpoint
    from ...models.errors import Rejected
    from ...models.structured_output import spelled_out

    try:
        config = ModelConfig.model_validate(model)
    except ValidationError as error:
        raise UsageError(
            f"the model is invalid: {error.errors(include_input=False)[0]['msg']}",
            hint="check --model-url and --model-name",
        ) from None
    endpoint = Endpoint(config, secret.resolve(config.api_key, home) if config.api_key else "")
    endpoint.load()

    async def complete(messages: list[dict[str, str]], schema: dict[str, Any]) -> Any:
        # Providers' reasoning models reject a temperature setting.
        request = Request(tuple(messages), schema=schema, temperature=None if config.provider else 0.0)
        try:
            answer = await endpoint.send(request, config.timeout_s)
        except Rejected:
            # Some endpoints do not support `response_format`, so retry with the schema in the prompt.
            answer = await endpoint.send(spelled_out(request), config.timeout_s)
        try:
            return json.loads(answer.text)
        except ValueError:
            return answer.text

    try:
        yield complete
    finally:
        await endpoint.close()
