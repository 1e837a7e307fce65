"""Writes the table of docs/reference/stores.md from the declared stores."""

import re

from aip.storage.stores import ALL
from aip.storage.stores.store import Copy, Encryption, Quota, Store

_COLUMNS = (
    "path",
    "holds",
    "format",
    "encrypted",
    "copies",
    "`aip erase`",
    "expires",
    "quota",
    "if it is lost",
)


def table() -> str:
    rows = [_COLUMNS, ("---",) * len(_COLUMNS), *map(_row, ALL)]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _row(store: Store) -> tuple[str, ...]:
    path = re.sub(r"\{(\w+)\}", lambda part: part[1].upper(), store.path)
    step, leaves = store.erasure
    erased = ("in part" if leaves else "yes") if step else "no" if leaves else ""
    return (
        *(f"`{path}`", store.holds, str(store.version), _encryption(store), _copies(store), erased),
        *(store.retention.text, "" if store.quota is Quota.NONE else "yes", store.if_lost),
    )


def _encryption(store: Store) -> str:
    kinds = {files.encryption for files in store.files if files.copy is not Copy.NONE}
    if kinds == {Encryption.OWN}:
        return "always"
    return "no" if kinds <= {Encryption.NONE} else "in part" if Encryption.NONE in kinds else "yes"


def _copies(store: Store) -> str:
    copies = {files.copy for files in store.files} - {Copy.NONE}
    of_keys = {Copy.KEY, Copy.NODE_KEY, Copy.WITNESS}
    if not copies or copies == {Copy.IN_PLACE}:
        return "backup" if copies else "none"
    if copies <= of_keys:
        return "backup with keys"
    return "backup, mirrors" + ("; its keys only in a backup" if copies & of_keys else "")
