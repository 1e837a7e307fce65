"""The environment variables and the working folder that a plan sets for the processes that run its code.

    in the plan           stored in the spec of the cell pool            when the value is read
    env: {A: text}        the text                                       at the submission
    env: {A: secret:B}    the reference `secret:B`                       when a process starts
    env_file              the name of a secret with the file's values    at the submission

As a result, no journal contains a secret. A restart keeps the submitted values, and a rollback restores the earlier values.
Changed values give a new cell pool, and therefore new processes. The values of an `env_file` are removed together with the
plan's code bundle.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import unquote

import msgspec

from .. import secret
from ..errors import NotFound
from ..redaction import url_passwords
from ..storage import stores
from ..storage.settings import Home

# This environment variable passes an `Environment` as JSON to a Ray task that inspects code.
OF_TASK = "AIP_PLAN_ENVIRONMENT"
# An `env_file` mixes settings with secrets. The variables with these names, and the passwords of URLs, count as secrets.
_SECRET_NAME = re.compile(r"(^|_)(KEY|APIKEY|TOKEN|SECRET|PASSWORD|PASSWD|PASS|DSN)\Z", re.IGNORECASE)


class Environment(msgspec.Struct, frozen=True, omit_defaults=True):
    """A plan's environment as it is stored with a pool. It refers to secrets, but contains none of their values."""

    env: dict[str, str] = {}
    file_secret: str = ""
    # The latest modification time of the secrets in `env`. `aip secret set` changes this time, so the plan's next update starts
    # new processes.
    secrets_changed_ns: int = 0
    workdir: str = ""
    scratch_files: Sequence[str] = ()

    def variables(self, home: Home | None = None) -> dict[str, str]:
        """Return all variables, with secrets resolved. Raises `NotFound` for a missing secret."""
        try:
            stored = secret.resolve(secret.PREFIX + self.file_secret, home) if self.file_secret else "{}"
        except NotFound:
            raise NotFound(
                "the values of the plan's env_file are no longer in this data directory",
                hint="submit the plan again; for a service, add --update",
            ) from None
        declared = {
            name: secret.resolve(text, home) if secret.is_reference(text) else text
            for name, text in self.env.items()
        }
        of_file: dict[str, str] = json.loads(stored)
        for name, value in of_file.items():
            for part in [value] if _SECRET_NAME.search(name) else map(unquote, url_passwords(value)):
                secret.keep_out_of_reports(name, part)
        return of_file | declared

    def enter(self, home: Home | None = None) -> None:
        """Set this process's environment variables and working folder. Raises `NotFound`."""
        os.environ.update(self.variables(home))
        if self.workdir:
            try:
                os.chdir(self.workdir)
            except OSError as error:
                raise NotFound(
                    f"the plan's workdir {self.workdir} cannot be entered: {error.strerror}",
                    hint="submit the plan again from the project's folder; for a service, add --update",
                ) from None


def store_values(home: Home, digest: str, values: Mapping[str, str]) -> str:
    """Store `values` as a secret of the bundle `digest`, and return the secret's name.

    The name ends in random digits. A hash of the values would let anybody who sees the name test guesses of a password.
    """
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
