"""Confines trusted code during a rehearsal or a replay, so that it cannot cause side effects.

    where the code runs          what it can read                                        where it can write
    rehearsal: in a sandbox      its folder, this process's import path and variables,   a scratch folder, and a copy of
                                 and the files that those variables name                 its data folder
    replay: in a thread          all of the user's files, so that a debugger works       a scratch folder

In both cases the code runs as the same user as this process. It has no network and cannot start programs.
`aip/runtime/durable/blocked_io.py` finds the source line of each blocked attempt.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import TypeVar

import msgspec

from ...runtime.durable.blocked_io import FLAG
from . import confinement, kernel, seccomp
from .confinement import CODE, TMP, LaunchSpec, Playback
from .host_features import TRANSIENT, Demand, HostFeature, HostFeatureMissing, HostFeatures
from .limits import MIB, SandboxLimits

DATA_BYTES_MAX = 2**30  # The size limit of a data folder that is copied into the sandbox.
# The import timeout. It is long because several versions of the agents' code may be loading at the same time.
IMPORT_S = 180.0
# These limits are high, because a single sandbox runs all the turns of a cell. Numeric libraries also map far more memory than
# they use.
LIMITS = SandboxLimits(
    memory_bytes=256 * 2**30,
    cpu_s=7 * 86_400,
    files=1_024,
    threads=256,
    tmp_bytes=DATA_BYTES_MAX + 512 * MIB,
    tmp_files=1_000_000,
)
# Matches variables that hold a path, such as `SSL_CERT_FILE`.
_NAMES_A_PATH = re.compile(r"_(FILE|DIR|PATH|BUNDLE|CERTS?|CONFIG|CREDENTIALS)\Z")
_OF_THE_SYSTEM = ("/etc/ssl", "/etc/pki", "/usr/share/ca-certificates", "/etc/localtime", "/etc/mime.types")
_THREAD_NEEDS = Demand(frozenset({HostFeature.NO_NEW_PRIVS, HostFeature.SECCOMP, HostFeature.LANDLOCK}))

T = TypeVar("T")


def require(features: HostFeatures, demand: Demand, what: str) -> None:
    """Raise `HostFeatureMissing`, with a hint at the workaround, if this machine lacks a required feature."""
    if missing := features.missing(demand):
        raise HostFeatureMissing(
            f"{what} cannot block your code's side effects: this machine lacks the sandbox features {', '.join(missing)}",
            hint=f"use a machine that supports sandboxes (see `aip doctor`), or add {FLAG}: then all that the code does "
            "outside of tools and effects really happens, payments too",
            missing={feature.value: features.why.get(feature, "not there") for feature in missing},
        )


def of_this_process(data: Path | None = None) -> Playback:
    return Playback(dict(os.environ), str(data or ""))


def widened(spec: LaunchSpec, playback: Playback) -> LaunchSpec:
    """Return a copy of `spec` that gives trusted code more read access.

    The copy adds this process's import path, the files named in environment variables, and system files such as certificates.
    """
    paths = list(dict.fromkeys(filter(_can_be_shown, _import_path())))
    named = [value for name, value in playback.environment.items() if _NAMES_A_PATH.search(name)]
    return msgspec.structs.replace(
        spec,
        uid=os.geteuid() if spec.user == TRANSIENT else spec.uid,
        view=confinement.outermost([*spec.view, *paths, *filter(_can_be_shown, (*named, *_OF_THE_SYSTEM))]),
        imports=list(dict.fromkeys([*paths, *spec.imports])),
        playback=playback,
    )


def _can_be_shown(path: str) -> bool:
    """Return whether a host path is a regular file or folder that can be mounted without hiding the sandbox's own folders."""
    real = os.path.realpath(path)
    is_own = real in ("/", TMP) or f"{real}/".startswith(("/proc/", "/sys/", "/dev/", f"{CODE}/"))
    return path == os.path.abspath(path) and not is_own and (os.path.isdir(path) or os.path.isfile(path))


def _import_path() -> Iterator[str]:
    yield from sys.path
    for name, module in list(sys.modules.items()):
        # Add the folders of editable installs (`pip install -e`), since their import hooks do not run in a sandbox.
        if name.startswith("__editable__"):
            yield from map(os.path.dirname, getattr(module, "MAPPING", {}).values())


def in_confined_thread(work: Callable[[], T], features: HostFeatures, scratch: Path) -> T:
    """Run `work` in a confined thread and return its result.

    Landlock and seccomp apply only to that thread and the threads that it starts, so the calling thread stays unrestricted.
    """
    require(features, _THREAD_NEEDS, "a replay")
    done: Future[T] = Future()

    def confined() -> None:
        try:
            kernel.no_new_privs()
            confinement.restrict(features.landlock_abi, ["/"], [os.devnull], [str(scratch)])
            kernel.filter_calls(
                seccomp.packed(seccomp.compiled(features.machine, os.getpid())), all_threads=False
            )
            done.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            done.set_exception(error)

    threading.Thread(target=confined, name="replay", daemon=True).start()
    return done.result()
