"""Resolves secrets by name. A plan or configuration contains `secret:NAME`, and only the process that needs the value reads it.

The sources are searched in this order:

    1. the environment variable NAME      in the reading process; a platform keeps the environment that it was started in
    2. the file <AIP_HOME>/secrets/NAME   refused if others can read it
    3. the system's keyring               service "aip", user NAME
    4. the `.env` of a running `aip dev`  read in place, and never copied
    5. the control node                   asked by the other nodes of a cluster; it searches the same sources

The files are encrypted if the data directory is (`aip/storage/at_rest`).

Errors name only the secret and the sources. A resolved value is removed from what this process reports (`aip/redaction.py`).
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from .base.system import KEYRING_SERVICE, from_keyring, keyring_note
from .base.system.extras import lacks, require
from .base.system.private_file import remove_path, write_private
from .errors import AIPError, Denied, NotFound, UsageError
from .redaction import RESOLVED
from .storage import stores
from .storage.at_rest import check_successor, held, opened, sealed, sealing_of
from .storage.at_rest.sealing import OVERHEAD_BYTES
from .storage.settings import Home
from .storage.settings.secret_names import (
    NAME as NAME,
    PREFIX as PREFIX,
    check_name as check_name,
    file_of as file_of,
    is_reference as is_reference,
)

# A function that fetches a secret by name from the control node, or raises `NotFound`. Only cells on other nodes set it.
elsewhere: Callable[[str], str] | None = None
# The prefix of the secrets that hold plans' `.env` files (`aip/compute/environment.py`).
OF_ENV_FILE = "AIP_ENV_FILE_"
SECRET_BYTES_MAX = 64 * 2**10  # Enough for a key, a token, or a certificate with its chain.


def resolve(reference: str, home: Home | None = None) -> str:
    """Return the value of `secret:NAME`. Raises `NotFound` if no source has it, or `Denied` if others can read its file.

    From then on, this process replaces the value with `[secret]` in errors, in AIP's logs, and in tools' results for a model.
    """
    if not reference.startswith(PREFIX):
        raise UsageError("the value is not a reference to a secret", hint="write secret:NAME")
    value = _find(name := check_name(reference.removeprefix(PREFIX)), home)
    if not name.startswith(OF_ENV_FILE):  # Such a secret holds many variables, of which few are secret.
        keep_out_of_reports(name, value)
    return value


def keep_out_of_reports(name: str, value: str) -> None:
    """Add a secret to this process's filter, and apply the filter to the records of `logging`."""
    from .base.system.log_taps import redact_logs

    RESOLVED.add(value, name)
    redact_logs()


def recall(names: Iterable[str]) -> None:
    """Add to this process's filter the secrets that a replayed step has resolved in another process, as far as they exist."""
    for name in names:
        if name not in RESOLVED:
            with suppress(AIPError):
                resolve(PREFIX + name)


def _find(name: str, home: Home | None) -> str:
    path = file_of(name, home)
    if value := stored(name, home):
        return value
    # Refuse an ambiguous secret, so that one project's key is never sent to another project's endpoint.
    if len(values := in_env_files(name, home)) > 1:
        raise Denied(
            f"{name} differs between the .env files of {' and '.join(values.values())}",
            hint="end one `aip dev`, rename the secret, or give each project its own AIP_HOME",
        )
    if values:
        return next(iter(values))
    if elsewhere is not None and home is None:
        return elsewhere(name)
    raise NotFound(
        f"no secret {name}: not the environment variable {name} of this process (a platform keeps the environment that it"
        f" was started in), not the file {path}, not in the keyring, not in the .env of a running `aip dev`",
        hint=f"store it with `aip secret set {name}`, which takes effect at once; or export {name} and restart the platform"
        + keyring_note(),
        secret=name,
    )


def stored(name: str, home: Home | None = None) -> str:
    """Return a secret from the environment, its file or the keyring, or ""."""
    return os.environ.get(name) or in_file(name, home) or from_keyring(name)


def in_env_files(name: str, home: Home | None = None) -> dict[str, str]:
    """Look up the secret `name` in the `.env` file of each running `aip dev` command.

    Return a mapping from each value to the folder of its `.env` file.
    """
    from .base.formats.env_file import read_env
    from .storage.settings.dev_records import offered

    name, folders = name.removeprefix(PREFIX), offered(home or Home.find(), "folder")
    return {value: folder for folder in folders if (value := read_env(Path(folder)).values.get(name))}


def in_file(name: str, home: Home | None = None) -> str:
    """Return a secret from its file only, or "". Use this for secrets that the calling code also updates."""
    return _from_file(file_of(name, home), home)


def _from_file(path: Path, home: Home | None) -> str:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise Denied(f"the secret in {path} cannot be read: {error.strerror}") from None
    with os.fdopen(descriptor, "rb") as file:
        if os.fstat(file.fileno()).st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            raise Denied(f"others can read {path}, so it is refused as a secret", hint=f"chmod 600 {path}")
        data = file.read(SECRET_BYTES_MAX + OVERHEAD_BYTES + 1)
    data = opened(home or Home.find(), path, data)
    if len(data) > SECRET_BYTES_MAX:
        raise Denied(f"{path} is larger than {SECRET_BYTES_MAX} bytes, so it is refused as a secret")
    text = data.decode(errors="ignore")
    # Detect invalid UTF-8 by comparing, since a `UnicodeDecodeError` would contain the secret.
    if text.encode() != data:
        raise Denied(f"the secret file {path} does not hold text in UTF-8")
    return text.removesuffix("\n")


def keep_in_file(name: str, value: str, home: Home | None = None) -> Path:
    """Store a secret in its file atomically, and return the file's path."""
    path = file_of(name, home)
    check_value(name, value)
    home = home or Home.find()
    sealing = sealing_of(home)
    if sealing is not None and sealing.key == name:
        raise Denied(
            f"{name} encrypts this data directory, so it cannot be stored as a file inside that directory",
            hint=f"store it in the keyring: aip secret set {name} --keyring",
        )
    home.make()
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with held(path.parent):
        write_private(path, sealed(home, path, value.encode()), replace=True)
    return path


def keep_in_keyring(name: str, value: str, home: Home | None = None) -> None:
    """Store a secret in the keyring. Raises `Denied` if that would change the data directory's encryption key."""
    require("keys", "the keyring")
    import keyring
    import keyring.errors

    check_name(name)
    check_value(name, value)
    check_successor(home or Home.find(), name, value)
    failed = False
    try:
        keyring.set_password(KEYRING_SERVICE, name, value)
    except keyring.errors.KeyringError:
        failed = True
    if failed:
        raise NotFound(
            "this machine has no keyring that can be used",
            hint=f"store the secret in a file instead: `aip secret set {name}`",
        )


def check_value(name: str, value: str) -> None:
    if not value:
        raise UsageError(f"the secret {name} would be empty")
    if len(value.encode()) > SECRET_BYTES_MAX:
        raise UsageError(f"{name} is larger than {SECRET_BYTES_MAX} bytes")


def names(home: Home | None = None) -> list[str]:
    """Return the names of the secrets in files. A keyring cannot list its secrets."""
    folder = stores.SECRETS.at(home or Home.find())
    if not folder.is_dir():
        return []
    files = (entry.name for entry in folder.iterdir() if NAME.match(entry.name) and entry.is_file())
    return sorted(name for name in files if not name.startswith(OF_ENV_FILE))


def forget(name: str, home: Home | None = None) -> list[str]:
    """Remove a secret from its file and from the keyring, and return where it was. Raises `NotFound` if it was in neither."""
    check_successor(home or Home.find(), name, None)
    sources = []
    path = file_of(name, home)
    if path.exists():
        with held(path.parent):
            remove_path(path)
        sources.append(str(path))
    if not lacks("keys"):
        import keyring.errors

        with suppress(keyring.errors.KeyringError):  # The keyring lacks the secret, or there is no keyring.
            keyring.delete_password(KEYRING_SERVICE, name)
            sources.append("keyring")
    if not sources:
        raise NotFound(f"no secret {name} is stored here", hint=f"see `aip secret list`{keyring_note()}")
    return sources
