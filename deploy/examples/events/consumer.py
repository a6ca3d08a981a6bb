"""Passes the DeviceCreated and DeviceDeleted events of IoT hubs from a Storage queue to Berth.

An event is only a hint: Berth asks Azure where the device is. Repeated and unordered events are therefore harmless.
docs/freshness.md has the set-up.
"""

import base64
import json
import logging
import os
import time
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import Request, urlopen

from azure.core.exceptions import AzureError
from azure.identity import DefaultAzureCredential
from azure.storage.queue import QueueClient, QueueMessage

CREATED = "Microsoft.Devices.DeviceCreated"
DELETED = "Microsoft.Devices.DeviceDeleted"
# An event can precede DPS's record, so a result that contradicts it gets this many attempts.
EARLY_ATTEMPTS = 4
# Berth never retires a missing device that an operator expects, so a deletion gets at most this many attempts.
MISSING_ATTEMPTS = 8
# A move deletes the old identity up to 5 s before DPS shows the new hub. After this delay, one reading shows the move.
DELETION_DELAY_SECONDS = 6


def open_queue(name: str) -> QueueClient:
    if connection := os.environ.get("STORAGE_CONNECTION_STRING"):
        return QueueClient.from_connection_string(connection, name)
    return QueueClient(os.environ["STORAGE_QUEUE_URL"], name, DefaultAzureCredential())


def read_event(content: str) -> tuple[str, str, bool]:
    """Returns the device, the hub's name, and whether the identity was created. Both of Event Grid's schemas work."""
    body = json.loads(content if content.lstrip().startswith(("{", "[")) else base64.b64decode(content))
    match body[0] if isinstance(body, list) and len(body) == 1 else body:
        case {"data": {"deviceId": str(device), "hubName": str(hub)}, **rest} if device:
            kind = rest.get("eventType", rest.get("type"))
            if kind in (CREATED, DELETED):
                return device, hub.lower(), kind == CREATED
    raise ValueError("it is not one DeviceCreated or DeviceDeleted event")


def call(device: str, action: str = "") -> Any:
    """Reads the device's mapping, or posts an action."""
    url = f"{os.environ.get('BERTH_URL', 'http://127.0.0.1:7400')}/v1/devices/{quote(device, safe='')}{action}"
    request = Request(url, b"{}" if action else None, {"Content-Type": "application/json"})
    if token := os.environ.get("BERTH_TOKEN"):
        request.add_unredirected_header("Authorization", f"Bearer {token.strip()}")
    with urlopen(request, timeout=20) as response:
        return json.load(response)


def is_known(device: str, hub: str, is_created: bool) -> bool:
    """Returns True if the mapping already reflects the event. A move raises two events, and one check is enough."""
    try:
        mapping = call(device)
    except HTTPError as error:
        # The check adds an unknown device, and tells an invalid ID from other errors.
        if error.code in (400, 404):
            return False
        raise
    if mapping["status"] == "UNASSIGNED":
        return not is_created
    return mapping["status"] == "ASSIGNED" and str(mapping["hub"]).startswith(f"{hub}.") == is_created


def reconcile(device: str, hub: str, is_created: bool, attempt: int) -> bool:
    """Returns True if Berth's finding is final."""
    try:
        result = call(device, "/reconcile")
    except HTTPError as error:
        problem = error.read()
        if b'"INVALID_ARGUMENT"' in problem:
            raise ValueError("Berth refuses its device ID") from error
        if b'"DEVICE_UNKNOWN"' not in problem:
            raise
        return not is_created or attempt >= EARLY_ATTEMPTS
    if result["finding"] in ("NOT_VERIFIED", "STALE") or result["negative"] == "ENROLLING":
        return False
    # The leader takes a second reading by itself, but an election drops that. So the message awaits the new mapping.
    if result["negative"] == "MISSING" and not is_created:
        return attempt >= MISSING_ATTEMPTS
    if result["mapping"] is None and result["problem"] and attempt >= EARLY_ATTEMPTS:
        logging.warning("Berth has not added %r: %s", device, result["problem"])
    mapping = result["mapping"] or {}
    is_at_hub = mapping.get("status") in ("ASSIGNED", "DISABLED") and str(mapping["hub"]).startswith(f"{hub}.")
    return is_at_hub == is_created or attempt >= EARLY_ATTEMPTS


def handle(message: QueueMessage, events: QueueClient, unreadable: QueueClient) -> None:
    attempt = message.dequeue_count or 1
    try:
        device, hub, is_created = read_event(message.content or "")
        if not is_created and attempt == 1:
            events.update_message(message, visibility_timeout=DELETION_DELAY_SECONDS)
            return
        is_final = is_known(device, hub, is_created) or reconcile(device, hub, is_created, attempt)
    except (OSError, HTTPException) as error:
        logging.warning("cannot pass message %s to Berth: %s", message.id, error)
        is_final = False
    except (ValueError, RecursionError) as error:
        logging.error("moving message %s to %s: %s", message.id, unreadable.queue_name, error)
        unreadable.send_message(message.content, time_to_live=-1)
        is_final = True
    if is_final:
        events.delete_message(message)
    else:
        events.update_message(message, visibility_timeout=2 ** min(attempt, 8))


def main() -> None:
    events = open_queue("berth-events")
    unreadable = open_queue("berth-events-unreadable")
    while True:
        try:
            for message in events.receive_messages(visibility_timeout=60):
                handle(message, events, unreadable)
        except AzureError as error:
            logging.warning("cannot use the queues: %s", error)
        time.sleep(1)


if __name__ == "__main__":
    main()
