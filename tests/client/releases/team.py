"""A team that releases code, the web server of its repository, and a platform that trusts it."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from securesystemslib.signer import Signer

from aip.client.deployment.releases import client, keys
from aip.client.deployment.releases.repository import Keys, Repository, repository
from aip.storage.crypto import key_pair
from aip.storage.settings import Home

NOW = datetime.now(UTC)


class Team:
    """People with keys by name, who sign the code in `code` for the repository in `folder`."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.folder = place / "releases"
        self.code = place / "code"
        self.home = Home(place / "home")
        self.write("first")

    def write(self, text: str) -> None:
        self.code.mkdir(parents=True, exist_ok=True)
        (self.code / "agents.py").write_text(f"TEXT = {text!r}\n")

    def key(self, name: str) -> Signer:
        path = self.place / f"{name}.pem"
        if not path.exists():
            key_pair.create(path)
        return keys.signer(path, lambda: "")

    def public(self, *names: str) -> list[Any]:
        return [self.key(name).public_key for name in names]

    @contextmanager
    def repository(self, at: datetime = NOW) -> Iterator[Repository]:
        with repository(self.folder, at, new=True) as found:
            yield found

    def root(self, *signers: str, change: Keys | None = None, **options: Any) -> None:
        with self.repository() as found:
            for name in signers:
                found.sign_root(self.key(name), change, **options)

    def make(self, *signers: str, at: datetime = NOW, **options: Any) -> None:
        with self.repository(at) as found:
            for name in signers:
                found.make(self.code, self.key(name), **options)

    def publish(self, publisher: str, at: datetime = NOW, **options: Any) -> str:
        with self.repository(at) as found:
            return found.publish(self.key(publisher), **options)

    def release(self, text: str, *signers: str) -> None:
        self.write(text)
        self.make(*signers)
        assert self.publish(signers[0]) == ""

    def parts(self) -> dict[tuple[str, str], dict[str, Any]]:
        with self.repository() as found:
            return {(one["part"], one["state"]): one for one in found.parts()}

    def trust(self, version: int = 1) -> None:
        """Give the platform a root to begin with."""
        place = self.home.root / "releases"
        place.mkdir(parents=True, exist_ok=True)
        shutil.copy(self.folder / "metadata" / f"{version}.root.json", place / "root.json")

    def taken(self, source: str = "") -> str:
        """The text of the release that the platform takes."""
        with client.release(self.home, source or str(self.folder)) as folder:
            return (folder / "agents.py").read_text().partition("'")[2].rpartition("'")[0]


@contextmanager
def served(
    folder: Path, handler: type[SimpleHTTPRequestHandler] | None = None
) -> Iterator[tuple[str, list[str]]]:
    """The URL of a web server for a folder, and the paths that were asked for."""
    paths: list[str] = []

    class Handler(handler or SimpleHTTPRequestHandler):  # type: ignore[misc]
        def do_GET(self) -> None:
            paths.append(self.path)
            super().do_GET()

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=str(folder))) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", paths
        finally:
            server.shutdown()
            thread.join()


def days(number: float) -> timedelta:
    return timedelta(days=number)
