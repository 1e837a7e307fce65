"""The files and sockets of a platform on a node, which a process needs before anything else.

Every process is given the paths of the *control node*, where AIP_HOME and the journals are. A process on another Ray node uses
`on(its node)`: a folder of that node, which the node agent prepares.

    control node     AIP_HOME, with the sockets beside Ray's session
    another node     AIP_NODE_ROOT or the temporary folder, with one folder for this platform and node for its data and sockets
"""

from __future__ import annotations

import os
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

from aip.errors import PlatformUnavailable
from aip.storage import stores
from aip.storage.settings import DEFAULT_LIMITS, Home, Limits

CONTROL = "node-0"  # The name of the control node in kill orders, memberships and process names.
NODE_ROOT = "AIP_NODE_ROOT"
NODE_NUMBER = "AIP_NODE_NUMBER"
SHARES = "shares"  # The subfolder of a node's persistent folder that holds its key shares.
NAME_DIGITS = 8  # The digits of Ray's node id used in a node's name, enough to tell thousands apart.


@dataclass(frozen=True, slots=True)
class NodePaths:
    platform_id: str
    root: str  # AIP_HOME, or the folder that replaces it on this node.
    # The folder for sockets. Its path must be short, since a Unix socket's path is limited to 107 bytes.
    sockets: str
    control: str = ""  # Ray's id of the control node; empty where there is no Ray.
    node: str = CONTROL
    # The limits that the control node's aip.yaml had when the platform started.
    limits: Limits = DEFAULT_LIMITS
    is_replicated: bool = False  # Whether the data directory has replicas (`aip/consensus`).
    is_embedded: bool = False  # Whether the processes are tasks of an application (`base/host.py`).

    @property
    def is_control(self) -> bool:
        return self.node == CONTROL

    @property
    def home(self) -> Home:
        return Home(Path(self.root))

    @property
    def health(self) -> Path:
        return self.home.platform / "health"

    @property
    def fence(self) -> Path:
        """Return the kill fence's folder. It is outside `platform`, since kill orders survive restarts (semantics K4)."""
        return stores.KILL.at(self.home)

    def on(self, ray_node: str) -> NodePaths:
        """Return the paths for a process on this Ray node."""
        if not self.control or ray_node == self.control:
            return self
        name = node_name(ray_node)
        folder = Path(os.environ.get(NODE_ROOT) or tempfile.gettempdir())
        folder /= f"aip-{self.platform_id[:NAME_DIGITS]}-{name}"
        return replace(self, root=str(folder / "home"), sockets=str(folder / "s"), node=name)

    def make(self) -> None:
        """Create a worker node's folder, private to its owner. Raise `PlatformUnavailable` if another account controls it."""
        folder = Path(self.sockets).parent
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = folder.lstat()  # Any account can create names in the temporary folder.
        if folder.is_symlink() or status.st_uid != os.geteuid() or status.st_mode & 0o077:
            raise PlatformUnavailable(
                f"{folder} belongs to somebody else",
                hint=f"remove it, or set {NODE_ROOT} to a folder of yours",
            )
        self.home.make()


def lasting_folders(control_home: str, folder: str = "") -> Path:
    """Return the folder in which a machine's nodes keep data across restarts: `folder`, or one beside the data directory."""
    return Path(folder or f"{control_home}.nodes").expanduser()


def lasting_folder(control_home: str, folder: str = "") -> Path:
    """Return this node's part of `lasting_folders`. The nodes of `aip up --nodes` share a machine, so each has a number."""
    return lasting_folders(control_home, folder) / os.environ.get(NODE_NUMBER, "0")


def last_node_with(home: Home, folder: str, pattern: str) -> int:
    """Return the highest number of a local node whose persistent folder has a path matching `pattern`, or 0 if none has."""
    nodes = (path for path in lasting_folders(str(home.root), folder).glob("*") if path.name.isdecimal())
    return max((int(node.name) for node in nodes if any(node.glob(pattern))), default=0)


def node_name(ray_node: str) -> str:
    return f"node-{ray_node[:NAME_DIGITS]}"
