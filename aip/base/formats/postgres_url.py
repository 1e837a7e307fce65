"""Reads the URL of a PostgreSQL database, as applications have it, into the options of libpq.

    postgresql+asyncpg://ada:secret@db/shop?ssl=require          SQLAlchemy, with any driver
    postgresql://ada:secret@db/shop?schema=public&pgbouncer=true Prisma
    postgis://ada:secret@%2Fcloudsql%2Fp%3Ar%3Ai/shop            dj-database-url; django-environ has `@//cloudsql/p:r:i/shop`
    host=db dbname=shop user=ada password='a secret'             libpq's keywords

The settings of another library's pool and caches are dropped, and libpq parses the rest. Those of TLS are translated or refused,
and of two modes the stricter one counts.

A password that is not percent-encoded can spill into other parts, which errors and logs would then show. So a URL is refused if a
part looks like that, and no error quotes libpq's message or a value.
"""

from __future__ import annotations

import re
from contextlib import suppress
from urllib.parse import unquote

from ...errors import UsageError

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

_RENAMED = {"database": "dbname", "unix_sock": "host"}
# The credentials end at the first @, unless that is in the query. SQLAlchemy also allows a slash in a password, and Django an @.
# Those credentials end at the last @ before the query, if a host and a name follow.
_URL = re.compile(
    r"(?:postgres(?:ql)?|postgis|pgsql|psql|timescale(?:gis)?)(?:\+\w+)?://"
    r"(?:(?P<credentials>(?![^@]*[?&](?:user|password)=)[^@/]*|[^?]*(?=@[^@/?]*/[^@?]))@)?"
    r"(?P<address>[^@?/]*(?:/(?P<name>[^@?]*))?)(?:\?(?P<query>.*))?"
)
_FORM = (
    "write postgresql://USER:PASSWORD@HOST:PORT/NAME, and percent-encode special characters, as in %40 for @"
)


def libpq_options(url: str, *, needs_schema: bool = False) -> dict[str, str]:
    """Return the arguments for `psycopg.connect`. Raises `UsageError`.

    With `needs_schema`, a URL that names the application's schema is refused, since statements would miss its tables.
    """
    options = _parsed(url)
    for name in ("schema", "currentSchema") if needs_schema else ():
        if options.get(name, "public") != "public":
            raise _invalid(f"psycopg has no parameter `{name}`", "write options=-csearch_path%3DNAME instead")
    return {name: value for name, value in _with_tls(options).items() if name not in _DROPPED}


def place_of(url: str) -> str:
    """Return the parts of a URL that choose a database, without the password. It is empty for a URL that is not valid.

    The name of a cache is made from this text, so a change to it takes running workers' folders from their successors.
    """
    with suppress(UsageError, UnicodeError):
        if (parts := _URL.fullmatch(url.strip())) is None:
            address, parameters = "", _parsed(url)
        else:  # A URL needs no psycopg here, which takes long to import.
            address, parameters = parts["address"], _parameters(parts)
            user = _credentials(parts).get("user", "")
            # A pooler or a proxy may choose the server by a user such as `postgres.project` or `ada@server`. Without a name,
            # the database is named after the user.
            if re.search(r"[^\w-]", user) or (user and not parts["name"]):
                parameters = {"user": user} | parameters
        return address + "".join(f" {name}={parameters[name]!r}" for name in _ROUTING if name in parameters)
    return ""


def _parsed(url: str) -> dict[str, str]:
    """Return libpq's options in a URL, together with the parameters that only other libraries know."""
    from psycopg import ProgrammingError
    from psycopg.conninfo import conninfo_to_dict, make_conninfo

    fault, text, given = "it is malformed", url.strip(), dict[str, str]()
    try:
        if parts := _URL.fullmatch(text):
            # Django leaves the colons in the folder of Cloud SQL's socket unencoded, and django-environ its slashes too.
            address = re.sub(
                r"^(?:/(/.+)|(%2[Ff][^/]*?))(?=(?::\d+)?/[^/]*$)", _encoded_folder, parts["address"]
            )
            text, given = f"postgresql://{address}", _credentials(parts) | _parameters(parts)
        elif not re.match(r"\w+\s*=", text):
            raise _invalid("its scheme is not PostgreSQL's, or it is unclear where its password ends")
        foreign = {name: given.pop(name) for name in (*_DROPPED, "ssl") if name in given}
        options = {name: str(value) for name, value in conninfo_to_dict(make_conninfo(text, **given)).items()}
        if not any(_is_spilt(name, value) for name, value in (options | given).items()):
            return options | foreign
    except (ProgrammingError, UnicodeError, TypeError) as error:
        # The name of an unknown parameter may be the tail of a password, unless the query has neither a password nor an @.
        unknown = re.search(r'invalid connection option "([\w.-]+)"', str(error))
        if unknown and parts and not re.search("@|password|secret", parts["query"] or "@"):
            fault = f"the parameter `{unknown[1]}` is unknown"
    raise _invalid(fault)  # It is raised here, so that libpq's error does not become its context.


def _credentials(parts: re.Match[str]) -> dict[str, str]:
    user, _, password = (parts["credentials"] or "").partition(":")
    return {
        name: unquote(text, errors="strict")
        for name, text in (("user", user), ("password", password))
        if text
    }


def _encoded_folder(found: re.Match[str]) -> str:
    return (found[1] or found[2]).replace("/", "%2F").replace(":", "%3A")


def _is_spilt(name: str, value: str) -> bool:
    """Return whether an option seems to hold a piece of the password, or another part after a wrong separator."""
    if name == "port":
        return not re.fullmatch(r"[\d,]*", value)
    return "\0" in value or (
        not re.search("password|secret|options|_name|oauth", name)
        and bool(re.search("(?i)password=|://", value))
    )


def _parameters(parts: re.Match[str]) -> dict[str, str]:
    """Return the parameters of a URL's query, under libpq's names."""
    # SQLAlchemy writes a space as +, which libpq would pass on.
    query = re.sub(r"options=-c\+[^&]*", lambda found: found[0].replace("+", " "), parts["query"] or "")
    pairs = [
        (unquote(name), unquote(value, errors="strict"))
        for name, _, value in (part.partition("=") for part in query.split("&") if part)
    ]
    parameters = {_RENAMED.get(name, name): value for name, value in pairs}
    # SQLAlchemy names several servers as `host=a:5432&host=b:5432`, and pg8000 names a socket instead of its folder.
    if re.fullmatch(r"[\w.-]+:\d+", parameters.get("host", "")):
        hosts, _, ports = zip(*(value.partition(":") for name, value in pairs if name == "host"), strict=True)
        parameters |= {"host": ",".join(hosts), "port": ",".join(ports)}
    elif socket := re.fullmatch(r"(.+)/\.s\.PGSQL\.(\d+)", parameters.get("host", "")):
        parameters["host"], parameters["port"] = socket.groups()
    return parameters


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


def _invalid(fault: str, hint: str = _FORM) -> UsageError:
    return UsageError(f"the database's URL is not valid: {fault}", hint=hint)
