"""The protocols that the gateway serves beside `/v1`, and the scopes to which a key can be limited."""

from ..access.auth import REST_SCOPES
from .a2a import A2A
from .acp import ACP
from .anp import ANP
from .front_ends import AG_UI, AI_SDK, OPENAI
from .mcp import MCP
from .model_proxy import PROXY

MOUNTS = (MCP, A2A, ACP, ANP, OPENAI, AG_UI, AI_SDK, PROXY)
SCOPES = (*REST_SCOPES, *(scope for mount in MOUNTS for scope in mount.scopes))
