"""Runs the requests of scenarios/apps.py with the Python service SDK."""

import json
import logging
import os
import sys
import time
from typing import Any
from unittest import mock

from azure.core.credentials import AccessToken
from azure.iot.hub import IoTHubRegistryManager
from uamqp import TransportType

TOKEN_SECONDS = 3600


class App:
    def __init__(self, host: str, connection: str, token: str | None, websockets: bool, **_node_options: bool) -> None:
        self.token = token
        self.lock_token = ""
        transport = TransportType.AmqpOverWebsocket if websockets else TransportType.Amqp
        if token:
            self.client = IoTHubRegistryManager.from_token_credential(host, self, transport)
        else:
            self.client = IoTHubRegistryManager.from_connection_string(connection, transport)
        self.feedback = self.client.protocol.cloud_to_device_messages

    def get_token(self, *_scopes: str) -> AccessToken:
        return AccessToken(self.token, int(time.time()) + TOKEN_SECONDS)

    def renew(self, token: str) -> None:
        """Runs the SDK's keep-alive step at a time when the token is due for renewal."""
        self.token = token
        with mock.patch("time.time", return_value=time.time() + 0.95 * TOKEN_SECONDS):
            self.client.amqp_svc_client.amqp_client.do_work()

    def close(self) -> None:
        self.client.amqp_svc_client.disconnect_sync()

    def send(self, message: dict[str, Any]) -> None:
        ids = {"messageId": message["message_id"], "correlationId": f"re-{message['message_id']}"}
        self.client.send_c2d_message(message["device"], message["body"], ids | message["properties"])

    def receive_feedback(self) -> Any:
        # Only the raw response has the records and the lock token.
        response = self.feedback.receive_feedback_notification(raw=True).response
        if response.status_code == 204:
            return None
        self.lock_token = response.headers["ETag"].strip('"')
        return response.json()

    def settle_feedback(self, outcome: str) -> None:
        getattr(self.feedback, f"{outcome}_feedback_notification")(self.lock_token)


def main() -> None:
    logging.getLogger("uamqp").addHandler(logging.NullHandler())
    apps: dict[int, App] = {}
    for request in map(json.loads, sys.stdin):
        try:
            if request["app"] not in apps:
                apps[request["app"]] = App(**request["options"])
            response = {"result": getattr(apps[request["app"]], request["method"])(*request["args"])}
        except Exception as error:
            response = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps({"id": request["id"], **response}), flush=True)
    # The SDK's keep-alive threads would block a normal exit.
    os._exit(0)


if __name__ == "__main__":
    main()
