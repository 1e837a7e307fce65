"""Every TLS client trusts a private authority whose certificates have no key identifiers, and still checks the host's name."""

import ast
import ssl
from pathlib import Path

import pytest

from aip.base.system.tls import system_store, trusting

SOURCE = Path(__file__).parents[2] / "aip"


@pytest.mark.parametrize("variable", ["", "SSL_CERT_FILE", "SSL_CERT_DIR", "ca_file"])
def test_each_source_of_authorities_is_verified_without_the_strict_check(variable, monkeypatch):
    store = Path(system_store())
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    if variable.startswith("SSL"):
        monkeypatch.setenv(variable, str(store if variable == "SSL_CERT_FILE" else store.parent))
    context = trusting(store if variable == "ca_file" else None)
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT


def test_each_http_client_names_its_context():
    texts = {path: path.read_text() for path in SOURCE.rglob("*.py", recurse_symlinks=True)}
    calls = [
        (f"{path.relative_to(SOURCE)}:{call.lineno}", {keyword.arg for keyword in call.keywords})
        for path, text in texts.items()
        if "httpx2" in text
        for call in ast.walk(ast.parse(text))
        if isinstance(call, ast.Call) and ast.unparse(call.func) in ("httpx2.Client", "httpx2.AsyncClient")
    ]
    assert calls
    assert [place for place, keywords in calls if "verify" not in keywords] == []
