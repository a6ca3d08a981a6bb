"""SASL PLAIN with the library and the addresses of the Azure CLI, and the log of refused connections."""

import base64
import hmac
import json
import logging
import os
import socket
import ssl
import time
import urllib.error
import urllib.request
from urllib.parse import quote_plus, urlencode

import uamqp

from .cluster import GATEWAY, HUB_A, KEY, WAIT_SECONDS, create_device, emulator, queued, wait_until
from .scenario import Scenario

logging.getLogger("uamqp").addHandler(logging.NullHandler())


def address(host: str, path: str, key: str = KEY, lifetime: int = 360) -> str:
    policy, expiry = "app" if host == GATEWAY else "iothubowner", int(time.time()) + lifetime
    signature = base64.b64encode(hmac.digest(base64.b64decode(key), f"{host}\n{expiry}".encode(), "sha256"))
    token = "SharedAccessSignature " + urlencode({"sr": host, "sig": signature, "se": expiry, "skn": policy})
    user = f"{policy}@sas.root.{host.split('.')[0]}"
    return f"amqps://{quote_plus(user)}:{quote_plus(token)}@{host}{path}"


def send(target: str, device: str) -> None:
    properties = uamqp.message.MessageProperties(to=f"/devices/{device}/messages/devicebound", message_id="m1")
    client = uamqp.SendClient(target)
    client.queue_message(uamqp.Message(b"ping", properties=properties, application_properties={"iothub-ack": "full"}))
    assert client.send_all_messages() == [uamqp.constants.MessageState.SendComplete]


class Plain(Scenario):
    def test_cli_sends_and_monitors_feedback(self) -> None:
        # The hub comes first, because the gateway reads ahead in the hub's feedback.
        for host in (HUB_A, GATEWAY):
            with self.subTest(host=host):
                device = create_device(HUB_A)
                emulator("connect", hub=HUB_A, device=device)
                send(address(host, "/messages/devicebound"), device)
                self.assertEqual([row["body"] for row in queued(device)], ["ping"])
                with uamqp.ReceiveClient(address(host, "/messages/servicebound/feedback")) as receiver:
                    [batch] = receiver.receive_message_batch(1, timeout=WAIT_SECONDS * 1000)
                    self.assertEqual([row["deviceId"] for row in json.loads(next(batch.get_data()))], [device])

    def assert_logged(self, reason: str) -> None:
        def is_logged() -> bool:
            lines = self.gateway.log.read_text().splitlines()
            return any("refused a connection" in line and reason in line for line in lines)

        wait_until(f"the log has `{reason}`", is_logged)

    def test_refused_connections_are_logged_without_secrets(self) -> None:
        device = create_device(HUB_A)
        with self.assertRaises(uamqp.errors.AMQPError):
            send(address(GATEWAY, "/messages/devicebound", lifetime=-3600), device)
        self.assert_logged("has expired")
        with self.assertRaises(uamqp.errors.AMQPError):
            send(address(GATEWAY, "/messages/devicebound", key=KEY.lower()), device)
        self.assert_logged("invalid signature")
        with socket.create_connection((GATEWAY, 5671)) as plain:
            plain.sendall(b"AMQP\0\1\0\0")
            self.assert_logged("not TLS")
        context = ssl.create_default_context(cafile=os.environ["REQUESTS_CA_BUNDLE"])
        with self.assertRaises(urllib.error.HTTPError):
            urllib.request.urlopen(f"https://{GATEWAY}/devices", context=context)
        self.assert_logged("Authorization header missing")
        self.assertEqual(queued(device), [])
        self.assertNotIn("sig=", self.gateway.log.read_text())
