import logging
import os
from pathlib import Path

import sentry_sdk
from dotenv import load_dotenv
from sentry_sdk.integrations.django import DjangoIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

BASE_DIR = Path(__file__).resolve().parent.parent
load_dotenv(BASE_DIR / ".env")

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "store.urls"
WSGI_APPLICATION = "store.wsgi.application"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "store"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
LOGIN_URL, LOGIN_REDIRECT_URL = "/login", "/"
MEDIA_ROOT = BASE_DIR / "uploads"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
CELERY_BROKER_URL = os.environ.get("CELERY_BROKER_URL")

database: dict[str, object]
if name := os.environ.get("PGDATABASE"):
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": name}
else:
    # On Ray, a path from BASE_DIR would lead the agent into the platform's copy of the code.
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}
    database |= {"OPTIONS": {"transaction_mode": "IMMEDIATE"}, "TEST": {"NAME": "db.sqlite3.test"}}
DATABASES = {"default": {**database, "CONN_MAX_AGE": 60, "CONN_HEALTH_CHECKS": True}}

AIP_HOME = os.environ.get("AIP_HOME", BASE_DIR / ".aip")

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"plain": {"format": "%(asctime)s [%(process)d] %(levelname)s %(name)s: %(message)s"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "plain"}},
    "root": {"handlers": ["console"], "level": "WARNING"},
    "loggers": {"aip.embedded": {"level": "INFO"}},
}
if dsn := os.environ.get("SENTRY_DSN"):
    # By default, Sentry would import each installed agent framework and model SDK into each worker.
    sentry_sdk.init(
        dsn,
        integrations=[DjangoIntegration(), LoggingIntegration(event_level=logging.WARNING)],
        auto_enabling_integrations=False,
        traces_sample_rate=0.1,
    )
