"""A cache in memory that is limited in bytes, where `functools.lru_cache` can only count entries."""

import threading
from contextlib import suppress
from operator import itemgetter

from cachetools import LRUCache


class SizedCache[K, V]:
    """cachetools' LRU cache behind a lock, for values whose size only the caller knows."""

    def __init__(self, size_bytes_max: int) -> None:
        self._entries: LRUCache[K, tuple[V, int]] = LRUCache(size_bytes_max, getsizeof=itemgetter(1))
        self._lock = threading.Lock()

    def get(self, key: K) -> V | None:
        with self._lock:
            return self._entries.get(key, (None, 0))[0]

    def put(self, key: K, value: V, size_bytes: int) -> None:
        """Cache the value, unless the key is already cached or the value is larger than the whole cache."""
        with self._lock, suppress(ValueError):  # cachetools raises it for a value that is too large.
            self._entries.setdefault(key, (value, size_bytes))
