"""A data directory on a volume of Kubernetes, whose `fsGroup` opens the files to the pod's group.

For each new pod the kubelet gives all files to that group, adds read and write permission for it, and sets the setgid bit of
all folders. The group is the pod's own, so the keys were not exposed, but every reader of a key refuses such a mode.

Source: SetVolumeOwnership in pkg/volume/volume_linux.go of Kubernetes.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

from aip.consensus.home_files import Treatment, treatment_of
from aip.storage.settings import Home

IN_POD = "KUBERNETES_SERVICE_HOST"  # The kubelet sets it in every container.
PRIVATE_FOLDERS = ("keys", "secrets", "operators", "policy", "releases")


def private_files(home: Home) -> Iterator[Path]:
    """The keys and secrets of a home, which are never replicated."""
    found = [*home.platform.glob("*")]
    found += (path for name in PRIVATE_FOLDERS for path in (home.root / name).rglob("*"))
    for path in found:
        is_private = treatment_of(path.relative_to(home.root).as_posix()) is Treatment.PRIVATE
        if is_private and path.is_file() and not path.is_symlink():
            yield path


def is_of_pod_group(path: Path) -> bool:
    """Whether this is a pod, and the folder has the marks of its `fsGroup`."""
    found = path.stat()
    is_ours = found.st_gid in (os.getegid(), *os.getgroups())
    return IN_POD in os.environ and is_ours and bool(found.st_mode & stat.S_ISGID)


def undo_fs_group(home: Home) -> None:
    """Close the keys and secrets to the pod's group again. A file that any account can read stays so, and is refused."""
    if not home.root.is_dir() or not is_of_pod_group(home.root):
        return
    group = home.root.stat().st_gid
    for path in private_files(home):
        found = path.stat()
        if found.st_mode & stat.S_IRWXG and (found.st_uid, found.st_gid) == (os.geteuid(), group):
            path.chmod(stat.S_IMODE(found.st_mode) & ~stat.S_IRWXG)
