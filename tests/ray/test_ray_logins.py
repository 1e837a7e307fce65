"""Single sign-on and personal logins (semantics, B12) at a real issuer, by the requests that the console makes.

`test_ray_login_pages.py` has the console itself, in a browser.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import httpx2
import pytest
from login_kit import Company
from ray_kit import contents, kill9, pids, until
from warm_python import WARM_PYTHON

from aip.client import Place, Platform, RemotePlatform

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

WAIT_S = 120


@pytest.fixture(scope="module")
def company(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Company]:
    """With the gateway of `aip console`, which needs no Ray Serve."""
    with ExitStack() as stack:
        company = Company(stack, tmp_path_factory.mktemp("issuer"), running)
        stack.callback(running.cancel, company.run)
        words = [
            WARM_PYTHON,
            "-P",
            "-m",
            "aip.cli",
            "console",
            "--no-browser",
            "--port",
            str(company.port),
        ]
        environment = {**os.environ, "AIP_HOME": str(running.home.root)}
        gateway = stack.enter_context(
            subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(gateway.send_signal, signal.SIGINT)
        assert gateway.stdout.readline().startswith(company.url)
        yield company


def consent(company: Company, name: str, url: str) -> dict[str, str]:
    """Fill in the issuer's forms. Returns the query with which the issuer sends the person back."""
    with httpx2.Client(timeout=WAIT_S) as browser:
        while not url.startswith(company.url):
            page = browser.get(url)
            if form := re.search(r'name="prompt" value="(\w+)"', page.text):
                page = browser.post(url, data={"prompt": form[1], "login": name, "password": "any"})
            assert page.has_redirect_location, page.text
            url = str(page.url.join(page.headers["location"]))
    return dict(httpx2.URL(url).params)


def ask(company: Company, method: str, path: str, key: str = "", body: Any = None) -> httpx2.Response:
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    return httpx2.request(method, f"{company.url}/v1{path}", json=body, headers=headers, timeout=WAIT_S)


def sign_on(company: Company, name: str) -> httpx2.Response:
    issuer = {"issuer": company.issuer}
    begun = ask(company, "POST", "/console/sign-on", body=issuer).json()
    body = {**issuer, **consent(company, name, begun["url"]), "verifier": begun["verifier"]}
    return ask(company, "POST", "/console/sign-on/keys", body=body)


def test_two_people_log_in_across_kill_9_and_each_reads_with_their_own_token(company: Company) -> None:
    keys = {name: sign_on(company, name).json()["key"] for name in ("ada", "bob")}
    with ExitStack() as stack:
        chats = {
            name: stack.enter_context(closing(RemotePlatform(Place(company.url, key)))).chat
            for name, key in keys.items()
        }

        def events(name: str, turn: Any, wait: bool) -> str:
            return str(list(chats[name].events(turn["conversation"], turn["turn"], wait=wait)))

        turns = {name: chat.send("My notes", agent="desk.clerk") for name, chat in chats.items()}
        for name, turn in turns.items():
            assert "notes needs your login" in events(name, turn, wait=False)
        broker = pids(company.platform)["broker"]
        kill9(broker)
        until(lambda: pids(company.platform).get("broker") not in (None, broker))

        paths = {}
        for name, key in keys.items():
            (login,) = ask(company, "GET", "/logins", key).json()
            paths[name] = f"/logins/{login['id']}"
            url = ask(company, "POST", paths[name], key).json()["url"]
            ask(company, "POST", f"{paths[name]}/code", key, consent(company, name, url)).raise_for_status()
            assert f"Notes of {name}, by [secret]" in events(name, turns[name], wait=True)

        company.expired.update(company.tokens("access"))
        for name, chat in chats.items():
            again = chat.send("Again", conversation=turns[name]["conversation"])
            assert f"Notes of {name}" in events(name, again, wait=False)

    tokens = [one.encode() for one in company.tokens("access", "refresh", "id")]
    assert not [
        path for path, data in contents(company.home.root).items() if any(one in data for one in tokens)
    ]
    assert company.logged_in() == {"ada", "bob"}
    assert ask(company, "DELETE", paths["bob"], keys["bob"]).json()["confirmed"]
    assert company.logged_in() == {"ada"}
