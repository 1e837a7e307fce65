"""The shop's settings, from the environment or else from `.env`."""

from pathlib import Path

from pydantic import Field
from pydantic_settings import BaseSettings, SettingsConfigDict

ROOT = Path(__file__).parents[1]


class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_file=ROOT / ".env", hide_input_in_errors=True)

    database_url: str
    test_database_url: str = ""
    secret_key: str = Field(min_length=32)  # This signs the tokens of logins.
    agents_key: str = Field(min_length=32)  # This encrypts the agents' state, which is lost with it.
    metrics_token: str = (
        ""  # Prometheus sends this as its bearer token. Without it, nobody reads the metrics.
    )


settings = Settings()  # type: ignore[call-arg]  # The environment supplies the arguments.
