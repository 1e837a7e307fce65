"""Recognises a client's key under which an earlier release may have acted without a log of its acts.

A capability that is not durable starts again when its call is repeated. Under `aip/v1` it has left only a mark on the key, so
its updates, messages, and calls and effects without a key would happen again. They are refused. All else goes on.
"""

from __future__ import annotations

import hashlib
from typing import Any

from ..runtime.durable.arguments import digest_of
from ..runtime.ports import Act, EffectRequest

METHOD_CALL = "aip.method."  # The mark in the key of a guarded capability that was called as a method.
UNLOGGED = Act("made", "", what="acts, of which its release has kept no log,")


def is_of_earlier_release(mark: EffectRequest) -> bool:
    """Return whether the mark on a client's key lacks the flag that every mark of today's rules has."""
    return mark.is_call and not mark.is_exact


def key_of_method_call(work_key: str, capability: str, arguments: Any) -> str:
    """Return the key of the effect that `self.CAPABILITY(…)` has made, which has left no mark. `ctx.call_own` replaces that."""
    about = f"{capability} ".encode(errors="replace") + digest_of([arguments])
    return f"{capability}:{work_key}:{METHOD_CALL}{hashlib.sha256(about).hexdigest()[:16]}-1"
