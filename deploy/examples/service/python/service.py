"""Calls a device at its current hub. Needs a running `berth agent`.

    pip install berth_client-*.whl azure-iot-hub six
    python service.py DEVICE read|update|method

IOTHUB_CONNECTION_STRINGS has one connection string for each hub, separated by spaces.
"""

import functools
import logging
import os
import sys

from azure.iot.hub import IoTHubRegistryManager
from azure.iot.hub.models import CloudToDeviceMethod, Twin
from berth_client import Berth


@functools.cache
def registry(hub: str) -> IoTHubRegistryManager:
    for connection in os.environ.get("IOTHUB_CONNECTION_STRINGS", "").split():
        if f"HostName={hub}" in connection.split(";"):
            manager = IoTHubRegistryManager.from_connection_string(connection)
            # The SDK would repeat a call that may have run.
            manager.protocol.config.retry_policy.retries = 0
            manager.protocol.config.connection.timeout = 15
            return manager
    raise LookupError(f"add {hub} to IOTHUB_CONNECTION_STRINGS")


logging.basicConfig()
logging.getLogger("berth_client").setLevel(logging.INFO)
with Berth() as berth:
    match sys.argv[1:]:
        case [device, "read"]:
            twin = berth.with_device(device, lambda at: registry(at.hub).get_twin(device), kind="read")
            print("ETag", twin.etag)
        case [device, "update"]:
            patch = Twin(tags={"checked": True})
            twin = berth.with_device(device, lambda at: registry(at.hub).update_twin(device, patch, "*"))
            print("ETag", twin.etag)
        case [device, "method"]:
            ping = CloudToDeviceMethod(method_name="ping", response_timeout_in_seconds=10)
            result = berth.with_device(
                device, lambda at: registry(at.hub).invoke_device_method(device, ping), kind="method"
            )
            print("status", result.status)
        case _:
            sys.exit("usage: service.py DEVICE read|update|method")
