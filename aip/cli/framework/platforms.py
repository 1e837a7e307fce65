"""Connects a command to a platform, either on this machine or behind a gateway.

The context comes from `--context NAME`, then AIP_CONTEXT, then the choice made with `aip context use`. `local` is this
machine's platform. Other contexts are stored in `contexts.json` in the user's configuration folder, with mode 0600.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.ids import OWN_CODE
from ...base.system.private_file import write_private
from ...client.interface import Json, Place, TaskReader
from ...errors import Corrupt, Denied, NotFound, UsageError
from ...storage.settings import Home

if TYPE_CHECKING:
    from ...client.api.platform import PlatformAPI
    from ...compute.inspection import Setup

LOCAL = "local"
VARIABLE = "AIP_CONTEXT"

MESSAGES = (
    *("send", "list", "show", "cancel", "retry", "answer"),
    *("take", "settle", "subscribe", "unsubscribe", "subscriptions"),
)
THROUGH_GATEWAY = frozenset(
    {
        "submit",
        "rehearse",
        "status",
        "logs",
        "approve",
        "inbox",
        "event",
        "cancel",
        "pause",
        "resume",
        "effects resolve",
        *(f"restored {verb}" for verb in ("list", "release", "resolve", "cancel")),
        "retry",
        "console",
        "chat",
        "conversations",
        "agents list",
        "agents show",
        "agents call",
        "agents forget",
        *(
            f"memory {verb}"
            for verb in ("list", "add", "search", "show", "history", "import", "export", "forget", "erase")
        ),
        *(f"messages {verb}" for verb in MESSAGES),
        "identity card",
        "bank statement",
        *(f"council {verb}" for verb in ("list", "show", "vote", "export")),
        "reputation list",
        "reputation show",
        "schedule list",
        "secret",
        "run list",
        "run show",
        "run events",
        "run files",
        "run trace",
        "transcript",
        "kill raise",
        "kill status",
        "kill reset make",
        "kill reset submit",
    }
)
"""Commands that work on a platform behind a gateway."""

WITHOUT_PLATFORM = frozenset(
    {
        "init",
        "login",
        "context",
        "completion",
        "version",
        "plan make",
        "plan check",
        "plan graph",
        "plan schema",
        "identity verify",
        "council verify",
        "kill reset sign",
        "kill reset show",
    }
)
"""Commands that need no platform, and so work in every context. Commands in neither list work only on the platform's machine."""


class Contexts(msgspec.Struct):
    """The content of `contexts.json`."""

    current: str = LOCAL
    places: dict[str, Place] = {}

    def place(self, name: str) -> Place:
        if name not in self.places:
            raise NotFound(f"there is no context {name!r}", hint="see `aip context list`, or `aip login URL`")
        return self.places[name]


def path() -> Path:
    base = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(base) / "aip" / "contexts.json"


def load() -> Contexts:
    """Read the contexts. Raises `Denied` if other users can read the file, which contains keys."""
    file = path()
    try:
        mode = file.stat().st_mode
        data = file.read_bytes()
    except FileNotFoundError:
        return Contexts()
    if mode & 0o077:
        raise Denied(
            f"other users can read {file}, which contains keys", hint=f"make it private: chmod 600 {file}"
        )
    try:
        return msgspec.json.decode(data, type=Contexts)
    except msgspec.DecodeError as error:
        raise Corrupt(
            f"{file} cannot be read: {error}", hint="remove the file, and run `aip login` again"
        ) from None


def save(contexts: Contexts) -> None:
    file = path()
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_private(file, msgspec.json.format(msgspec.json.encode(contexts), indent=1), replace=True)


def chosen(asked: str | None) -> tuple[str, Place | None]:
    """Return the name of the active context and its gateway's address, which is None for the local platform."""
    name = asked or os.environ.get(VARIABLE)
    if name == LOCAL or (not name and not path().exists()):
        return LOCAL, None
    contexts = load()
    name = name or contexts.current
    return name, None if name == LOCAL else contexts.place(name)


class LocalClient:
    """The `session.Client` implementation for the platform on this machine."""

    def __init__(self, home: Home) -> None:
        self._home = home

    def connect(self, home: Home, **options: Any) -> PlatformAPI:
        from ...client import connect

        # The command has tied the folder to its database already, unless it is to start a platform there (`database.py`).
        return connect(home, database="", **options)

    def stored_runs(self, home: Home) -> TaskReader:
        from ...client.local_runs import StoredRuns

        return StoredRuns(home)

    def inspect_code(
        self, folder: Path, entries: Sequence[str], setup: Setup | None = None
    ) -> Mapping[str, Json]:
        from ...compute.inspection import inspect_code

        has_settings = setup and (setup.variables or setup.workdir or setup.scratch_files or setup.is_clean)
        return inspect_code(
            folder, entries, None if has_settings else self._manifests_of(folder, entries), setup
        )

    def _manifests_of(self, folder: Path, entries: Sequence[str]) -> Path | None:
        """Return the path of the cache file for the agent manifests of `folder`, or None if they cannot be cached."""
        from ...compute.bundle import digest_of, files_of

        if not self._home.code.is_dir() or any(entry.startswith(OWN_CODE) for entry in entries):
            # The cache's key is the digest of `folder`. Built-in agents are not in that folder, so they cannot be cached. `aip
            # submit` shares the cache, and creates the cache's directory at the first submission.
            return None
        try:
            return self._home.code / f"{digest_of(folder, files_of(folder))}.manifests.json"
        except OSError, UsageError:
            return None  # The folder is too large or is changing, so inspect its code without a cache.

    def inspect_contained(self, folder: Path, entries: Sequence[str], image: str = "") -> Mapping[str, Json]:
        from ...client.deployment.build import inspect_contained

        return inspect_contained(folder, entries, image)


class GatewayClient(LocalClient):
    """The `session.Client` implementation for a platform behind a gateway. Code is still inspected locally."""

    def __init__(self, home: Home, place: Place) -> None:
        super().__init__(home)
        self._place = place

    def connect(self, home: Home, **options: Any) -> PlatformAPI:
        from ...client import RemotePlatform

        return RemotePlatform(self._place, as_json=True)

    def stored_runs(self, home: Home) -> TaskReader:
        return self.connect(home)


def refuse_if_local_only(words: Sequence[str], context: str) -> None:
    """Raise `UsageError` for a command that works only on the local platform. Call this if the context is remote."""
    if not is_among(words, THROUGH_GATEWAY | WITHOUT_PLATFORM):
        command = " ".join(words)
        raise UsageError(
            f"`aip {command}` works only on the platform's own machine, and the context is `{context}`, which is remote",
            hint=f"to run it on this machine's platform: aip --context local {command}",
        )


def needs_platform(words: Sequence[str]) -> bool:
    return not is_among(words, WITHOUT_PLATFORM)


def is_among(words: Sequence[str], commands: frozenset[str]) -> bool:
    return bool({" ".join(words[:count]) for count in (1, 2, 3)} & commands)


# Matches an `aip` command in a hint, up to its first option or upper-case argument.
_COMMAND = re.compile(r"\baip((?: [a-z]+\b(?![:.]))+)")


def hint_through_gateway(hint: str) -> str:
    """Adapt a hint for a remote user: if it names a local-only command, tell the user to ask the platform's owner."""
    commands = [command.split() for command in _COMMAND.findall(hint)]
    works = all(
        words[0] == "kill" or is_among(words, THROUGH_GATEWAY | WITHOUT_PLATFORM) for words in commands
    )
    return hint if works or "owner" in hint else f"ask the platform's owner: {hint}"
