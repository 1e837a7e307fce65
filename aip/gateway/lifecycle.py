"""Opens and closes the gateway for the command line, and reopens it when the platform restarts.

`state/gateway.json` has the options of the last `aip gateway up`, until `aip gateway down`. It is replicated and backed up with
the rest of the state. A gateway that a program opens (`aip.network`) is not recorded: the program opens it each time it runs.
"""

from __future__ import annotations

import fcntl
from dataclasses import asdict
from pathlib import Path

import msgspec

from aip.actors.serving import deployment as serving

from ..base.system.private_file import remove_path, sync_folder, write_private
from ..base.system.tls import refuse_plain_http
from ..errors import Corrupt, UsageError
from ..storage import stores
from ..storage.settings import Home
from .settings import APP, load
from .transport.listen import Endpoint


class Opening(msgspec.Struct, frozen=True):
    """The options of `aip gateway up`."""

    endpoint: Endpoint
    replicas: int = 1
    serve_port: int = 0
    is_behind_proxy: bool = False

    def check(self) -> None:
        """Raise `UsageError` if a port would take plain HTTP from other machines, and no proxy ends TLS."""
        if not self.endpoint.certificate:
            refuse_plain_http(self.endpoint.host, is_behind_proxy=self.is_behind_proxy)
        if self.serve_port:  # Ray Serve's HAProxy listens on every interface, and never has TLS.
            refuse_plain_http(
                f"port {self.serve_port} of every address", is_behind_proxy=self.is_behind_proxy
            )


def open_gateway(home: Home, opening: Opening) -> None:
    """Open or reconfigure the gateway, and record its options so that it reopens when the platform restarts."""
    _deploy(home, opening)
    write_private(_path(home), msgspec.json.encode(opening), replace=True)


def close_gateway(home: Home) -> bool:
    """Close the gateway, and keep it from reopening when the platform restarts. This works without a running platform.

    Returns True if the gateway was open or was set to reopen.
    """
    was_recorded, was_open = _path(home).exists(), serving.read(home) is not None
    if was_recorded:
        remove_path(_path(home))
        sync_folder(home.state)
    serving.down(home)
    return was_recorded or was_open


def reopen_gateway(home: Home) -> str:
    """Open the recorded gateway on the running platform. Return its URL, or "" if none is recorded or it is already open."""
    with (home.platform / "gateway.lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Several commands may try to reopen the gateway at the same time.
        if serving.read(home) is not None or (opening := recorded(home)) is None:
            return ""
        _deploy(home, opening)
    return opening.endpoint.url


def recorded(home: Home) -> Opening | None:
    """Return the saved options for reopening the gateway after a restart, or None if none are saved. Raises `Corrupt`."""
    try:
        return msgspec.json.decode(_path(home).read_bytes(), type=Opening)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Corrupt(f"{_path(home)} cannot be read: {error}", hint="`aip gateway up` rewrites it") from None


def _path(home: Home) -> Path:
    return stores.GATEWAY.at(home)


def _deploy(home: Home, opening: Opening) -> None:
    """Deploy the gateway. Settings and certificates are checked first, so errors reach the user instead of a replica's log."""
    opening.check()
    chosen, endpoint = load(home), opening.endpoint
    if endpoint.certificate:
        try:
            endpoint.context()
        except (OSError, ValueError) as error:  # An SSLError is an OSError.
            raise UsageError(
                f"the certificate cannot be used: {error}",
                hint="pass PEM files to --cert, --cert-key and --client-ca",
            ) from None
    former = serving.read(home)
    public = former.public if former else ()  # Agent types made public by `aip.network` stay public.
    url = chosen.url or endpoint.url
    serving.up(
        home, serving.Deployment(APP, (asdict(endpoint),), opening.replicas, opening.serve_port, url, public)
    )
