"""Reads the URL of a PostgreSQL database, as applications have it, into the options of libpq.

    postgresql+asyncpg://ada:secret@db/shop?ssl=require          SQLAlchemy, with any driver
    postgresql://ada:secret@db/shop?schema=public&pgbouncer=true Prisma
    postgis://ada:secret@%2Fcloudsql%2Fp%3Ar%3Ai/shop            dj-database-url; django-environ has `@//cloudsql/p:r:i/shop`
    host=db dbname=shop user=ada password='a secret'             libpq's keywords

A URL that libpq understands means what it means to libpq. The settings of another library's pool and caches are dropped. Those of
TLS are translated or refused, and of two modes the stricter one counts.

A password that is not percent-encoded spills into other parts, which errors and logs would then show. So a URL counts only if its
host, port and name are well-formed, no error has a value, and no error has the name of a parameter that follows a password.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from itertools import takewhile
from urllib.parse import unquote

from ...errors import UsageError

_SCHEMES = ("postgresql", "postgres", "postgis", "pgsql", "psql", "timescale", "timescalegis")
_PRISMA = (
    *("schema", "sslaccept", "pgbouncer", "connection_limit", "pool_timeout", "socket_timeout"),
    *("max_connection_lifetime", "max_idle_connection_lifetime"),
)
# These come from Prisma, SQLAlchemy, asyncpg, psycopg, django-environ, Supabase and node-postgres.
_DROPPED = (
    *_PRISMA,
    *("currentSchema", "prepared_statement_cache_size", "prepared_statement_name_func", "async_fallback"),
    *("statement_cache_size", "max_cached_statement_lifetime", "max_cacheable_statement_size", "timeout"),
    *("command_timeout", "prepare_threshold", "conn_max_age", "atomic_requests", "supa", "uselibpqcompat"),
)
_ROUTING = ("host", "hostaddr", "port", "dbname", "user", "options", "service", "servicefile")
_MODES = ("", "disable", "allow", "prefer", "require", "verify-ca", "verify-full")  # The strictest is last.
_OTHER_MODES = {"true": "require", "1": "require", "no-verify": "require", "false": "disable", "0": "disable"}

# One host and its port. The folder of a socket may have colons, as that of Cloud SQL does.
_HOST = r"(?>(?:\[([^]@/]+)\]|(%2[Ff][^@/?,]*?|[^@/?,:\[]*))(?::([\d ]*))?(?![^,/?]))"
# An @ in any other parameter more likely ends a password.
_MAY_HAVE_AT = (
    r"user|pass\w+|host|dbname|options|service\w*|\w*application_name|ssl\w+|oauth\w+|krbsrvname|requirepeer"
)
_ADDRESS = re.compile(
    rf"(?P<address>(?P<hosts>{_HOST}(?:,{_HOST})*)(?:/(?P<name>[^?]*))?)"
    rf"(?:\?(?P<query>(?:(?:(?:{_MAY_HAVE_AT})=[^&]*+|[^&@]*+)(?:&|\Z))*+))?"
)
_KEYWORD = re.compile(r"(\w+)\s*=\s*(?:'((?:\\.|[^'\\])*)'|(?!')((?:\\.|[^\s\\])*))\s*|.+", re.DOTALL)
_FORM = (
    "write postgresql://USER:PASSWORD@HOST:PORT/NAME, and percent-encode special characters, as in %40 for @"
)


def libpq_options(url: str, *, needs_schema: bool = False) -> dict[str, str]:
    """Return the arguments for `psycopg.connect`. Raises `UsageError`.

    With `needs_schema`, a URL that names the application's schema is refused, since statements would miss its tables.
    """
    from psycopg.pq import Conninfo

    _, options, parameters = _split(url)
    known = {*_DROPPED, "ssl", *(option.keyword.decode() for option in Conninfo.get_defaults())}
    if unknown := [name for name in parameters if name not in known]:
        raise _invalid(
            f"{_named(unknown[0], parameters)} is unknown",
            "give the client's certificate as `sslcert` and `sslkey`, and the server's as `sslrootcert`"
            if "sslidentity" in unknown
            else f"remove it, or use libpq's name for it; {_FORM}",
        )
    for name in ("schema", "currentSchema") if needs_schema else ():
        if parameters.get(name, "public") != "public":
            raise _invalid(f"psycopg has no parameter `{name}`", "write options=-csearch_path%3DNAME instead")
    options = _with_tls(options | parameters)
    return {name: value for name, value in options.items() if name not in _DROPPED}


def place_of(url: str) -> str:
    """Return the parts of a URL that choose a database, without the password. It is empty for a URL that is not valid.

    The name of a cache is made from this text, so a change to it takes running workers' folders from their successors.
    """
    with suppress(UsageError):
        address, options, parameters = _split(url)
        # A pooler or a proxy may choose the server by a user such as `postgres.project` or `ada@server`. Without a name, the
        # database is named after the user.
        if re.search(r"[^\w-]", user := options.get("user", "")) or (user and "dbname" not in options):
            parameters = {"user": user} | parameters
        return address + "".join(f" {name}={parameters[name]!r}" for name in _ROUTING if name in parameters)
    return ""


def _split(url: str) -> tuple[str, dict[str, str], dict[str, str]]:
    """Return the text of a URL's hosts and name, the options before its query, and its parameters."""
    address, options, parameters = "", dict[str, str](), dict[str, str]()
    if re.match(r"\w+\s*=", url := url.strip()):
        pairs = [(name, re.sub(r"\\(.)", r"\1", a or b)) for name, a, b in _KEYWORD.findall(url)]
    else:
        credentials, found = _cut(url)
        user, _, password = credentials.partition(":")
        address, options = found["address"], _hosts(found["hosts"])
        options |= {"user": user, "password": password, "dbname": found["name"] or ""}
        if not options["host"] and (socket := re.fullmatch(r"(/.+)/(.+)", options["dbname"])):
            options["host"], options["dbname"] = socket.groups()
        options = {name: _decoded(value, f"its {name}") for name, value in options.items() if value}
        pairs = _query(found["query"] or "")
    for name, value in pairs:
        if not name:
            raise _invalid(
                f"{_named(name, [*parameters, name])} is not of the form NAME=VALUE",
                "percent-encode special characters in a URL; among keywords, put a value with spaces in single quotes",
            )
        if (name, value) == ("ssl", "true") or name == "requiressl":  # libpq translates these itself.
            name, value = "sslmode", "require" if value.startswith(("true", "1")) else "prefer"
        parameters[{"database": "dbname", "unix_sock": "host"}.get(name, name)] = value
    # SQLAlchemy names several servers as `host=a:5432&host=b:5432`, and pg8000 names a socket instead of its folder.
    if re.fullmatch(r"[\w.-]+:\d+", parameters.get("host", "")):
        hosts = [value for name, value in pairs if name == "host"]
        parameters |= _hosts(",".join(hosts))
    elif socket := re.fullmatch(r"(.+)/\.s\.PGSQL\.(\d+)", parameters.get("host", "")):
        parameters["host"], parameters["port"] = socket.groups()
    for name, value in (options | parameters).items():
        if not re.search("password|secret|options|_name|oauth", name) and re.search(
            "(?i)password=|://", value
        ):
            raise _invalid(f"{_named(name, parameters)} has swallowed another part, so a separator is wrong")
    return address, options, parameters


def _cut(url: str) -> tuple[str, re.Match[str]]:
    """Cut a URL at the @ that ends its credentials."""
    scheme = re.match(r"(\w+)(?:\+\w+)?://", url)
    if scheme is None or scheme[1] not in _SCHEMES:
        raise _invalid(f"its scheme is {scheme[1]:.20}" if scheme else "it does not begin with postgresql://")
    text = url[scheme.end() :]
    # The credentials end at the first @, unless that is in the path or the query. A database's name may have an @ only where
    # that can hardly end a password: without any password, or after a port.
    credentials = re.match(r"(?![^@]*[?&](?:user|password)=)([^@/]*)@|", text)
    assert credentials is not None
    if (found := _ADDRESS.fullmatch(text, credentials.end())) and (
        "@" not in (found["name"] or "")
        or re.fullmatch(r"[^:]*|[^@/]*@[^@/]*:\d+/[^/:@]+@[^/:@]+", text[: found.end("address")])
    ):
        return credentials[1] or "", found
    # SQLAlchemy allows a slash in a password, and Django an @. A guess must not send the password to a host in the query.
    for at in re.finditer("@", text):
        before, found = text[: at.start()], _ADDRESS.fullmatch(text, at.end())
        if found and found["name"] and "@" not in found["name"] and not re.search(r"\?.*=", before):
            return before, found
    raise _invalid(
        "it is unclear where its password ends, or its port is not a number"
        if "@" in text[credentials.end() :]
        else "its host or its port is malformed"
    )


def _hosts(text: str) -> dict[str, str]:
    """Turn `a:1,b:2` into libpq's two lists."""
    found = [re.fullmatch(_HOST, host) or ("", "", host, "") for host in text.split(",")]
    return {
        "host": ",".join(host[1] or host[2] for host in found),
        "port": ",".join(host[3] or "" for host in found),
    }


def _query(text: str) -> list[tuple[str, str]]:
    """Return the names and values of a query. A part without `=` has no name."""
    pairs: list[tuple[str, str]] = []
    for part in filter(None, text.split("&")):
        # SQLAlchemy writes a space as +, which libpq would pass on.
        name, equals, value = (part.replace("+", " ") if part.startswith("options=-c+") else part).partition(
            "="
        )
        name = unquote(name.strip(" ")) if equals else ""
        pairs.append((name, _decoded(value, _named(name, [*dict(pairs), name]))))
    return pairs


def _decoded(text: str, part: str) -> str:
    with suppress(UnicodeError):
        if "\0" not in (value := unquote(text.strip(" "), errors="strict")):
            return value
    raise _invalid(f"{part} has a % that encodes no character", "write % as %25")


def _with_tls(options: dict[str, str]) -> dict[str, str]:
    """Translate asyncpg's `ssl`, and Prisma's `sslaccept` and `sslcert`."""
    # To libpq, `sslcert` is the client's certificate. To Prisma it is the server's, and so it has no key.
    if "sslcert" in options and options.keys() & _PRISMA and not options.keys() & {"sslkey", "sslrootcert"}:
        options["sslrootcert"] = options.pop("sslcert")
    modes: dict[str, str] = {name: options.pop(name) for name in ("ssl", "sslmode") if name in options}
    # Prisma takes any other value for `strict`, and then trusts the system's authorities.
    if options.get("sslaccept", "accept_invalid_certs") != "accept_invalid_certs":
        modes["sslaccept"] = "verify-full"
        from ..system.tls import system_store  # Imported late, since few URLs need it.

        # The OpenSSL in psycopg's wheel looks for the store `system` in a folder that exists only where the wheel was built.
        options.setdefault("sslrootcert", system_store() or "system")
    for name, mode in modes.items():
        if (mode := _OTHER_MODES.get(mode.lower(), mode)) not in _MODES:
            raise _invalid(f"`{name}` has an unknown value", f"use one of {', '.join(_MODES[1:])}")
        options["sslmode"] = max(mode, options.get("sslmode", ""), key=_MODES.index)
    return options


def _named(name: str, names: Iterable[str]) -> str:
    """Describe one of the parameters `names`. A name that follows a password may be its tail."""
    if any(re.search("password|secret", earlier) for earlier in takewhile(name.__ne__, names)):
        return "a parameter after the password"
    return f"the parameter `{name}`" if re.fullmatch(r"[\w.-]{1,60}", name) else "a parameter"


def _invalid(fault: str, hint: str = _FORM) -> UsageError:
    return UsageError(f"the database's URL is not valid: {fault}", hint=hint)
