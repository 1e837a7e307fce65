"""Renders and validates cluster manifests: the files that `ray up` and KubeRay read.

`render` writes YAML with an explanatory comment above each section. `problems_of` checks a file against a published schema. For
`ray up`, the schema is `ray-schema.json` of the installed Ray. For KubeRay, it is the target cluster's CustomResourceDefinition
(`kubectl get crd rayclusters.ray.io -o yaml`). A bundled copy of that definition might not match the installed version.

KubeRay's operator applies further checks, those of `kuberay_validation.py`. The operator's Deployment shows which feature gates
are on. `kubernetes.json` has the schemas of the built-in Kubernetes kinds that AIP uses. These schemas change seldom, and only
by additions. A file with an unknown kind is an error, so that nothing passes unchecked.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import yaml
from jsonschema import Draft7Validator
from jsonschema.exceptions import best_match

from ...errors import NotFound, UsageError
from . import kuberay, kuberay_validation, ray_up
from .spec import ClusterSpec, Provider

Json = Mapping[str, Any]
LINE_CHARS = 110
# The user may pass a Deployment together with the CustomResourceDefinitions. It is assumed to be KubeRay's operator, and shows
# which feature gates are on.
OPERATOR = "Deployment"
# Prefer the faster C loader, since each of KubeRay's CustomResourceDefinitions is a megabyte of YAML.
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


@dataclass(frozen=True, slots=True)
class Manifest:
    """The documents of one file. `notes` are written above the keys that they explain."""

    about: str
    documents: tuple[Mapping[str, Any], ...]
    notes: Mapping[str, str]

    def text(self) -> str:
        parts = [_comment(self.about)]
        for number, document in enumerate(self.documents):
            parts.append("---\n" if number else "\n")
            for key, value in document.items():
                if key in self.notes:
                    parts.append(_comment(self.notes[key]))
                parts.append(yaml.dump({key: value}, Dumper=_Dumper, sort_keys=False, width=LINE_CHARS))
        return "".join(parts)


def render(spec: ClusterSpec, kind: str = "cluster") -> Manifest:
    """Render the file for `ray up`, or for KubeRay the manifest of this `kind`."""
    if spec.provider is Provider.KUBERAY:
        about, documents = kuberay.documents(spec, kind)
        return Manifest(about, documents, kuberay.NOTES)
    return Manifest(ray_up.about(spec), (ray_up.document(spec),), ray_up.NOTES)


def _comment(text: str) -> str:
    return "".join(f"# {line}".rstrip() + "\n" for line in text.splitlines())


class _Dumper(yaml.SafeDumper):
    """Writes long commands as folded blocks, indents lists below their key, and never uses aliases."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
        super().increase_indent(flow, False)


def _text(dumper: yaml.SafeDumper, text: str) -> yaml.Node:
    style = "|" if "\n" in text else ">" if len(text) > LINE_CHARS - 10 else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=style)


_Dumper.add_representer(str, _text)


# Checks -----------------------------------------------------------------------------------------------------------------


def problems_of(text: str, definitions: Iterable[str] = ()) -> list[str]:
    """Return the problems of a file's documents, in order. Raises `UsageError` or `NotFound` if it cannot be checked."""
    try:
        documents = [doc for doc in yaml.safe_load_all(text) if doc is not None]
        resources = [item for source in definitions for item in _listed(source)]
        schemas = {**_of_kubernetes(), **dict(_of_definitions(resources))}
    except yaml.YAMLError as error:
        raise UsageError(f"this is not YAML: {error}") from None
    if not documents:
        raise UsageError("the file is empty")
    operators = [kuberay_validation.gates_of(item) for item in resources if item["kind"] == OPERATOR]
    gates = operators[-1] if operators else kuberay_validation.GATES
    return [problem for document in documents for problem in _problems(document, schemas, gates)]


def _problems(document: Any, known: Mapping[tuple[str, str], Json], gates: Collection[str]) -> Iterator[str]:
    if not isinstance(document, dict):
        yield f"{document!r:.80} is not a manifest"
    elif "cluster_name" in document:
        yield from _schema_problems(ray_schema(), document, "")
        yield from _ray_stop(document)
    elif "kind" in document:
        kind = str(document.get("apiVersion")), str(document["kind"])
        is_of_ray = kind[0].startswith("ray.io/")
        problems = list(_schema_problems(known[kind], document, f"{kind[1]} ")) if kind in known else []
        if is_of_ray and not problems:
            problems = [f"{kind[1]} {problem}" for problem in kuberay_validation.problems(document, gates)]
        if kind not in known and not problems:
            of_ray = f"fetch it with kubectl get crd {kind[1].lower()}s.ray.io -o yaml >crd.yaml, then pass --crd crd.yaml"
            raise NotFound(
                f"not checked: there is no schema for a {kind[1]} of {kind[0]}",
                hint=of_ray
                if is_of_ray
                else "let the cluster check it: kubectl apply --dry-run=server -f FILE",
            )
        yield from problems
    else:
        yield "neither a file for `ray up` (cluster_name) nor a Kubernetes manifest (kind)"


def _schema_problems(schema: Json, document: Json, prefix: str) -> Iterator[str]:
    for error in sorted(
        Draft7Validator(schema).iter_errors(document), key=lambda error: list(map(str, error.path))
    ):
        closest = best_match([error]) or error
        yield f"{prefix}{'.'.join(map(str, closest.absolute_path)) or 'top'}: {closest.message:.300}"


def _ray_stop(document: Json) -> Iterator[str]:
    """Yield a problem for each list of start commands that runs `ray stop`.

    A missing list is a problem too, because Ray's default commands run `ray stop`.
    """
    for key in ("head_start_ray_commands", "worker_start_ray_commands"):
        commands = document.get(key)
        if commands is None:
            yield f"{key}: missing, and Ray's default begins with `ray stop`, which ends every Ray of the host"
        elif any("ray stop" in command for command in commands):
            yield f"{key}: `ray stop` ends every Ray of the host"


def ray_schema() -> Json:
    """Load the cluster schema of the installed Ray, without importing Ray."""
    spec = find_spec("ray")
    places = list(spec.submodule_search_locations or ()) if spec else []
    for place in places:
        path = Path(place) / "autoscaler" / "ray-schema.json"
        if path.is_file():
            schema: Json = json.loads(path.read_bytes())
            return schema
    raise NotFound("the installed Ray has no ray-schema.json", hint="pip install 'ray[default]'")


def _of_kubernetes() -> dict[tuple[str, str], Json]:
    bundled = json.loads(Path(__file__).with_name("kubernetes.json").read_bytes())
    schemas: dict[tuple[str, str], Json] = {}
    for named, definition in bundled["kinds"].items():
        version, _, kind = named.partition(" ")
        schemas[version, kind] = {"allOf": [{"$ref": f"#/$defs/{definition}"}], "$defs": bundled["$defs"]}
    return schemas


def _listed(source: str) -> Iterator[Json]:
    """Read the output of `kubectl get … -o yaml`: one resource, or a list of several."""
    for document in yaml.load_all(source, _LOADER):
        several = document.get("items") if isinstance(document, dict) else [document]
        for resource in [document] if several is None else several:
            if not isinstance(resource, dict) or resource.get("kind") not in (
                "CustomResourceDefinition",
                OPERATOR,
            ):
                raise UsageError(
                    "this is not a CustomResourceDefinition",
                    hint="fetch one with: kubectl get crd NAME -o yaml",
                )
            yield resource


def _of_definitions(given: Iterable[Json]) -> Iterator[tuple[tuple[str, str], Json]]:
    """Yield the schema of each version of each definition, changed to reject unknown fields."""
    for document in given:
        if document["kind"] == OPERATOR:
            continue
        group, named = document["spec"]["group"], document["spec"]["names"]["kind"]
        for version in document["spec"]["versions"]:
            schema = _closed(version["schema"]["openAPIV3Schema"], top=True)
            yield (f"{group}/{version['name']}", named), schema


def _closed(schema: Any, *, top: bool = False) -> Any:
    """Make a schema reject unknown fields. Kubernetes drops them silently, so a typo would go unnoticed."""
    if not isinstance(schema, dict):
        return schema
    closed = {key: value for key, value in schema.items() if not key.startswith("x-")}
    if schema.get("x-kubernetes-int-or-string"):
        return {"anyOf": [{"type": "integer"}, {"type": "string"}]}
    for key in ("items", "additionalProperties"):
        if key in closed:
            closed[key] = _closed(closed[key])
    if "properties" in closed:
        closed["properties"] = {name: _closed(value) for name, value in closed["properties"].items()}
        if not schema.get("x-kubernetes-preserve-unknown-fields"):
            closed.setdefault("additionalProperties", False)
    if top:
        closed["properties"] = {**closed.get("properties", {}), "metadata": {"type": "object"}}
    return closed
