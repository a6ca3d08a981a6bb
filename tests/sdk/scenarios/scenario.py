"""The base class of all tests."""

import unittest
from typing import Any

from .apps import App, Message, SdkError
from .cluster import GATEWAY, Gateway, emulator, queued


class Scenario(unittest.TestCase):
    """Gives each test a new gateway and hubs without faults."""

    timeout_seconds = 30

    def setUp(self) -> None:
        emulator("throttle", enabled=False, factor=1)
        emulator("clear_faults")
        self.gateway = Gateway(self.timeout_seconds)
        self.addCleanup(lambda: self.gateway.stop())

    def app(self, sdk: str, host: str = GATEWAY, **options: Any) -> App:
        app = App(sdk, host, **options)
        self.addCleanup(app.close)
        return app

    def assert_queued(self, message: Message, *hubs: str) -> None:
        """Checks that the message was queued unchanged, once for each entry of `hubs`."""
        copies = [row for row in queued(message.device) if row["message_id"] == message.message_id]
        self.assertEqual(
            [(row["hub"], row["body"], row["properties"], row["correlation_id"]) for row in copies],
            [(hub, message.body, message.properties, f"re-{message.message_id}") for hub in hubs],
        )

    def assert_refused(self, app: App, message: Message, node: str, python: str = "send failure") -> None:
        """Checks the SDK's error. Python does not report why a message was rejected."""
        with self.assertRaisesRegex(SdkError, node if app.sdk == "node" else python):
            app.send(message)
        self.assert_queued(message)
