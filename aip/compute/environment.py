"""The variables and the working folder that a plan gives to the processes of its own code.

    in the plan           in the pool                                    the value is read
    env: {A: text}        the text
    env: {A: secret:B}    the reference                                  when a process starts
    env_file              the name of one secret with all its values     at the submission

So no journal has a secret, a restart keeps the values of the submission, and a rollback brings back the earlier ones. Other
values make another pool, and therefore new processes. The secret of an `env_file` is removed with its bundle.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from .. import secret
from ..errors import NotFound
from ..storage import stores
from ..storage.settings import Home

# This variable has an `Environment` as JSON, for a task of Ray that inspects code.
OF_TASK = "AIP_PLAN_ENVIRONMENT"


class Environment(msgspec.Struct, frozen=True, omit_defaults=True):
    """The form that is stored with a pool. It has no value of a secret."""

    env: dict[str, str] = {}
    file_secret: str = ""
    secrets_changed_ns: int = 0  # An update after `aip secret set` thus starts new processes.
    workdir: str = ""
    scratch_files: Sequence[str] = ()

    def variables(self, home: Home | None = None) -> dict[str, str]:
        """Raises `NotFound` for a missing secret."""
        try:
            stored = secret.resolve(secret.PREFIX + self.file_secret, home) if self.file_secret else "{}"
        except NotFound:
            raise NotFound(
                "the values of the plan's env_file are no longer in this data directory",
                hint="submit the plan again; a service takes --update",
            ) from None
        declared = {
            name: secret.resolve(text, home) if secret.is_reference(text) else text
            for name, text in self.env.items()
        }
        return {**json.loads(stored), **declared}

    def enter(self, home: Home | None = None) -> None:
        """Give this process the variables and the working folder. Raises `NotFound`."""
        os.environ.update(self.variables(home))
        if self.workdir:
            try:
                os.chdir(self.workdir)
            except OSError as error:
                raise NotFound(
                    f"the plan's workdir {self.workdir} cannot be entered: {error.strerror}",
                    hint="submit the plan again from the project's folder; a service takes --update",
                ) from None


def store_values(home: Home, digest: str, values: Mapping[str, str]) -> str:
    """The name of the secret with these values. It is random, since a digest would allow guesses at a password."""
    text = json.dumps(values, sort_keys=True)
    for path in _secrets_of(home, digest):
        if secret.in_file(path.name, home) == text:
            return path.name
    return secret.keep_in_file(f"{secret.OF_ENV_FILE}{digest}_{os.urandom(8).hex()}", text, home).name


def remove_values(home: Home, digest: str) -> None:
    """Remove the secrets that were stored for a bundle."""
    for path in _secrets_of(home, digest):
        path.unlink(missing_ok=True)


def _secrets_of(home: Home, digest: str) -> list[Path]:
    return sorted(stores.SECRETS.at(home).glob(f"{secret.OF_ENV_FILE}{digest}_*"))
