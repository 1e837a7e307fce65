"""`aip init`: writes a small plan, its agents and a test, as a starting point."""

from __future__ import annotations

import re
import shlex
from importlib.resources import files
from pathlib import Path

import click

from ..errors import NotFound, UsageError
from .framework.command import Command
from .framework.session import Session

FILES = ("plan.yaml", "agents.py", "test_agents.py")
# The command to suggest next, by template.
NEXT = {"hello": "submit", "assistant": "dev", "pipeline": "submit", "team": "dev"}
# The default is the first of these models whose API key is set. If no key is set, it is the first model.
MODELS = ("anthropic:claude-sonnet-5-5", "openai:gpt-6-sol")
# Allows only names that need no quoting in YAML.
MODEL_FORM = re.compile(r"[a-z]+:[\w./:@-]{0,200}\w", re.ASCII)
NAME_CHARS_MAX = 30  # The limit for a plan's name, which must leave room for an agent's name in `PLAN.AGENT`.


def template(name: str, kind: str = "hello") -> str:
    return (files(__package__) / "templates" / kind / f"{name}.tmpl").read_text(encoding="utf-8")


@click.command(
    "init",
    cls=Command,
    examples="""
    aip init hello
    aip init desk --template assistant
    aip init desk --template assistant --model ollama:qwen3
    aip init
    """,
)
@click.argument("folder", metavar="[DIR]", type=click.Path(path_type=Path, file_okay=False), default=".")
@click.option(
    "-t",
    "--template",
    "kind",
    type=click.Choice(list(NEXT)),
    default="hello",
    show_default=True,
    help="hello needs no model; assistant chats, with a tool and an approval; pipeline sorts texts; team delegates.",
)
@click.option(
    "--model",
    metavar="PROVIDER:NAME",
    help="The template's model (default: Anthropic's, or OpenAI's if only that key is set).",
)
def init(session: Session, folder: Path, kind: str, model: str | None) -> None:
    """Write a small plan, its agent and a test.

    The files plan.yaml, agents.py and test_agents.py work as they are, and the test needs no model. If any of these files
    already exists, nothing is written.
    """
    existing = [name for name in FILES if (folder / name).exists() or (folder / name).is_symlink()]
    if existing:
        raise UsageError(
            f"{folder} has {', '.join(existing)} already; nothing was written",
            hint="name another folder: aip init hello",
        )
    if kind == "hello" and model is not None:
        raise UsageError(
            "--model cannot be used here, because the template `hello` has no model",
            hint="add --template assistant",
        )
    model = "" if kind == "hello" else _model(session, model)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name in FILES:
            content = template(name, kind).replace("%NAME%", _plan_name(folder, kind))
            # Mode "x" also protects a file that was created after the check above.
            with (folder / name).open("x", encoding="utf-8") as file:
                file.write(content.replace("%MODEL%", model))
    except OSError as error:
        raise UsageError(f"cannot write to {folder}: {error}") from None
    for name in FILES:
        session.write(str(folder / name))
    if model and (needed := _needed(session, model)):
        session.say(needed)
    target = folder if NEXT[kind] == "dev" else folder / "plan.yaml"
    session.say(f"next  aip {NEXT[kind]} {shlex.quote(str(target))}")


def _plan_name(folder: Path, kind: str) -> str:
    """Derive a valid plan name from the folder's name, or fall back to the template's name."""
    name = "-".join(re.findall(r"[a-z][a-z0-9]*", folder.resolve().name.lower()))[:NAME_CHARS_MAX].rstrip("-")
    return kind if name in ("", "null", "true", "false") else name


def _model(session: Session, given: str | None) -> str:
    from ..models.profiles.names import PROVIDERS, provider_in

    if given is None:
        return next((model for model in MODELS if not _needed(session, model)), MODELS[0])
    if not MODEL_FORM.fullmatch(given) or not provider_in(given):
        raise UsageError(
            f"not a model's name: {given[:80]!r}",
            hint=f"write PROVIDER:NAME, with one of {', '.join(PROVIDERS)}",
        )
    return given


def _needed(session: Session, model: str) -> str:
    """Return a message that tells the user to set the model's API key or start its local server; "" if the key is set."""
    from .. import secret
    from ..models.profiles.names import PROVIDERS, how_to_get_a_model, how_to_serve

    provider, _, name = model.partition(":")
    if not (key := PROVIDERS[provider].key):
        return f"the model needs a local server: {how_to_serve(name)}"
    try:
        secret.resolve(f"{secret.PREFIX}{key}", session.home)
    except NotFound:
        return f"the model needs a key: {how_to_get_a_model(key)}"
    return ""
