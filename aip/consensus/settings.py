"""The `consensus:` section of aip.yaml, and the record that ties a data directory to its Raft group."""

from __future__ import annotations

import os
from typing import Annotated

import msgspec
from pydantic import AfterValidator, Field

from ..base.system.private_file import write_private
from ..errors import Corrupt
from ..storage import stores
from ..storage.settings import Home
from ..storage.settings.file import Section, section
from .file_table import Claim

NAME = "consensus"
SIZES = (1, 3, 5)
FOUND, RESTORE, RESTORE_IF_LOST, TAKE_OVER = "found", "restore", "restore-if-lost", "take-over"


def _size(replicas: int) -> int:
    if replicas not in SIZES:
        raise ValueError(
            "must be 1, 3 or 5: an even number of replicas survives no more losses than the odd number below it"
        )
    return replicas


def _absolute(folder: str) -> str:
    if folder and not folder.startswith(("/", "~/")):
        raise ValueError("the folder must begin with / or ~/, since the same path is used on every node")
    return folder


class ConsensusSettings(Section):
    """Mirrors of the data directory on other nodes. Changes apply from the next `aip up`."""

    replicas: Annotated[
        int, AfterValidator(_size), Field(description="1, 3 or 5 nodes have the journals and files.")
    ] = 1
    folder: Annotated[
        str,
        AfterValidator(_absolute),
        Field(description="The folder for each node's mirror and key shares; empty: AIP_HOME.nodes."),
    ] = ""
    replace_after_s: Annotated[
        float,
        Field(ge=1, le=30 * 86_400, description="A member or key holder that is lost this long is replaced."),
    ] = 45.0


def settings_of(home: Home) -> ConsensusSettings:
    """Return the `consensus:` settings of a data directory. Raises `SettingsInvalid`."""
    return section(home, NAME, ConsensusSettings)


class GroupRecord(msgspec.Struct, frozen=True):
    """Identifies a data directory's Raft group, in `state/consensus.json`. Without this file, there is only one replica."""

    group: str
    replicas: int
    folder: str = ""
    # The Raft group identifies its only writer by a token. This holds the last confirmed token, and every token sent since. The
    # group's current token can be any of them.
    tokens: tuple[str, ...] = ("",)
    unfinished: str = ""  # The setup step in progress, such as "found" (create the group); empty once done.


def group_of(home: Home) -> GroupRecord | None:
    path = stores.GROUP.at(home)
    try:
        return msgspec.json.decode(path.read_bytes(), type=GroupRecord)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError:
        raise Corrupt(
            f"{path} is damaged", hint="remove it, then restore from the replicas with `aip up --restore`"
        ) from None


def folder_of(home: Home) -> str:
    """Return the `consensus.folder` setting or, if it is unset, the folder in which the group was created."""
    return settings_of(home).folder or (record.folder if (record := group_of(home)) else "")


def write_group(home: Home, record: GroupRecord) -> None:
    home.state.mkdir(mode=0o700, exist_ok=True)
    write_private(stores.GROUP.at(home), msgspec.json.encode(record), replace=True)


class HomeTokens:
    """Implements a replicator's `Tokens` by storing them in the data directory's `GroupRecord`."""

    def __init__(self, home: Home, record: GroupRecord) -> None:
        self._home = home
        self._record = record

    def next_claim(self) -> Claim:
        claim = Claim(os.urandom(16).hex(), self._record.tokens)
        self._store(*claim.after, claim.token)
        return claim

    def claimed(self, claim: Claim) -> None:
        self._store(claim.token)

    def _store(self, *tokens: str) -> None:
        self._record = msgspec.structs.replace(self._record, tokens=tokens)
        write_group(self._home, self._record)
