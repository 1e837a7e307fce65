"""Lets an author's code make a vendor's client without that vendor's key, since a model of the plan will answer.

A constructor that fails for want of a key runs again with `PLACEHOLDER`. The environment stays as it is: a placeholder there
would hide the real key in a `.env` file or in `aip secret`, and would reach child processes. No request leaves with it
(`check_key`), so a vendor gets no prompt that was meant for the plan's model.
"""

from __future__ import annotations

import functools
import re
from types import ModuleType
from typing import Any

from ..errors import UsageError
from ..runtime.turns.ungoverned import UNSERVED, cure

PLACEHOLDER = "no-key-is-set-and-no-model-of-the-plan-serves-this"
_LACKS_KEY = re.compile(r"[A-Z]_API_KEY\b")


def check_key(client: Any, model: str, why: str = "") -> None:
    """Raise if a client would send a request with the placeholder. `why` says what keeps it from the plan's models."""
    if getattr(client, "api_key", None) != PLACEHOLDER:
        return
    what = f"model {model}" if model else "this request"
    raise UsageError(
        f"the client for {what} has no API key, and {why or 'no model of the plan has taken the request'}",
        hint=f"{cure(what, why or UNSERVED)}; or set the vendor's key, such as OPENAI_API_KEY, before the client is made",
    )


def install_openai(module: ModuleType) -> None:
    _do_without_key(module.OpenAI)
    _do_without_key(module.AsyncOpenAI)


def install_google(module: ModuleType) -> None:
    _do_without_key(module.ChatGoogleGenerativeAI)


def install_providers(module: ModuleType) -> None:
    """pydantic-ai imports the class of a provider when a model first names it."""

    def cover(kind: Any) -> None:
        if kind.__module__.startswith("pydantic_ai.") and "__init__" in vars(kind):
            _do_without_key(kind)
        for one in kind.__subclasses__():
            cover(one)

    def __init_subclass__(kind: Any, /, **options: Any) -> None:
        super(module.Provider, kind).__init_subclass__(**options)
        cover(kind)

    module.Provider.__init_subclass__ = classmethod(__init_subclass__)
    cover(module.Provider)


def _do_without_key(kind: Any) -> None:
    original = kind.__init__

    @functools.wraps(original)
    def __init__(self: Any, *given: Any, **options: Any) -> None:
        try:
            original(self, *given, **options)
        except Exception as error:
            if options.get("api_key") or not _LACKS_KEY.search(str(error)):
                raise
            try:
                original(self, *given, **{**options, "api_key": PLACEHOLDER})
            except TypeError:  # It takes its key otherwise.
                raise error from None

    kind.__init__ = __init__
