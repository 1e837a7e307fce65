"""Finds the code that a pool imports, and reads the manifests of its classes."""

from __future__ import annotations

import contextlib
import hashlib
import os
import random
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from aip.actors.records.platform import holder_lock_path, read_record

from ...base.system.private_file import write_private
from ...compute.bundle import digest_of, files_of, origin_of, refuse_outer_links, warn_once
from ...compute.inspection import Setup, inspect_code, remembered
from ...errors import UsageError
from ...storage.settings import Home

if TYPE_CHECKING:
    from ...compute.environment import Environment
    from ...compute.imported_code import ImportedCode

AIP_FOLDER = Path(__file__).parents[2]  # The folder of the `aip` package.
# The application code that this process has imported, by data directory.
IMPORTED: dict[Path, ImportedCode] = {}

_ordered = msgspec.msgpack.Encoder(order="deterministic")


class Code(NamedTuple):
    """The code that a pool's processes import: a bundle, or only AIP (`folder` is None)."""

    digest: str
    folder: Path | None
    # True for a rehearsal, in which even importing the code must have no side effects.
    is_confined: bool = False
    environment: Environment | None = None
    setup: Setup | None = None
    # The folder of the application that embeds the platform, if the bundle is its code. Such a bundle lacks the other files.
    application_folder: Path | None = None

    def manifests(self, home: Home, entries: list[str]) -> dict[str, dict[str, Any]]:
        if not entries:
            return {}
        if self.is_confined:
            from aip.actors.sandboxed import inspect_confined

            return inspect_confined(self.root, entries, self.setup.variables if self.setup else None)
        if (imported := IMPORTED.get(home.root)) and self.folder in (None, imported.bundle):
            return imported.manifests(entries)
        if self.application_folder is not None:
            return inspect_code(self.application_folder, entries, None, self.setup, is_in_place=True)
        known_as = (
            f"{self.digest}.{digest_of_value(self.environment)[:12]}" if self.environment else self.digest
        )
        return inspect_code(
            self.folder or AIP_FOLDER.parent, entries, home.code / f"{known_as}.manifests.json", self.setup
        )

    def contained_manifests(
        self, home: Home, entries: list[str], image: str = ""
    ) -> dict[str, dict[str, Any]]:
        """Return the manifest of each class in `entries`, importing it only in a sandbox or in a container of `image`.

        Raises `HostFeatureMissing` or `ImageUnavailable` even if the manifests are cached.
        """
        if not entries:
            return {}
        from aip.actors.sandboxed import host_features

        from ...compute.sandbox import Demand, require_image

        if image:
            require_image(host_features().podman, image)
        else:
            host_features().require(Demand())
        refuse_links_behind(self.root)  # The manifests may be cached.
        if self.application_folder is not None:
            from ...compute.application_files import complete

            try:
                complete(self.root, self.application_folder)  # A sandbox sees only the bundle.
            except (OSError, UsageError) as error:
                warn_once(
                    f"warning: sandboxes get only the application's code, and none of its other files: {error}\n"
                    "  list uploads, logs and databases in .aipignore"
                )
        where = f"{self.digest}.{digest_of_value(image)[:12]}" if image else self.digest
        return remembered(
            home.code / f"{where}.contained.json", entries, lambda new: in_sandboxes(self.root, new, image)
        )

    @property
    def root(self) -> Path:
        """The folder of a plan's code."""
        assert self.folder is not None
        return self.folder

    def claim(self, kind: str, use: str) -> bool:
        """Reserve the type name `kind` for the class `use`. Return False if another class reserved it first, even in a race."""
        if self.folder is None:
            return True  # Without a folder the class is built in, and built-in names never collide.
        claim_file = self.folder.with_name(f"{kind}.use")
        if not claim_file.exists():
            with contextlib.suppress(FileExistsError):
                write_private(claim_file, use, sync=False)
        return claim_file.read_text() == use


@cache
def own_code() -> Code:
    return Code(digest_of(AIP_FOLDER, files_of(AIP_FOLDER)), None)


def embedded_code(home: Home, folder: Path) -> Code | None:
    """Return the code of the application that embeds the platform, if `folder` is that application's folder."""
    imported = IMPORTED.get(home.root)
    if imported is None and not holder_lock_path(home).exists():
        return None
    from ...compute.application_files import is_current
    from ...compute.imported_code import HeldCode

    record = read_record(home)
    held = HeldCode.of(home, record.platform_id) if record and record.address else None
    if (
        held
        and not (imported and imported.digest == held.digest)
        and is_current(home.code / held.digest, folder)
    ):
        return Code(held.digest, home.code / held.digest, application_folder=folder)
    # Use the bundle that was packed at import, because the files may have changed.
    return (
        Code(*imported.stored(), application_folder=folder)
        if imported and imported.folder == folder
        else None
    )


def refuse_links_behind(bundle: Path) -> None:
    """Raise `UsageError` if a bundle for a sandbox has files from outside its folder."""
    origin, files = origin_of(bundle), list[Path]()
    if origin and origin.folder:
        # An application's folder may be too large. A sandbox then gets none of its other files.
        with contextlib.suppress(OSError, UsageError):
            files = files_of(Path(origin.folder))
        refuse_outer_links(Path(origin.folder), files)


def in_sandboxes(folder: Path, entries: Sequence[str], image: str) -> dict[str, dict[str, Any]]:
    from aip.actors.sandboxed import host_features

    from ...compute.sandbox import Demand, inspect_sandboxed
    from ...compute.working_copy import working_copy

    refuse_links_behind(folder)
    rng = random.Random(os.urandom(16))
    with working_copy(folder) as copy:
        return inspect_sandboxed(copy, entries, host_features(), Demand(), rng, image)


def digest_of_value(value: Any) -> str:
    return hashlib.sha256(_ordered.encode(value)).hexdigest()
