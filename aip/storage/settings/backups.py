"""The section `backups` of aip.yaml: the backup schedule, the number of files to keep, and the command to run on each."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, Field, model_validator

from ...base.formats.cron import check_cron, cron_times, zone
from ...errors import UsageError
from .file import Section

NAME = "backups"
BACKUP_KEY = "AIP_BACKUP_KEY"
FILE_WORD, FOLDER_WORD = "{file}", "{folder}"
KEEP_MAX = 10_000  # A year of hourly backups.
COMMAND_WORDS_MAX = 100
TIMEOUT_S_MAX = 86_400


def _absolute(folder: str) -> str:
    if folder and ("\0" in folder or not Path(folder).is_absolute()):
        raise ValueError("write an absolute path, such as /var/backups/aip")
    return folder


def _cron(cron: str) -> str:
    try:
        check_cron(cron)
    except UsageError as error:
        raise ValueError(f"{error.message.removeprefix('cron: ')}; {error.hint}") from None
    if next(cron_times(cron, "UTC", 0), None) is None:
        raise ValueError(f"the cron expression {cron!r} never matches any date")
    return cron


def _timezone(name: str) -> str:
    try:
        zone(name)
    except UsageError as error:
        raise ValueError(f"{error.message.removeprefix('timezone: ')}; {error.hint}") from None
    return name


def _command(words: list[str]) -> list[str]:
    if words and (not words[0] or any("\0" in word for word in words)):
        raise ValueError("invalid command: write a program and its arguments, as a list")
    if words and not any(FILE_WORD in word or FOLDER_WORD in word for word in words[1:]):
        raise ValueError(
            f'the command lacks a placeholder for the backup: add "{FILE_WORD}" or "{FOLDER_WORD}" to its arguments'
        )
    return words


class BackupSettings(Section):
    """Backups on a schedule. They are off without a `folder`. Changes apply within seconds."""

    folder: Annotated[
        str,
        AfterValidator(_absolute),
        Field(description="Where the files go: an absolute path outside the data directory."),
    ] = ""
    cron: Annotated[
        str, AfterValidator(_cron), Field(description="When: minute, hour, day, month and weekday.")
    ] = "0 3 * * *"
    timezone: Annotated[str, AfterValidator(_timezone), Field(description="The time zone of `cron`.")] = "UTC"
    keep: Annotated[
        int, Field(ge=1, le=KEEP_MAX, description="The newest files that stay in the folder.")
    ] = 7
    command: Annotated[list[str], AfterValidator(_command)] = Field(
        default=[],
        max_length=COMMAND_WORDS_MAX,
        description='Runs after each backup, such as [rclone, copy, "{file}", "offsite:aip"].',
    )
    plain: Annotated[bool, Field(description=f"Whether to leave them unencrypted, without {BACKUP_KEY}.")] = (
        False
    )
    with_keys: Annotated[bool, Field(description="Whether the files have private keys and secrets.")] = True
    with_data: Annotated[bool, Field(description="Whether they have agents' own folders in data/.")] = True
    timeout_s: Annotated[
        float,
        Field(gt=0, le=TIMEOUT_S_MAX, description="The time limit of one backup, and that of the command."),
    ] = 3_600.0

    @model_validator(mode="after")
    def _has_folder(self) -> BackupSettings:
        if self.model_fields_set - {"folder"} and "folder" not in self.model_fields_set:
            raise ValueError('`folder` is missing: name one, or write `folder: ""` to make no backups')
        return self

    def next_s(self, after_s: float) -> float:
        """Return the first scheduled time after `after_s`."""
        return next(cron_times(self.cron, self.timezone, after_s), float("inf"))
