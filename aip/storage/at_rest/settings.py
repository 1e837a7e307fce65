"""The section `at_rest:` of aip.yaml, which names the key that encrypts the data directory."""

from __future__ import annotations

from typing import Annotated

from pydantic import AfterValidator, Field

from ..settings import DATABASE_KEY, Home
from ..settings.file import Section, section
from ..settings.secret_names import PREFIX, is_reference
from . import NODES, sealing_of

NAME = "at_rest"


def _reference(text: str) -> str:
    if text not in ("", "nodes") and not is_reference(text):
        raise ValueError(
            "invalid key reference: write secret:NAME, and store the key with `aip secret set NAME --keyring`; or write `nodes`"
        )
    return text


class AtRestSettings(Section):
    """Encryption at rest of secrets, keys, runs and journals. It begins with the next `aip up`, or with `aip keys seal`."""

    key: Annotated[
        str,
        AfterValidator(_reference),
        Field(
            description="secret:NAME of a random key in the environment or the keyring, or nodes; empty: none, or a database's."
        ),
    ] = ""


def key_name(home: Home) -> str:
    """Return the configured key's name, `NODES`, or "" if encryption is off. Raises `SettingsInvalid`."""
    key = section(home, NAME, AtRestSettings).key
    return NODES if key == "nodes" else key.removeprefix(PREFIX)


def uses_database_key(home: Home) -> bool:
    """Return whether the folder is a cache that is encrypted with its database's key, or will be. Raises `SettingsInvalid`."""
    if not home.has_database:
        return False
    sealing = sealing_of(home)
    return (key_name(home) if sealing is None else sealing.key) in ("", DATABASE_KEY)
