"""Values between the Python client and a gateway: as MessagePack, so that they arrive as they do on the platform's machine.

A request that JSON carries exactly goes as JSON, which earlier gateways understand; they refuse the others. A response is
MessagePack only if `Accept` names it. Server-Sent Events are text, so theirs is in base64, in events of the type `msgpack`.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

import msgspec

from ..runtime import codec
from ..storage.settings import Limits

JSON, MSGPACK, EVENT = "application/json", "application/vnd.msgpack", "msgpack"
UNHANDLED = "AIP-Unhandled"  # The header of a refusal after which any request may be sent again.

# A body wraps its values. The gateway limits its size, and the platform each value.
_LIMITS = Limits(payload_bytes_max=sys.maxsize, payload_depth_max=200)


def carried(value: Any) -> Any:
    """The value as the receiver of a message gets it. Raises `InvalidPayload`."""
    return codec.decode(codec.encode(value, _LIMITS))


def encode_body(value: Any) -> tuple[bytes, str]:
    """The body of a request, and its media type. Raises `InvalidPayload`."""
    packed = codec.encode(value, _LIMITS)
    with suppress(TypeError):
        text = msgspec.json.encode(codec.decode(packed))
        if msgspec.msgpack.encode(msgspec.json.decode(text)) == packed:
            return text, JSON
    return packed, MSGPACK
