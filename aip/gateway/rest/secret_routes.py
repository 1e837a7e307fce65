"""A project's secrets over HTTP, for deploy keys. No route returns a value."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from ... import secret
from ...client.api.caller import Caller, NotAllowed
from ...errors import NotFound
from ...governance.projects import Role
from ..requests import RequestBody, caller_of, json_response, read_body, service_of
from ..service import Service
from ..transport.openapi import Operation


class SecretBody(RequestBody):
    value: str


def _deployer(request: Request) -> Caller:
    caller = caller_of(request, "runs", Role.OPERATOR)
    if not caller.deploys:
        raise NotAllowed(
            "managing secrets needs a deploy key",
            hint="ask the platform's owner to create one: `aip project key --deploy`",
        )
    return caller


async def secrets(request: Request) -> Response:
    project, stored = _deployer(request).project, secret.names(service_of(request).home)
    return json_response([name for name in stored if project.allows(secret.PREFIX + name)])


async def remove_secret(request: Request) -> Response:
    caller, name = _deployer(request), secret.check_name(request.path_params["name"])
    await asyncio.to_thread(_change, service_of(request), caller, name, "")
    return json_response({"name": name})


async def set_secret(request: Request) -> Response:
    caller = _deployer(request)
    name, body = secret.check_name(request.path_params["name"]), await read_body(request, SecretBody)
    secret.check_value(name, body.value)
    await asyncio.to_thread(_change, service_of(request), caller, name, body.value)
    return json_response({"name": name})


def _change(service: Service, caller: Caller, name: str, value: str) -> None:
    """Set a secret, or remove it if `value` is empty.

    All projects share one namespace of secrets. So `name` must be unused, or only the caller's project may have access to it.
    """
    use, project, exists = secret.PREFIX + name, caller.project.name, False
    with service.projects.changed(service.record) as page:
        with suppress(NotFound):
            exists = bool(secret.resolve(use, service.home))
        holders = [other.name for other in page.all() if other.allows(use)]
        # Also refuse the name of an environment variable, which would override the stored secret.
        if os.environ.get(name) or (holders != [project] and (holders or exists)):
            raise NotAllowed(
                f"the secret name {name} is already in use outside this project", hint="choose another name"
            )
        if not (value or exists):
            raise NotFound(f"there is no secret {name}", hint="see `aip secret list`")
        if not holders:
            page.put(msgspec.structs.replace(current := page.project(project), uses=(*current.uses, use)))
    detail = {"project": project, "person": caller.person, "credential": caller.key}
    service.record([("secret.set" if value else "secret.removed", name, detail)])
    if value:
        secret.keep_in_file(name, value, service.home)
    else:
        secret.forget(name, service.home)


SECRET_ROUTES = [
    Operation("/secrets", secrets, "The names of the project's secrets"),
    Operation("/secrets/{name}", set_secret, "Store a secret, with a deploy key", body=SecretBody),
    Operation("/secrets/{name}", remove_secret, "Remove a secret, with a deploy key", methods=["DELETE"]),
]
