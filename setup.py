"""Tells setuptools where the packages are. pyproject.toml has the metadata.

`actors/` and `policies/` are installed inside `aip`. A checkout reaches them through two symbolic links, which the build never
follows: an sdist lacks them, and Git for Windows writes text files in their place.
"""

from pathlib import Path

from setuptools import find_namespace_packages, find_packages, setup

# Without one of these files, a part of the product is missing from the source.
REQUIRED = (
    "actors/__init__.py",
    "actors/cell/process.py",
    "aip/gateway/static/index.html",
    "aip/gateway/static/main.js",
    "aip/gateway/static/style.css",
    "policies/.manifest",
    "policies/aip/decision.rego",
    "policies/data.json",
    "policies/strict/config.json",
)
LINKED = ("actors", "policies")

if missing := [name for name in REQUIRED if not Path(name).is_file()]:
    raise SystemExit(
        f"AIP cannot be built: its source lacks {', '.join(missing)}. Use a complete checkout or sdist."
    )

left_out = ["*.__pycache__", *(f"aip.{name}{below}" for name in LINKED for below in ("", ".*"))]
setup(
    packages=[
        *find_namespace_packages(include=["aip", "aip.*"], exclude=left_out),
        *(f"aip.actors.{name}" for name in find_packages("actors")),
        *("aip.actors", "aip.policies", "aip.policies.aip", "aip.policies.strict"),
    ],
    package_dir={f"aip.{name}": name for name in LINKED},
    package_data={
        "": ["py.typed", "*.json", "*.tmpl", "*.html", "*.rego"],
        "aip.gateway.static": ["*"],
        "aip.policies": [".manifest"],  # `*` does not match hidden files.
    },
)
