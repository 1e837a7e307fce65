"""The kill switch: each node stores the kill orders in files that every guard reads (docs/reference/semantics.md, Kill)."""

from .check import KillCheck
from .fence import Fence
from .orders import (
    DRILL,
    ENDING,
    LEVEL_RULES,
    PLATFORM,
    KillOrder,
    KillOrders,
    Level,
    LevelRules,
    Treatment,
    check_target,
)

__all__ = [
    "DRILL",
    "ENDING",
    "LEVEL_RULES",
    "PLATFORM",
    "Fence",
    "KillCheck",
    "KillOrder",
    "KillOrders",
    "Level",
    "LevelRules",
    "Treatment",
    "check_target",
]
