"""Maps the content of a message to a capability and its arguments.

If the message names no capability, the agent's only capability is called. If the agent has several, `ask` is called. If the
content is a map, it holds the arguments. If the content is a text, it goes to the capability's only string parameter.

If the capability has a parameter of type `aip.Message`, that parameter receives the complete message. Otherwise the message is
split up. Its data becomes keyword arguments, and its text goes to the one remaining string parameter. Its files go to a
parameter of type `aip.File`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..errors import InvalidPayload, UnknownCapability
from ..message import is_message, takes_message, text_message, text_of

ASK = "ask"


class UnfitContent(InvalidPayload):
    """The message has files, but the capability takes none. Give it a parameter `message: aip.Message`."""

    code = "payload.content"


def addressed(
    manifest: Mapping[str, Any], capability: str, content: str | Mapping[str, Any]
) -> tuple[str, dict[str, Any]]:
    """Return the capability and arguments for a message's content. Raises `UnknownCapability` or `InvalidPayload`."""
    declared: Mapping[str, Any] = manifest["capabilities"]
    if not capability:
        capability = next(iter(declared)) if len(declared) == 1 else ASK
    if capability not in declared and not manifest["open_ended"]:
        has = ", ".join(sorted(declared)) or "none that is declared"
        raise UnknownCapability(f"{manifest['type']} has no capability {capability!r}", hint=f"it has: {has}")
    schema = declared[capability]["input"] if capability in declared else {}
    if capability == ASK and ASK not in declared:  # An open-ended agent takes a text as the usual `prompt`.
        schema = {"properties": {"prompt": {"type": "string"}}}
    properties = schema.get("properties", {})
    whole = next((name for name, field in properties.items() if takes_message(field, schema)), "")
    if whole and isinstance(content, str):
        content = text_message(content)
    if is_message(content):
        assert not isinstance(content, str)
        if whole:
            return capability, {whole: dict(content)}
        parts, files = _without_files(content["parts"], properties)
        text, arguments = _plain(capability, parts)
        arguments |= files
        if files and text is None and "prompt" in properties:
            arguments.setdefault("prompt", "")
    else:
        text, arguments = (content, {}) if isinstance(content, str) else (None, dict(content))
    if text is not None:
        is_alone = not arguments
        arguments[_text_parameter(capability, schema, arguments)] = text
        if is_alone:
            return capability, arguments
    missing = [name for name in schema.get("required", ()) if name not in arguments]
    unknown = [name for name in arguments if capability in declared and name not in properties]
    if missing or unknown:
        raise InvalidPayload(
            f"{capability} got wrong arguments: missing {missing}, unknown {unknown}",
            hint=f"it takes: {', '.join(properties) or 'nothing'}",
        )
    return capability, arguments


def _text_parameter(capability: str, schema: Mapping[str, Any], given: Mapping[str, Any]) -> str:
    """Return the name of the capability's parameter that receives a message's text.

    The candidates are the string parameters that have no value in `given`. If any of them are required, only those count.
    Raises `InvalidPayload` unless exactly one candidate remains.
    """
    properties = schema.get("properties", {})
    texts = [
        str(name) for name, field in properties.items() if field.get("type") == "string" and name not in given
    ]
    fitting = [name for name in texts if name in schema.get("required", ())] or texts
    if len(fitting) != 1:
        raise InvalidPayload(
            f"cannot pass plain text: {capability} has {len(fitting)} text parameters instead of exactly one",
            hint="send a map with its arguments by name",
        )
    return fitting[0]


def file_parameter(properties: Mapping[str, Any]) -> str:
    """Return the name of the first parameter that takes one or more `aip.File`s, or ""."""
    return next((name for name, field in properties.items() if "aip-file:" in str(field)), "")


def _without_files(parts: list[Any], properties: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Split the files from a message's parts. Return the remaining parts, and the files as a keyword argument."""
    files = [part for part in parts if part.get("type") in ("blob", "image")]
    if not files or not (name := file_parameter(properties)):
        return parts, {}
    is_list = any(sub.get("type") == "array" for sub in properties[name].get("anyOf", [properties[name]]))
    if len(files) > 1 and not is_list:
        raise InvalidPayload(f"{name} takes one file, but the message has {len(files)}")
    return [part for part in parts if part not in files], {name: files if is_list else files[0]}


def _plain(capability: str, parts: list[Mapping[str, Any]]) -> tuple[str | None, dict[str, Any]]:
    """Return the text and the data of a message's parts. Raises `UnfitContent` for any other type of part."""
    kinds = {part.get("type") for part in parts}
    if others := kinds - {"text", "data"}:
        raise UnfitContent(
            f"{capability} takes no part of the type {', '.join(sorted(map(str, others)))}",
            hint="it takes text and data; a parameter of the type aip.Message accepts parts of any type",
        )
    data: dict[str, Any] = {}
    for part in parts:
        if part["type"] == "data":
            if not isinstance(part["data"], Mapping):
                raise InvalidPayload(
                    f"{capability} takes its arguments by name", hint="send an object as data"
                )
            data |= part["data"]
    return text_of(parts) if "text" in kinds else None, data


def joined(parts: list[Any]) -> Any:
    """Join the parts of a streamed answer if they are all strings; otherwise return them as a list."""
    return "".join(parts) if parts and all(isinstance(part, str) for part in parts) else parts
