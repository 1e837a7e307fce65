"""Tracks which data labels, such as `secret`, the sender of a message has seen.

Labels are stored per session. A session is a run or a conversation, and a message may belong to several
(`aip/runtime/guard/sessions.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from aip.errors import Corrupt
from aip.governance.session_labels import SessionLabels
from aip.runtime.envelope import Envelope
from aip.runtime.guard.sessions import UNTRUSTED, sessions_of

CACHED_MAX = 10_000  # The maximum number of cached conversations. Any new label clears the cache.


class SeenLabels:
    def __init__(self, store: SessionLabels, clock: Callable[[], float]) -> None:
        self.store = store
        self._clock = clock
        self._count = -1
        self._cached: dict[tuple[str, ...], tuple[str, ...]] = {}

    def of(self, envelope: Envelope) -> tuple[str, ...]:
        """Return the sorted data labels that a message's sender has seen. Raises `Corrupt`."""
        run, conversation = envelope.run, envelope.conversation
        if run and conversation in ("", run):
            return self.store.seen(run)
        if (count := self.store.count()) != self._count or len(self._cached) >= CACHED_MAX:
            self._count, self._cached = count, {}
        key = (
            conversation,
            run or (envelope.chain[0] if envelope.chain else envelope.sender),
            envelope.credential,
        )
        if (cached := self._cached.get(key)) is None:
            own, wider = sessions_of(envelope)
            labels = {label for session in (*own, *wider) for label in self.store.seen(session)}
            cached = self._cached[key] = tuple(sorted(labels))
        return cached

    def origin(self, envelope: Envelope) -> str:
        """Return where the first untrusted text that a message's sender has seen came from, or "" if that is not known."""
        own, wider = sessions_of(envelope)
        return next(filter(None, (self.store.origin(session, UNTRUSTED) for session in (*own, *wider))), "")

    def add(self, envelope: Envelope, labels: Sequence[str], origin: str = "") -> None:
        """Durably add data labels to a message's sender. `origin` is kept for the label `untrusted`. Raises `Corrupt`."""
        for session in sessions_of(envelope).own if labels else ():
            self.add_to(session, labels, origin)

    def add_to(self, session: str, labels: Sequence[str], origin: str = "") -> None:
        try:
            self.store.add(session, tuple(labels), self._clock(), {UNTRUSTED: origin})
        except OSError as error:
            raise Corrupt(f"cannot store the data labels of {session}: {error}") from error

    def pass_on(self, source: str, target: str) -> None:
        """Copy the labels of one session to another that is about to receive its data."""
        self.add_to(target, self.store.seen(source), self.store.origin(source, UNTRUSTED))

    def pass_on_common(self, sources: Iterable[str], target: str) -> None:
        """Give the conversation `target` the data labels that all conversations in `sources` have in common.

        Use this when `target` receives a text that occurs in every source. For example, a greeting may occur in one secret
        conversation and in many others. That greeting does not make `target` secret.
        """
        self.add_to(target, sorted(set.intersection(*(set(self.store.seen(source)) for source in sources))))
