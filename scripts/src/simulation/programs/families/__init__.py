"""Kinds of programs that are judged by comparison with an uninterrupted execution (`reference.py`)."""

from . import cancellation, careless, events, items, repeats, state

FAMILIES = {
    "state": state.FAMILY,
    "items": items.FAMILY,
    "repeats": repeats.FAMILY,
    "cancellation": cancellation.FAMILY,
    "careless": careless.FAMILY,
    "events": events.FAMILY,
}
