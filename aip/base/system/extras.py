"""AIP's two distributions, their extras, and the errors for an extra that is missing.

Both distributions have the same source. The whole one requires every package of `[project] dependencies`. The slim one moves most
of them into the extras of `[tool.aip.slim]`, so a feature calls `require` before it starts any work that needs one of those.
`require` reads the slim distribution's own metadata, and so it accepts everything in the whole distribution and in a checkout.
"""

from __future__ import annotations

from functools import cache

from ...errors import ExtraMissing

WHOLE = "agent-infrastructure-platform"
SLIM = f"{WHOLE}-slim"
# The extra that installs each optional module which an agent or AIP may import.
BY_MODULE = {
    "langchain_core": "langgraph",
    "langgraph": "langgraph",
    "openai": "openai",
    "pydantic_ai": "pydantic-ai",
}
# The extras that only the slim distribution has, with the modules that AIP imports from them.
SLIM_MODULES = {
    "a2a": ("a2a",),
    "keys": ("keyring", "nacl", "py_ecc"),
    "mcp": ("mcp", "mcp_types"),
    "memory": ("Stemmer", "faiss", "huggingface_hub", "numpy", "regex", "safetensors", "tokenizers"),
    "opa": ("opa_client",),
    "ray": ("jsonschema", "ray"),
    "web": ("fastapi", "networkx", "starlette", "uvicorn"),
}


def version_of(distribution: str) -> str | None:
    """Return the version of a distribution, or None if it is not installed."""
    from importlib import metadata  # Imported late: most commands never ask.

    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None


@cache
def installed_name() -> str:
    """Return the name of AIP's distribution in this environment. If both are installed, it is the whole one."""
    return SLIM if version_of(SLIM) and not version_of(WHOLE) else WHOLE


def install_command(extra: str) -> str:
    return f"pip install '{installed_name()}[{extra}]'"


@cache
def lacks(extra: str) -> bool:
    """Return whether AIP is slim, and a package of this extra is missing or has a version that the extra does not allow."""
    if installed_name() != SLIM:
        return False
    from packaging.requirements import Requirement  # Imported late: a container has no `packaging`.

    from .requirements import is_met

    return not is_met(Requirement(f"{SLIM}[{extra}]"))


def missing(extra: str, feature: str, otherwise: str = "") -> ExtraMissing:
    """Return the error for a feature whose extra is not installed. `otherwise` is a cure that needs no installation."""
    hint = ", or ".join(filter(None, [install_command(extra), otherwise]))
    return ExtraMissing(
        f"{feature} needs the extra `{extra}`, which is not installed", hint=hint, extra=extra
    )


def require(extra: str, feature: str, otherwise: str = "") -> None:
    """Raise `ExtraMissing` if the slim distribution lacks this extra."""
    if lacks(extra):
        raise missing(extra, feature, otherwise)


def extra_for(error: BaseException) -> str:
    """Return the extra that installs the module missing in an import error; "" for any other error or module."""
    for raised in (error, error.__cause__):  # Frameworks wrap the import error in their own exception.
        if isinstance(raised, ModuleNotFoundError):
            of_slim = (
                extra for extra, modules in SLIM_MODULES.items() if raised.name in modules and lacks(extra)
            )
            if extra := next(of_slim, BY_MODULE.get(raised.name or "")):
                return extra
    return ""


def hint_for(error: BaseException) -> str:
    """Return the command that installs the module missing in an import error; "" for any other error or module."""
    return install_command(extra) if (extra := extra_for(error)) else ""
