"""Defines `@capability`, and derives the schemas of a capability's arguments and result from its method's signature."""

from __future__ import annotations

import copy
import functools
import inspect
import re
import typing
from collections.abc import (
    Callable,
    Hashable,
    Mapping,
    Sequence,
)
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar, cast, overload

from ..base.formats.validation import validated
from ..base.ids import check_capability
from ..base.principals import is_outside_event
from ..base.signatures import signature_of, text_if_unresolved
from ..errors import AgentFailed, InvalidPayload, UsageError
from ..runtime.agent_error import sendable
from ..runtime.codec import as_json, unmarked
from ..runtime.terms import OF_FUNCTIONS, PLAIN, WAIT_S_MAX, Approval, Terms, check_once_name
from .context import Context
from .method_calls import guarded
from .reservation import with_micro_dollars
from .verify import Verify, check_verify

F = TypeVar("F", bound=Callable[..., Any])
# The prefix of the attributes that hold the functions in `tools`. Its dot avoids clashes with user attributes.
FUNCTIONS = "tools."


@dataclass(frozen=True, slots=True)
class Mark:
    name: str | None
    cost: Mapping[str, int]
    timeout_s: float | None
    resource: str | None
    prompt: bool
    durable: bool | None = None
    effect: bool = False
    approval: Approval | None = None
    once_per: tuple[str, ...] = ()
    once_as: str = ""
    may_repeat: bool = False
    slow_step_s: float = 0
    step_timeout_s: float = 0
    verify: Verify | str | None = None


@overload
def capability(function: F, /) -> F: ...
@overload
def capability(
    name: str | None = None,
    /,
    *,
    cost: Mapping[str, int] | None = None,
    timeout_s: float | None = None,
    resource: str | None = None,
    prompt: bool = False,
    durable: bool | None = None,
    effect: bool = False,
    approval: Approval | None = None,
    once_per: str | Sequence[str] | None = None,
    once_as: str = "",
    may_repeat: bool = False,
    slow_step_s: float | None = None,
    step_timeout_s: float | None = None,
    verify: Verify | str | None = None,
) -> Callable[[F], F]: ...
def capability(
    function: Any = None,
    /,
    *,
    cost: Mapping[str, int] | None = None,
    timeout_s: float | None = None,
    resource: str | None = None,
    prompt: bool = False,
    durable: bool | None = None,
    effect: bool = False,
    approval: Approval | None = None,
    once_per: str | Sequence[str] | None = None,
    once_as: str = "",
    may_repeat: bool = False,
    slow_step_s: float | None = None,
    step_timeout_s: float | None = None,
    verify: Verify | str | None = None,
) -> Any:
    """Mark a method as a capability: `@capability`, or `@capability("domain.name", cost={"tool_calls": 1}, timeout_s=30)`.

    A plain function in the `tools` of an `LLMAgent` needs this decorator only to set options.

    Args:
        function: The decorated method, or a name for the capability. The default name is the method's name.
        cost: Amounts by unit, charged to the caller's budget before each call starts.
        timeout_s: Seconds that a call may run. The caller's own deadline applies too.
        resource: A URI template, such as `notes://{name}`, whose variables are the method's arguments. MCP clients then see a
            resource instead of a tool (docs/guides/tools.md).
        prompt: Offer the capability to MCP clients as a prompt. The method must return a text or messages for a model.
        durable: Record the results of the method's calls, effects and steps, so that a retry does not repeat them
            (docs/guides/durable.md). The default is false, but an override inherits the base class's setting.
        effect: Make the whole method one effect, which runs once for an idempotency key.
        approval: Make each call wait until a person has approved it.
        once_per: The arguments that identify the business, such as `"order_id"`, `"order.id"` or `("agent_key", "month")`. An
            effect or durable work then happens once for their values, whoever asks (docs/guides/effects.md).
        once_as: The name of that key. By default it is `CLASS.CAPABILITY`, as in `account.collect`.
        may_repeat: Let a model call it again with equal arguments in one turn. The effects of such a call
            otherwise wait for an approval.
        slow_step_s: Seconds after which a `ctx.step` is listed as slow. The default is the plan's `slow_step`, or 30.
        step_timeout_s: Seconds after which a `ctx.step` is tried again. The default is the plan's `step_timeout`, or 600.
        verify: For an effect, a function or the name of a method that looks it up when it is in doubt. That gets the call's
            arguments, and returns `aip.Happened`, `aip.NotHappened`, or None if it does not know.

    Raises:
        UsageError: The name is taken, or the method is unsupported. A method must not have `*args`, `**kwargs` or positional-only
            parameters, be a synchronous generator, or stream with `effect`. The error is raised when the class is defined.
    """
    name = function if isinstance(function, str) else None
    if name is not None:
        check_capability(name)
    if approval is not None and not isinstance(approval, Approval):
        raise UsageError(
            f"approval={approval!r} is not an aip.Approval", hint='write approval=aip.Approval("role:editor")'
        )

    fields = (
        tuple(once_per) if isinstance(once_per, list | tuple) else () if once_per is None else (once_per,)
    )
    if (once_per is not None or once_as) and not (fields and all(isinstance(field, str) for field in fields)):
        raise UsageError(f"once_per={once_per!r} names no arguments", hint='write once_per="order_id"')
    if may_repeat and fields:
        raise UsageError("may_repeat=True conflicts with once_per", hint="leave one of them out")
    for option, seconds in (("slow_step_s", slow_step_s), ("step_timeout_s", step_timeout_s)):
        if seconds is not None and not (type(seconds) in (int, float) and 0 < seconds <= WAIT_S_MAX):
            raise UsageError(
                f"{option}={seconds!r} is not a number of seconds above 0 and up to a year",
                hint=f"write {option}=120",
            )
    if (slow_step_s or step_timeout_s) and not durable:
        raise UsageError(
            "slow_step_s and step_timeout_s are for the steps of durable work", hint="add durable=True"
        )
    if step_timeout_s and effect:
        raise UsageError(
            "step_timeout_s conflicts with effect=True, since an effect is never tried again",
            hint="limit the whole effect with timeout_s",
        )
    once = cast(tuple[str, ...], fields), once_as and check_once_name(once_as)

    def mark(method: Any) -> Any:
        # Bound methods and builtins accept no attributes.
        if inspect.ismethod(method) or inspect.isbuiltin(method):
            method = functools.partial(method)
        method.__aip_capability__ = Mark(
            name,
            with_micro_dollars(cost or {}),
            timeout_s,
            resource,
            prompt,
            durable,
            effect,
            approval,
            *once,
            bool(may_repeat),
            slow_step_s or 0,
            step_timeout_s or 0,
            verify=verify,
        )
        return guarded(method)

    return mark(function) if callable(function) else mark


@dataclass(slots=True)
class Capability:
    """One capability of one agent class: how it is called, and its contract."""

    name: str
    method: str
    kind: str  # "async" | "sync" | "stream"
    doc: str
    cost: Mapping[str, int]
    timeout_s: float | None
    context_parameter: str | None
    owner: type
    # The manifest fields that offer the capability as an MCP resource or prompt; usually empty.
    offered_as: Mapping[str, Any]
    terms: Terms = PLAIN
    verify: Verify | str | None = None
    _takes: Any = field(default=None, repr=False)
    _gives: Any = field(default=None, repr=False)
    file_parameters: tuple[str, ...] = ()  # The parameters that can hold files; set by the first `bind`.
    _gives_files: bool = False
    _is_for_model: bool = False
    _defaults: Mapping[str, Any] = field(default_factory=dict)  # Parameter defaults other than `Field`s.
    # A `Receiver`, if the arguments have models or dataclasses.
    _receiver: Any = field(default=None, repr=False)

    @classmethod
    def of(cls, owner: type, method: str, function: Callable[..., Any], mark: Mark) -> Capability:
        name = check_capability(mark.name or method)
        if inspect.isasyncgenfunction(function):
            kind = "stream"
        elif inspect.iscoroutinefunction(function):
            kind = "async"
        elif inspect.isgeneratorfunction(function):
            raise UsageError(
                f"{owner.__name__}.{method}: a synchronous generator cannot stream; use `async def`"
            )
        else:
            kind = "sync"
        context_parameter = None
        for parameter in list(signature_of(function).parameters.values())[1:]:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
                raise UsageError(
                    f"{owner.__name__}.{method}: parameter {parameter.name!r} is variadic or positional-only, "
                    "so it cannot be part of a contract",
                    hint="use named parameters; take a dict for open-ended input",
                )
            if _is_context(text_if_unresolved(parameter.annotation)):
                context_parameter = parameter.name
        doc = sendable(inspect.getdoc(function) or "")
        offered_as = _offered_as(f"{owner.__name__}.{method}", function, kind, mark, context_parameter)
        if mark.effect and kind == "stream":
            raise cannot_stream(f"{owner.__name__}.{method}: an effect cannot stream its result")
        if mark.once_per:
            _check_once_per(f"{owner.__name__}.{method}", function, kind, mark, context_parameter)
        if mark.verify is not None:
            check_verify(owner, name, function, mark.verify, mark.effect, context_parameter)
        once_as = mark.once_as or (
            OF_FUNCTIONS + name if mark.once_per and method.startswith(FUNCTIONS) else ""
        )
        terms = Terms(
            bool(mark.durable),
            mark.effect,
            mark.approval,
            once_per=mark.once_per,
            once_as=once_as,
            may_repeat=mark.may_repeat,
            slow_step_s=mark.slow_step_s,
            step_timeout_s=mark.step_timeout_s,
        )
        how = mark.cost, mark.timeout_s, context_parameter
        return cls(name, method, kind, doc, *how, owner, offered_as, terms, mark.verify)

    @property
    def is_function(self) -> bool:
        """Whether this capability comes from a plain function in the class's `tools`."""
        return self.method.startswith(FUNCTIONS)

    def _build(self) -> None:
        # The validators are built lazily, because annotations may name types that are defined after the class.
        from typing import Annotated, NotRequired

        from pydantic import ConfigDict, PydanticSchemaGenerationError, TypeAdapter
        from pydantic.fields import FieldInfo
        from typing_extensions import TypedDict

        function = inspect.unwrap(getattr(self.owner, self.method))
        signature = signature_of(function)
        try:
            hints = typing.get_type_hints(function, include_extras=True)
        except NameError as error:
            raise UsageError(
                f"{self.owner.__name__}.{self.method}: cannot resolve its type annotations: {error}"
            ) from None
        fields: dict[str, Any] = {}
        defaults: dict[str, Any] = {}
        for parameter in list(signature.parameters.values())[1:]:
            if parameter.name != self.context_parameter:
                hint = hints.get(parameter.name, Any)
                if isinstance(parameter.default, FieldInfo):
                    hint = Annotated[hint, parameter.default]
                elif parameter.default is not parameter.empty:
                    hint, defaults[parameter.name] = NotRequired[hint], parameter.default
                fields[parameter.name] = hint
        self._defaults = defaults
        # A type checker cannot follow a `TypedDict` that is built at run time.
        make: Any = TypedDict
        arguments = make("arguments", fields)
        arguments.__pydantic_config__ = ConfigDict(extra="forbid", arbitrary_types_allowed=False)
        gives = hints.get("return", Any)
        if self.kind == "stream":
            gives = next(iter(typing.get_args(gives)), Any)
        try:
            self._takes = TypeAdapter(arguments)
            self._gives = TypeAdapter(type(None) if gives is None else gives)
        except PydanticSchemaGenerationError as error:
            raise UsageError(
                f"{self.owner.__name__}.{self.method}: {str(error).splitlines()[0]}",
                hint="annotate with types that have a JSON form, or Any",
            ) from None
        if re.search("'cls':|'type': '(date|decimal|time|uuid)", schema := repr(self._takes.core_schema)):
            from ..runtime.transcripts.message_values import Receiver

            self._receiver = Receiver(arguments, "'function" in schema)
        self._gives_files = _has_files(self._gives)
        if _has_files(self._takes):
            self.file_parameters = tuple(
                name for name in fields if _has_files(TypeAdapter(hints.get(name, Any)))
            )

    def for_model(self) -> Capability:
        """Return a copy for tool calls by a model, each of which gets its own copy of mutable default values."""
        if self._takes is None:
            self._build()
        return replace(self, _is_for_model=True)

    def gives_files(self, result: Any) -> bool:
        """Return whether the capability's validated `result` may contain an `aip.File`."""
        return self._gives_files or type(result).__module__ == "aip.file"

    def bind(self, arguments: Any, labels: Mapping[str, str] | None = None) -> dict[str, Any]:
        """Validate the arguments and convert them to the method's types. `InvalidPayload` names each wrong argument.

        With the message's `labels`, an object that would lose a field or its class is refused too. It is not if they show a
        webhook's event, whose sender knows nothing of the method.
        """
        if self._takes is None:
            self._build()
        if self._receiver is None:
            bound = validated(self._takes, unmarked(arguments), self.name, "takes")
        else:
            from ..runtime.transcripts.message_values import Refuses

            refuses = Refuses.ALIASES if labels is None or is_outside_event(labels) else Refuses.DROPS
            what = f"{self.name} takes"
            bound = self._receiver.read(
                arguments, lambda plain: validated(self._takes, plain, what), what, refuses
            )
        if self._is_for_model:
            for name, default in self._defaults.items():
                if name not in bound and not isinstance(default, Hashable):
                    bound[name] = copy.deepcopy(default)
        return typing.cast("dict[str, Any]", bound)

    def with_defaults(self, arguments: Any) -> dict[str, Any]:
        """Return the validated arguments with defaults filled in. Raises `InvalidPayload`."""
        bound = self.bind(arguments)
        return bound | {name: value for name, value in self._defaults.items() if name not in bound}

    def promised(self, result: Any) -> Any:
        """Check the result against the return annotation. Raises `AgentFailed` if it does not match."""
        if self._gives is None:
            self._build()
        if self._is_for_model:
            from .model_values import for_model, without_numpy

            return for_model(self._checked(without_numpy(result)))
        return self._checked(result)

    def _checked(self, result: Any) -> Any:
        try:
            return validated(self._gives, result, self.name, "promised")
        except InvalidPayload as error:
            raise AgentFailed(error.message, type="return", **error.details) from None

    def input_schema(self) -> dict[str, Any]:
        from ..base.formats.decimal_schema import WithDigits

        if self._takes is None:
            self._build()
        schema = typing.cast(dict[str, Any], self._takes.json_schema(schema_generator=WithDigits))
        properties = schema.get("properties", {})
        for name, default in self._defaults.items():
            if name in properties and (default is None or isinstance(default, int | float | str)):
                properties[name]["default"] = default
            elif name in properties and isinstance(default, list | dict):
                with suppress(InvalidPayload):
                    properties[name]["default"] = as_json(default)
        schema.pop("title", None)
        return schema

    def output_schema(self, by_alias: bool = True) -> dict[str, Any]:
        if self._gives is None:
            self._build()
        return typing.cast(dict[str, Any], self._gives.json_schema(mode="serialization", by_alias=by_alias))


def _has_files(adapter: Any) -> bool:
    return "aip-file:" in repr(adapter.core_schema)


def cannot_stream(message: str) -> UsageError:
    return UsageError(message, hint="return it whole instead of yielding parts")


def _check_once_per(
    where: str, function: Callable[..., Any], kind: str, mark: Mark, context_parameter: str | None
) -> None:
    if kind == "stream":
        raise cannot_stream(f"{where}: work that happens once cannot stream its result")
    if not (mark.effect or mark.durable):
        raise UsageError(
            f"{where}: `once_per` needs a record of what the capability has done",
            hint="add effect=True for one outside act, or durable=True for work with steps and updates",
        )
    names = [name for name in [*signature_of(function).parameters][1:] if name != context_parameter]
    for field_name in mark.once_per:
        if field_name != "agent_key" and field_name.partition(".")[0] not in names:
            raise UsageError(
                f"{where}: `once_per` names {field_name!r}, which is not an argument of the method",
                hint=f"choose from: {', '.join([*names, 'agent_key'])}",
            )


def _offered_as(
    where: str, function: Callable[..., Any], kind: str, mark: Mark, context_parameter: str | None
) -> dict[str, Any]:
    """Return the manifest fields of a capability that is an MCP resource or prompt. Raises `UsageError` if it cannot be one."""
    if mark.resource is None:
        if mark.prompt and kind == "stream":
            raise cannot_stream(f"{where}: a prompt cannot stream its answer")
        return {"prompt": True} if mark.prompt else {}
    if mark.prompt:
        raise UsageError(f"{where} is marked as a resource and as a prompt", hint="write a method for each")
    if kind == "stream":
        raise cannot_stream(f"{where}: a resource cannot stream its answer")
    try:
        from ..base.formats.uri_template import UriTemplate  # Imported lazily: few agents have resources.

        variables = UriTemplate.parse(mark.resource).variables
    except UsageError as error:
        raise UsageError(f"{where}: {error.message}", hint=error.hint) from None
    parameters = dict(list(signature_of(function).parameters.items())[1:])
    parameters.pop(context_parameter or "", None)
    for name in variables:
        if name not in parameters:
            raise UsageError(
                f"{where}: {mark.resource!r} has the variable {name!r}, which is not an argument of the method",
                hint=f"its arguments: {', '.join(parameters) or 'none'}",
            )
    for name, parameter in parameters.items():
        if name not in variables and parameter.default is parameter.empty:
            raise UsageError(
                f"{where}: the URI template {mark.resource!r} does not have the argument {name!r}, which the method requires",
                hint=f"write {{{name}}} into the URI, or give the argument a default",
            )
    return {"resource": mark.resource}


def _is_context(annotation: Any) -> bool:
    return annotation is Context or (
        isinstance(annotation, str) and annotation.rpartition(".")[2].strip("'\"") == "Context"
    )
