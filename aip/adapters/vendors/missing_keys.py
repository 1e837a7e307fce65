"""Lets an author's code create a vendor's client without an API key, since one of the plan's models will answer.

A constructor that fails for lack of a key is run again with `PLACEHOLDER`. The environment is not changed: a placeholder there
would hide the real key in a `.env` file or in `aip secret`, and would reach child processes. No request is ever sent with the
placeholder (`check_key`, and `runtime/turns/backstop.py`), so a vendor never gets a prompt meant for the plan's model.

If the author's code catches the constructor's error, it handles a missing key itself, so the error is still raised to it. This
does not apply under the plan setting `ungoverned: refuse`, where the code could not use a key of its own anyway.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from ...errors import UsageError
from ...runtime.current_turn import current_turn
from ...runtime.durable.introspection import is_caught
from ...runtime.turns.backstop import PLACEHOLDERS
from ...runtime.turns.ungoverned import UNSERVED, cure

PLACEHOLDER = "no-key-is-set-and-no-model-of-the-plan-serves-this"
KEYLESS = "_aip_keyless"  # Marks a provider that has no key, since each SDK stores its key differently.
HOOKED = ("openai.", "anthropic.")
_LACKS_KEY = re.compile(r"[A-Z]_API_KEY\b")


def check_key(client: Any, model: str, why: str = "") -> None:
    """Raise `UsageError` if a client would send the placeholder key. `why` says why no plan model served the request."""
    if getattr(client, "api_key", None) != PLACEHOLDER and not hasattr(client, KEYLESS):
        return
    what = f"model {model}" if model else "this request"
    raise UsageError(
        f"the client for {what} has no API key, and {why or 'no model of the plan could serve the request'}",
        hint=f"{cure(what, why or UNSERVED)}; or set the vendor's key, such as OPENAI_API_KEY, before the client is made",
    )


def install_openai(module: ModuleType) -> None:
    _do_without_key(module.OpenAI)
    _do_without_key(module.AsyncOpenAI)


def install_google(module: ModuleType) -> None:
    _do_without_key(module.ChatGoogleGenerativeAI)
    _do_without_key(module.GoogleGenerativeAIEmbeddings)


def install_providers(module: ModuleType) -> None:
    def cover(kind: Any) -> None:
        if "__init__" in vars(kind):
            _do_without_key(kind, KEYLESS)

    _for_subclasses(module.Provider, cover)


def install_models(module: ModuleType) -> None:
    _for_subclasses(module.Model, _check_provider)


def _for_subclasses(base: Any, change: Callable[[Any], None]) -> None:
    """Apply `change` to current and future subclasses, since pydantic-ai imports a vendor's classes on first use."""

    def cover(kind: Any) -> None:
        if kind.__module__.startswith("pydantic_ai."):
            change(kind)
        for subclass in kind.__subclasses__():
            cover(subclass)

    before = vars(base).get("__init_subclass__")

    def __init_subclass__(kind: Any, /, **options: Any) -> None:
        (before.__get__(None, kind) if before else super(base, kind).__init_subclass__)(**options)
        cover(kind)

    base.__init_subclass__ = classmethod(__init_subclass__)
    cover(base)


def _check_provider(kind: Any) -> None:
    """Patch the pydantic-ai model class `kind`, so that it refuses a request that would carry AIP's placeholder API key.

    The check is skipped if the model uses a client from the `openai` or `anthropic` package. AIP intercepts those clients at a
    later point, and may still send their requests to one of the plan's models.
    """

    def checked(send: Any) -> Any:
        @functools.wraps(send)
        def request(self: Any, *given: Any, **options: Any) -> Any:
            provider: Any = None if hasattr(self, "wrapped") else self.provider
            if hasattr(provider, KEYLESS) and not type(provider.client).__module__.startswith(HOOKED):
                check_key(provider, self.model_name)
            return send(self, *given, **options)

        return request

    for name in vars(kind).keys() & {"request", "request_stream", "count_tokens"}:
        setattr(kind, name, checked(vars(kind)[name]))


def _do_without_key(kind: Any, mark: str = "") -> None:
    original = kind.__init__

    @functools.wraps(original)
    def __init__(self: Any, *given: Any, **options: Any) -> None:
        try:
            original(self, *given, **options)
        except Exception as error:
            if options.get("api_key") or not _LACKS_KEY.search(str(error)) or _is_expected(error):
                raise
            try:
                original(self, *given, **{**options, "api_key": PLACEHOLDER})
            except TypeError:  # The constructor has no `api_key` parameter.
                raise error from None
            PLACEHOLDERS.add(PLACEHOLDER)
            if mark:
                setattr(self, mark, True)

    kind.__init__ = __init__


def _is_expected(error: Exception) -> bool:
    return not getattr(current_turn(), "refuses_ungoverned", False) and is_caught(error, sys._getframe(1))
