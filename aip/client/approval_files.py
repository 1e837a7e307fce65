"""Lets an approver open the files that a call's arguments link to, while the call awaits approval.

A call is made for one person, in one conversation. Links are resolved only among that person's and conversation's files, just
as the call itself would resolve them. So if a model invents a link, the approver cannot open any other file with it.
"""

from __future__ import annotations

import asyncio

from aip.actors.clients.broker import BrokerClient, ChatCaller
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.records.run_spec import read_spec, submitter_of

from ..errors import NotFound
from ..file import File, links_in
from ..results.approvals import ApprovalRow
from ..storage.settings import Home


def by_digest(wait: ApprovalRow) -> dict[str, File]:
    return {file.sha256: file for file in reversed([*links_in(" ".join(wait["files"]))])}


def linked(wait: ApprovalRow, sha256: str) -> File:
    """Return the approval's file link that has this digest, or raise `NotFound`."""
    if (file := by_digest(wait).get(sha256)) is None:
        raise NotFound(
            f"the arguments of {wait['id']} link to no such file",
            hint="choose a digest from the approval's `files`",
        )
    return file


async def read(
    broker: BrokerClient, home: Home, tenant: str, wait: ApprovalRow, link: File, as_text: bool = False
) -> tuple[bytes, str, str]:
    """Open `link`, a file in the arguments of the approval `wait`.

    Return (the file's bytes, its extracted text, the reason why no text could be extracted).
    """
    if wait["message"]:
        origin = await broker.origin(wait["message"], tenant)
        person, chat = origin["person"], origin["chat"]
    elif wait["task"]:
        person, chat = await asyncio.to_thread(_person_of_run, home, wait["run"]), ""
    else:
        raise NotFound(f"no work is waiting for {wait['id']}, so its files cannot be opened")
    try:
        return await broker.open_file(ChatCaller(tenant, person, ""), link.link, chat, as_text)
    except NotFound:
        raise NotFound(
            f"the call links to {link.name!r}, but its person or conversation has no such file",
            hint="deny the call, and ask for the file again",
        ) from None


def _person_of_run(home: Home, run: str) -> str:
    submitter = submitter_of(home, read_spec(home, run))
    return submitter.person if submitter else credentials_of(home).owner
