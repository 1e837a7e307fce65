"""Parses a plan's `agents:`, `models:` and `tools:`. Each entry becomes an `AgentSpec`, since a task can only call agents.

    entry          what it declares
    agents.NAME    the author's own class or function; or, with `use: mcp://…`, one tool server
    models.NAME    a language model, given by its endpoint or as `PROVIDER:NAME`; it becomes the agent `models.NAME`
    tools.NAME     an outside MCP server; it becomes the agent `tools.NAME`, in a process of its own

The agents for models and tool servers run only AIP's own code. So the plan author's code never shares a process with their API
keys. The plan file gives model prices in USD per million tokens. `AgentSpec.config` has them in micro-dollars per million
tokens.

The keys are declared at the end of this module, and those of a model in `models.py`.

Tool servers are not trusted. A server chooses which tools it offers, and may offer others tomorrow. So the plan must list the
tools that may be called (`allow`), and those that change the outside world (`effects`). The plan also lists the calls that need
a person's approval (`approval`). It sets the server's environment variables (`env`) and working directory (`cwd`) too.

An agent with `use: mcp://…` is a short form of a `tools:` entry. The entry's other keys go under the agent's `config`:

    value of `use`                            equivalent entry
    mcp://stdio/python -m mcp_server_time     tools: {NAME: {command: [python, -m, mcp_server_time]}}
    mcp://tools.example.com/mcp               tools: {NAME: {url: "https://tools.example.com/mcp"}}

An address is refused if a shell, a proxy or a person could misread it. Such a server must be declared under `tools:` instead.

`use: a2a://agents.example.com/PATH` is an outside agent that speaks A2A. It is called by https (http on localhost).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from ...base.formats.amounts import unit_of
from ...base.formats.spelling import identity, normal_name
from ...base.formats.text_file import nearest
from ...base.ids import OWN_CODE, TOOLS_ONCE_PER
from ..expressions.cel import ExpressionInvalid
from ..expressions.expression import Expression
from ..plan import AgentSpec, Isolation, Plan, Restart
from . import vocabulary as v
from .document import Node
from .message_limits import MESSAGE_LIMITS, PRIORITY, message_limits
from .problem import quoted
from .reader import (
    BOOLEAN,
    CONSTANTS,
    DURATION,
    MAP,
    NAMES,
    SECRET,
    TEXT,
    Key,
    Reader,
    Section,
    ValueType,
    at_most,
    choice,
    duration,
    either,
    integer,
    map_of,
    named,
    number,
    size,
    text,
    texts,
)

MODEL_AGENT = "aip.models.agent:ModelAgent"
# The names by which an entry of `agents:` can refer to the model agent class.
MODEL_AGENTS = frozenset({MODEL_AGENT, "aip.models:ModelAgent"})
TOOL_SERVER = "aip.protocols.mcp.tool_server:ToolServer"
REMOTE_AGENT = "aip.protocols.a2a.remote_agent:RemoteAgent"
AT_CONTROL_KEYS = (
    "command",
    "effects",
    "once_per",
    "login",
    "sampling",
)  # A tool server whose settings have any of these keys can be called only from the control node.
OUTSIDE = frozenset({TOOL_SERVER, REMOTE_AGENT})  # These agents pass their arguments on to third-party code.
TOOL_TIMEOUT_S = 30.0  # A tool that is silent for longer is more often stuck than busy.
ANY_TOOL = "*"
TOOL_LISTS = ("safe", "may_repeat")

_ALLOW_HINT = "name the tools that may be called, or write ['*'] for all"
_APPROVERS_HINT = "such as approvers: [role:editor, user:ada]"
_FIELD_HINT = "name the arguments that identify the business, such as order_id"
_FIELD_FORM = r"^[A-Za-z_][\w-]{0,127}(\.[A-Za-z_][\w-]{0,127}){0,7}$"
_ONCE_PER = named(
    v.TOOL_FORM,
    "write the tool's name",
    either(
        text(_FIELD_FORM, _FIELD_HINT),
        texts(_FIELD_FORM, _FIELD_HINT),
        lambda value: not isinstance(value, str),
    ),
)
_STDIO = f"{v.MCP}stdio/"
_THIS_MACHINE = re.compile(r"(localhost|127\.[0-9.]+)(:[0-9]+)?/", re.IGNORECASE)
_SECRET_BY_NAME = re.compile(r"(^|[-_])(authorization|cookie|token|secret|password|api[-_]?key)\Z", re.I)
_LIKE_A_REFERENCE = re.compile(r"secret:\w")
_TOOL = re.compile(v.TOOL_FORM.removeprefix("^").removesuffix("$"))


def agent(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> AgentSpec:
    """Parse an entry of `agents:`."""
    use = node.value.get("use") if isinstance(node.value, dict) else None
    if use is not None and isinstance(use.value, str):
        if use.value.startswith(v.MCP):
            return _tool_server_by_address(reader, name, node, place)
        if use.value.startswith(v.A2A):
            return _remote_agent(reader, name, node, place)
    section = reader.section(node, AGENT, f"agents.{name}")
    isolation = section.read("isolation")
    low, high = _replicas(section)
    resources = section.read("resources")
    memory_bytes = resources.read("memory") if resources else None
    if isolation == Isolation.CONTAINER:
        _refuse_in_container(section)
        if resources and memory_bytes is not None and memory_bytes < v.SANDBOX_MEMORY_BYTES_MIN:
            message = f"{resources.path('memory')} is less than the Python interpreter of a sandbox needs"
            hint = f"give it {v.SANDBOX_MEMORY_BYTES_MIN >> 20}Mi or more, or leave it out for 1Gi"
            reader.problem("plan.value", resources["memory"], message, hint)
    return AgentSpec(
        name=name,
        use=_use(section),
        replicas_min=low,
        replicas_max=high,
        isolation=Isolation(isolation),
        density=section.read("density"),
        cpu=resources.read("cpu") if resources else None,
        memory_bytes=memory_bytes,
        runtime_env=section["runtime_env"].plain() if section.read("runtime_env") else {},
        restart=_restart(section),
        position=reader.position(place),
        config=_agent_config(section),
        effects=tuple(section.read("effects") or ()),
        image=_image(section, isolation),
        node=section.read("node") or "",
        data=_data(section, isolation),
        message_limits=message_limits(section),
        priority=section.read("priority") or "",
    )


def _data(found: Section, isolation: str) -> str:
    name = found.read("data")
    conflicts = (
        ("node" in found, "the folder is on the control node", "remove node"),
        (isolation == Isolation.CONTAINER, "a sandbox keeps no files", "use ctx.checkpoint, or a memory"),
        (
            "use" in found and str(found["use"].value).startswith(OWN_CODE),
            "AIP's own agents use none",
            "remove it",
        ),
    )
    for holds, why, hint in conflicts:
        if name and holds:
            found.problem("data", "plan.value", f"{found.path('data')}: {why}", hint)
    return name or ""


def _use(found: Section) -> str:
    found.require("use", "name its class: use: my_agents:Researcher")
    if "use" not in found:
        return ""
    use = found["use"]
    if isinstance(use.value, str) and use.value.startswith(v.NOT_YET_USES):
        found.reader.not_yet(use, f"{found.path('use')}: {quoted(use.value)}")
        return ""
    return found.read("use") or ""


def _replicas(found: Section) -> tuple[int, int]:
    if isinstance(limits := found.read("replicas"), int):
        return limits, limits
    low = limits.written("min") if "min" in limits else limits.read("min")
    high = limits.read("max") if "max" in limits else max(low or 1, 1)
    if low is not None and high is not None and low > high:
        message = f"{limits.path('min')} is {low}, which is more than max ({high})"
        found.reader.problem("plan.value", limits.node, message, "swap them")
    return low or 0, high or 1


def _restart(found: Section) -> Restart:
    if (rule := found.read("restart")) is None:
        return Restart()
    return Restart(max=rule.read("max"), strategy=rule.read("strategy"), within_s=rule.read("within"))


def _image(found: Section, isolation: str) -> str:
    if "image" in found and isolation != Isolation.CONTAINER:
        message = f"{found.path('image')} is for agents in containers only"
        found.reader.problem(
            "plan.value", found["image"], message, "add isolation: container, or remove image"
        )
        return ""
    return found.read("image") or ""


def _refuse_in_container(found: Section) -> None:
    """Report settings that conflict with a sandbox.

    AIP's own agents cannot be sandboxed, and `runtime_env` would run a sandboxed agent's code outside its sandbox.
    """
    use = found["use"].value if "use" in found else None
    if isinstance(use, str) and use.startswith(OWN_CODE):
        message = f"{found.path('isolation')}: container is for the author's code, and {use} is AIP's own"
        found.reader.problem("plan.value", found["isolation"], message, "remove isolation")
    if "runtime_env" in found:
        message = f"{found.path('runtime_env')} would run code of the agent outside its container"
        hint = "remove it and install the agent's packages where AIP is installed, or remove isolation"
        found.reader.problem("plan.value", found["runtime_env"], message, hint)


# Model agents


def models_of(agents: Iterable[AgentSpec]) -> list[AgentSpec]:
    """Return the model agents, whether they are declared under `models:` or `agents:`."""
    return [spec for spec in agents if spec.use in MODEL_AGENTS]


def _agent_config(found: Section) -> Mapping[str, Any]:
    config: Mapping[str, Any] = found.read("config") or {}
    if "use" not in found or str(found["use"].value) not in MODEL_AGENTS:
        return {**config, TOOLS_ONCE_PER: once_per} if (once_per := _once_per(found)) else config
    from ...models.profiles.names import with_defaults

    # Fill in defaults now, not in the agent's process: rules and policies must see the model's URL and which API key it uses.
    return with_defaults(config)


def _once_per(found: Section) -> dict[str, list[str]]:
    by_tool = found.values("once_per", found.read("once_per")) if "once_per" in found else {}
    for name in (name for name, fields in by_tool.items() if not fields):
        found.problem(
            "once_per", "plan.value", f"{found.path('once_per')}.{name} names no argument", _FIELD_HINT
        )
    return {name: [fields] if isinstance(fields, str) else fields for name, fields in by_tool.items()}


def refuse_unpriced(
    reader: Reader, agents: Iterable[AgentSpec], budgets: Mapping[str, Mapping[str, int]]
) -> None:
    """Require prices of every model if any budget limits money, since spending without prices cannot be counted."""
    limited = next((where for where, budget in budgets.items() if "usd_micro" in map(unit_of, budget)), None)
    for spec in models_of(agents) if limited is not None else ():
        # A provider's model gets its prices when the plan is submitted (`aip/client/deployment/model_settings.py`).
        if "prices" not in spec.config and "provider" not in spec.config:
            reader.problem(
                "plan.price",
                spec.position,
                f"{spec.name} has no prices, but {limited} limits money",
                "add prices: {input: USD, output: USD} per million tokens, or 0 if it costs nothing",
            )


def own_agent(
    reader: Reader,
    name: str,
    use: str,
    isolation: Isolation,
    place: tuple[int, int],
    config: Mapping[str, Any],
) -> AgentSpec:
    """Build the spec of an agent whose class is part of AIP. It starts on its first call."""
    return AgentSpec(
        name=name,
        use=use,
        replicas_min=0,
        replicas_max=1,
        isolation=isolation,
        density=None,
        cpu=None,
        memory_bytes=None,
        runtime_env={},
        restart=Restart(),
        position=reader.position(place),
        config=config,
    )


def _url(reader: Reader, node: Node, what: str, form: str, hint: str) -> str | None:
    if isinstance(node.value, str) and "@" in node.value:
        # A URL with `@` may contain a password. `Reader.secret` rejects the URL without quoting it in the error message.
        reader.secret(node, what)
        return None
    return reader.text(node, what, form, hint)


# Tool servers


def tool_server(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> AgentSpec:
    """Parse an entry of `tools:`."""
    section = reader.section(node, TOOL, f"tools.{name}")
    if isinstance(node.value, dict):
        if ("command" in section) == ("url" in section):
            code = "plan.missing" if "url" not in section else "plan.value"
            message = f"{section.what} needs either command or url"
            reader.problem(code, node, message, "such as command: [python, -m, mcp_server_time]")
        else:
            _refuse_other_transport(section, "command" if "command" in section else "url")
        section.require("allow", _ALLOW_HINT)
    config = {"timeout_s": TOOL_TIMEOUT_S, "name": name, **_server_config(section)}
    return replace(
        own_agent(reader, section.what, TOOL_SERVER, Isolation.PROCESS, place, config),
        **_tool_lists(section, config),
    )


def _tool_server_by_address(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> AgentSpec:
    """Parse an entry of `agents:` with `use: mcp://…`."""
    section = _only_configured(reader, name, node, "a tool server")
    address = _address(section)
    config = {"timeout_s": TOOL_TIMEOUT_S, "name": name, **address}
    lists: dict[str, Any] = {}
    if "config" not in section:
        reader.missing(node, f"{section.path('config')}.allow", _ALLOW_HINT)
    else:
        settings = reader.section(section["config"], TOOL_CONFIG, section.path("config"))
        settings.require("allow", _ALLOW_HINT)
        for transport in address:
            _refuse_other_transport(settings, transport)
        config |= _server_config(settings)
        lists = _tool_lists(settings, config)
    return replace(own_agent(reader, name, TOOL_SERVER, Isolation.PROCESS, place, config), **lists)


def _tool_lists(found: Section, config: Mapping[str, Any]) -> dict[str, Any]:
    """Read a tool server's `safe` and `may_repeat`, and report the settings that contradict them."""
    lists = {key: tuple(found.read(key) or ()) for key in TOOL_LISTS if key in found}
    effects = config.get("effects") or ()
    for key, names in lists.items():
        other = "effects" if key == "safe" else "once_per"
        if (key == "safe" and ANY_TOOL in effects) or set(map(identity, names)) & set(
            map(identity, config.get(other) or ())
        ):
            message = f"{found.path(key)} names a tool that `effects` or `once_per` has too"
            found.problem(key, "plan.value", message, "keep it in one of them")
        _refuse_not_allowed(found, key, config.get("allow") or [ANY_TOOL])
    if config.get("calls_from") == "caller" and ANY_TOOL not in lists.get("safe", ()):
        message = f"{found.what} has effects, so only the control node can call it"
        found.problem(
            "calls_from",
            "plan.value",
            message,
            "write `safe: ['*']` if its tools only read, or leave calls_from out",
        )
    return lists


def _only_configured(reader: Reader, name: str, node: Node, what: str) -> Section:
    """Read an `agents:` entry that has an address instead of a class, and report any key but `use` and `config`."""
    section = reader.section(node, AGENT, f"agents.{name}")
    for key in section.entries:
        if key not in ("use", "config"):
            message = (
                f"{section.path(key)} only applies to agents of the plan's own code, and this one is {what}"
            )
            section.problem(key, "plan.value", message, f"remove {key}")
    return section


def _remote_agent(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> AgentSpec:
    """Parse an entry of `agents:` with `use: a2a://…`."""
    section = _only_configured(reader, name, node, "an outside agent")
    config: dict[str, Any] = {"name": name}
    if "@" in str(section["use"].value):
        reader.secret(section["use"], section.path("use"))
    elif (address := section.read("use", form=v.A2A_FORM, hint=f"write {v.A2A}HOST/PATH")) is not None:
        host = address.removeprefix(v.A2A)
        config["url"] = f"{'http' if _THIS_MACHINE.match(f'{host}/') else 'https'}://{host}"
    lists: dict[str, Any] = {}
    if "config" in section:
        settings = reader.section(section["config"], A2A_CONFIG, section.path("config"))
        config |= _server_config(settings)
        lists = _tool_lists(settings, config)
    return replace(own_agent(reader, name, REMOTE_AGENT, Isolation.CELL, place, config), **lists)


def _address(found: Section) -> dict[str, Any]:
    """Convert an mcp:// address into a `command` or `url` setting. Return {} if the address is invalid."""
    address = str(found["use"].value)
    if address.startswith(_STDIO):
        hint = f"write {_STDIO}PROGRAM WORD WORD, or tools: {{NAME: {{command: [PROGRAM, WORD]}}}} for other words"
        command = found.read("use", form=v.MCP_COMMAND_FORM, hint=hint)
        return {} if command is None else {"command": command.removeprefix(_STDIO).split(" ")}
    host = address.removeprefix(v.MCP)
    if "@" in host:
        found.reader.secret(found["use"], found.path("use"))
        return {}
    if _THIS_MACHINE.match(host):
        message = f"{found.path('use')} stands for https, which servers on this machine seldom speak"
        hint = 'write it under tools: {NAME: {url: "http://…"}}'
        found.reader.problem("plan.value", found["use"], message, hint)
        return {}
    hint = f'write {v.MCP}HOST/PATH or {_STDIO}PROGRAM, or tools: {{NAME: {{url: "…"}}}} for other addresses'
    url = found.read("use", form=v.MCP_HOST_FORM, hint=hint)
    return {} if url is None else {"url": "https://" + url.removeprefix(v.MCP)}


def _refuse_other_transport(found: Section, transport: str) -> None:
    """Report keys of the other transport: `env` and `cwd` need a command, `headers` and `login` need a URL."""
    wrong, needed = (
        (("headers", "login"), "a url") if transport == "command" else (("env", "cwd"), "a command")
    )
    for key in wrong:
        if key in found:
            found.problem(
                key, "plan.value", f"{found.path(key)} is for servers with {needed} only", f"remove {key}"
            )


def _server_config(found: Section) -> dict[str, Any]:
    """Read a tool server's settings for `aip.protocols.mcp`, which has the defaults for any that the plan omits."""
    config: dict[str, Any] = {}
    is_personal = "login" in found and found["login"].value == v.PERSONAL
    for key in found.entries:
        if key in ("client_id", "client_secret") and not (is_personal and "client_id" in found):
            message = f"{found.path(key)} is for personal logins with a registered client"
            found.problem(key, "plan.value", message, "write `login: personal` and `client_id`")
        elif key not in ("approval", "once_per", *TOOL_LISTS):
            config[key + found.keys[key].type.suffix] = found.written(key)
        if key == "session" and config[key] == "shared" and is_personal:
            message = f"{found.what} has personal logins, so its session cannot be shared"
            found.problem(key, "plan.value", message, "write person or conversation")
        if key == "sessions_max" and ("session" not in found or found["session"].value == "shared"):
            message = f"{found.path(key)} is for sessions that have an owner"
            found.problem(key, "plan.value", message, "write `session: person` or `session: conversation`")
        if (
            key == "calls_from"
            and config[key] == "caller"
            and (bound := [name for name in AT_CONTROL_KEYS if name in found])
        ):
            message = f"{found.what} has `{bound[0]}`, so only the control node can call it"
            found.reader.problem("plan.value", found[key], message, "leave calls_from out")
    _refuse_not_allowed(found, "effects", config.get("allow") or [ANY_TOOL])
    if once_per := _once_per(found):
        effects = config.get("effects") or []
        config |= {
            "once_per": once_per,
            "effects": effects if ANY_TOOL in effects else [*dict.fromkeys([*effects, *once_per])],
        }
    if "approval" in found:
        config["approval"] = _approvals(found, config.get("allow") or [ANY_TOOL])
    return {key: value for key, value in config.items() if value is not None}


def _approvals(found: Section, allow: list[str]) -> dict[str, dict[str, Any]]:
    """Map each tool name under `approval` to its settings, in the format of `aip.Approval.from_json`.

    Report names that are not in `allow`. Such a name may be misspelled, and the real tool would then run without approval.
    """
    reader, node, what = found.reader, found["approval"], found.path("approval")
    entries = found.read("approval")
    if len(entries) > v.WORDS_MAX:
        reader.problem(
            "plan.value", node, f"{what} names {len(entries)} tools; the limit is {v.WORDS_MAX}", "write '*'"
        )
    allowed, seen = set(map(normal_name, allow)), dict[str, str]()
    for name in entries:
        if ANY_TOOL not in (name, *allow) and normal_name(name) not in allowed:
            message = f"{what} names {quoted(name)}, but {found.path('allow')} does not"
            reader.problem("plan.value", node.keys[name], message, nearest(name, allow) or "add it to allow")
        elif (first := seen.setdefault(identity(name), name)) != name:
            message = f"{what} names one tool as {quoted(first)} and as {quoted(name)}"
            reader.problem("plan.value", node.keys[name], message, "keep one of them")
    return {
        name: _approval(reader.section(entry, APPROVAL, f"{what}.{name}")) for name, entry in entries.items()
    }


def _approval(found: Section) -> dict[str, Any]:
    reader, approvers = found.reader, found.read("approvers") or []
    if "approvers" in found and (found["approvers"].value == [] or len(approvers) > v.APPROVERS_MAX):
        message = f"{found.path('approvers')} must name 1 to {v.APPROVERS_MAX} persons or roles"
        reader.problem("plan.value", found["approvers"], message, _APPROVERS_HINT)
    when = found.read("when")
    if when is not None:
        try:
            # Check only the syntax: argument names are unknown until the server runs.
            Expression(when, roots=None)
        except ExpressionInvalid as error:
            hint = "write it without ${{ }}, such as usd > 50" if "${{" in when else error.hint
            reader.problem(error.code, found["when"], f"{found.path('when')}: {error.message}", hint)
    return {
        **({} if (excludes := found.read("exclude_requester")) is None else {"exclude_requester": excludes}),
        "approvers": approvers,
        "when": when or "",
        "question": found.read("question") or "",
        "expires_s": found.read("expires"),
    }


def _words(reader: Reader, node: Node, what: str) -> list[str] | None:
    """Parse `command` into a list of words. No shell interprets it, and a word may occur twice."""
    if isinstance(node.value, str):
        words = ", ".join(node.value.split())[:80]
        reader.problem("plan.type", node, f"{what} is a text, not a list of words", f"write [{words}]")
        return None
    if not reader.is_kind(node, list, what, "a list of words"):
        return None
    if not 1 <= len(node.value) <= v.WORDS_MAX:
        reader.problem("plan.value", node, f"{what} must have 1 to {v.WORDS_MAX} words")
        return None
    read = [reader.text(word, f"a word of {what}") for word in node.value]
    return [word for word in read if word is not None]


def _variables(reader: Reader, node: Node, what: str, form: str, has_words: bool) -> dict[str, str]:
    entries = reader.entries(node, what, form, "use letters, digits and _")
    if len(entries) > v.WORDS_MAX:
        reader.problem("plan.value", node, f"{what} has {len(entries)} entries; the limit is {v.WORDS_MAX}")
        return {}
    read: dict[str, str | None] = {}
    for name, value in entries.items():
        where = f"{what}.{name}"
        is_secret = _SECRET_BY_NAME.search(name) or _LIKE_A_REFERENCE.search(str(value.value))
        read[name] = reader.secret(value, where, word=has_words) if is_secret else reader.text(value, where)
    return {name: value for name, value in read.items() if value is not None}


def _tools(reader: Reader, node: Node, what: str) -> list[str]:
    names = reader.texts(node, what)
    if node.value == [] or len(names) > v.WORDS_MAX:
        reader.problem(
            "plan.value", node, f"{what} must name 1 to {v.WORDS_MAX} tools", "write ['*'] for all of them"
        )
    for name, item in names:
        if name != ANY_TOOL and not _TOOL.fullmatch(name):
            message = f"{what} cannot name {quoted(name[:40])}"
            reader.problem("plan.value", item, message, "write tools as their server names them")
        elif name == ANY_TOOL and len(names) > 1:
            reader.problem(
                "plan.value", item, f"{what} has '*' beside names", "keep either ['*'] or the names"
            )
    return [name for name, _ in names]


def _refuse_not_allowed(found: Section, key: str, allow: list[str]) -> None:
    """Report tools that are in the list `key` but not in `allow`. Only the author can tell which of the two lists is wrong."""
    named = found[key].value if key in found and ANY_TOOL not in allow else ()
    allowed = set(map(normal_name, allow))
    for item in named if isinstance(named, list) else ():
        if (
            isinstance(item.value, str)
            and _TOOL.fullmatch(item.value)
            and normal_name(item.value) not in allowed
        ):
            message = f"{found.path(key)} names {quoted(item.value)}, but {found.path('allow')} does not"
            found.reader.problem("plan.value", item, message, f"add it to allow, or remove it from {key}")


def servers_without_owner(plan: Plan) -> list[AgentSpec]:
    """Return the plan's tool servers whose connection might be shared between users.

    These servers set neither `session` nor `login: personal`.

    Only a service (a plan without tasks) has several users. For any other plan, the result is empty.
    """
    return [
        agent
        for agent in (() if plan.tasks else plan.agents.values())
        if agent.use == TOOL_SERVER
        and "session" not in agent.config
        and agent.config.get("login") != v.PERSONAL
    ]


def programs_of(agents: Iterable[AgentSpec]) -> dict[str, AgentSpec]:
    """Return the tool servers that the plan starts as programs, by name."""
    return {spec.name: spec for spec in agents if spec.use == TOOL_SERVER and "command" in spec.config}


# Keys


def variables(form: str, *, has_words: bool = True) -> ValueType:
    """Declare a map of texts, such as `env` or `headers`, whose names must match the regex `form`.

    If a name suggests a secret, its value must be `secret:NAME`. With `has_words`, a word such as `Bearer` may precede that.
    """
    return ValueType(
        "texts by name", named(form, "", TEXT).schema, partial(_variables, form=form, has_words=has_words)
    )


def url_type(form: str, hint: str) -> ValueType:
    return ValueType("a URL", text(form).schema, partial(_url, form=form, hint=hint))


def _agents_from(low: int) -> ValueType:
    return integer(low, lambda limits: limits.agents_per_cell_max)


REPLICAS = map_of(
    {
        "min": Key(_agents_from(0), "This many instances of the agent start with the run.", 1),
        "max": Key(
            _agents_from(1),
            "At most this many instances run at the same time. Without this key, it is `min`, but at least "
            "1.",
        ),
    }
)
RESOURCES = map_of(
    {
        "cpu": Key(
            number(0, 1024), "Each process of the agent reserves this many processor cores, such as `0.1`."
        ),
        "memory": Key(
            size(),
            "Each process of the agent reserves this much memory, such as `64Mi`. A container cannot use "
            "more.",
        ),
    }
)
RESTART = map_of(
    {
        "strategy": Key(
            choice(("one_for_one", "one_for_all", "rest_for_one")),
            "When a process of the agent fails, its supervisor restarts only that process (`one_for_one`), "
            "all of its processes (`one_for_all`), or that process and those that started after it "
            "(`rest_for_one`).",
            Restart().strategy,
        ),
        "max": Key(
            integer(0, 1_000),
            "The supervisor makes at most this many restarts during `within`. After that it gives up, and "
            "reports the failure to its own supervisor.",
            Restart().max,
        ),
        "within": Key(DURATION, "The restarts of this period count towards `max`.", Restart().within_s),
    }
)
AGENT = map_of(
    {
        "use": Key(
            replace(
                text(v.USE_FORM, "write module:Name, such as my_agents:Researcher"),
                schema={"anyOf": [*map(text, (v.USE_FORM, v.MCP_COMMAND_FORM, v.MCP_HOST_FORM, v.A2A_FORM))]},
            ),
            "The agent runs this class or function, written as `module:Name`. The module is beside the "
            "plan, or installed. An address names a tool server (`mcp://…`) or an outside agent (`a2a://…`) "
            "instead.",
            required=True,
        ),
        "key": Key(
            TEXT.having(minLength=1),
            "All runs share the one instance of the agent that has this key, and its state. The key may "
            "refer to inputs, as in `${{ inputs.user }}`. Without a key, each run has its own instance.",
        ),
        "replicas": Key(
            either(_agents_from(1), REPLICAS, lambda value: isinstance(value, dict)),
            "This many instances of the agent share its work. With `{min, max}`, further instances start "
            "when there is work for them.",
            1,
        ),
        "message_limits": Key(
            MESSAGE_LIMITS,
            "In a service, these limits decide when the messages for the agent start. They do not apply to "
            "direct calls, or to the turns of a chat.",
        ),
        "priority": PRIORITY,
        "isolation": Key(
            choice(Isolation),
            "With `cell`, many agents share one process. With `process`, each instance has its own. With "
            "`container`, it runs in a sandbox for untrusted code.",
            Isolation.CELL,
        ),
        "image": Key(
            text(
                v.IMAGE_FORM,
                "write NAME@sha256:DIGEST, because a tag can be moved to another image;"
                " `podman image inspect --format '{{.Digest}}' NAME` prints the digest",
            ),
            "With `isolation: container`, the agent runs in this image, written as `NAME@sha256:DIGEST`. "
            "Podman must have the image already. Without this key, the sandbox uses this machine's Python.",
        ),
        "density": Key(
            _agents_from(1),
            "At most this many instances of the agent share one process. Without this key, `limits.density` "
            "of aip.yaml applies, or a lower number for containers.",
        ),
        "resources": Key(
            RESOURCES, "Each process that hosts the agent reserves these resources on its node."
        ),
        "node": Key(
            text(
                v.NODE_FORM,
                "name a kind of node in lower case, such as edge or gpu, or leave it out for ordinary nodes",
            ),
            "On a cluster, the agent runs on nodes of this kind, such as `edge` or `gpu`. Without this key, "
            "it runs on ordinary nodes.",
        ),
        "data": Key(
            text(v.DATA_FORM, "give the folder a name in lower case, such as books; it is no path"),
            "The agent gets a lasting folder of this name as `ctx.data_dir`, such as `books`. It then runs "
            "on the control node.",
        ),
        "restart": Key(
            RESTART,
            "These settings decide how the processes that host the agent are restarted after a failure.",
        ),
        "runtime_env": Key(
            MAP, "Ray starts the agent's processes in this runtime environment. A container cannot have one."
        ),
        "config": Key(
            CONSTANTS,
            "The `Config` of the agent's class gets these values. Write a secret as `secret:NAME`. "
            "Expressions are not allowed.",
        ),
        "effects": Key(
            at_most(
                v.CONNECTORS_MAX,
                texts(v.CONNECTOR_FORM, "write connectors as the platform's effects.yaml names them"),
                "names {} connectors",
                "split the work among several agents",
            ),
            "The agent may use these connectors of the platform's effects.yaml. Without this key, it may "
            "use none.",
        ),
        "once_per": Key(
            _ONCE_PER,
            "Each of these tools of an agent framework happens once for the values of the arguments that are named, "
            "whoever asks, as with `{refund: order_id}`.",
        ),
    },
    v.NOT_YET["agent"],
)

# A model or a tool server gets only the keys that the plan writes. Its `Config` class applies the defaults, which the tables
# show as a plan would write them.
HEADERS = variables(v.HEADER_FORM)
MODEL_HINT = "name a model of the plan's `models`, without `models.`"
CALLS_FROM = Key(
    choice(("caller", "control")),
    "On a cluster, requests leave from the node of the calling agent (`caller`) or from the control node "
    "(`control`). Without this key, they leave from the caller's node, unless they need something that only "
    "the control node has.",
)
_WORDS = {"type": "array", "minItems": 1, "maxItems": v.WORDS_MAX}
_TOOLS = ValueType(
    NAMES.name,
    {"anyOf": [{"const": [ANY_TOOL]}, {**_WORDS, "items": text(v.TOOL_FORM), "uniqueItems": True}]},
    _tools,
)
APPROVAL = map_of(
    {
        "approvers": Key(
            texts(v.PERSON_OR_ROLE_FORM, _APPROVERS_HINT).having(minItems=1, maxItems=v.APPROVERS_MAX),
            "Any one of these persons may decide, written as `user:NAME` or `role:NAME`.",
            required=_APPROVERS_HINT,
        ),
        "when": Key(
            TEXT.having(minLength=1),
            "A call needs approval only if this CEL condition on its arguments is true, such as `usd > 50`. "
            "Without this key, every call needs approval.",
        ),
        "question": Key(TEXT, "The approver reads this text before the details of the call."),
        "expires": Key(
            DURATION, "A call counts as denied if nobody has decided after this long, such as `24h`."
        ),
        "exclude_requester": Key(
            BOOLEAN, f"The requester is the person for whom the call is made. {v.EXCLUDE_REQUESTER}"
        ),
    }
)
TOOL_CONFIG = map_of(  # `use: mcp://…` implies the two further keys of an entry of `tools:`.
    {
        "env": Key(
            variables(v.VARIABLE_FORM),
            "The server's program gets these environment variables, and inherits only `PATH`, `HOME` and "
            "`LANG`. Write a secret as `secret:NAME`.",
        ),
        "headers": Key(
            HEADERS,
            "Each request to the URL has these HTTP headers. Write a secret as `secret:NAME` or "
            "`Bearer secret:NAME`.",
        ),
        "allow": Key(
            _TOOLS,
            'Agents may call only these tools of the server; `["*"]` allows all. `resources.read` and `prompts.get` allow its '
            "resources and prompts.",
            required=True,
        ),
        "safe": Key(
            _TOOLS,
            'These tools only read; `["*"]` stands for all tools. Every other tool is an effect, so a retry does '
            "not repeat a call of it.",
        ),
        "may_repeat": Key(
            _TOOLS,
            "A model may call these effects again with equal arguments in one turn. A second equal call of any other "
            "waits for an approval.",
        ),
        "effects": Key(
            _TOOLS,
            'These tools are effects also beside `safe: ["*"]`. `["*"]` stands for all tools.',
        ),
        "once_per": Key(
            _ONCE_PER,
            "Each of these tools is an effect, and happens once for the values of the arguments that are named, whoever "
            "asks, as with `{refund: order_id}`.",
        ),
        "repeat_after_errors": Key(
            BOOLEAN,
            "With `false`, an effect that has reported an error may have acted, so a retry waits for a "
            "person. With `true`, a retry calls it again. The default is `false`.",
        ),
        "approval": Key(
            named(v.TOOL_OR_ANY_FORM, "write tools as their server names them, or '*' for all", APPROVAL),
            'A person must approve each call of the tools that are named here. `"*"` stands for all other tools.',
        ),
        "timeout": Key(duration(v.CALL_S_MAX), "One call of a tool may take this long.", TOOL_TIMEOUT_S),
        "start_timeout": Key(
            duration(v.TOOL_START_S_MAX), "The server has this long to start and list its tools.", "30s"
        ),
        "result_bytes_max": Key(
            size(v.TOOL_RESULT_BYTES_MAX), "An answer may have at most this size, such as `64Ki`.", "1Mi"
        ),
        "concurrency": Key(
            integer(1, v.TOOL_CALLS_MAX), "The server gets at most this many calls at the same time.", 8
        ),
        "calls_from": CALLS_FROM,
        "session": Key(
            choice(("shared", "person", "conversation")),
            "All callers use one session with the server (`shared`), or each `person` or each "
            "`conversation` has its own. Without this key, it is `person` with personal logins and in a "
            "service, and otherwise `shared`.",
        ),
        "sessions_max": Key(
            integer(1, v.SESSIONS_MAX),
            "At most this many sessions of persons or conversations are open at once. Without this key, the "
            "limit is 16 for a command and 256 for a URL.",
        ),
        "login": Key(
            either(
                SECRET,
                replace(choice([v.PERSONAL]), schema={"const": v.PERSONAL}),
                lambda value: value == v.PERSONAL,
            ),
            "The server at the URL is called with the OAuth login that `aip mcp login` has stored as this "
            "secret. With `personal`, each person logs in with their own account.",
        ),
        "client_id": Key(
            TEXT,
            "Personal logins use this OAuth client, given as its id or as the URL of its metadata. Without "
            "this key, AIP registers a client.",
        ),
        "client_secret": Key(
            SECRET, "This secret holds the password of the OAuth client that `client_id` names."
        ),
        "sampling": Key(
            text(v.PART_FORM, MODEL_HINT),
            "If the server asks for a model's answer, the model of this name under `models` gives it.",
        ),
        "protocol": Key(
            choice(("auto", "2025-11-25", "2026-07-28")),
            "AIP speaks this version of MCP with the server. With `auto`, the two negotiate the version.",
            "auto",
        ),
        "cwd": Key(
            TEXT, "The server's program runs in this folder. Without this key, it runs in the plan's folder."
        ),
    }
)
TOOL = map_of(
    {
        "command": Key(
            ValueType("a list of words", {**_WORDS, "items": TEXT}, _words),
            "AIP starts the server with this command, and talks to it over its standard streams. No shell "
            "reads the words. A server needs either `command` or `url`.",
        ),
        "url": Key(
            url_type(v.TOOL_URL_FORM, "write https://HOST/PATH"),
            "AIP calls the server over HTTP at this URL.",
        ),
        **TOOL_CONFIG.keys,
    }
)
A2A_CONFIG = map_of(  # There is no `url` key, since `use: a2a://…` gives the URL.
    {
        "timeout": Key(duration(v.CALL_S_MAX), "One call of the outside agent may take this long.", "5m"),
        **{key: TOOL.keys[key] for key in ("headers", "result_bytes_max")},
        "safe": Key(
            _TOOLS,
            'These skills only read; `["*"]` stands for all skills and `ask`. Every other call is an effect, so '
            "a retry does not send it again.",
        ),
        "may_repeat": TOOL.keys["may_repeat"],
    }
)
