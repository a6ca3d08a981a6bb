"""Renders the chart."""

import json
import subprocess
from pathlib import Path
from typing import Any

import yaml

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
CHART = DEPLOY / "helm"
WAIT_SECONDS = 120

Object = dict[str, Any]
Manifests = dict[tuple[str, str], Object]

FULL: Object = yaml.safe_load(Path(__file__).with_name("full.yaml").read_text())
INSECURE: Object = {"image": "berth:test", "insecure": True, "replicas": 1}
OWN_SECRETS: Object = FULL | {
    "replicas": 5,
    "tls": {"secret": "nodes"},
    "backup": {"to": "az://contoso/backups/berth"},
    "gateway": FULL["gateway"] | {"tlsSecret": "server", "clientSecret": "client"},
}
RESTORE: Object = FULL | {"maintenance": {"enabled": True, "args": ["restore", "file:///var/backups/berth"]}}


class CommandError(AssertionError):
    """A command exited with an error."""


def run(*args: str | Path, stdin: str = "", cwd: Path | None = None) -> str:
    result = subprocess.run(args, input=stdin, cwd=cwd, capture_output=True, text=True, timeout=WAIT_SECONDS)
    if result.returncode != 0:
        raise CommandError(f"{' '.join(map(str, args))}: exit {result.returncode}\n{result.stdout}{result.stderr}")
    return result.stdout


def helm(values: Object, *args: str | Path) -> str:
    return run("helm", *args, "--namespace=iot", "--values=-", stdin=json.dumps(values))


def render(values: Object, release: str = "berth", chart: Path = CHART) -> Manifests:
    """Returns the objects by kind and name."""
    objects = yaml.safe_load_all(helm(values, "template", release, chart))
    return {(item["kind"], item["metadata"]["name"]): item for item in objects if item}
