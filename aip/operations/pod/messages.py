"""The messages between a pod's supervisor and its head's process, and the log that both write."""

from __future__ import annotations

import sys
import time

import msgspec

from ...errors import AIPError

REPLICAS = 3
GATEWAY_PORT = 8001  # The port of the head's gateway, to which every pod forwards its own port.
# The name of a marker file in a pod's `platform/` folder. It exists while the pod waits for `aip restore`.
AWAITING = "awaits-restore"


class Start(msgspec.Struct, frozen=True):
    home: str
    mounted: str
    ip: str
    token: str
    slots: int
    is_writer: bool  # Whether this pod was the last head, so that its data is current and needs no restore.
    is_first: bool  # Whether no Raft group is known yet.


class PodReport(msgspec.Struct, frozen=True):
    has_majority: bool
    members: tuple[str, ...]  # The nodes whose Raft members vote and have caught up.


def say(text: str) -> None:
    print(f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime())} {text}", file=sys.stderr, flush=True)


def text_of(error: Exception) -> str:
    return "; ".join(filter(None, (error.message, error.hint))) if isinstance(error, AIPError) else str(error)
