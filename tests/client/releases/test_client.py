"""What a platform takes from a repository, and what it refuses: the attacks that TUF's specification names (section 1.5.2)."""

from __future__ import annotations

import contextlib
import shutil
import ssl
import threading
import time
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from certificates import make_certificate
from hypothesis import given, strategies as st
from team import NOW, Team, days, served

from aip.cli.framework.exit_code import ExitCode, of_error
from aip.client.deployment.releases import (
    ReleaseAltered,
    ReleaseExpired,
    ReleaseOlder,
    ReleaseRefused,
    ReleaseTooLarge,
    ReleaseUnreachable,
    ReleaseUnsigned,
    client,
    root_file,
)
from aip.client.deployment.releases.repository import Keys
from aip.errors import Corrupt, NotFound, UsageError


@pytest.fixture
def published(team: Team) -> Team:
    team.release("first", "ada")
    team.trust()
    return team


def copied(team: Team, name: str = "copy") -> Path:
    return Path(shutil.copytree(team.folder, team.place / name))


def test_a_release_comes_from_any_web_server(published: Team) -> None:
    with served(published.folder) as (url, paths):
        assert published.taken(url) == "first"
        published.release("second", "ada")
        assert published.taken(f"{url}/") == "second"
        paths.clear()
        assert published.taken(url) == "second"
    assert paths == ["/metadata/2.root.json", "/metadata/timestamp.json"]  # Nothing that is here already.


def test_each_refusal_has_its_exit_code_and_says_what_to_do() -> None:
    kinds = ReleaseRefused.__subclasses__()
    assert len(kinds) == 6
    for kind in kinds:
        expected = ExitCode.FAILED if kind is ReleaseUnreachable else ExitCode.NOT_VERIFIED
        assert of_error(kind.code) is expected
        assert kind("no").hint


def test_rollback_an_older_release_is_refused(published: Team) -> None:
    old = copied(published)
    published.release("second", "ada")
    assert published.taken() == "second"
    with pytest.raises(ReleaseOlder):
        published.taken(str(old))
    assert published.taken() == "second"


def test_freeze_a_server_hides_new_releases_for_a_month_at_most(team: Team) -> None:
    team.make("ada")
    team.publish("ada", at=NOW - days(31))
    team.trust()
    with pytest.raises(ReleaseExpired, match="timestamp"):
        team.taken()
    team.publish("ada")
    assert team.taken() == "first"


def test_an_expired_release_and_an_expired_root_are_refused(team: Team) -> None:
    team.make("ada", at=NOW - days(10), valid=days(9))
    team.publish("ada", at=NOW - days(10))
    team.trust()
    with pytest.raises(ReleaseExpired, match="root"):
        team.taken()
    team.root("ada")
    with pytest.raises(ReleaseExpired, match="release 1"):
        team.publish("ada")


@pytest.mark.parametrize("part", ["snapshot", "targets"])
def test_mix_and_match_parts_of_two_releases_are_refused(published: Team, part: str) -> None:
    old = copied(published)
    published.release("second", "ada")
    shutil.copy(old / "metadata" / f"1.{part}.json", published.folder / "metadata" / f"2.{part}.json")
    with pytest.raises(ReleaseOlder):
        published.taken()


def test_an_archive_that_was_changed_or_cut_is_refused(published: Team) -> None:
    [archive] = (published.folder / "targets").iterdir()
    data = archive.read_bytes()
    for other, refusal in (
        (data[:-1], ReleaseAltered),
        (data[:50] + b"!" + data[51:], ReleaseAltered),
        (b"", ReleaseAltered),
        (data + b"!", ReleaseTooLarge),
    ):
        archive.write_bytes(other)
        with pytest.raises(refusal):
            published.taken()
    archive.unlink()
    with pytest.raises(ReleaseUnreachable, match="there is no"):
        published.taken()
    archive.write_bytes(data)
    assert published.taken() == "first"


def test_a_release_with_too_few_signatures_is_refused(team: Team) -> None:
    """The web server's owner has one key of two, and writes the files without `aip release`."""
    team.root("ada", "bob", change=Keys(team.public("ada", "bob"), publishers=team.public("ada")))
    team.make("ada", "bob")
    team.publish("ada")
    team.trust()
    team.write("another")
    team.make("ada")
    with team.repository() as found:
        found._check = lambda *_: None  # type: ignore[method-assign]
        found.publish(team.key("ada"))
    with pytest.raises(ReleaseUnsigned, match="1/2"):
        team.taken()


def test_a_repository_of_other_people_is_refused(published: Team) -> None:
    other = Team(published.place / "other")
    other.release("other", "mallory")
    with pytest.raises(ReleaseUnsigned):
        published.taken(str(other.folder))


@pytest.mark.parametrize("byte", [b"", b"!"])
def test_files_without_an_end_are_cut_off(published: Team, byte: bytes) -> None:
    class Endless(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            if not self.path.endswith("timestamp.json"):
                self.send_error(404)
                return
            self.send_response(200)
            self.end_headers()
            try:
                while True:
                    self.wfile.write((byte or b"{") * 2**16)
            except OSError:
                pass

    with served(published.folder, Endless) as (url, _), pytest.raises(ReleaseTooLarge):
        published.taken(url)


def test_a_slow_server_times_out(published: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            try:
                for _ in range(2_000):
                    self.wfile.write(b" ")
                    time.sleep(0.005)
            except OSError:
                pass

    monkeypatch.setattr(client, "FILE_S", 0.05)
    with served(published.folder, Slow) as (url, _), pytest.raises(ReleaseUnreachable, match="longer than"):
        published.taken(url)
    monkeypatch.setattr(client, "READ_S", 0.001)
    monkeypatch.setattr(client, "FILE_S", 600.0)
    with served(published.folder, Slow) as (url, _), pytest.raises(ReleaseUnreachable, match="too long"):
        published.taken(url)


def test_a_few_redirects_to_https_are_followed(
    published: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Redirecting(SimpleHTTPRequestHandler):
        steps = 0

        def do_GET(self) -> None:
            path, _, done = self.path.partition("?")
            if int(done or 0) == self.steps:
                super().do_GET()
                return
            self.send_response(302)
            self.send_header("Location", f"https://localhost:{store.server_port}{path}?{int(done or 0) + 1}")
            self.send_header("Content-Length", str(2**40))  # Never read.
            self.end_headers()

    certificate = make_certificate(tmp_path, "localhost")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    handler = partial(Redirecting, directory=str(published.folder))
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), handler) as store,
        served(published.folder, Redirecting) as (url, _),
    ):
        store.socket = context.wrap_socket(store.socket, server_side=True)
        threading.Thread(target=store.serve_forever, args=(0.01,)).start()
        try:
            Redirecting.steps = client.REDIRECTS_MAX + 1
            with pytest.raises(ReleaseUnreachable, match="redirects more than"):
                published.taken(url)
            Redirecting.steps = client.REDIRECTS_MAX
            assert published.taken(url) == "first"
        finally:
            store.shutdown()


def test_a_redirect_and_an_error_name_the_address(published: Team) -> None:
    class Elsewhere(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(301)
            self.send_header("Location", "/elsewhere")
            self.end_headers()

    class Broken(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(500)

    with served(published.folder, Elsewhere) as (url, paths), pytest.raises(ReleaseUnreachable) as refused:
        published.taken(url)
    assert f"redirects to {url}/elsewhere, which is not https" in refused.value.message
    assert len(paths) == 1
    with served(published.folder, Broken) as (url, _), pytest.raises(ReleaseUnreachable, match="500"):
        published.taken(url)
    with pytest.raises(ReleaseUnreachable):  # The server has ended.
        published.taken(url)


@pytest.mark.parametrize(
    "source",
    [
        "nowhere",
        "ftp://host/x",
        "https://",
        "https://user:hunter2@host/x",
        "https://host/x?token=1",
        "https://host/#x",
    ],
)
def test_an_impossible_address_is_wrong_usage(published: Team, source: str) -> None:
    with pytest.raises(UsageError) as refused:
        published.taken(source)
    assert "hunter2" not in refused.value.message


def test_a_missing_or_corrupt_trust_root_refuses_all_releases(published: Team) -> None:
    root_file(published.home).write_text("{}")
    with pytest.raises(Corrupt, match="root"):
        published.taken()
    root_file(published.home).unlink()
    with pytest.raises(NotFound, match="whose releases"):
        published.taken()


def test_a_platform_follows_root_rotations_from_its_trusted_root(published: Team) -> None:
    for number in range(2, 6):
        published.root("ada" if number == 2 else f"key{number - 1}", f"key{number}",
                       change=Keys(published.public(f"key{number}")))  # fmt: skip
        published.release(f"release {number}", f"key{number}")
    assert published.taken() == "release 5"
    (published.folder / "metadata" / "3.root.json").unlink()
    assert published.taken() == "release 5"  # It has seen them.
    shutil.rmtree(root_file(published.home).with_name("known"))
    with pytest.raises(ReleaseUnsigned):
        published.taken()


@pytest.fixture(scope="module")
def unchanged(tmp_path_factory: pytest.TempPathFactory) -> Team:
    team = Team(tmp_path_factory.mktemp("team"))
    team.release("first", "ada")
    team.trust()
    return team


@given(data=st.data())
def test_no_change_of_any_byte_gets_other_code_onto_a_platform(unchanged: Team, data: Any) -> None:
    files = sorted(path for path in unchanged.folder.rglob("*") if path.is_file())
    path = data.draw(st.sampled_from(files))
    before = path.read_bytes()
    content = bytearray(before)
    for _ in range(data.draw(st.integers(1, 3))):
        content[data.draw(st.integers(0, len(content) - 1))] = data.draw(st.integers(0, 255))
    path.write_bytes(content[: data.draw(st.sampled_from([len(content), len(content) // 2]))])
    shutil.rmtree(root_file(unchanged.home).with_name("known"), ignore_errors=True)
    try:
        with contextlib.suppress(ReleaseRefused):
            assert unchanged.taken() == "first"
    finally:
        path.write_bytes(before)
