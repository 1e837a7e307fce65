"""A minimal Kubernetes client that reads and replaces objects in the pod's namespace, as its service account.

A replacement includes the `resourceVersion` that was read, so one of two concurrent writers is rejected.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import httpx2

from aip.actors.launch.volume import IN_POD

from ...base.system.tls import trusting
from ...errors import PlatformUnavailable, UsageError

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
ANSWER_WITHIN_S = 4.0  # The request timeout, short enough for two attempts before a Lease expires.
LEASES = "apis/coordination.k8s.io/v1/namespaces/{}/leases"
SECRETS = "api/v1/namespaces/{}/secrets"

Json = dict[str, Any]


class Api:
    def __init__(self, url: str, account: Path = ACCOUNT) -> None:
        self._account = account
        self._namespace = (account / "namespace").read_text().strip()
        trusted = trusting(account / "ca.crt")
        # Ignore the environment's proxy settings, which are meant for addresses outside the cluster.
        self._client = httpx2.AsyncClient(
            base_url=url, verify=trusted, timeout=ANSWER_WITHIN_S, trust_env=False
        )

    @classmethod
    def of_pod(cls) -> Api:
        """Create a client from the pod's service account. Raises `UsageError` outside a pod."""
        host = os.environ.get(IN_POD, "")
        if not host or not (ACCOUNT / "token").exists():
            raise UsageError(
                "this is not a Kubernetes pod with a service account token",
                hint="apply configs/kubernetes/deployment.yaml; elsewhere use `aip up --foreground`",
            )
        return cls(f"https://{f'[{host}]' if ':' in host else host}:{os.environ['KUBERNETES_SERVICE_PORT']}")

    async def close(self) -> None:
        await self._client.aclose()

    async def get(self, kind: str, name: str) -> Json:
        """Fetch an object. Raises `PlatformUnavailable` if the request fails."""
        return _object(await self._request("GET", kind, name))

    async def replace(self, kind: str, changed: Json) -> Json | None:
        """Replace an object, and return it as stored, or None on a write conflict. Raises `PlatformUnavailable`."""
        answer = await self._request("PUT", kind, changed["metadata"]["name"], changed)
        return None if answer.status_code == httpx2.codes.CONFLICT else _object(answer)

    async def _request(self, method: str, kind: str, name: str, body: Json | None = None) -> httpx2.Response:
        try:
            token = (self._account / "token").read_text().strip()  # The kubelet rotates the token every hour.
            path, headers = f"{kind.format(self._namespace)}/{name}", {"Authorization": f"Bearer {token}"}
            return await self._client.request(method, path, json=body, headers=headers)
        except (httpx2.HTTPError, OSError) as error:
            why = str(error) or type(error).__name__
            raise PlatformUnavailable(f"Kubernetes does not answer: {why}", hint="") from None


def _object(answer: httpx2.Response) -> Json:
    try:
        body: Json = answer.json()
    except ValueError:  # A load balancer or an overloaded server may answer with HTML or plain text.
        body = {"kind": "Status", "message": answer.text}
    if answer.is_success and body.get("kind") != "Status":
        return body
    raise PlatformUnavailable(
        f"Kubernetes answers {answer.status_code}: {str(body.get('message')).strip()[:300]}",
        hint="configs/kubernetes/deployment.yaml has the Lease, the Secret and the Role that a pod needs",
    )
