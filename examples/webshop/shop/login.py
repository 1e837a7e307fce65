"""The shop's own login, with a session cookie."""

import hmac
from typing import Annotated

from fastapi import APIRouter, Body, Depends, HTTPException, Request
from sqlalchemy import select

from .database import Session, User

router = APIRouter()


@router.post("/login")
def sign_in(request: Request, name: Annotated[str, Body()], password: Annotated[str, Body()]) -> None:
    with Session() as session:
        user = session.scalar(select(User).filter_by(name=name))
    if user is None or not hmac.compare_digest(user.hash_of(password), user.password_hash):
        raise HTTPException(401, "The name or the password is wrong.")
    request.session["user_id"] = user.id


@router.post("/logout")
def sign_out(request: Request) -> None:
    request.session.clear()


def signed_in(request: Request) -> User:
    with Session() as session:
        user = session.get(User, request.session.get("user_id", 0))
    if user is None:
        raise HTTPException(401, "Please sign in.")
    return user


SignedIn = Annotated[User, Depends(signed_in)]


def staff(user: SignedIn) -> User:
    if not user.is_staff:
        raise HTTPException(403, "This page is for staff.")
    return user


Staff = Annotated[User, Depends(staff)]
