"""URLs work as applications have them, no message has a piece of a password, and a cache belongs to one database."""

import hashlib
import re
import subprocess
import sys
from urllib.parse import quote

import pytest
from hypothesis import example, given, settings, strategies as st
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from aip.base.formats.postgres_url import libpq_options
from aip.consensus.postgres.database import Database
from aip.errors import UsageError
from aip.storage.settings import Home

KEY = "k" * 32
ADA = "postgresql://ada:pw@db/shop"
SOCKET = {"host": "/cloudsql/p:r:i"}


@pytest.mark.parametrize(
    ("url", "differences"),
    [
        (
            "postgresql+asyncpg://ada:pw@db/shop?ssl=require&prepared_statement_cache_size=0",
            {"sslmode": "require"},
        ),
        ("postgresql+asyncpg://ada:pw@db?database=shop&ssl=verify-full", {"sslmode": "verify-full"}),
        (f"{ADA}?ssl=verify-full&sslmode=require", {"sslmode": "verify-full"}),
        (f"{ADA}?sslmode=verify-ca&ssl=false", {"sslmode": "verify-ca"}),
        (f"{ADA}?options=-c+search_path%3Dshop", {"options": "-c search_path=shop"}),
        ("postgresql+psycopg://ada:pw@/shop?host=a:1&host=b:2", {"host": "a,b", "port": "1,2"}),
        (f"{ADA}?schema=public&pgbouncer=true&connection_limit=1&pool_timeout=0", {}),
        (f"{ADA}?sslaccept=strict&sslcert=ca.pem", {"sslmode": "verify-full", "sslrootcert": "ca.pem"}),
        (f"{ADA}?sslmode=require&sslaccept=accept_invalid_certs", {"sslmode": "require"}),
        ("postgresql://ada:pw@localhost/shop?host=/cloudsql/p:r:i", SOCKET),
        ("postgres://ada:pw@%2Fcloudsql%2Fp%3Ar%3Ai/shop", SOCKET),
        ("postgres://ada:pw@%2Fcloudsql%2Fp:r:i/shop", SOCKET),
        ("postgres://ada:pw@//cloudsql/p:r:i/shop", SOCKET),
        (
            "postgresql+pg8000://ada:pw@/shop?unix_sock=/cloudsql/p:r:i/.s.PGSQL.5432",
            SOCKET | {"port": "5432"},
        ),
        (
            "postgres://ada.ref:pw@db/shop?sslmode=require&supa=base-pooler.x",
            {"user": "ada.ref", "sslmode": "require"},
        ),
        (
            f"{ADA}?channel_binding=require&options=endpoint=ep-1",
            {"channel_binding": "require", "options": "endpoint=ep-1"},
        ),
        ("postgres://ada@server:pw@db/shop", {"user": "ada@server"}),
        ("postgis://ada:pw@db/shop", {}),
        ("host=db dbname = shop user=ada password='a \\'b'", {"password": "a 'b"}),
        ("postgresql://ada:12/a b#%:@c@db/shop", {"password": "12/a b#%:@c"}),
    ],
)
def test_the_url_of_another_library_is_translated(url, differences):
    database = Database.find(url, KEY)
    assert libpq_options(url) == conninfo_to_dict(ADA) | differences
    assert database.schema == "aip"


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://",
        "postgres:///shop?host=/run/postgresql&port=5433&",
        "postgresql://ada@[::1]:5432,b,c:7/shop?target_session_attrs=read-write",
        "postgresql://ada:@a,b/",
        "postgresql://:5433/a/b#c",
        "postgresql://ada:a?b#c:d@db:5432/shop%40home",
        "postgresql://db:5432/shop?user=ada@server&password=a@b/c&application_name=a+b@c",
        f"{ADA}?ssl=true",
        f"{ADA}?requiressl=1&host=a&host=b&port=&sslmode=",
        f"{ADA}?sslcert=client.pem&sslrootcert=/ca@1/a%20b.pem&options=-c%20a%3Db",
    ],
)
def test_a_url_of_libpq_means_what_it_means_to_libpq(url):
    assert libpq_options(url) == conninfo_to_dict(url)


@pytest.mark.parametrize(
    ("url", "part"),
    [
        ("mysql://ada:hunter2@db/shop", "scheme"),
        ('"postgresql://ada:hunter2@db/shop"', "scheme"),
        ("postgresql://ada:hunter2", "malformed"),
        (f"postgresql://{'%2Fa:1,' * 40}:hunter2", "malformed"),
        ("postgresql://ada:hunter2%ff@db/shop", "malformed"),
        ("postgresql://ada:a@hunter2/b@db", "where its password ends"),
        ("postgresql://ada:a@b?hunter2=c@db/shop", "malformed"),
        ("postgresql://ada:hunter2@db/shop@home", "where its password ends"),
        (f"{ADA}?application_name=hunter2%00&sslmode=verify-full", "malformed"),
        (f"{ADA}?conninfo=hunter2", "malformed"),
        (f"{ADA}?pool=hunter2", "`pool` is unknown"),
        (f"{ADA}?ssl=hunter2", "`ssl` has an unknown value"),
        (f"{ADA}?sslidentity=a.p12", "`sslidentity` is unknown"),
        (f"{ADA}?password=a&hunter2=b", "malformed"),
        (f"{ADA}&password=hunter2", "malformed"),
        ("host=db password=a hunter2", "malformed"),
        ("host=db password='a hunter2", "malformed"),
        ("host=db user= password=hunter2", "malformed"),
        ("host=db;Password=hunter2", "malformed"),
    ],
)
def test_a_refusal_names_the_fault_and_no_value(url, part):
    with pytest.raises(UsageError, match=part) as raised:
        Database.find(url, KEY)
    assert "hunter2" not in f"{raised.value} {raised.value.hint}"
    assert raised.value.__context__ is None


# The letters of a password occur nowhere else, so any of them betrays a piece of it.
PASSWORDS = st.lists(st.sampled_from([*"@/#?%: &=[],'\\", "QZ", "ZQ", "77"]), min_size=1, max_size=8).map(
    "".join
)
URLS = st.sampled_from(
    [
        "postgresql://ada:{}@db/shop",
        "postgresql+asyncpg://ada:{}@db:5432/shop?ssl=require",
        "postgresql://ada:{}@/shop?host=db&application_name=a@b",
        "postgresql://db/shop?user=ada&password={}",
        "postgresql://db:5432?password={}&dbname=shop",
        "host=db dbname=shop password={} user=ada",
    ]
)


@settings(max_examples=1_000)
@given(URLS, PASSWORDS)
@example("postgresql://ada:{}@db/shop", "QZ@ZQ:77/QZ")
def test_no_piece_of_an_unencoded_password_reaches_a_message_or_another_option(url, password):
    try:
        shown = str({**libpq_options(url.format(password)), "password": ""})
    except UsageError as error:
        shown = f"{error} {error.hint}"
    assert not re.search("QZ|ZQ|77", shown)


@given(st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1))
def test_an_encoded_password_arrives_whole(password):
    for url in (
        f"postgresql://ada:{quote(password, safe='')}@db/shop",
        make_conninfo(ADA, password=password, user="ada") + " port=1",
    ):
        assert libpq_options(url)["password"] == password


def test_the_applications_schema_is_not_dropped_from_the_url_of_its_own_transaction():
    assert libpq_options(f"{ADA}?schema=public", needs_schema=True) == conninfo_to_dict(ADA)
    with pytest.raises(UsageError, match="`schema`"):
        libpq_options(f"{ADA}?schema=books", needs_schema=True)


@pytest.fixture
def folder(monkeypatch):
    monkeypatch.delenv("AIP_HOME", raising=False)
    return lambda url, schema="": Home.find(None, url, schema).root.name


def test_an_ordinary_url_keeps_its_folder_whatever_its_password(folder):
    earlier = hashlib.sha256(b"db:5432/shop aip").hexdigest()[:16]
    for start in "postgres://", "postgresql://ada:pw@", "postgresql+psycopg://shop_1:a/b@c@":
        for query in "", "?sslmode=require&application_name=web", "?password=a@b":
            assert folder(f"{start}db:5432/shop{query}") == earlier
    assert folder("host=db password=one") == folder("password=two host=db")


def test_urls_that_may_lead_to_different_databases_have_different_folders(folder):
    forms = [
        f"{ADA}?{name}={{}}" for name in ("host", "hostaddr", "port", "dbname", "user", "options", "service")
    ]
    forms += [
        f"{ADA}?unix_sock=/{{}}/.s.PGSQL.1",
        "postgres://postgres.{}:pw@db/shop",
        "postgres://ada%40{}@db/shop",
    ]
    forms += ["postgres://{}@db", "host={} dbname=shop", "postgres://{}/shop?application_name=a@b"]
    folders = [folder(form.format(value)) for form in forms for value in "12"] + [
        folder(ADA),
        folder(ADA, "other"),
    ]
    assert len(set(folders)) == len(folders)


def test_finding_a_folder_does_not_import_psycopg(folder):
    program = f"import sys; from aip.storage.settings import Home; Home.find(None, {ADA!r}); sys.exit('psycopg' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_commands_show_no_piece_of_an_unencoded_password(machines, server):
    url = f"postgis://nobody:QZ@QZ/QZ #QZ@127.0.0.1:{server.port}/shop?schema=public"
    for command in "status", "doctor":
        ended = machines.aip("laptop", command, "--database", url)
        assert 'role "nobody" does not exist' in " ".join((shown := ended.stdout + ended.stderr).split())
        assert "QZ" not in shown


def test_a_strict_url_of_prisma_trusts_the_file_of_the_systems_authorities(tmp_path, monkeypatch):
    (store := tmp_path / "store.pem").touch()
    monkeypatch.setenv("SSL_CERT_FILE", str(store))
    options = libpq_options(f"{ADA}?sslmode=require&sslaccept=strict")
    assert (options["sslmode"], options["sslrootcert"]) == ("verify-full", str(store))
