"""Parses a plan's `agents:`, `models:` and `tools:`. Each entry becomes an `AgentSpec`, since a task can only call agents.

    entry          what it declares
    agents.NAME    the author's own class or function; or, with `use: mcp://…`, one tool server
    models.NAME    a language model, given by its endpoint or as `PROVIDER:NAME`; it becomes the agent `models.NAME`
    tools.NAME     an outside MCP server; it becomes the agent `tools.NAME`, in a process of its own

The agents for models and tool servers run only AIP's own code. So the plan author's code never shares a process with their API
keys. The plan file gives model prices in USD per million tokens. `AgentSpec.config` has them in micro-dollars per million
tokens.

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
from typing import Any

from ...base.formats.amounts import unit_of
from ...base.formats.spelling import identity, normal_name
from ...base.formats.text_file import nearest
from ...base.ids import OWN_CODE
from ..expressions.cel import ExpressionInvalid
from ..expressions.expression import Expression
from ..plan import AgentSpec, Isolation, Plan, Restart
from . import vocabulary as v
from .document import Node
from .problem import quoted
from .reader import Reader, Section

MODEL_AGENT = "aip.models.agent:ModelAgent"
# The names by which an entry of `agents:` can refer to the model agent class.
MODEL_AGENTS = frozenset({MODEL_AGENT, "aip.models:ModelAgent"})
TOOL_SERVER = "aip.protocols.mcp.tool_server:ToolServer"
REMOTE_AGENT = "aip.protocols.a2a.remote_agent:RemoteAgent"
AT_CONTROL_KEYS = (
    "command",
    "effects",
    "login",
    "sampling",
)  # A tool server whose settings have any of these keys can be called only from the control node.
OUTSIDE = frozenset({TOOL_SERVER, REMOTE_AGENT})  # These agents pass their arguments on to third-party code.
TOOL_TIMEOUT_S = 30.0  # A tool that is silent for longer is more often stuck than busy.
ANY_TOOL = "*"

_NODE_HINT = "name a kind of node in lower case, such as edge or gpu, or leave it out for ordinary nodes"
_ALLOW_HINT = "name the tools that may be called, or write ['*'] for all"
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
    section = reader.section(node, "agent", f"agents.{name}")
    isolation = section.choice("isolation", v.ISOLATIONS) or "cell"
    low, high = _replicas(section)
    resources = section.section("resources", "resources")
    memory_bytes = resources.size_bytes("memory") if resources else None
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
        density=section.integer("density", 1, reader.limits.agents_per_cell_max),
        cpu=resources.number("cpu", 0, 1024) if resources else None,
        memory_bytes=memory_bytes,
        runtime_env=_runtime_env(section),
        restart=_restart(section),
        position=reader.position(place),
        config=_agent_config(section),
        effects=_connectors(section),
        image=_image(section, isolation),
        node=section.text("node", v.NODE_FORM, _NODE_HINT) or "",
        data=_data(section, isolation),
    )


def _data(found: Section, isolation: str) -> str:
    name = found.text(
        "data", v.DATA_FORM, "give the folder a name in lower case, such as books; it is no path"
    )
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
    return found.text("use", v.USE_FORM, "write module:Name, such as my_agents:Researcher") or ""


def _replicas(found: Section) -> tuple[int, int]:
    limit = found.reader.limits.agents_per_cell_max
    if "replicas" not in found:
        return 1, 1
    if not isinstance(found["replicas"].value, dict):
        number = found.integer("replicas", 1, limit) or 1
        return number, number
    limits = found.section("replicas", "replicas")
    assert limits is not None
    low = limits.integer("min", 0, limit) if "min" in limits else 1
    high = limits.integer("max", 1, limit) if "max" in limits else max(low or 1, 1)
    if low is not None and high is not None and low > high:
        message = f"{limits.path('min')} is {low}, which is more than max ({high})"
        found.reader.problem("plan.value", limits.node, message, "swap them")
    return low or 0, high or 1


def _restart(found: Section) -> Restart:
    rule = found.section("restart", "restart")
    if rule is None:
        return Restart()
    restarts = rule.integer("max", 0, 1_000)
    return Restart(
        rule.choice("strategy", v.STRATEGIES) or Restart().strategy,
        Restart().max if restarts is None else restarts,
        rule.duration_s("within") or Restart().within_s,
    )


def _runtime_env(found: Section) -> Mapping[str, Any]:
    key = "runtime_env"
    is_map = key in found and found.reader.is_kind(found[key], dict, found.path(key), "a map")
    return dict(found[key].plain()) if is_map else {}


def _constants(found: Section, key: str) -> Mapping[str, Any]:
    if key not in found or not found.reader.is_kind(found[key], dict, found.path(key), "a map"):
        return {}
    values: Mapping[str, Any] = found.reader.constant(found[key], found.path(key))
    return values


def _connectors(found: Section) -> tuple[str, ...]:
    names = found.texts(
        "effects", v.CONNECTOR_FORM, "write connectors as the platform's effects.yaml names them"
    )
    if len(names) > v.CONNECTORS_MAX:
        message = f"{found.path('effects')} names {len(names)} connectors; the limit is {v.CONNECTORS_MAX}"
        found.reader.problem("plan.value", found["effects"], message, "split the work among several agents")
        return ()
    return tuple(name for name, _ in names)


def _image(found: Section, isolation: str) -> str:
    if "image" in found and isolation != Isolation.CONTAINER:
        message = f"{found.path('image')} is for agents in containers only"
        found.reader.problem(
            "plan.value", found["image"], message, "add isolation: container, or remove image"
        )
        return ""
    hint = (
        "write NAME@sha256:DIGEST, because a tag can be moved to another image;"
        " `podman image inspect --format '{{.Digest}}' NAME` prints the digest"
    )
    return found.text("image", v.IMAGE_FORM, hint) or ""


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


# Models


def model(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> AgentSpec:
    """Parse an entry of `models:`."""
    from ...models.profiles.names import PROVIDERS, with_defaults

    if isinstance(node.value, str):
        node = Node({"model": node}, node.line, node.column, keys={"model": (node.line, node.column)})
    section = reader.section(node, "model", f"models.{name}")
    section.require("model", "write PROVIDER:NAME, or the name that its endpoint has for it")
    config: dict[str, Any] = {}
    for key in section.entries:
        match key:
            case "base_url":
                config[key] = _url(
                    section, key, v.MODEL_URL_FORM, "write http://HOST:PORT/v1 or https://HOST/v1"
                )
            case "model":
                config[key] = section.text(key, v.MODEL_FORM, "write its name at the endpoint")
            case "api_key" if str(section[key].value).startswith("cloud:"):
                config[key] = section.choice(key, v.CLOUD_KEYS)
            case "api_key" if section[key].value == v.NO_KEY:
                config[key] = ""
            case "api_version":
                config[key] = section.text(key, v.API_VERSION_FORM, "write a version such as 2024-10-21")
            case "api_key":
                config[key] = reader.secret(section[key], section.path(key))
            case "prices":
                config[key] = _prices(section)
            case "timeout" | "idle_timeout":
                config[f"{key}_s"] = section.duration_s(key, v.CALL_S_MAX)
            case "output_limit_field":
                config[key] = section.choice(key, v.OUTPUT_LIMIT_FIELDS)
            case "structured_output":
                config[key] = section.choice(key, v.STRUCTURED_OUTPUTS)
            case "retries":
                config[key] = section.integer(key, 0, v.CALL_RETRIES_MAX)
            case "concurrency":
                config[key] = section.integer(key, 1, v.CALLS_MAX)
            case "calls_from":
                config[key] = section.choice(key, v.CALLS_FROM)
            case "provider":
                config[key] = section.choice(key, tuple(PROVIDERS))
            case "api":
                config[key] = section.choice(key, v.MODEL_APIS)
            case "reasoning" if isinstance(section[key].value, str):
                config[key] = section.text(
                    key, v.EFFORT_FORM, "write an effort such as low, or a number of tokens"
                )
            case "seed":
                config[key] = section.integer(key, 0, v.SEED_MAX)
            case "top_p":
                config[key] = section.number(key, 0, 1)
            case "headers":
                config[key] = variables(section, key, v.HEADER_FORM)
            case "extra_body":
                config[key] = _constants(section, key)
            case "fallback":
                config[key] = _fallback(section)
            case "web_search":
                if reader.is_kind(section[key], bool, section.path(key), "true or false"):
                    config[key] = section[key].value
            case "serves":
                config[key] = _serves(section)
            case _:
                config[key] = section.integer(key, 1, v.TOKENS_MAX)
    config = with_defaults({key: value for key, value in config.items() if value is not None})
    if "provider" not in config:
        prefix, _, rest = config.get("model", "").partition(":")
        hint = (
            "write the model as PROVIDER:NAME, or give a base_url such as http://127.0.0.1:8000/v1. "
            f"Providers: {', '.join(PROVIDERS)}"
        )
        section.require("base_url", (rest and nearest(prefix, PROVIDERS)) or hint)
    # Models run AIP's own code only, so they can share a process.
    return _own_agent(reader, section.what, MODEL_AGENT, Isolation.CELL, place, config)


def _fallback(found: Section) -> list[str]:
    names = found.texts("fallback", v.PART_FORM, "name a model of the plan's `models`, without `models.`")
    if len(names) > v.FALLBACKS_MAX:
        message = f"{found.path('fallback')} names {len(names)} models; the limit is {v.FALLBACKS_MAX}"
        found.reader.problem("plan.value", found["fallback"], message)
    return [name for name, _ in names]


def _serves(found: Section) -> list[str]:
    hint = 'write a model\'s name as the code has it, with * for any text: "gpt-4*"'
    patterns = found.texts("serves", v.SERVED_FORM, hint)
    if len(patterns) > v.SERVED_MAX:
        message = f"{found.path('serves')} has {len(patterns)} patterns; the limit is {v.SERVED_MAX}"
        found.reader.problem("plan.value", found["serves"], message)
    return [pattern for pattern, _ in patterns]


def _prices(found: Section) -> dict[str, Any]:
    prices = found.section("prices", "prices")
    assert prices is not None
    rates = _rates(prices)
    return {**rates, "tiers": _tiers(prices, rates)} if "tiers" in prices else rates


def _rates(found: Section) -> dict[str, int]:
    for key in ("input", "output"):
        found.require(key, "write USD per million tokens, or 0 if it costs nothing")
    keys = [key for key in found.entries if key in v.RATES]
    read = {key: found.reader.usd_micro(found[key], found.path(key), v.PRICE_USD_MAX) for key in keys}
    return {key: amount for key, amount in read.items() if amount is not None}


def _tiers(prices: Section, usual: Mapping[str, int]) -> list[dict[str, int]]:
    reader, node, what = prices.reader, prices["tiers"], prices.path("tiers")
    if not reader.is_kind(node, list, what, "a list"):
        return []
    if len(node.value) > v.TIERS_MAX:
        reader.problem("plan.value", node, f"{what} has {len(node.value)} tiers; the limit is {v.TIERS_MAX}")
        return []
    tiers: list[dict[str, int]] = []
    for index, item in enumerate(node.value):
        tier = reader.section(item, "tier", f"{what}[{index}]")
        tier.require("above", "write the number of prompt tokens above which these prices apply")
        rates = _rates(tier)
        for key in sorted(usual.keys() - {"input", "output"}):
            tier.require(key, f"a tier has each price that {prices.what} has")
        above = tier.integer("above", 1, v.TOKENS_MAX)
        if above is not None and tiers and above <= tiers[-1]["above"]:
            message = f"{tier.path('above')} is not more than that of the tier before it"
            reader.problem("plan.value", tier["above"], message, "write tiers in rising order")
        elif above is not None:
            tiers.append({"above": above, **rates})
    return tiers


def models_of(agents: Iterable[AgentSpec]) -> list[AgentSpec]:
    """Return the model agents, whether they are declared under `models:` or `agents:`."""
    return [spec for spec in agents if spec.use in MODEL_AGENTS]


def _agent_config(found: Section) -> Mapping[str, Any]:
    config = _constants(found, "config")
    if "use" not in found or str(found["use"].value) not in MODEL_AGENTS:
        return config
    from ...models.profiles.names import with_defaults

    # Fill in defaults now, not in the agent's process: rules and policies must see the model's URL and which API key it uses.
    return with_defaults(config)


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


def _own_agent(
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


def _url(found: Section, key: str, form: str, hint: str) -> str | None:
    node = found[key]
    if isinstance(node.value, str) and "@" in node.value:
        # A URL with `@` may contain a password. `Reader.secret` rejects the URL without quoting it in the error message.
        found.reader.secret(node, found.path(key))
        return None
    return found.text(key, form, hint)


# Tool servers


def tool_server(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> AgentSpec:
    """Parse an entry of `tools:`."""
    section = reader.section(node, "tool", f"tools.{name}")
    if isinstance(node.value, dict):
        if ("command" in section) == ("url" in section):
            code = "plan.missing" if "url" not in section else "plan.value"
            message = f"{section.what} needs either command or url"
            reader.problem(code, node, message, "such as command: [python, -m, mcp_server_time]")
        else:
            _refuse_other_transport(section, "command" if "command" in section else "url")
        section.require("allow", _ALLOW_HINT)
    config = {"timeout_s": TOOL_TIMEOUT_S, "name": name, **_server_config(section)}
    return _own_agent(reader, section.what, TOOL_SERVER, Isolation.PROCESS, place, config)


def _tool_server_by_address(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> AgentSpec:
    """Parse an entry of `agents:` with `use: mcp://…`."""
    section = _only_configured(reader, name, node, "a tool server")
    address = _address(section)
    config = {"timeout_s": TOOL_TIMEOUT_S, "name": name, **address}
    settings = section.section("config", "tool_config")
    if settings is None:
        reader.missing(node, f"{section.path('config')}.allow", _ALLOW_HINT)
    else:
        settings.require("allow", _ALLOW_HINT)
        for transport in address:
            _refuse_other_transport(settings, transport)
        config |= _server_config(settings)
    return _own_agent(reader, name, TOOL_SERVER, Isolation.PROCESS, place, config)


def _only_configured(reader: Reader, name: str, node: Node, what: str) -> Section:
    """Read an `agents:` entry that has an address instead of a class, and report any key but `use` and `config`."""
    section = reader.section(node, "agent", f"agents.{name}")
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
    elif (address := section.text("use", v.A2A_FORM, f"write {v.A2A}HOST/PATH")) is not None:
        host = address.removeprefix(v.A2A)
        config["url"] = f"{'http' if _THIS_MACHINE.match(f'{host}/') else 'https'}://{host}"
    settings = section.section("config", "a2a_config")
    config |= _server_config(settings) if settings else {}
    return _own_agent(reader, name, REMOTE_AGENT, Isolation.CELL, place, config)


def _address(found: Section) -> dict[str, Any]:
    """Convert an mcp:// address into a `command` or `url` setting. Return {} if the address is invalid."""
    address = str(found["use"].value)
    if address.startswith(_STDIO):
        hint = f"write {_STDIO}PROGRAM WORD WORD, or tools: {{NAME: {{command: [PROGRAM, WORD]}}}} for other words"
        command = found.text("use", v.MCP_COMMAND_FORM, hint)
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
    url = found.text("use", v.MCP_HOST_FORM, hint)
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
    for key in found.entries:
        match key:
            case "command":
                config[key] = _words(found)
            case "url":
                config[key] = _url(found, key, v.TOOL_URL_FORM, "write https://HOST/PATH")
            case "env":
                config[key] = variables(found, key, v.VARIABLE_FORM)
            case "headers":
                config[key] = variables(found, key, v.HEADER_FORM)
            case "allow" | "effects":
                config[key] = _tools(found, key)
            case "timeout":
                config["timeout_s"] = found.duration_s(key, v.CALL_S_MAX)
            case "start_timeout":
                config["start_timeout_s"] = found.duration_s(key, v.TOOL_START_S_MAX)
            case "result_bytes_max":
                config[key] = found.size_bytes(key, v.TOOL_RESULT_BYTES_MAX)
            case "concurrency":
                config[key] = found.integer(key, 1, v.TOOL_CALLS_MAX)
            case "session":
                config[key] = found.choice(key, v.SESSIONS)
                if config[key] == "shared" and "login" in found and found["login"].value == v.PERSONAL:
                    message = f"{found.what} has personal logins, so its session cannot be shared"
                    found.problem(key, "plan.value", message, "write person or conversation")
            case "sessions_max":
                config[key] = found.integer(key, 1, v.SESSIONS_MAX)
                if "session" not in found or found["session"].value == "shared":
                    message = f"{found.path(key)} is for sessions that have an owner"
                    found.problem(
                        key, "plan.value", message, "write `session: person` or `session: conversation`"
                    )
            case "login" if found[key].value == v.PERSONAL:
                config[key] = v.PERSONAL
            case "client_id" | "client_secret" if not (
                "client_id" in found and "login" in found and found["login"].value == v.PERSONAL
            ):
                message = f"{found.path(key)} is for personal logins with a registered client"
                found.problem(key, "plan.value", message, "write `login: personal` and `client_id`")
            case "client_id":
                config[key] = found.text(key)
            case "login" | "client_secret":
                config[key] = found.reader.secret(found[key], found.path(key))
            case "sampling":
                config[key] = found.text(
                    key, v.PART_FORM, "name a model of the plan's `models`, without `models.`"
                )
            case "calls_from":
                config[key] = found.choice(key, v.CALLS_FROM)
                if config[key] == "caller" and (bound := [name for name in AT_CONTROL_KEYS if name in found]):
                    message = f"{found.what} has `{bound[0]}`, so only the control node can call it"
                    found.reader.problem("plan.value", found[key], message, "leave calls_from out")
            case "protocol":
                config[key] = found.choice(key, v.PROTOCOLS)
            case "cwd":
                config[key] = found.text(key)
    _refuse_effects_not_allowed(found, config.get("allow") or [ANY_TOOL])
    if "approval" in found:
        config["approval"] = _approvals(found, config.get("allow") or [ANY_TOOL])
    return {key: value for key, value in config.items() if value is not None}


def _approvals(found: Section, allow: list[str]) -> dict[str, dict[str, Any]]:
    """Map each tool name under `approval` to its settings, in the format of `aip.Approval.from_json`.

    Report names that are not in `allow`. Such a name may be misspelled, and the real tool would then run without approval.
    """
    reader, node, what = found.reader, found["approval"], found.path("approval")
    hint = "write tools as their server names them, or '*' for all"
    entries = reader.entries(node, what, v.TOOL_OR_ANY_FORM, hint)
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
        name: _approval(reader.section(entry, "approval", f"{what}.{name}"))
        for name, entry in entries.items()
    }


def _approval(found: Section) -> dict[str, Any]:
    reader, hint = found.reader, "such as approvers: [role:editor, user:ada]"
    found.require("approvers", hint)
    approvers = [name for name, _ in found.texts("approvers", v.PERSON_OR_ROLE_FORM, hint)]
    if "approvers" in found and (found["approvers"].value == [] or len(approvers) > v.APPROVERS_MAX):
        message = f"{found.path('approvers')} must name 1 to {v.APPROVERS_MAX} persons or roles"
        reader.problem("plan.value", found["approvers"], message, hint)
    when = found.text("when")
    if when is not None:
        try:
            # Check only the syntax: argument names are unknown until the server runs.
            Expression(when, roots=None)
        except ExpressionInvalid as error:
            hint = "write it without ${{ }}, such as usd > 50" if "${{" in when else error.hint
            reader.problem(error.code, found["when"], f"{found.path('when')}: {error.message}", hint)
    key = "exclude_requester"
    excludes = (
        key in found
        and reader.is_kind(found[key], bool, found.path(key), "true or false")
        and found[key].value
    )
    return {
        **({key: True} if excludes else {}),
        "approvers": approvers,
        "when": when or "",
        "question": found.text("question") or "",
        "expires_s": found.duration_s("expires"),
    }


def _words(found: Section) -> list[str] | None:
    """Parse `command` into a list of words. No shell interprets it, and a word may occur twice."""
    reader, node, what = found.reader, found["command"], found.path("command")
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


def variables(found: Section, key: str, form: str, *, has_words: bool = True) -> dict[str, str]:
    """Parse the map of strings under `key`, such as `env` or `headers`, whose names must match the regex `form`.

    If a name suggests a secret, its value must be `secret:NAME`. With `has_words`, a word such as `Bearer` may precede that.
    """
    reader, what = found.reader, found.path(key)
    entries = reader.entries(found[key], what, form, "use letters, digits and _")
    if len(entries) > v.WORDS_MAX:
        reader.problem(
            "plan.value", found[key], f"{what} has {len(entries)} entries; the limit is {v.WORDS_MAX}"
        )
        return {}
    read: dict[str, str | None] = {}
    for name, value in entries.items():
        where = f"{what}.{name}"
        is_secret = _SECRET_BY_NAME.search(name) or _LIKE_A_REFERENCE.search(str(value.value))
        read[name] = reader.secret(value, where, word=has_words) if is_secret else reader.text(value, where)
    return {name: value for name, value in read.items() if value is not None}


def _tools(found: Section, key: str) -> list[str]:
    reader, node, what = found.reader, found[key], found.path(key)
    names = found.texts(key)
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


def _refuse_effects_not_allowed(found: Section, allow: list[str]) -> None:
    """Report tools that are in `effects` but not in `allow`. Only the author can tell which of the two lists is wrong."""
    named = found["effects"].value if "effects" in found and ANY_TOOL not in allow else ()
    allowed = set(map(normal_name, allow))
    for item in named if isinstance(named, list) else ():
        if (
            isinstance(item.value, str)
            and _TOOL.fullmatch(item.value)
            and normal_name(item.value) not in allowed
        ):
            message = (
                f"{found.path('effects')} names {quoted(item.value)}, but {found.path('allow')} does not"
            )
            found.reader.problem("plan.value", item, message, "add it to allow, or remove it from effects")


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
