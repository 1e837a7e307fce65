"""Maps optional modules to the package extras that install them, for hints in import errors."""

from __future__ import annotations

# The extra that installs each optional module which an agent or AIP may import.
BY_MODULE = {
    "langchain_core": "langgraph",
    "langgraph": "langgraph",
    "openai": "openai",
    "pydantic_ai": "pydantic-ai",
}


def install_command(extra: str) -> str:
    return f"pip install 'agent-infrastructure-platform[{extra}]'"


def hint_for(error: BaseException) -> str:
    """Return the command that installs the module missing in an import error; "" for any other error or module."""
    for raised in (error, error.__cause__):  # Frameworks wrap the import error in their own exception.
        if isinstance(raised, ModuleNotFoundError) and raised.name in BY_MODULE:
            return install_command(BY_MODULE[raised.name])
    return ""
