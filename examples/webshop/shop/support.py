"""The routes that connect the shop to AIP: customers chat, and staff approve."""

from typing import Annotated

from fastapi import APIRouter, Body

import aip

from .login import SignedIn, Staff

router = APIRouter()
platform = aip.AsyncPlatform(lazy=True)


@router.post("/chat")
async def say(user: SignedIn, text: Annotated[str, Body()], conversation: Annotated[str, Body()]) -> object:
    chat = platform.as_user(user.id, app="shop").chat
    return await chat.send(text, agent="webshop.support", conversation=conversation)


@router.get("/chat/{conversation}")
async def messages(user: SignedIn, conversation: str) -> object:
    return (await platform.as_user(user.id, app="shop").chat.conversation(conversation))["messages"]


@router.get("/approvals")
async def approvals(user: Staff) -> object:
    return await platform.as_user(user.id, app="shop", role="approver").approvals()


@router.post("/approvals")
async def decide(user: Staff, id: Annotated[str, Body()], approve: Annotated[bool, Body()]) -> object:
    return await platform.as_user(user.id, app="shop", role="approver").decide_approval(id, approve)
