"""The configuration of an external MCP server: how it is reached, what it is given, which of its tools may be called."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal, Self
from urllib.parse import urlsplit

from pydantic import BaseModel, ConfigDict, Field, ValidationInfo, field_validator, model_validator

from ...base.formats.spelling import identity, normal_name
from ...errors import UsageError
from ...runtime.terms import Approval
from ...secret import is_reference
from ...storage.settings import Home
from .untrusted import ALL, NAME_CHARS_MAX, RESULT_BYTES_MAX, TOOLS_MAX

SECRET = re.compile(
    r"(?P<before>[A-Za-z][A-Za-z0-9_-]{0,31} )?(?P<reference>secret:[A-Za-z_]\w{0,127})\Z", re.ASCII
)
PERSONAL = "personal"
_LIKE_A_REFERENCE = re.compile(r"secret:\w")
_INTERPRETER = frozenset({"python", "python3"})
_MODES = {"auto": "auto", "2025-11-25": "legacy", "2026-07-28": "2026-07-28"}

Word = Annotated[str, Field(min_length=1, max_length=4_096, pattern=r"^[^\x00]+$")]
ToolName = Annotated[str, Field(min_length=1, max_length=NAME_CHARS_MAX)]


class ServerConfig(BaseModel):
    """One external MCP server: a program that is started (`command`) or a URL that is called (`url`)."""

    # Validation errors must not quote a password that was pasted here by mistake.
    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    name: str = Field("tools", max_length=100, description="What errors call it")
    command: list[Word] | None = Field(None, min_length=1, max_length=256)
    url: str | None = Field(None, max_length=2_048)
    env: dict[str, str] = Field(default_factory=dict, max_length=256)
    headers: dict[str, str] = Field(default_factory=dict, max_length=256)
    cwd: Path | None = None
    folder: Path | None = Field(None, description="The plan's folder, where `cwd` and the command begin")
    packed: Path | None = Field(
        None, description="The copy of `folder` below the home's `code`, for when it is gone"
    )
    allow: list[ToolName] = Field(default_factory=lambda: ["*"], min_length=1, max_length=TOOLS_MAX)
    effects: list[ToolName] = Field(
        default_factory=list,
        max_length=TOOLS_MAX,
        description="Tools that change the outside: called through `ctx.effect`, so that a retry does nothing twice",
    )
    repeat_after_errors: bool | None = Field(
        None,
        description="Whether a retry repeats an effect whose tool has reported an error; by default with a warning",
    )
    once_per: dict[ToolName, list[str]] = Field(
        default_factory=dict,
        max_length=TOOLS_MAX,
        description="By tool: the arguments for whose values it happens once, whoever asks",
    )
    approval: dict[ToolName, dict[str, Any]] = Field(
        default_factory=dict,
        max_length=TOOLS_MAX,
        description="By tool, or '*' for all others: the approval that each call needs, as `Approval.as_json` has it",
    )
    login: str = Field(
        "",
        max_length=140,
        description="The secret with the login that `aip mcp login` made: secret:NAME; or personal",
    )
    client_id: str = Field("", max_length=2_048, description="The OAuth client of personal logins")
    client_secret: str = Field("", max_length=140, description="That client's password: secret:NAME")
    sampling: str = Field(
        "", max_length=100, description="The plan's model that answers the server; none if empty"
    )
    session: Literal["shared", "person", "conversation"] | None = Field(
        None, description="The owner of a session; by default shared, or person for personal logins"
    )
    sessions_max: int | None = Field(
        None, ge=1, le=4_096, description="Sessions with an owner that are open at once"
    )
    protocol: Literal["auto", "2025-11-25", "2026-07-28"] = "auto"
    calls_from: Literal["caller", "control"] | None = Field(
        None, description="The node that calls the server"
    )
    start_timeout_s: float = Field(30.0, gt=0, le=55, description="Less than a cell gives `on_start`")
    timeout_s: float = Field(30.0, gt=0, le=86_400)
    result_bytes_max: int = Field(2**20, ge=1, le=RESULT_BYTES_MAX)
    concurrency: int = Field(8, ge=1, le=256, description="Calls that the server works on at the same time")

    @field_validator("url")
    @classmethod
    def _plain_url(cls, url: str | None) -> str | None:
        if url is None:
            return None
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError("not an HTTP URL: write http://HOST/PATH or https://HOST/PATH")
        if parts.username or parts.password:
            raise ValueError("a url cannot hold credentials; write `headers: {Authorization: secret:NAME}`")
        return url

    @field_validator("env", "headers")
    @classmethod
    def _whole_references(cls, values: dict[str, str]) -> dict[str, str]:
        """Refuse malformed secret references, which would otherwise be sent to the server literally."""
        for name, value in values.items():
            if _LIKE_A_REFERENCE.search(value) and not SECRET.match(value):
                raise ValueError(
                    f"{name}: malformed secret reference; write secret:NAME, or one word before it: Bearer secret:NAME"
                )
        return values

    @field_validator("allow", "effects")
    @classmethod
    def _all_or_names(cls, names: list[str], field: ValidationInfo) -> list[str]:
        if ALL in names and len(names) > 1:
            raise ValueError(f"`{field.field_name}` has '*' beside names: write either ['*'] or only names")
        return names

    @field_validator("approval")
    @classmethod
    def _one_approval_each(cls, approvals: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        if len(set(map(identity, approvals))) < len(approvals):
            raise ValueError("`approval` has duplicate entries: it names one tool in two spellings")
        try:
            for approval in approvals.values():
                if unknown := approval.keys() - Approval.from_json(approval).as_json().keys():
                    raise ValueError(f"an entry of `approval` has the unknown field {min(unknown)!r}")
        except UsageError as error:
            raise ValueError(error.message) from None
        return approvals

    @model_validator(mode="after")
    def _one_way(self) -> Self:
        if (self.command is None) == (self.url is None):
            raise ValueError("exactly one of `command` and `url` is needed")
        if self.url is not None and (self.env or self.cwd):
            raise ValueError("`env` and `cwd` are for a `command`; a `url` takes `headers`")
        if self.command is not None and (self.headers or self.login):
            raise ValueError("`headers` and `login` are for a `url`; a `command` takes `env`")
        if self.login not in ("", PERSONAL) and not is_reference(self.login):
            raise ValueError("invalid `login`: write secret:NAME, or personal for a login per person")
        if self.client_id and self.login != PERSONAL:
            raise ValueError("`client_id` needs `login: personal`")
        if self.client_secret and not (self.client_id and is_reference(self.client_secret)):
            raise ValueError("`client_secret` needs a `client_id`, and must be written secret:NAME")
        if self.is_shared and (self.login == PERSONAL or self.sessions_max):
            raise ValueError(
                "`login: personal` and `sessions_max` cannot use a shared session: set `session` to `person` or `conversation`"
            )
        allowed = {ALL, *map(normal_name, self.allow)}
        if ALL not in self.allow and (
            idle := [tool for tool in self.effects if normal_name(tool) not in allowed]
        ):
            raise ValueError(f"`effects` names {idle[0]}, which `allow` does not list: add the tool there")
        return self

    @property
    def is_shared(self) -> bool:
        """Whether all callers use one session."""
        return self.session == "shared" if self.session else self.login != PERSONAL

    def has_effects(self, tool: str, own_name: Callable[[str], str] = str) -> bool:
        """Return whether the `effects` setting lists the tool. `own_name` converts a listed name to the server's spelling."""
        return ALL in self.effects or tool in map(own_name, (*self.effects, *self.once_per))

    def approval_of(self, tool: str) -> Approval | None:
        """Return the approval that a call of the tool needs, however the caller spelled the tool's name."""
        named = (spec for name, spec in self.approval.items() if identity(name) == identity(tool))
        approval = next(named, self.approval.get(ALL))
        return None if approval is None else Approval.from_json(approval)

    @property
    def argv(self) -> list[str]:
        """The command's arguments, with `python` replaced by the platform's own interpreter."""
        first, *rest = self.command or []
        return [sys.executable if first in _INTERPRETER else first, *rest]

    @property
    def working_folder(self) -> Path | None:
        """The directory in which the command runs; None means this process's working directory.

        The plan's original folder is preferred to the copy that was made when the plan was submitted. That copy lacks what
        servers often need: `.git`, `node_modules`, `dist`.
        """
        folder, cwd = self.folder, self.cwd and Path(os.path.expanduser(self.cwd))
        if folder is None:
            return cwd
        if self.packed is not None and not folder.is_dir():
            from ...compute.working_copy import kept_copy

            digest, *below = self.packed.parts
            folder = kept_copy(Home.find().code / digest).joinpath(*below)
        return folder / (cwd or "")

    @property
    def mode(self) -> str:
        """The `mode` argument for the SDK's client that selects the configured protocol version."""
        return _MODES[self.protocol]


def resolve_secrets(
    values: dict[str, str], resolve: Callable[[str], str]
) -> tuple[dict[str, str], list[str]]:
    """Return `values` with every `secret:NAME` resolved, and the list of the secrets that were inserted.

    One word may precede the reference: `Authorization: Bearer secret:NAME`.
    """
    plain: dict[str, str] = {}
    secrets: list[str] = []
    for name, value in values.items():
        if match := SECRET.match(value):
            secrets.append(resolve(match["reference"]))
            value = (match["before"] or "") + secrets[-1]
        plain[name] = value
    return plain, secrets
