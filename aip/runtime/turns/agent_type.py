"""`AgentType`: imports an agent's class in a cell and creates its instances."""

from __future__ import annotations

import importlib
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

from ...agent import Agent, agent_of, configuration
from ...base.ids import TOOLS_ONCE_PER, capability_name
from ...errors import UserError
from ...migrations.class_paths import current
from ...migrations.versions import deployed_code
from ..agent_error import copy_hint, own_line
from ..thread_hooks import hook_pools
from .frameworks import watch_imports


@dataclass(slots=True)
class AgentType:
    """A type of agent that a cell can host: its name with digest, and its class (imported on first use)."""

    name: str
    entry: str  # "module:Class"
    code_root: str = ""  # The folder of the user's code, used to locate errors.
    cls: type[Agent] | None = None
    config: Mapping[str, Any] = field(default_factory=dict)
    data_dir: Callable[[], Path] | None = None  # Creates and returns the folder for `ctx.data_dir`.
    refuses_ungoverned: bool = False  # Whether the plan has `ungoverned: refuse`.
    repeated_tools: tuple[str, ...] | None = None  # The plan's `repeat_framework_tools`.
    step_limits_s: tuple[float, float] = (
        0,
        0,
    )  # The plan's `slow_step` and `step_timeout`; 0 if it has none.
    has_plan_rules: bool = False  # Whether the plan has rules. The agent then refuses calls that bypass them.
    # Called before the agent's class is imported. It applies the plan's environment, or loads the class into `cls` itself.
    before_import: Callable[[], None] | None = None
    reproduction: str = ""  # A shell command that reproduces this import, for error hints.
    release: str = ""  # Identifies the code that runs, if several classes share it (`state/key_names.py`).
    # By their names in the plan, the agents that may not start, since they may be these removed ones under a new name.
    renamed: Mapping[str, list[str]] = field(default_factory=dict)

    def make(self) -> Agent:
        """Create a configured instance. Raises `UserError` if the code or its configuration is invalid."""
        kind = self.load()
        hook_pools()
        instance = kind()
        config = dict(self.config)
        if once_per := config.pop(TOOLS_ONCE_PER, None):
            if own := next((name for name in once_per if capability_name(name) in kind.capabilities), None):
                raise UserError(
                    f"the plan's `once_per` is for the tools of frameworks, and {own} is a capability of {kind.__name__}",
                    hint="write it there: @aip.capability(effect=True, once_per=…)",
                )
            vars(instance)[TOOLS_ONCE_PER] = once_per
        instance.config = configuration(kind, config)
        return instance

    def load(self) -> type[Agent]:
        """Import the class. Raises `UserError` that says why it cannot be imported."""
        watch_imports()
        if self.cls is None and self.before_import is not None:
            self.before_import()
        if self.cls is None:
            # A stored plan may name one of AIP's classes by an earlier path. `actors` may be the program's own package.
            entry = current(self.entry) if self.entry.startswith("aip.") else self.entry
            module, _, attribute = entry.partition(":")
            _add_src(self.code_root, module.partition(".")[0])
            try:
                with deployed_code():
                    loaded = importlib.import_module(module)
                _check_not_shadowed(loaded, self.code_root)
                if not hasattr(loaded, attribute):
                    raise _no_such_agent(loaded, attribute)
                self.cls = agent_of(getattr(loaded, attribute))
            except UserError:
                raise
            except AttributeError as error:
                raise UserError(f"cannot load {self.entry}: {error}") from error
            except Exception as error:
                from ...base.system.extras import hint_for

                raise UserError(
                    f"{self.entry} cannot be imported: {type(error).__name__}: {error}",
                    hint=hint_for(error)
                    or _key_hint(error)
                    or copy_hint(error)
                    or self._import_hint(error, module),
                ) from error
        return self.cls

    def _import_hint(self, error: Exception, module: str) -> str:
        line = own_line(error, self.code_root)
        place = f"it is raised at {line}; " if line else ""
        if self.reproduction:
            return (
                f"{place}run `{self.reproduction}` to see it again. Agents run from a copy of the folder, "
                "without hidden files or your shell's variables: declare settings with env_file or env in the plan; "
                "for an application with aip.embed, check the plan with --embedded instead"
            )
        path = "PYTHONPATH=src " if str(Path(self.code_root, "src")) in sys.path else ""
        return f"{place}run `{path}python -c 'import {module}'` beside the plan"


def _key_hint(error: Exception) -> str:
    """Return a hint for code that needs a vendor's API key at import time, or "" for any other error."""
    if (match := re.search(r"\b[A-Z][A-Z_]*_API_KEY\b", str(error))) is None:
        return ""
    return (
        f"export {match[0]} here and before the platform starts; the code does not see `aip secret set`. "
        f"Any value will do if the plan's models answer for it and none of them has the key secret:{match[0]}"
    )


def _add_src(code_root: str, package: str) -> None:
    """Add a project's `src/` to the import path, right after the project folder, so that it wins over an installed copy.

    A `src` that is itself a package stays off the path: its `email.py` would hide Python's.
    """
    src = Path(code_root, "src")
    if not code_root or code_root not in sys.path or str(src) in sys.path or not src.is_dir():
        return
    is_project = any(Path(code_root, name).exists() for name in ("pyproject.toml", "setup.py", "setup.cfg"))
    is_package = package == "src" or (src / "__init__.py").exists()
    if (is_project and not is_package) or (_source(src, package) and not _source(src.parent, package)):
        sys.path.insert(sys.path.index(code_root) + 1, str(src))


def _source(folder: Path, name: str) -> Path | None:
    return next((path for path in (folder / f"{name}.py", folder / name) if path.exists()), None)


def _no_such_agent(loaded: ModuleType, attribute: str) -> UserError:
    """Build the error for a name that a module lacks. Its hint lists the agents that the module defines."""
    module = loaded.__name__
    defined = [
        f"{module}:{name}"
        for name, value in vars(loaded).items()
        if isinstance(value, type) and issubclass(value, Agent) and value.__module__ == module
    ]
    return UserError(
        f"{module}:{attribute}: module {module!r} has no attribute {attribute!r}",
        hint=f"name one of its agents: {', '.join(defined)}" if defined else "check the name after the colon",
    )


def _check_not_shadowed(loaded: ModuleType, code_root: str) -> None:
    """Raise `UserError` if Python imported a different module instead of the user's file of the same name."""
    name = loaded.__name__.partition(".")[0]
    source = _source(Path(code_root), name) or _source(Path(code_root, "src"), name)
    if not code_root or source is None:
        return
    # Find where the module came from. A built-in module has no file, and a namespace package has only folders.
    places = [getattr(loaded, "__file__", None), *getattr(loaded, "__path__", ())]
    origin = next((Path(place).resolve() for place in places if place), Path(sys.executable))
    if origin.is_relative_to(Path(code_root).resolve()):
        return
    owner = (
        "Python's standard library"
        if name in sys.stdlib_module_names
        else f"the installed package at {origin.parent}"
    )
    raise UserError(
        f"{source.name} has the name of a module of {owner}, so Python imports that module instead of your file",
        hint=f"rename {source.name}",
    )
