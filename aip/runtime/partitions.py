"""Maps each person to the broker partition that stores their conversations and files (`actors/broker/partitions.py`)."""

from __future__ import annotations

import hashlib
from functools import lru_cache

from ..errors import AIPError
from .guard.conversations import HASH_CHARS, PERSONS_MAX

BROKER = "broker"


class OtherPartition(AIPError):
    """The request belongs to another broker partition, where clients retry it automatically. Details: `partition`, `count`."""

    code = "broker.other_partition"
    retryable = True
    default_hint = "try again"


def process_of(partition: int) -> str:
    return f"{BROKER}-{partition}" if partition else BROKER


@lru_cache(PERSONS_MAX)
def digest_of(sender: str) -> str:
    """Return the hash of a person's id, which names the folder of their files."""
    return hashlib.sha256(sender.encode()).hexdigest()[:HASH_CHARS]


def partition_of(sender: str, count: int) -> int:
    """Return a person's partition. Stored conversations depend on this mapping, so it must never change."""
    return partition_of_digest(digest_of(sender), count)


def partition_of_digest(digest: str, count: int) -> int:
    return int(digest, 16) % count if count > 1 else 0
