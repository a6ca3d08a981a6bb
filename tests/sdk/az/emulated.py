"""The Azure CLI, signed in to the emulator. Every request goes to BERTH_EMULATOR_CONTROL, whatever its host."""

import importlib
import json
import os
import sys
import time
import urllib.parse
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from typing import Any

EMULATOR = os.environ["BERTH_EMULATOR_CONTROL"]
SUBSCRIPTION = "00000000-0000-0000-0000-000000000000"
MANAGEMENT = "https://management.azure.com"

core = importlib.import_module("azure.cli.core")
profile = importlib.import_module("azure.cli.core._profile").Profile
adapter = importlib.import_module("requests.adapters").HTTPAdapter
real_send = adapter.send


def token(resource: str) -> str:
    # The CLI needs a token only after it has accepted the command line.
    Path("parsed").touch()
    url = f"http://{EMULATOR}/msi/token?api-version=2019-08-01&resource={resource}"
    request = urllib.request.Request(url, headers={"X-IDENTITY-HEADER": "emulated"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return str(json.load(response)["access_token"])


def raw_token(_: object, resource: str | None = None, **__: object) -> object:
    text = token(resource or MANAGEMENT)
    return ("Bearer", text, {"expires_on": 0, "expiresOn": ""}), SUBSCRIPTION, SUBSCRIPTION


def access_token(*_: object, **__: object) -> object:
    return SimpleNamespace(token=token(MANAGEMENT), expires_on=int(time.time()) + 600)


def send(self: object, request: Any, **options: Any) -> object:
    url = urllib.parse.urlsplit(request.url)
    request.headers["Host"] = url.netloc
    request.url = url._replace(scheme="http", netloc=EMULATOR).geturl()
    return real_send(self, request, **{**options, "proxies": {}})


adapter.send = send
profile.get_raw_token = raw_token
profile.get_login_credentials = lambda *_, **__: (SimpleNamespace(get_token=access_token), SUBSCRIPTION, SUBSCRIPTION)
profile.get_subscription = lambda *_, **__: {"id": SUBSCRIPTION, "tenantId": SUBSCRIPTION, "user": {"name": "test"}}
sys.exit(core.get_default_cli().invoke(sys.argv[1:]))
