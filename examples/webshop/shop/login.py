"""The shop's own login, with a bearer token. Nothing here knows of AIP."""

import hmac
from datetime import UTC, datetime, timedelta
from typing import Annotated
from uuid import UUID

import jwt
from fastapi import APIRouter, Depends, HTTPException
from fastapi.security import OAuth2PasswordBearer, OAuth2PasswordRequestForm
from sqlalchemy import select

from .database import Session, SessionDep, User
from .settings import settings

TOKEN_LIFETIME = timedelta(hours=8)
TOKEN_KEY = jwt.Key.load(settings.secret_key, "HS256")

router = APIRouter()
Token = Annotated[str, Depends(OAuth2PasswordBearer(tokenUrl="/login"))]


@router.post("/login")
def sign_in(session: SessionDep, form: Annotated[OAuth2PasswordRequestForm, Depends()]) -> dict[str, str]:
    user = session.scalar(select(User).filter_by(username=form.username))
    if user is None or not hmac.compare_digest(user.hash_of(form.password), user.password_hash):
        raise HTTPException(401, "The name or the password is wrong.")
    claims = {"sub": str(user.id), "exp": datetime.now(UTC) + TOKEN_LIFETIME}
    return {"access_token": jwt.encode(claims, TOKEN_KEY, "HS256"), "token_type": "bearer"}


def current_user(session: SessionDep, token: Token) -> User:
    try:
        user = session.get(User, UUID(jwt.decode(token, TOKEN_KEY, ["HS256"])["sub"]))
    except jwt.InvalidTokenError:
        user = None
    if user is None:
        raise HTTPException(401, "Please sign in.", {"WWW-Authenticate": "Bearer"})
    return user


SignedIn = Annotated[User, Depends(current_user)]


def current_user_id(user: SignedIn) -> UUID:
    return user.id


def current_staff(user: SignedIn) -> User:
    if not user.is_staff:
        raise HTTPException(403, "This page is for staff.")
    return user


Staff = Annotated[User, Depends(current_staff)]


def check_metrics_token(token: Token) -> None:
    if not settings.metrics_token or not hmac.compare_digest(token.encode(), settings.metrics_token.encode()):
        raise HTTPException(403, "This page is for the shop's monitoring.")


def full_names(ids: list[str]) -> dict[UUID, str]:
    with Session() as session:
        return {user.id: user.full_name for user in session.scalars(select(User).where(User.id.in_(ids)))}
