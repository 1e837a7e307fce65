"""Encodes values between the Python client and a gateway as MessagePack, so that they arrive exactly as with a local client.

A request that JSON can represent exactly is sent as JSON, which older gateways understand; they refuse MessagePack. A response
is MessagePack only if `Accept` asks for it. Server-Sent Events are text, so they carry MessagePack as base64, in events of type
`msgpack`.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

import msgspec

from ..runtime import codec
from ..storage.settings import Limits

JSON, MSGPACK, EVENT = "application/json", "application/vnd.msgpack", "msgpack"
UNHANDLED = "AIP-Unhandled"  # This header marks a refusal after which any request can safely be sent again.

# These limits are loose because an HTTP body wraps its values, which adds size and nesting. The real limits are enforced
# elsewhere. The gateway limits the body's size, and the platform limits each value.
_LIMITS = Limits(payload_bytes_max=sys.maxsize, payload_depth_max=200)


def carried(value: Any) -> Any:
    """Return the value as the receiver of a message would get it, after encoding and decoding. Raises `InvalidPayload`."""
    return codec.decode_exact(codec.encode_exact(value, _LIMITS))


def encode_body(value: Any) -> tuple[bytes, str]:
    """Return the encoded body of a request and its media type. Raises `InvalidPayload`."""
    packed = codec.encode_exact(value, _LIMITS)
    with suppress(TypeError):
        text = msgspec.json.encode(codec.decode(packed))
        if msgspec.msgpack.encode(msgspec.json.decode(text)) == packed:
            return text, JSON
    return packed, MSGPACK
