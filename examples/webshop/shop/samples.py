"""Sample accounts and orders:  python -m shop.samples"""

import secrets

from sqlalchemy import select

from .database import Order, Session, User

NAMES = {"customer": "Ada Lovelace", "clerk": "Charles Babbage", "manager": "Grace Hopper"}


def create_samples() -> None:
    with Session.begin() as session:
        if session.scalar(select(User)) is not None:
            return
        users = {}
        for name, full_name in NAMES.items():
            user = users[name] = User(username=name, full_name=full_name, is_staff=name != "customer")
            user.salt = secrets.token_bytes(16)
            user.password_hash = user.hash_of("demo")
            session.add(user)
        session.flush()
        session.add(Order(id="A17", user_id=users["customer"].id, item="lamp", price_usd=80))
        session.add(Order(id="B4", user_id=users["clerk"].id, item="mug", price_usd=12))


if __name__ == "__main__":
    create_samples()
    print("Sign in as customer, clerk or manager, with the password demo.")
