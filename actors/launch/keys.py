"""The startup steps for keys: adds nodes to hold key shares, and encrypts the data directory or fetches its key."""

from __future__ import annotations

from dataclasses import replace

from aip.base.system import require_linux
from aip.consensus.settings import folder_of, settings_of
from aip.errors import UsageError
from aip.storage.at_rest import NODES, another_key, memory, sealing_of
from aip.storage.at_rest.conversion import seal_home, share_database_key
from aip.storage.at_rest.settings import key_name
from aip.storage.settings import RECOVERY_RECORD, Home

from ..ipc.paths import SHARES, last_node_with
from ..records.platform import PlatformRecord
from . import step
from .ray_head import LaunchOptions, Progress
from .volume import undo_fs_group


def needs_nodes(home: Home) -> bool:
    """Return whether the data directory's encryption key must still be fetched from the nodes."""
    sealing = sealing_of(home)
    return (key_name(home) if sealing is None else sealing.key) == NODES and not memory.read(home)


def refuse_on_nodes(home: Home) -> None:
    """Raise `UsageError` if nodes keep a part of the state, which a database therefore cannot have."""
    if home.is_replicated or settings_of(home).replicas > 1:
        raise UsageError(
            f"{home.root} has replicas, which a database takes the place of",
            hint="remove `consensus.replicas` from aip.yaml; a folder gives its replicas up with `aip up --replicas 1`",
        )
    if home.shared_keys or needs_nodes(home):
        raise UsageError(
            f"a database cannot keep the key shares that nodes have for {home.root}: {', '.join(home.shared_keys) or 'home'}",
            hint="keep this platform on a lasting disk, or on replicas",
        )


def with_holders(home: Home, asked: LaunchOptions, options: LaunchOptions) -> LaunchOptions:
    """Return `options` with enough local nodes to hold the key shares.

    `asked` holds the user's original options. If those specify nodes, `options` is returned unchanged.
    """
    if asked.has_other_machines or asked.nodes or asked.nodes_max:
        return options
    nodes = options.nodes
    if home.shared_keys or asked.restore or asked.restore_if_lost:
        nodes = max(nodes, last_node_with(home, folder_of(home), f"{SHARES}/*/share.json"))
    if needs_nodes(home) and "home" not in home.shared_keys:
        from aip.identity.threshold.records import HOLDERS_MIN

        nodes = max(nodes, HOLDERS_MIN)
    return replace(options, nodes=nodes)


def before_ray(home: Home, *, may_restore: bool) -> None:
    """Prepare the data directory's encryption, before Ray starts.

    If the owner supplies the key, encrypt the secrets and key files now. If the nodes hold the key, only check the
    prerequisites, since no node runs yet.

    Raises `HomeKeyNeeded` and `UsageError`.
    """
    undo_fs_group(home)
    sealing, name = sealing_of(home), key_name(home)
    if sealing is not None and name and (name == NODES) != (sealing.key == NODES):
        raise another_key(sealing, name)
    if not needs_nodes(home):
        seal(home)
        share_database_key(home)
        return
    # The key would have to stay in shared memory, which macOS does not offer as files.
    require_linux("`at_rest: {key: nodes}`", "encrypt the data directory with a secret as its key")
    if sealing is None and not may_restore:
        from ..keys.files import require_recovery

        require_recovery(home)


def after_ray(home: Home, platform: PlatformRecord, on_progress: Progress) -> None:
    """Fetch the data directory's encryption key from the nodes, if they hold it."""
    if needs_nodes(home):
        step.run(home, platform, "aip.actors.launch.unsealing", [folder_of(home)], on_progress)
        seal(home)


def refuse_unfinished(home: Home) -> None:
    """Raise `UsageError` if the nodes hold the encryption key, and the last start was killed before it applied that key."""
    if needs_nodes(home) or (sealing_of(home) is None and key_name(home) == NODES):
        raise UsageError(
            "the last start did not obtain the key of this data directory",
            hint="run `aip down`, and repeat the start",
        )


def seal(home: Home) -> int:
    """Encrypt the secrets and keys if aip.yaml or a database requires it, and return their number. Raises `HomeKeyNeeded`."""
    count = seal_home(home)
    if (home.root / RECOVERY_RECORD).exists():
        from ..keys.recovery import keep_owner_key

        keep_owner_key(home)
    return count
