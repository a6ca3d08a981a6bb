"""A device that follows a move to another hub. docs/firmware.md explains the rules.

Set ID_SCOPE, REGISTRATION_ID and DEVICE_KEY. The device keeps its state in state.json, in the current folder.
"""

import json
import os
import queue
import random
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import TypeVar

from azure.iot.device import IoTHubDeviceClient, MethodRequest, MethodResponse, ProvisioningDeviceClient
from azure.iot.device.exceptions import CredentialError

DPS_HOST = "global.azure-devices-provisioning.net"
# The name of both the direct method and the desired property.
NUDGE = "reprovision"
# Consecutive failures after which the device asks DPS for its hub.
HUB_ATTEMPTS = 3
MAX_DELAY_SECONDS = 300.0
ANSWER_TIMEOUT_SECONDS = 60.0

T = TypeVar("T")


class State(dict[str, str]):
    """The hub, the device ID and the last nudge. They survive a restart."""

    def __init__(self, path: Path) -> None:
        super().__init__(json.loads(path.read_text()) if path.exists() else {})
        self.path = path

    def store(self, **values: str) -> None:
        self.update(values)
        # Replace the file in one step, so that a power cut leaves the old or the new state.
        with self.path.with_suffix(".new").open("w") as file:
            json.dump(self, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(file.name, self.path)


def with_timeout(call: Callable[[], T]) -> T:
    """Runs a call of the SDK on a daemon thread. The SDK can wait forever if the connection drops before the answer."""
    answer: Future[T] = Future()

    def run() -> None:
        try:
            answer.set_result(call())
        except Exception as error:
            answer.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return answer.result(ANSWER_TIMEOUT_SECONDS)


def register(state: State, key: str) -> None:
    """Asks DPS for the device's hub. After a failure, the state keeps the previous hub."""
    dps = ProvisioningDeviceClient.create_from_symmetric_key(
        DPS_HOST, os.environ["REGISTRATION_ID"], os.environ["ID_SCOPE"], key
    )
    try:
        result = with_timeout(dps.register)
    except Exception as error:
        print(f"registration failed: {error!r}")
        return
    if result.status == "assigned" and result.registration_state:
        state.store(hub=result.registration_state.assigned_hub, device_id=result.registration_state.device_id)
    print(f"registration: {result.status}")


def serve(state: State, key: str) -> bool:
    """Stays connected to the hub. Returns True after a nudge, and False if the connection drops."""
    hub = IoTHubDeviceClient.create_from_symmetric_key(
        key, state["hub"], state["device_id"], connection_retry=False, auto_connect=False
    )
    # The SDK calls handlers on its own threads. None stands for a change of the connection.
    events: queue.Queue[MethodRequest | Mapping[str, object] | None] = queue.Queue()
    try:
        hub.connect()
        hub.on_connection_state_change = lambda *_: events.put(None)
        hub.on_method_request_received = lambda request: events.put(request)
        hub.on_twin_desired_properties_patch_received = lambda patch: events.put(patch)
        # The property may have changed while the device was offline.
        events.put(with_timeout(hub.get_twin)["desired"])
        print(f"connected to {state['hub']}")
        while hub.connected:
            event = events.get()
            if isinstance(event, MethodRequest):
                status = 200 if event.name == NUDGE else 404
                response = MethodResponse.create_from_method_request(event, status)
                with_timeout(partial(hub.send_method_response, response))
                if event.name == NUDGE:
                    return True
            # DPS copies the twin to the new hub, so act on each value only once.
            elif event and (value := event.get(NUDGE)) and str(value) != state.get("nudge"):
                state.store(nudge=str(value))
                return True
        return False
    finally:
        hub.shutdown()


def main() -> None:
    state, key = State(Path("state.json")), os.environ["DEVICE_KEY"]
    must_register, failures = "hub" not in state, 0
    while True:
        if must_register:
            register(state, key)
        try:
            if "hub" not in state:
                raise CredentialError("the device has no hub")
            must_register, failures = serve(state, key), 0
        # After a dropped connection, the SDK also raises errors that it does not export.
        except Exception as error:
            print(f"not connected: {error!r}")
            failures += 1
            must_register = isinstance(error, CredentialError) or failures % HUB_ATTEMPTS == 0
        # A random delay keeps the devices of a lost hub from calling DPS together.
        time.sleep(random.uniform(0, min(MAX_DELAY_SECONDS, 2 ** min(failures, 16))))


if __name__ == "__main__":
    main()
