"""Importing this module installs the hooks of frameworks, for an application that builds its tools before `aip.embed`."""

from ..runtime.turns.frameworks import watch_imports

watch_imports()
