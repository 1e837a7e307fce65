"""Repairs file modes in a data directory on a Kubernetes volume, where `fsGroup` opens all files to the pod's group.

For each new pod the kubelet gives all files to that group, adds group read and write permission, and sets the setgid bit on all
folders. The group is the pod's own, so the keys are not exposed, but the code that reads keys rejects such a mode.

Source: SetVolumeOwnership in pkg/volume/volume_linux.go of Kubernetes.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

from aip.consensus.file_treatment import Treatment, treatment_of
from aip.storage.settings import Home

IN_POD = "KUBERNETES_SERVICE_HOST"  # The kubelet sets this variable in every container.
PRIVATE_FOLDERS = ("keys", "secrets", "operators", "policy", "releases")


def private_files(home: Home) -> Iterator[Path]:
    """Yield the data directory's key and secret files, which are never replicated."""
    paths = [*home.platform.glob("*")]
    paths += (path for name in PRIVATE_FOLDERS for path in (home.root / name).rglob("*"))
    for path in paths:
        is_private = treatment_of(path.relative_to(home.root).as_posix()) is Treatment.PRIVATE
        if is_private and path.is_file() and not path.is_symlink():
            yield path


def is_of_pod_group(path: Path) -> bool:
    """Return whether this process runs in a pod whose `fsGroup` was applied to the folder."""
    status = path.stat()
    is_ours = status.st_gid in (os.getegid(), *os.getgroups())
    return IN_POD in os.environ and is_ours and bool(status.st_mode & stat.S_ISGID)


def undo_fs_group(home: Home) -> None:
    """Remove group permissions from keys and secrets.

    A world-readable file remains world-readable, and is rejected when it is read.
    """
    if not home.root.is_dir() or not is_of_pod_group(home.root):
        return
    group = home.root.stat().st_gid
    for path in private_files(home):
        status = path.stat()
        if status.st_mode & stat.S_IRWXG and (status.st_uid, status.st_gid) == (os.geteuid(), group):
            path.chmod(stat.S_IMODE(status.st_mode) & ~stat.S_IRWXG)
