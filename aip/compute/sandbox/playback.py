"""Confines trusted code that is played back, so that it cannot act: in a rehearsal, and in a replay.

    the code runs in             reads                                                   writes
    a sandbox, for a rehearsal   its folder, and its parent's import path, environment   a scratch folder, and a copy of
                                 and the files that this names, as the parent's user     its data folder
    a thread, for a replay       all that its user can, so that a debugger works         a scratch folder

Neither has the network or starts programs. `aip/runtime/durable/blocked_io.py` finds the line of each attempt.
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

DATA_BYTES_MAX = 2**30  # Of a data folder that is copied.
IMPORT_S = 180.0  # Several versions import their frameworks at once.
# One process has all the turns that a cell would have. Libraries for numbers map far more memory than they use.
LIMITS = SandboxLimits(
    memory_bytes=256 * 2**30,
    cpu_s=7 * 86_400,
    files=1_024,
    threads=256,
    tmp_bytes=DATA_BYTES_MAX + 512 * MIB,
    tmp_files=1_000_000,
)
_NAMES_A_PATH = re.compile(r"_(FILE|DIR|PATH|BUNDLE|CERTS?|CONFIG|CREDENTIALS)\Z")  # As `SSL_CERT_FILE` does.
_OF_THE_SYSTEM = ("/etc/ssl", "/etc/pki", "/usr/share/ca-certificates", "/etc/localtime", "/etc/mime.types")
_THREAD_NEEDS = Demand(frozenset({HostFeature.NO_NEW_PRIVS, HostFeature.SECCOMP, HostFeature.LANDLOCK}))

T = TypeVar("T")


def require(features: HostFeatures, demand: Demand, what: str) -> None:
    """Raise `HostFeatureMissing` with the way around it."""
    if missing := features.missing(demand):
        raise HostFeatureMissing(
            f"{what} cannot keep your code from acting on this machine, which lacks {', '.join(missing)}",
            hint=f"use a machine with a sandbox (`aip doctor`), or add {FLAG}: then all that the code does "
            "outside of tools and effects really happens, payments too",
            missing={one.value: features.why.get(one, "not there") for one in missing},
        )


def of_this_process(data: Path | None = None) -> Playback:
    return Playback(dict(os.environ), str(data or ""))


def widened(spec: LaunchSpec, playback: Playback) -> LaunchSpec:
    """The same sandbox with what the code would find in this process."""
    paths = list(dict.fromkeys(filter(_can_be_shown, _import_path())))
    named = [one for name, one in playback.environment.items() if _NAMES_A_PATH.search(name)]
    return msgspec.structs.replace(
        spec,
        uid=os.geteuid() if spec.user == TRANSIENT else spec.uid,
        view=confinement.outermost([*spec.view, *paths, *filter(_can_be_shown, (*named, *_OF_THE_SYSTEM))]),
        imports=list(dict.fromkeys([*paths, *spec.imports])),
        playback=playback,
    )


def _can_be_shown(path: str) -> bool:
    """Whether a path of the host is data, and would hide none of the sandbox's own folders."""
    real = os.path.realpath(path)
    is_own = real in ("/", TMP) or f"{real}/".startswith(("/proc/", "/sys/", "/dev/", f"{CODE}/"))
    return path == os.path.abspath(path) and not is_own and (os.path.isdir(path) or os.path.isfile(path))


def _import_path() -> Iterator[str]:
    yield from sys.path
    for name, module in list(sys.modules.items()):
        if name.startswith("__editable__"):  # The finders of setuptools, which a sandbox does not install.
            yield from map(os.path.dirname, getattr(module, "MAPPING", {}).values())


def in_confined_thread(work: Callable[[], T], features: HostFeatures, scratch: Path) -> T:
    """The result of `work`. Landlock and seccomp hold for one thread and those that it starts, so this one stays free."""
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
