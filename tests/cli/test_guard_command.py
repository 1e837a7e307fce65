"""`aip guard` and keys with a budget, as far as they need no platform."""

import os
import subprocess
import sys

import pytest
from click.testing import CliRunner
from hypothesis import given, strategies as st

from aip import secret
from aip.cli.framework.session import Session
from aip.cli.guard.vendors import CODEX, UNGOVERNED, Vendors, variables_in
from aip.cli.main import aip, find_format
from aip.errors import UsageError
from aip.storage.settings import Home


@pytest.fixture(autouse=True)
def without_vendors(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name in [
        name
        for name in os.environ
        if name.startswith(("OPENAI_", "ANTHROPIC_")) or UNGOVERNED.fullmatch(name)
    ]:
        monkeypatch.delenv(name)
    monkeypatch.setattr("aip.secret.from_keyring", lambda name: "")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("guard -- true", "export OPENAI_API_KEY"),
        ("guard -- no-such-program", "there is no program"),
        ("guard --budget eur=2 -- true", "choose from usd"),
        ("guard --budget usd=1 --budget usd=2 -- true", "twice"),
        ("guard --budget tokens=99999999999999999999 -- true", "too large"),
        ("guard --account a -- true", "add --budget"),
        ("guard --name a/b -- true", "a-z"),
        ("guard --price m=1 -- true", "two prices"),
        ("project key default --budget usd=1 --scope runs", "only for the model proxy"),
        ("project key default --scope proxy", "add --budget"),
        ("project key default --budget tool_calls=1", "not counted"),
    ],
)
def test_a_wrong_option_starts_nothing(tmp_path, words, said):
    done = CliRunner().invoke(aip, words.split(), obj=Session(home=Home(tmp_path)))
    assert done.exit_code == 2
    assert said in done.stderr
    assert not Home(tmp_path).platform.exists()


def test_options_after_the_double_dash_belong_to_the_program():
    assert find_format(["guard", "--", "crew", "--json"]) is None


def test_a_stored_key_goes_only_to_its_vendors_own_host(tmp_path, monkeypatch):
    secret.keep_in_file("OPENAI_API_KEY", key := "sk-the-stored-key", Home(tmp_path))
    assert ("openai", key) in Vendors(Home(tmp_path), {}, None).upstreams
    monkeypatch.setenv("OPENAI_BASE_URL", "http://127.0.0.1:1/v1")
    assert ("openai", key) not in Vendors(Home(tmp_path), {}, None).upstreams


def test_the_program_gets_only_the_kinds_of_keys_that_it_had(tmp_path, monkeypatch):
    for name in ("ANTHROPIC_AUTH_TOKEN", "OPENAI_ADMIN_KEY", "no_proxy"):
        monkeypatch.setenv(name, "given")
    found = Vendors(Home(tmp_path), {}, None).environment("http://here", "ours")
    assert not found.keys() & {"ANTHROPIC_API_KEY", "OPENAI_API_KEY", "OPENAI_ADMIN_KEY"}
    assert (found["ANTHROPIC_AUTH_TOKEN"], found["no_proxy"]) == ("ours", "given,127.0.0.1")
    assert found["OPENAI_BASE_URL"] == "http://here/openai/v1"


FILED, EXPORTED = "sk-the-key-in-the-file", "sk-the-exported-key"


async def test_a_key_in_a_dotenv_file_goes_to_that_files_address_and_no_other_key_does(tmp_path, monkeypatch):
    (tmp_path / "crew/src").mkdir(parents=True)
    (tmp_path / "crew/src/main.py").touch()
    (tmp_path / "crew/.env").write_text(f"ANTHROPIC_API_KEY={FILED}\nANTHROPIC_BASE_URL=http://filed/v1")

    async def way(key=None, vendor="anthropic"):
        found = Vendors(Home(tmp_path), {}, None, ["python", "crew/src/main.py"]).upstream(vendor, key)
        return found.base_url, await found.key.current(1)

    assert await way() == ("http://filed/v1", FILED)
    monkeypatch.setenv("ANTHROPIC_API_KEY", EXPORTED)
    monkeypatch.setenv("OPENAI_API_KEY", "short")
    assert await way() == await way(EXPORTED) == ("https://api.anthropic.com/v1", EXPORTED)
    assert await way(FILED) == ("http://filed/v1", FILED)
    for key in (FILED, "short"):
        with pytest.raises(UsageError):
            await way(key, "openai")


@given(
    st.sampled_from(["K={}", " export K = '{}' # mine", 'K=old\r\nK="{}"\r', "K={}\n#K=a\nL=$K\nM= # none"]),
    st.text("aZ09-_:/.=+", min_size=1),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
    st.text(),
)
def test_a_dotenv_file_is_parsed_in_common_syntaxes_and_encodings(line, value, encoding, garbage):
    assert variables_in(line.format(value).encode(encoding)) == {"K": value}
    assert all(variables_in(garbage.encode("utf-8-sig")).values())


def test_a_dotenv_file_in_a_code_page_is_refused_with_its_line(tmp_path):
    (tmp_path / ".env").write_bytes(f"OPENAI_API_KEY={FILED}\n# Schlüssel".encode("cp1252"))
    with pytest.raises(UsageError, match=r"\.env:2: this is not UTF-8"):
        Vendors(Home(tmp_path), {}, None)


def test_a_wrong_address_in_a_dotenv_file_matters_only_without_an_exported_key(tmp_path, monkeypatch):
    (tmp_path / ".env").write_text(f"OPENAI_API_KEY={FILED}\nOPENAI_BASE_URL=your-address-here")
    with pytest.raises(UsageError, match=r"OPENAI_BASE_URL in \.env"):
        Vendors(Home(tmp_path), {}, None)
    monkeypatch.setenv("ANTHROPIC_API_KEY", EXPORTED)
    assert {vendor for vendor, _ in Vendors(Home(tmp_path), {}, None).upstreams} == {"anthropic"}


def test_the_known_ways_around_the_proxy_are_named_without_their_keys(tmp_path, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", EXPORTED)
    monkeypatch.setenv("OPENROUTER_API_KEY", EXPORTED)  # The program gets the proxy's key for it.
    assert not list(Vendors(Home(tmp_path), {}, None, ["sh", "-c", CODEX.split("'")[1]]).warnings())
    monkeypatch.setenv("GEMINI_API_KEY", FILED)
    (tmp_path / ".env").write_text(f"GROQ_API_KEY={FILED}\nOPENAI_API_BASE=http://filed")
    keys, address, codex = Vendors(Home(tmp_path), {}, None, ["npx", "@openai/codex"]).warnings()
    assert "holds GEMINI_API_KEY, GROQ_API_KEY (in .env): " in keys
    assert address.startswith(".env sets OPENAI_API_BASE: ")
    assert CODEX in codex


PARENT = """
import os, sys, uvloop
from aip.cli.guard.program import run_child
os.login_tty(0)
sys.exit(uvloop.run(run_child([sys.executable, "-c", sys.argv[1]], os.environ)))
"""
COUNTS_INTERRUPTS = """
import os, signal, sys
wanted, count = {signal.SIGINT, signal.SIGTERM}, 0
signal.signal(signal.SIGINT, print)
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print(sys.stdin.isatty(), flush=True)
while signal.sigwait(wanted) == signal.SIGINT:
    count += 1
    os.kill(os.getppid(), signal.SIGTERM)
sys.exit(40 + count)
"""


def test_the_program_has_the_terminal_and_gets_ctrl_c_once():
    keyboard, terminal = os.openpty()
    with subprocess.Popen([sys.executable, "-c", PARENT, COUNTS_INTERRUPTS], stdin=terminal) as parent:
        os.close(terminal)
        with open(keyboard, "r+b", buffering=0) as typed:
            assert typed.readline().strip() == b"True"
            typed.write(b"\x03")
            assert parent.wait() == 41
