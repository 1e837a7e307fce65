"""The extras of AIP's package, and the hint that names the one to install."""

from __future__ import annotations

# Modules that only an extra brings, and that the code of an agent or of AIP may import.
BY_MODULE = {
    "langchain_core": "langgraph",
    "langgraph": "langgraph",
    "openai": "openai",
    "pydantic_ai": "pydantic-ai",
}


def install_command(extra: str) -> str:
    return f"pip install 'agent-infrastructure-platform[{extra}]'"


def hint_for(error: BaseException) -> str:
    """The command that installs the module which an import has missed; "" for any other error or module."""
    for raised in (error, error.__cause__):  # Frameworks wrap the error in their own.
        if isinstance(raised, ModuleNotFoundError) and raised.name in BY_MODULE:
            return install_command(BY_MODULE[raised.name])
    return ""
