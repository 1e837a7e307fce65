"""OAuth protected-resource metadata (RFC 9728): tells a client without a key where to get a token for a protocol such as MCP.

The metadata is published if gateway.yaml lists a token issuer. A 401 response then links to the metadata, which lists the
issuers. The client logs in at one issuer, and requests a token for the metadata's `resource`. gateway.yaml must list that
resource as an `audience` of the issuer. The client also requests the `scope` given in the 401 response (RFC 6750, 3). That
response names the scopes of the first issuer, because clients choose the first issuer.
"""

from __future__ import annotations

from collections.abc import Sequence

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from ..settings import GatewaySettings
from .mount import Mount

WELL_KNOWN = "/.well-known/oauth-protected-resource"


class ResourceMetadata:
    def __init__(self, mounts: Sequence[Mount], chosen: GatewaySettings) -> None:
        issuers = [issuer for issuer in chosen.issuers if issuer.audience]
        self._issuers = [issuer.issuer for issuer in issuers]
        self._scopes = list(dict.fromkeys(scope for issuer in issuers for scope in issuer.scopes))
        self._asked = " ".join(issuers[0].scopes) if issuers else ""
        self._url = chosen.url
        self._mounts = mounts if self._issuers else ()

    @property
    def paths(self) -> list[str]:
        """The URL path of each protocol's OAuth metadata. These paths need no authentication."""
        return [WELL_KNOWN + mount.path for mount in self._mounts]

    def routes(self) -> list[Route]:
        return [Route(path, self._document) for path in self.paths]

    async def _document(self, request: Request) -> Response:
        path = request.scope["path"].removeprefix(WELL_KNOWN)
        return JSONResponse(
            {
                "resource": self._base(request) + path,
                "authorization_servers": self._issuers,
                **({"scopes_supported": self._scopes} if self._scopes else {}),
                "bearer_methods_supported": ["header"],
                "resource_name": "Agent Infrastructure Platform",
            }
        )

    def challenge(self, mount: Mount, request: Request) -> str:
        """Return the `WWW-Authenticate` value for a request without a valid key."""
        if mount not in self._mounts:
            return "Bearer"
        scope = f', scope="{self._asked}"' if self._asked else ""
        return f'Bearer resource_metadata="{self._base(request)}{WELL_KNOWN}{mount.path}"{scope}'

    def _base(self, request: Request) -> str:
        return self._url or str(request.base_url).rstrip("/")
