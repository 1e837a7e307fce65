"""`aip.transaction`: a write to the application's own database as an effect that is never in doubt (semantics E14).

    @aip.transaction(pool)
    def book(db, order: str, usd: int) -> int: ...

    await ctx.effect("book", book, order, usd)

AIP's ledger is a journal, and cannot join the application's transaction. A *receipt* joins it instead: a row of the table
`aip_receipts`, which exists exactly if the write has committed. Each try takes these steps in one transaction:

    1  It inserts the receipt's unique id. The database makes it wait for any earlier try that is still open.
    2  If the receipt exists, it returns the result in it.
    3  Otherwise it runs the function, stores the result in the receipt, and commits.

So a try may always be repeated, and the ledger treats the effect as idempotent (`turns/own_effect.py`).

    if an error comes                              then
    in step 1, and no try may have committed       nothing has changed: `EffectFailed`
    in step 1, and a try may have committed        another try follows, and after `TRIES_MAX` another attempt at the work
    from the function                              nothing has changed: `EffectFailed`
    from the commit                                another try reads the receipt, and repeats a commit that was lost

The steps are written once, as coroutines. With a synchronous driver they never suspend, and need no event loop.

Source: the datasources of DBOS, which record a step's result in the application's transaction too.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import importlib
import inspect
import itertools
import logging
import re
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, closing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple, NoReturn, TypeVar

from ..base.formats.postgres_url import libpq_options
from ..base.ids import unversioned
from ..base.signatures import signature_of
from ..errors import EffectFailed, EffectInDoubt, PlatformUnavailable, UsageError
from ..runtime import codec
from ..runtime.agent_error import agent_error
from ..runtime.backoff import Backoff
from ..runtime.current_turn import current_turn
from ..runtime.durable.arguments import digest_of
from ..runtime.state.effect_archive import KEPT_DAYS
from ..runtime.state.shared_keys import BUSINESS, SHARED, own_key, shared_address, unmarked
from ..runtime.transcripts import typed_values
from ..runtime.transcripts.transcript import StepsDiverged
from ..runtime.unknown_outcome import leaves_unknown
from ..storage.settings import Limits
from .effects import TRANSACTIONS, transaction_name

T = TypeVar("T")

TRIES_MAX = 6  # How often one attempt asks the database for an outcome. A longer outage holds no thread.
_PAUSES = Backoff(initial_s=0.05, max_s=1.0)
_CLAIM = (
    "INSERT INTO aip_receipts (id, arguments, created_at) VALUES (:id, :arguments, CURRENT_TIMESTAMP) "
    "ON CONFLICT (id) DO NOTHING"
)
_READ = "SELECT arguments, result FROM aip_receipts WHERE id = :id"
_STORE = "UPDATE aip_receipts SET result = :result WHERE id = :id"
# Python's driver for SQLite sends BEGIN only before a write. Without that, releasing the savepoint below would commit.
_FIRST_WRITE = "DELETE FROM aip_receipts WHERE 0"
# With this setting, SQLite overwrites the space that it frees.
_OVERWRITE = "PRAGMA secure_delete = ON"
# When SQLite splits a page, copies of rows stay in its unused space. These statements free all pages of the table.
_REBUILD = (
    "CREATE TEMP TABLE aip_rebuilt AS SELECT * FROM aip_receipts",
    "DELETE FROM aip_receipts",
    "INSERT INTO aip_receipts SELECT * FROM aip_rebuilt",
    "DROP TABLE aip_rebuilt",
)
_FILE_WITH_WAL = (
    "SELECT file FROM pragma_database_list, pragma_journal_mode WHERE name = 'main' AND journal_mode = 'wal'"
)
_INNER_END = (
    "a function under aip.transaction must not commit or roll back, nor have a session in autocommit mode"
)
# These statements enclose the steps, and the second fails if the transaction has ended in between. PostgreSQL also evaluates
# an open cursor WITH HOLD when it commits, so this one, which names no setting, makes an early commit fail as a whole.
_FENCES = {
    "postgresql": (
        f"DECLARE aip_transaction CURSOR WITH HOLD FOR SELECT current_setting('{_INNER_END}')",
        "CLOSE aip_transaction",
    ),
    "sqlite": ("SAVEPOINT aip_transaction", "RELEASE aip_transaction"),
}
_SOURCES = (
    "pass a URL, pool or connection factory of psycopg 3, a sessionmaker of SQLAlchemy, or the alias of a Django database; "
    "an `async def` needs an asynchronous one, and a plain `def` a synchronous one"
)
_CREATE_TABLE = (
    "create the table in a migration, with `aip.agent.transactions.receipts_sql()` (docs/guides/effects.md)"
)
_RECEIPT: ContextVar[Receipt | None] = ContextVar("aip_receipt", default=None)
_IS_OPEN = ContextVar("aip_transaction_is_open", default=False)
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.


def receipt_id(agent: str, key: str, ledger: str = "") -> str:
    """Return the id of the receipt for the effect that `agent` has begun under the ledger's `key`.

    It names the place of the ledger's record, without the version of the code. `ledger` tells the platforms of tests apart,
    which all use the same addresses and keys. Applications store these ids, so the algorithm must not change.
    """
    keeper = shared_address(agent, key) if SHARED in key else agent
    # A business key keeps its id when its class is renamed. After a release, it ends in the number of its use.
    name = own_key(key) + "".join(re.findall(r"#[0-9]+\Z", unmarked(key)) if BUSINESS in key else ())
    return hashlib.sha256(f"{ledger}\0{unversioned(keeper)}\0{name}".encode()).hexdigest()


@dataclass(slots=True)
class Receipt:
    """What a transaction knows of the effect that it performs."""

    id: str
    effect: str
    limits: Limits
    is_durable: bool
    may_exist: bool  # Whether a try without a known outcome may have committed.
    is_awaited: bool = True  # A thread goes on after its effect was cut off, and must then not commit.

    @contextmanager
    def issued(self) -> Iterator[None]:
        """Give this receipt to the transaction that the block runs."""
        outer = _RECEIPT.get()
        _RECEIPT.set(self)
        try:
            yield
        except EffectInDoubt as cut_off:
            raise self.unsettled(cut_off, may_last=True) from None
        finally:
            self.is_awaited = False
            _RECEIPT.set(outer)

    def unsettled(self, error: Exception, **details: Any) -> PlatformUnavailable:
        """Return the error that ends the attempt, so that the work's code never acts on an unknown outcome."""
        return PlatformUnavailable(
            f"the database has not said whether the transaction {self.effect!r} has committed: {agent_error(error, '').message}",
            hint="the next attempt under the same idempotency key reads its receipt",
            **details,
        )


def transaction(source: Any) -> Callable[[Callable[..., T]], Callable[..., T]]:
    """Make a function one transaction in your own database, which `ctx.effect` performs once and never holds in doubt.

        @aip.transaction(pool)
        def book(db: psycopg.Connection, order: str, usd: int) -> int: ...

        await ctx.effect("book", book, order, usd)

    The function gets a connection or session as its first argument, except with Django. It must not commit or roll back. If it
    raises, nothing is changed, and `ctx.effect` raises `EffectFailed` with that exception as its `__cause__`. It may run again
    after a crash, so it should change nothing but the database.

    The database is PostgreSQL or SQLite, and needs the table `aip_receipts` (docs/guides/effects.md). Outside of agents, a call
    is a plain transaction without a receipt. Agents must use `ctx.effect`, and cannot do that in a sandbox.

    Args:
        source: A URL, pool or connection factory of psycopg 3, a `sessionmaker` of SQLAlchemy, or the alias of a Django
            database. An `async def` needs an asynchronous source, which Django does not have.
    """

    def decorate(function: Callable[..., T]) -> Callable[..., T]:
        signature, is_async = signature_of(function), inspect.iscoroutinefunction(function)
        parameters = list(signature.parameters.values())
        at = int([*signature.parameters][:1] in (["self"], ["cls"]))  # The place of `db`.
        if not _is_alias(source) and (
            len(parameters) <= at or parameters.pop(at).kind > inspect.Parameter.POSITIONAL_OR_KEYWORD
        ):
            raise UsageError(f"{function.__name__} needs a first parameter for its connection or session")

        async def run(*args: Any, **kwargs: Any) -> Any:
            if _IS_OPEN.get():
                _refuse_enclosing()
            if (receipt := _RECEIPT.get()) is None and current_turn() is not None:
                raise UsageError(
                    f"{function.__name__} is a transaction, and an agent has called it directly",
                    hint=f'write `await ctx.effect("{function.__name__}", {function.__name__}, …)`',
                )

            def call(database: _Database) -> Awaitable[Any]:
                return _awaited(function(*args[:at], *database.arguments, *args[at:], **kwargs))

            if receipt is None:
                return await _transact(source, is_async, call)
            return await _once(source, is_async, call, receipt, digest_of([*args, kwargs]).hex())

        wrapper: Any = run if is_async else lambda *args, **kwargs: _finished(run(*args, **kwargs))
        functools.update_wrapper(wrapper, function)
        wrapper.__signature__ = signature.replace(parameters=parameters)
        TRANSACTIONS[wrapper] = source
        return wrapper  # type: ignore[no-any-return]

    if inspect.isfunction(source) and any(
        parameter.default is parameter.empty and parameter.kind <= parameter.POSITIONAL_OR_KEYWORD
        for parameter in signature_of(source).parameters.values()
    ):
        raise UsageError("aip.transaction needs a source: write @aip.transaction(source)", hint=_SOURCES)
    return decorate


def receipts_sql() -> str:
    """Return the statement that creates the table `aip_receipts` in PostgreSQL or SQLite, for a migration."""
    return """CREATE TABLE IF NOT EXISTS aip_receipts (
    id text PRIMARY KEY,
    arguments text NOT NULL,
    result bytea,
    created_at timestamptz NOT NULL
)"""


def remove_receipts(source: Any, *, older_than_days: float = KEPT_DAYS) -> int:
    """Delete old receipts, and return their number.

    Args:
        source: A synchronous source, as for `aip.transaction`.
        older_than_days: By default the time for which AIP keeps idempotency keys. Work that a crash has cut off, or that a
            restore has brought back, writes again if its receipt is gone.
    """
    before = datetime.now(UTC) - timedelta(days=older_than_days)
    statement = f"DELETE FROM aip_receipts WHERE created_at < '{before:%Y-%m-%d %H:%M:%S}+00'"  # noqa: S608 - it is a date

    async def remove(database: _Database) -> Any:
        if database.vendor == "sqlite":  # No erasure could find these bytes later.
            await database.execute(_OVERWRITE)
        return await database.execute(statement)

    return int(_finished(_transact(source, False, remove)))


def erasure_sql(ids: Iterable[str]) -> str:
    """Return the statement that blanks the results in these receipts. Their rows still keep a repeat from writing."""
    return f"UPDATE aip_receipts SET result = substr(result, 1, 0) WHERE length(result) > 0 AND id IN ({_listed(ids)})"  # noqa: S608


def _listed(ids: Iterable[str]) -> str:
    return ", ".join(f"'{bytes.fromhex(id).hex()}'" for id in ids)


async def erase_receipts(receipts: Mapping[str, str]) -> tuple[int, list[str]]:
    """Blank receipts in the databases of this process's transactions. `receipts` maps each id to its function's name, or "".

    Return the number of blanked results, and the ids that are settled. An id is settled if its row was found, or if the database
    of its function has none. Without a name, that must hold for all databases.
    """
    loaded = [(transaction_name(function), function, source) for function, source in TRANSACTIONS.items()]
    names, settled, failed, count = {name for name, _, _ in loaded}, set[str](), set[str](), 0
    is_each_known = names.issuperset(receipts.values())

    async def blank(database: _Database) -> tuple[int, list[str], Any]:
        if is_sqlite := database.vendor == "sqlite":
            await database.execute(_OVERWRITE)
        query = f"SELECT id, length(result) FROM aip_receipts WHERE id IN ({_listed(receipts)})"  # noqa: S608
        rows = await _awaited((await database.run(query, {})).fetchall())
        await database.execute(erasure_sql(receipts))
        with_wal = None
        if is_sqlite and rows:
            for statement in _REBUILD:
                await database.execute(statement)
            with_wal = await database.execute(_FILE_WITH_WAL)
        return sum(bool(size) for _, size in rows), [id for id, _ in rows], with_wal

    for name, function, source in loaded:
        if is_each_known and name not in receipts.values():
            continue
        steps = _transact(source, is_async := inspect.iscoroutinefunction(function), blank)
        try:
            blanked, found, with_wal = await (steps if is_async else asyncio.to_thread(_finished, steps))
            count += blanked
            if with_wal:
                await asyncio.to_thread(_empty_wal, with_wal[0])
        except Exception as error:  # noqa: BLE001 - each driver has errors of its own
            failed |= {name, ""}
            _log.warning("the receipts of %s cannot be erased: %s", name, type(error).__name__)
        else:
            settled.update(found)
    searched = ({*names, ""} if names else names) - failed
    return count, [id for id, name in receipts.items() if id in settled or name in searched]


def _empty_wal(file: str) -> None:
    """Empty SQLite's write-ahead log, which has old copies of pages. That cannot be done within a transaction."""
    import sqlite3  # Imported late, since Python may be built without it.

    with closing(sqlite3.connect(file)) as connection:
        is_busy, *_ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    if is_busy:
        raise TimeoutError("another connection still uses the write-ahead log")


# The steps --------------------------------------------------------------------------------------------------------------


async def _once(source: Any, is_async: bool, call: _Work, receipt: Receipt, arguments: str) -> Any:
    """Commit `call` with its receipt, unless that exists, and return the result. `arguments` is the digest of the call's."""
    rejection: Exception | None = None  # The error of a commit whose connection was not lost.
    is_committing = False

    async def steps(database: _Database) -> tuple[str, bytes | None]:
        nonlocal is_committing
        begin, end = _FENCES[database.vendor]
        if database.vendor == "sqlite":
            await database.execute(_FIRST_WRITE)
        await database.execute(begin)
        if await database.execute(_CLAIM, id=receipt.id, arguments=arguments):
            receipt.may_exist = False
            if rejection is not None:
                raise rejection
            result = await call(database)
            if not receipt.is_durable:  # Such work records its results without their types.
                codec.encode(result, receipt.limits)
            stored = codec.encode(typed_values.pack(result), receipt.limits)
            await database.execute(_STORE, id=receipt.id, result=stored)
            if not receipt.is_awaited:
                raise EffectFailed("the effect was cut off before its commit")
            row, is_committing = (arguments, stored), True
        else:
            receipt.may_exist = True
            row = await database.execute(_READ, id=receipt.id)
        await database.execute(end)
        receipt.may_exist = True
        return row

    for tries in itertools.count(1):
        try:
            given, stored = await _transact(source, is_async, steps)
            break
        except Exception as error:
            if not receipt.may_exist:
                if isinstance(error, EffectFailed) and "failed_effect" not in error.details:
                    raise  # It is the author's own, and not that of another effect.
                raise _failure(receipt.effect, error) from error
            if tries == TRIES_MAX or not receipt.is_awaited:
                raise receipt.unsettled(error) from error
            # Even this error may have come after the commit, from a hook of the library, so only the receipt can tell.
            if is_committing and not _is_lost(error):
                rejection = error
            is_committing = False
            _log.warning(
                "the transaction %r reads its receipt after %s", receipt.effect, type(error).__name__
            )
        await _awaited((asyncio.sleep if is_async else time.sleep)(_PAUSES.plain_s(tries)))
    if stored is None:
        raise StepsDiverged(
            f"an earlier try of {receipt.effect!r} has committed a part of its work: {_INNER_END}"
        )
    if given != arguments:
        raise StepsDiverged(
            f"the transaction {receipt.effect!r} has committed under this key with other arguments",
            hint="give each distinct effect its own key=, and read arguments that change, such as the time, in `ctx.step`",
        )
    # An erasure leaves an empty result.
    return typed_values.unpack(codec.decode(bytes(stored))) if len(stored) else None


def _is_lost(error: Exception) -> bool:
    """If both the server and a pooler report a connection's end, psycopg raises a bare `InternalError`."""
    return leaves_unknown(error) or type(error.__cause__ or error).__name__ == "InternalError"


def _failure(effect: str, error: Exception) -> EffectFailed:
    """Return the error of a transaction that has changed nothing."""
    described, origin = agent_error(error, ""), error.__cause__ or error
    is_missing = getattr(origin, "sqlstate", getattr(origin, "pgcode", "")) == "42P01"
    if (is_missing or "no such table" in str(origin)) and "aip_receipts" in str(origin):
        described = UsageError("the database has no table aip_receipts", hint=_CREATE_TABLE)
    raised = f"{type(error).__module__}.{type(error).__qualname__}"
    return EffectFailed(
        f"{effect} has changed nothing: {described.message}", hint=described.hint, rolled_back_by=raised
    )


# The libraries ----------------------------------------------------------------------------------------------------------


class _Database(NamedTuple):
    """An open transaction. `arguments` is what its function gets, and `run` sends a statement in the library's own style."""

    vendor: str
    arguments: tuple[Any, ...]
    run: Callable[[str, dict[str, Any]], Awaitable[Any]]

    async def execute(self, statement: str, **values: Any) -> Any:
        """Return the first row of a query, or the number of rows that another statement has changed."""
        cursor = await self.run(statement, values)
        return await _awaited(cursor.fetchone()) if statement.startswith("SELECT") else cursor.rowcount


_Work = Callable[[_Database], Awaitable[Any]]


async def _transact(source: Any, is_async: bool, work: _Work) -> Any:
    """Run `work` in a new transaction, and commit that."""
    _IS_OPEN.set(True)
    try:
        async with AsyncExitStack() as stack:
            database = await _begin(source, is_async, stack)
            if database.vendor not in _FENCES:
                raise UsageError(
                    f"aip.transaction works with PostgreSQL and SQLite, not with {database.vendor}"
                )
            return await work(database)
        # The library has swallowed an exception, as psycopg does with `Rollback`.
        raise UsageError(_INNER_END)
    finally:
        _IS_OPEN.set(False)


async def _begin(source: Any, is_async: bool, stack: AsyncExitStack) -> _Database:
    """Begin a transaction, which `stack` commits or rolls back."""

    async def enter(manager: Any) -> Any:
        if not hasattr(manager, "__aenter__" if is_async else "__enter__"):
            raise UsageError(f"cannot begin a transaction on {type(manager).__name__}", hint=_SOURCES)
        return await stack.enter_async_context(manager) if is_async else stack.enter_context(manager)

    async def on_cursor(statement: str, values: dict[str, Any]) -> Any:
        await _awaited(cursor.execute(re.sub(r":([a-z]+)", r"%(\1)s", statement), values or None))
        return cursor

    async def in_session(statement: str, values: dict[str, Any]) -> Any:
        await _awaited(db.flush())
        return await _awaited(db.execute(importlib.import_module("sqlalchemy").text(statement), values))

    if _is_alias(source):
        db = importlib.import_module("django.db").connections[source]
        await enter(importlib.import_module("django.db.transaction").atomic(source, durable=True))
        if not db.commit_on_exit:
            _refuse_enclosing()
        cursor = await enter(db.cursor())
        return _Database(db.vendor, (), on_cursor)
    if isinstance(source, str):
        psycopg = importlib.import_module("psycopg")
        options = libpq_options(source, needs_schema=True)
        opened = (psycopg.AsyncConnection if is_async else psycopg).connect(prepare_threshold=None, **options)
    else:
        factory = source.connection if hasattr(source, "getconn") else source
        opened = factory() if callable(factory) else None
    # Leaving a connection ends its transaction, so one that belongs to the caller must not be entered.
    db = _idle(await enter(_idle(await _awaited(opened) if is_async else opened)))
    if hasattr(db, "pgconn"):
        await enter(db.transaction())
        cursor = await enter(db.cursor(row_factory=importlib.import_module("psycopg.rows").tuple_row))
        return _Database("postgresql", (db,), on_cursor)
    if not hasattr(db, "get_bind"):
        raise UsageError(f"cannot begin a transaction on {type(db).__name__}", hint=_SOURCES)
    _bind_receipts(source, db)
    vendor = _idle(db.get_bind()).dialect.name
    await enter(db.begin())
    for name in ("commit", "rollback"):
        setattr(db, name, _refuse_ending)
        stack.callback(delattr, db, name)
    return _Database(vendor, (db,), in_session)


def _bind_receipts(source: Any, session: Any) -> None:
    """Give a session that has only `binds` their one engine, for the statements on receipts. Raises `UsageError` for several."""
    settings = getattr(getattr(source, "session_factory", source), "kw", {})
    session, engines = getattr(session, "sync_session", session), {*(settings.get("binds") or {}).values()}
    if not engines or settings.get("bind") is not None:
        return
    engine, *others = engines
    if others:
        raise UsageError(
            "the session has several engines, and only one of them can commit together with the receipt",
            hint="give aip.transaction a sessionmaker of the database that the function writes to",
        )
    session.bind = getattr(engine, "sync_engine", engine)


def _is_alias(source: Any) -> bool:
    """Tell the alias of a Django database from psycopg's URL. Raises `UsageError` for the URL of another library."""
    if isinstance(source, str) and re.match(r"(?!postgres(ql)?:)[\w+]+://", source):
        raise UsageError(
            f"psycopg cannot open a URL that begins with {source.partition(':')[0]}", hint=_SOURCES
        )
    return isinstance(source, str) and not re.search("=|://", source)


def _idle(db: Any) -> Any:
    """Return a connection or session, unless it is in a transaction."""
    is_open = getattr(db, "in_transaction", None)
    if (callable(is_open) and is_open()) or (hasattr(db, "pgconn") and db.pgconn.transaction_status):
        _refuse_enclosing()
    return db


def _refuse_enclosing() -> NoReturn:
    raise UsageError(
        "a function under aip.transaction cannot run within another transaction, whose commit it would not see",
        hint="give it a source of new connections, and move what two such functions share into a plain function",
    )


def _refuse_ending() -> NoReturn:
    raise UsageError(
        _INNER_END, hint="return to commit, or raise to roll back; `flush` sends pending changes"
    )


async def _awaited(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


def _finished(steps: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that never suspends."""
    try:
        steps.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    steps.close()
    raise UsageError("a plain `def` under aip.transaction has returned an awaitable", hint=_SOURCES)
