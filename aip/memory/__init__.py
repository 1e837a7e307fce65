"""The memory layer: agents that remember texts and relations, and find them by words, meaning, relation and time.

Begin with `agent.py`, which has `Memory`. `store.py` keeps a memory on disk, and `search.py` searches it. `knowledge.py` and
`skills.py` offer a folder of documents or of skills to a model.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .agent import Memory

__all__ = ["Memory"]


def __getattr__(name: str) -> Any:
    if name in __all__:
        from .agent import Memory

        return Memory
    raise AttributeError(f"module 'aip.memory' has no attribute {name!r}")
