"""The host features that confine a sandboxed process, and the check that a machine has the required ones. No I/O is done here.

    feature        what the agent cannot do                                      how
    user           signal other users, or use their files                        a transient uid, or a user namespace
    mounts         see any file except libraries, its code and a private /tmp    mount namespace, pivot_root, read-only
    pids           see, signal or trace other processes                          pid namespace
    network        use interfaces, addresses or abstract sockets                 network namespace
    ipc            use others' shared memory, semaphores or queues               ipc namespace
    names          change the host's name                                        uts namespace
    limits         exceed its limits on memory, CPU time, files and threads      setrlimit
    no_new_privs   gain privileges by running a privileged program               prctl
    seccomp        open sockets, fork, or make dangerous calls (`seccomp.py`)    a filter in the kernel
    landlock       reach the host's files, TCP ports, sockets or processes       Landlock, as far as its ABI allows

A delegated `cgroup` is detected and reported but not used: a sandbox is a single process, so its resource limits suffice.
Agents with an `image` are confined by podman instead (`image/`). Every one of podman's restrictions is mandatory.

A `Demand` is the set of features that a sandbox requires. It always includes `FLOOR`, the minimum for any confinement, and is
usually `DEFAULT`. Other features are used where available. A missing required feature raises `HostFeatureMissing` before
anything is run.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from ...base.system import require_linux
from ...errors import Unavailable, UsageError


class HostFeature(StrEnum):
    USER = "user"
    MOUNTS = "mounts"
    PIDS = "pids"
    NETWORK = "network"
    IPC = "ipc"
    NAMES = "names"
    LIMITS = "limits"
    NO_NEW_PRIVS = "no_new_privs"
    SECCOMP = "seccomp"
    LANDLOCK = "landlock"


# Without these features, a sandbox can still reach other processes and files, whatever else is confined.
FLOOR = frozenset(
    {HostFeature.USER, HostFeature.MOUNTS, HostFeature.PIDS, HostFeature.LIMITS, HostFeature.NO_NEW_PRIVS}
)
# Landlock only repeats the file restrictions of `mounts`, so it is used if the kernel has it (5.13) but is not required by
# default.
DEFAULT = frozenset(HostFeature) - {HostFeature.LANDLOCK}

TRANSIENT = "transient uid"
NAMESPACE = "user namespace"


class HostFeatureMissing(Unavailable):
    """This machine lacks required features. `details["missing"]` has the reason for each."""

    code = "user.unavailable.sandbox"


@dataclass(frozen=True, slots=True)
class HostFeatures:
    """The sandbox features that a machine has. `why` holds the kernel's error for each missing feature."""

    has: frozenset[HostFeature]
    # How users can be isolated: by a temporary uid (TRANSIENT), a user namespace (NAMESPACE), or not at all ("").
    user: str = ""
    uids: tuple[int, int] = (0, 0)  # The first and last uid of the range from which transient uids are drawn.
    landlock_abi: int = 0
    machine: str = ""
    cgroup: str = ""  # The folder of a cgroup v2 that is delegated to us, or "".
    podman: str = ""  # The path of the podman program, or "".
    why: dict[HostFeature, str] = field(default_factory=dict)

    def missing(self, demand: Demand) -> list[HostFeature]:
        return sorted(demand.features - self.has)

    def require(self, demand: Demand) -> None:
        """Raise `HostFeatureMissing` if this machine lacks a required feature."""
        require_linux(
            "`isolation: container`", "for code that you trust, use `isolation: process`", HostFeatureMissing
        )
        missing = {feature.value: self.why.get(feature, "not there") for feature in self.missing(demand)}
        if missing:
            reasons = "; ".join(f"{feature} ({why})" for feature, why in missing.items())
            raise HostFeatureMissing(
                f"isolation: container cannot be enforced here: missing {reasons}",
                hint="use a Linux host with these features (docs/guides/sandbox.md); `aip doctor` lists what this machine has",
                missing=missing,
            )


@dataclass(frozen=True, slots=True)
class Demand:
    """The features that a sandbox must enforce, which include at least `FLOOR`."""

    features: frozenset[HostFeature] = DEFAULT

    @classmethod
    def of(cls, names: Iterable[str]) -> Demand:
        """Build a demand from the feature names in a configuration. Raises `UsageError` for an unknown feature."""
        wanted = set(names)
        unknown = sorted(wanted - {feature.value for feature in HostFeature})
        if unknown:
            raise UsageError(
                f"invalid required feature {', '.join(unknown)}: a sandbox has no such feature",
                hint=f"the valid features are: {', '.join(feature.value for feature in HostFeature)}",
            )
        return cls(frozenset(HostFeature(name) for name in wanted) | FLOOR)
