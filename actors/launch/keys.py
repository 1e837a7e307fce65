"""Keys at the start of a platform: the nodes that hold them, and the sealing of the home."""

from __future__ import annotations

from dataclasses import replace

from aip.at_rest.conversion import seal_home
from aip.consensus.settings import folder_of
from aip.settings import RECOVERY_RECORD, Home

from ..nodes.paths import SHARES, last_node_with
from .ray_head import LaunchOptions


def with_holders(home: Home, asked: LaunchOptions, options: LaunchOptions) -> LaunchOptions:
    """The options of an embedded platform, with the nodes that have shares, unless the caller `asked` for a number."""
    if asked.address or asked.nodes or asked.nodes_max:
        return options
    if not (home.shared_keys or asked.restore or asked.restore_if_lost):
        return options
    last = last_node_with(home, folder_of(home), f"{SHARES}/*/share.json")
    return replace(options, nodes=max(options.nodes, last))


def seal(home: Home) -> int:
    """Seal the secrets and keys, if aip.yaml says so. Returns their number. Raises `HomeKeyNeeded`."""
    count = seal_home(home)
    if (home.root / RECOVERY_RECORD).exists():
        from ..keys.recovery import keep_owner_key

        keep_owner_key(home)
    return count
