"""Provides a gateway and an access key for as long as `aip dev` runs."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from ...errors import PlatformUnavailable
from ...storage.settings.dev_records import offer
from ..console import PORT, SHUTDOWN_S, gateway_url
from ..framework.server import http_server, listen_locally, url_of
from ..framework.session import Session, person

KEY_LIFE_S = 7 * 86_400.0  # The access key's lifetime, in case `aip dev` is killed before it revokes the key.
START_POLL_S = 0.02
END_S = 10.0


@contextmanager
def gateway(session: Session, port: int | None) -> Iterator[str]:
    """Yield the URL of the running gateway. If none runs, start one in a thread, which is much faster than using Ray Serve."""
    if port is None and (url := gateway_url(session)):
        yield url
        return
    with listen_locally(port, PORT) as socket:
        from ...gateway.app import application

        server = http_server(application(session.home), SHUTDOWN_S, lifespan="on")
        thread = threading.Thread(target=server.run, args=([socket],), name="aip-gateway", daemon=True)
        thread.start()
        try:
            while not server.started:
                if not thread.is_alive():
                    raise PlatformUnavailable("the gateway did not start", hint="see `aip doctor`")
                time.sleep(START_POLL_S)
            with offer(session.home, "gateway", url_of(socket)):
                yield url_of(socket)
        finally:
            server.should_exit = True
            thread.join(END_S)


@contextmanager
def access_key(session: Session) -> Iterator[str]:
    """Yield a new operator key for the current user, and revoke it on exit."""
    from ...governance.projects import DEFAULT, ProjectStore, Role
    from ...governance.projects.project import mint
    from ..audit.log import recorder

    store = ProjectStore(session.home)
    record, key = mint(DEFAULT, Role.OPERATOR, person(), session.clock(), lasts_s=KEY_LIFE_S)
    with store.changed(recorder(session)) as page:
        page.add_key(record)
    try:
        yield key
    finally:
        with store.changed(recorder(session)) as page:
            if (stored := page.keys.get(record.id)) is not None and not stored.revoked_at:
                page.keys[record.id] = msgspec.structs.replace(stored, revoked_at=session.clock())
