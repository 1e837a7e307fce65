"""Points the shop at its test database, and gives each module new samples and one client."""

import pytest
from alembic import command, config
from fastapi.testclient import TestClient
from shop.settings import ROOT, settings

if settings.test_database_url in ("", settings.database_url):
    raise pytest.UsageError("the tests empty their database, so name a separate one in TEST_DATABASE_URL")
settings.database_url = settings.test_database_url  # This comes before the import that makes the engine.


@pytest.fixture(scope="module")
def client():
    from shop.app import app
    from shop.samples import create_samples

    migrations = config.Config(ROOT / "alembic.ini")
    command.downgrade(migrations, "base")
    command.upgrade(migrations, "head")
    create_samples()
    with TestClient(app) as client:
        yield client


@pytest.fixture(scope="module")
def login(client):
    """Return a function that signs a user in, and returns the headers of their requests."""

    def sign_in(username: str) -> dict[str, str]:
        token = client.post("/login", data={"username": username, "password": "demo"}).json()["access_token"]
        return {"Authorization": f"Bearer {token}"}

    return sign_in
