"""The code of an application that embeds the platform. Its agents are the classes that the application itself imports."""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from ..agent import Agent, agent_of, manifest
from ..base.system.private_file import write_private
from ..errors import PlanInvalid
from ..migrations.class_paths import current
from ..runtime.turns.frameworks import watch_imports
from ..storage.settings import Home

if TYPE_CHECKING:
    from .notebook import Notebook

HELD_CODE_FILE = "embedded-code.json"


class HeldCode(NamedTuple):
    """The code that the holder of an embedded platform has imported, as other processes read it from the data directory."""

    platform_id: str
    plan: str
    release: str
    digest: str
    folder: str
    instructions: str  # A hash of the agents' instructions.

    @classmethod
    def of(cls, home: Home, platform_id: str) -> HeldCode | None:
        """Return the code of this start of the platform, or None if its holder has stored none."""
        try:
            code = cls(**json.loads((home.platform / HELD_CODE_FILE).read_bytes()))
        except FileNotFoundError, ValueError, TypeError:
            return None
        return code if code.platform_id == platform_id else None

    def write(self, home: Home) -> None:
        write_private(home.platform / HELD_CODE_FILE, json.dumps(self._asdict()), replace=True, sync=False)


@dataclass(frozen=True, slots=True)
class ImportedCode:
    """The agents' code of an application that embeds the platform. The application has imported it from `folder`.

    `bundle` is a stored copy of that code, and identifies the code's version. A platform on Ray would import the agents from
    `bundle` instead.
    """

    folder: Path
    digest: str
    bundle: Path
    # The classes that were passed directly, by `module:Class`.
    classes: Mapping[str, type[Agent]] = field(default_factory=dict)
    notebook: Notebook | None = None  # The saved form of those that a notebook defines.

    @property
    def notebook_source(self) -> bytes:
        return self.notebook.source if self.notebook else b""

    def stored(self) -> tuple[str, Path]:
        return self.digest, self.bundle

    def load(self, entry: str) -> type[Agent]:
        """Return the class `module:Class`. An import error propagates to the application with its traceback."""
        watch_imports()
        if entry in self.classes:
            return self.classes[entry]
        name, _, attribute = (current(entry) if entry.startswith("aip.") else entry).partition(":")
        module = self._module(name)
        hiding = self._hiding(name, module)
        if not hasattr(module, attribute):
            hint = "check the name after the colon; if that is not your module, give yours another name"
            raise PlanInvalid(f"{entry}: {hiding or f'{module!r} has no {attribute!r}'}", hint=hint)
        if hiding:
            raise PlanInvalid(f"{entry}: {hiding}")
        return agent_of(getattr(module, attribute))

    def _hiding(self, name: str, module: ModuleType) -> str:
        """Describe how `module` hides other code of that name beside the plan, which Ray and `aip plan check` would take."""
        path, imported = name.replace(".", "/"), Path(getattr(module, "__file__", None) or "")
        for relative in (f"{root}{path}{end}" for root in ("", "src/") for end in ("/__init__.py", ".py")):
            if (own := self.folder / relative).is_file():
                if imported.is_file() and imported.read_bytes() == own.read_bytes():
                    break
                return (
                    f"this process imports {module!r}, and not {own} beside the plan; rename one of the two"
                )
        return ""

    def _module(self, name: str) -> ModuleType:
        # Avoid `import_module`, which would block if the module `name` is starting the platform during its own import.
        if name in sys.modules:
            return sys.modules[name]
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if error.name != name.partition(".")[0]:
                raise
        sys.path += [str(root) for root in (self.folder, self.folder / "src") if str(root) not in sys.path]
        return importlib.import_module(name)

    def manifests(self, entries: Sequence[str]) -> dict[str, dict[str, Any]]:
        classes = {entry: self.load(entry) for entry in entries}
        for kind in classes.values():
            if (check := getattr(kind, "check_framework_agent", None)) is not None:
                check()
        return {entry: json.loads(json.dumps(manifest(kind))) for entry, kind in classes.items()}
