"""Gives each test a new SQLite database, whatever `.env` says."""

import os
import tempfile

import pytest

folder = tempfile.TemporaryDirectory()
os.environ.update(DATABASE_URL=f"sqlite:///{folder.name}/shop.db", SECRET_KEY=os.urandom(16).hex())


@pytest.fixture(autouse=True)
def samples() -> None:
    from shop import database

    database.Base.metadata.drop_all(database.engine)
    database.create_samples()
