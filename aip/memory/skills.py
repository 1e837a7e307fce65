"""`Skills`: the agent that offers folders with a `SKILL.md` (agentskills.io) as one tool.

The tool's schema lists each skill's name and description, so the model always sees them. The model loads the rest of a skill on
demand. A skill's `allowed-tools` field is ignored. Its scripts run only in a workspace, which fetches the skills' files with
the capability `contents`.

Published skills often break the specification's rules on names and lengths, so those rules are not enforced. A skill without a
description is skipped, with a warning.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import yaml

from ..agent import Agent, Context, capability
from ..documents import FILE_BYTES_MAX, mime_of, read
from ..documents.folder import bytes_of, files_in, warnings_of
from ..documents.mime import HTML, MAIL
from ..documents.reader import source_of
from ..errors import InvalidPayload, NotFound
from ..models.input.model_tools import KEPT_CHARS_MAX, cut
from ..storage.settings import Home

MAIN = "SKILL.md"
NAME_CHARS_MAX, DESCRIPTION_CHARS_MAX = 64, 1_024  # These limits come from the specification.
SKILLS_MAX = 200  # Every description costs tokens at every model step.
FILES_NAMED_MAX = 200
CONTENTS_BYTES_MAX, PART_BYTES = FILE_BYTES_MAX, 2**18
_FRONT_MATTER = re.compile(r"---[ \t]*\n(.{0,16384}?)\n---[ \t]*(?:\n|\Z)", re.DOTALL)


class Skill(NamedTuple):
    name: str
    description: str
    folder: Path


def skill_of(text: str, folder: Path) -> Skill:
    """Parse a skill from the text of its `SKILL.md`. Raises `InvalidPayload`."""
    head = header[1] if (header := _FRONT_MATTER.match(text.lstrip())) else ""
    try:
        fields = yaml.load(head, yaml.BaseLoader)  # noqa: S506  It makes only texts, lists and maps.
    # People write "description: Use when: …", which is invalid YAML.
    except yaml.YAMLError, RecursionError:
        fields = dict(re.findall(r"^(name|description): +(.+)", head, re.MULTILINE))
    match fields:
        case {"description": str(description)} if description.strip():
            name = fields["name"].strip() if isinstance(fields.get("name"), str) else ""
            description = " ".join(description.split())[:DESCRIPTION_CHARS_MAX]
            return Skill((name or folder.name)[:NAME_CHARS_MAX], description, folder)
    raise InvalidPayload("SKILL.md does not begin with `name` and `description` between two lines of ---")


def skills_in(folder: Path) -> tuple[dict[str, Skill], list[str]]:
    """Find the skills under a folder at any depth. Returns them by name, with a warning for each skipped skill."""
    skills, warnings = dict[str, Skill](), []
    for name, path in files_in(folder).items():
        if path.name.lower() != MAIN.lower():
            continue
        try:
            skill = skill_of(_text(path), path.parent)
            if len(skills) >= SKILLS_MAX:
                raise InvalidPayload(f"too many skills, limit {SKILLS_MAX}")
            if skills.setdefault(skill.name, skill) is not skill:
                raise InvalidPayload(f"another skill is called {skill.name} too")
        except InvalidPayload as error:
            warnings.append(f"{name} is left out: {error.message}")
    return skills, warnings if skills or warnings else [f"{folder.name} has no {MAIN}"]


def _folder_name(skill: str) -> str:
    """Return a safe folder name for a skill, percent-encoding characters such as slashes and dots."""
    return quote(skill, safe="").replace(".", "%2E")[:255]


def _text(path: Path) -> str:
    data = bytes_of(path, path.name)
    # In a skill, HTML and mail files are templates, so return their source instead of their text.
    mime = mime_of(data, path.name)
    document = source_of(data, path.name, mime) if mime in (HTML, MAIL) else read(data, path.name)
    return cut(document.text, KEPT_CHARS_MAX)


class Skills(Agent):
    """Offers the skills of a folder."""

    reentrant = True

    async def on_start(self, ctx: Context) -> None:
        folder = Home.find().code / self.config["folder"]
        self._skills, self._warnings = await asyncio.to_thread(skills_in, folder)
        self._warnings += warnings_of(self.config.get("skipped", {}))
        for warning in self._warnings:
            ctx.log.warning("%s", warning)

    def describe(self) -> Mapping[str, Any]:
        described = super().describe()
        tool = described["capabilities"]["load_skill"]
        listed = "\n".join(f"{skill.name}: {skill.description}" for skill in self._skills.values())
        name = {"type": "string", "enum": list(self._skills), "description": listed}
        tool["input"] = {**tool["input"], "properties": {**tool["input"]["properties"], "name": name}}
        return described if self._skills else {**described, "capabilities": {}}

    @capability
    async def indexing(self) -> AsyncGenerator[dict[str, Any]]:
        """Name the skills, and those that are left out."""
        yield {"summary": ", ".join(self._skills) or "none", "warnings": self._warnings[:FILES_NAMED_MAX]}

    @capability
    async def contents(self) -> AsyncGenerator[Any]:
        """The files of all skills in parts, each as its skill's folder, its name and its next bytes."""
        size_bytes = 0
        for skill in self._skills.values():
            for name, path in (await asyncio.to_thread(files_in, skill.folder)).items():
                data = await asyncio.to_thread(bytes_of, path, name)
                if (size_bytes := size_bytes + len(data)) > CONTENTS_BYTES_MAX:
                    raise InvalidPayload(
                        f"the skills are too large for a workspace: the limit is {CONTENTS_BYTES_MAX >> 20} MiB",
                        hint="move data out of their folder",
                    )
                for at in range(0, len(data) or 1, PART_BYTES):
                    yield _folder_name(skill.name), name, data[at : at + PART_BYTES]

    @capability
    def load_skill(self, name: str, file: str = "") -> str:
        """Load the instructions of a skill before a task that fits its description. With `file`, read one of its files."""
        if name not in self._skills:
            raise NotFound(f"there is no skill {name[:80]!r}; there are: {', '.join(self._skills)}")
        files = files_in(self._skills[name].folder)
        main = next((entry for entry in files if entry.lower() == MAIN.lower()), MAIN)
        others = ", ".join([entry for entry in files if entry != main][:FILES_NAMED_MAX])
        if (path := files.get(file.removeprefix("./") or main)) is None:
            raise NotFound(f"{name} has no file {file[:200]!r}; it has: {others or 'none'}")
        place = f"a workspace has in /skills/{_folder_name(name)}"
        can = place if self.config.get("has_workspace") else "you can read but not run"
        note = f"\n\nFiles of this skill, which {can}: {others}"
        return _text(path) + (note if others and not file else "")
