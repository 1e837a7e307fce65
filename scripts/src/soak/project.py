"""Sets up the soak's project: its settings, plans and models, its services, and their clients."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from acceptance.user import User

from aip.client.interface import Place
from aip.client.remote import RemotePlatform
from aip.storage.settings import Home

from .load import DONE_WITHIN_S, Load
from .manager import Manager
from .payables import Payables, webhook_secret
from .vendor import Vendor, serving

PARTS = Path(__file__).parent
RETENTION_DAYS = 300 / 86_400  # Longer than a restart: a client must still find its run.
RETENTION = ("runs_days", "conversations_days", "code_days", "audit_days")
SERVICES = {"desk": "service.yaml", "payables": "payables.yaml"}


@contextmanager
def project(user: User, **settings: object) -> Iterator[Vendor]:
    """Start the models, and write `aip.yaml` with these further sections, and the plans."""
    with _model() as model_port, serving(user.folder / "payments") as vendor:
        Home(user.home).make()
        settings["retention"] = dict.fromkeys(RETENTION, RETENTION_DAYS)
        (user.home / "aip.yaml").write_text(json.dumps(settings), encoding="utf-8")
        user.environment["INVOICES"] = webhook_secret()
        plans, ports = user.folder / "plans", {"MODEL_PORT": model_port, "VENDOR_PORT": vendor.server_port}
        shutil.copytree(PARTS / "plans", plans, ignore=shutil.ignore_patterns("__*"))
        for service in (plans / file for file in SERVICES.values()):
            text = re.sub("|".join(ports), lambda found: str(ports[found[0]]), service.read_text("utf-8"))
            service.write_text(text, encoding="utf-8")
        yield vendor


def deploy(user: User, manager: Manager) -> dict[str, str]:
    """Wait for the platform, submit the services, and return their runs. An embedded platform submits its own."""
    manager.await_start(DONE_WITHIN_S)
    return {
        name: user.aip(
            "submit", user.folder / "plans" / file, "--detach", code=0, timeout_s=DONE_WITHIN_S
        ).stdout.strip()
        for name, file in SERVICES.items()
        if not manager.is_embedded
    }


@contextmanager
def clients(user: User, manager: Manager, rate: float) -> Iterator[tuple[Load, Payables]]:
    """Make both loads, with an administrator's key. They have not started yet."""
    key = user.aip("project", "key", "default", "--for", "user:ada", "--role", "admin", code=0).stdout.strip()
    with RemotePlatform(Place(url=manager.url, key=key)) as platform:
        load = Load(Home(user.home), platform, user.folder / "plans/run.yaml", user.folder / "ledger", rate)
        yield load, Payables(platform, user.folder / "payments", rate)


@contextmanager
def _model() -> Iterator[int]:
    command = [sys.executable, str(PARTS.parent / "bench_peers/chat_endpoint.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as model:
        assert model.stdout is not None
        yield int(model.stdout.readline())
