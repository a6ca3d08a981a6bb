"""Runs the requests of tests/clients/apps.py with the Python client and Azure's SDK. `--asyncio` uses AsyncBerth."""

import asyncio
import dataclasses
import functools
import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from azure.iot.hub import IoTHubRegistryManager
from azure.iot.hub.models import CloudToDeviceMethod, Twin
from berth_client import AsyncBerth, Berth, BerthError, Location

IS_ASYNC = "--asyncio" in sys.argv
Client: Any = AsyncBerth if IS_ASYNC else Berth
berth = Client()
loop = asyncio.new_event_loop()
loop.set_default_executor(ThreadPoolExecutor(100))
output = threading.Lock()
changes: Any


@functools.cache
def registry(connection: str) -> Any:
    manager = IoTHubRegistryManager.from_connection_string(connection)
    manager.protocol.config.retry_policy.retries = 0
    return manager


def call_hub(request: dict[str, Any], at: Location) -> Any:
    trace = Path(request["trace"])
    with trace.open("a") as file:
        print(at.hub, file=file)
    hold = Path(f"{trace}.hold{len(trace.read_text().split())}")
    while hold.exists():
        time.sleep(0.05)
    hub = registry(f"HostName={at.hub};{request['credential']}")
    if request["action"] == "update":
        return hub.update_twin(at.device_id, Twin(tags={"a": 1}), "*").device_id
    if request["action"] == "read":
        return hub.get_twin(at.device_id).device_id
    method = CloudToDeviceMethod(method_name="echo", payload=at.device_id, response_timeout_in_seconds=5)
    return hub.invoke_device_method(at.device_id, method).payload


def run(request: dict[str, Any]) -> Any:
    global changes
    timeout = request["timeout_ms"] / 1000
    client = Client(request["agent"], timeout=timeout) if "agent" in request else berth
    match request["op"]:
        case "lookup":
            return client.lookup(request["device"], timeout=timeout)
        case "lookup_many":
            return client.lookup_many(request["devices"], timeout=timeout)
        case "with_device":
            options = {"repeatable": request["repeatable"], "only_reads": request["only_reads"], "timeout": timeout}
            options |= {key: request[key] for key in request.keys() & {"kind", "accept_loss"}}
            call = functools.partial(call_hub, request)
            operation = (lambda at: asyncio.to_thread(call, at)) if IS_ASYNC else call
            return client.with_device(request["device"], operation, **options)
        case "watch":
            keys = request.keys() & {"hub", "devices", "labels", "after", "initial"}
            changes = client.watch(**{key: request[key] for key in keys})
    return anext(changes) if IS_ASYNC else next(changes)


def respond(request: dict[str, Any]) -> None:
    try:
        result = run(request)
        response = {"result": asyncio.run_coroutine_threadsafe(result, loop).result() if IS_ASYNC else result}
    except BerthError as error:
        response = {"error": {"reason": error.reason, "retryable": error.retryable, "message": str(error)}}
    except Exception as error:
        status = getattr(getattr(error, "response", None), "status_code", None)
        is_final = not hasattr(error, "berth_error")
        response = {"error": {"hub_status": status, "is_final": is_final, "message": repr(error)}}
    with output:
        print(json.dumps({"id": request["id"], **response}, default=dataclasses.asdict), flush=True)


if __name__ == "__main__":
    threading.Thread(target=loop.run_forever, daemon=True).start()
    for line in sys.stdin:
        threading.Thread(target=respond, args=[json.loads(line)], daemon=True).start()
