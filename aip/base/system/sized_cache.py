"""A cache in memory that is limited in bytes, where `functools.lru_cache` can only count entries."""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class SizedCache(Generic[K, V]):
    """A thread-safe LRU cache whose capacity is measured in bytes."""

    def __init__(self, size_bytes_max: int) -> None:
        self._size_bytes_max = size_bytes_max
        self._size_bytes = 0
        self._entries: OrderedDict[K, tuple[V, int]] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: K) -> V | None:
        with self._lock:
            if (entry := self._entries.get(key)) is None:
                return None
            self._entries.move_to_end(key)
            return entry[0]

    def put(self, key: K, value: V, size_bytes: int) -> None:
        """Cache the value, unless the key is already cached or the value is larger than the whole cache."""
        with self._lock:
            if key in self._entries or size_bytes > self._size_bytes_max:
                return
            self._entries[key] = value, size_bytes
            self._size_bytes += size_bytes
            while self._size_bytes > self._size_bytes_max:
                _, (_, dropped_bytes) = self._entries.popitem(last=False)
                self._size_bytes -= dropped_bytes
