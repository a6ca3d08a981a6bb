"""Sends while a hub, the directory or the gateway fails."""

import os
import signal

from .apps import SDKS, Message, SdkError
from .cluster import HUB_A, HUB_B, WAIT_SECONDS, Gateway, create_device, emulator, queued, wait_until
from .load import Load
from .scenario import Scenario


class HubFaults(Scenario):
    def test_dropped_connection_queues_one_copy_per_attempt(self) -> None:
        device = create_device(HUB_A)
        node = self.app("node")
        node.call("open")
        for app in (node, self.app("python")):
            with self.subTest(sdk=app.sdk):
                emulator("interrupt_sends", hub=HUB_A, mode="drop", count=1)
                self.assert_queued(app.send(Message(device)), HUB_A, HUB_A)
                self.assert_queued(app.send(Message(device)), HUB_A)
        # One attempt leaves one copy, so the gateway did not send the second copy above by itself.
        node.call("disable_retries")
        emulator("interrupt_sends", hub=HUB_A, mode="drop", count=1)
        with self.assertRaisesRegex(SdkError, "ServiceUnavailableError.*may be queued"):
            node.send(message := Message(device))
        self.assert_queued(message, HUB_A)
        self.assertEqual(node.call("count_disconnects"), 0)

    def check_other_hub_is_served(self) -> None:
        """Fills a link with more sends for the faulty hub than it has credit."""
        blocked, device = [create_device(HUB_A) for _ in range(6)], create_device(HUB_B)
        app = self.app("node")
        app.call("disable_retries")
        app.send(Message(device))
        sends = [(message, app.start_send(message)) for message in map(Message, blocked * 50)]
        self.assert_queued(app.send(Message(device)), HUB_B)
        self.assertFalse(sends[0][1].done())
        emulator("clear_faults")
        accepted = [message.message_id for message, send in sends if not send.exception(WAIT_SECONDS)]
        self.assertTrue(accepted)
        self.assertCountEqual([row["message_id"] for name in blocked for row in queued(name)], accepted)

    def test_silent_hub_does_not_block_other_hub(self) -> None:
        emulator("interrupt_sends", hub=HUB_A, mode="silent", count=1000)
        self.check_other_hub_is_served()

    def test_throttling_hub_does_not_block_other_hub(self) -> None:
        emulator("fail_next", fault={"operation": "hub.message.send", "host": HUB_A, "status": 429, "count": 10000})
        self.check_other_hub_is_served()


class DirectoryFaults(Scenario):
    timeout_seconds = 2

    def test_nothing_is_sent_without_directory(self) -> None:
        device, server = create_device(HUB_A), int(os.environ["SCENARIO_SERVER_PID"])
        app = self.app("node")
        app.send(Message(device))
        app.call("disable_retries")
        os.kill(server, signal.SIGSTOP)
        try:
            self.assert_refused(app, Message(device), "ServiceUnavailableError.*not queued")
        finally:
            os.kill(server, signal.SIGCONT)


class GatewayStop(Scenario):
    def test_stop_settles_sends_and_node_reconnects(self) -> None:
        devices = [create_device(hub) for hub in (HUB_A, HUB_B, HUB_B)]
        apps = [*map(self.app, SDKS), self.app("node", websockets=True)]
        for app, device in zip(apps, devices, strict=True):
            app.send(Message(device))
        emulator("latency", operation="hub.message.send", ms=1000)
        sends = [app.start_send(Message(device)) for app, device in zip(apps, devices, strict=True)]
        wait_until("all sends are in flight", lambda: all(len(queued(device)) == 2 for device in devices))
        self.gateway.stop()
        for send in sends:
            send.result(WAIT_SECONDS)
        emulator("clear_faults")
        self.gateway = Gateway()
        # Python's client never reconnects, so an application must replace it.
        for app, device in zip(apps, devices, strict=True):
            (app if app.sdk == "node" else self.app("python")).send(Message(device))
            self.assertEqual(len(queued(device)), 3)

    def test_node_keeps_sending_through_restart(self) -> None:
        app, devices = self.app("node"), [create_device(HUB_B) for _ in range(4)]
        for device in devices:
            emulator("connect", hub=HUB_B, device=device)
        load = Load(dict.fromkeys(devices, app), pause_seconds=0)
        self.addCleanup(load.stop)
        load.wait_for_sends(10)
        self.gateway.stop()
        self.gateway = Gateway()
        load.wait_for_sends(10)
        load.stop()
        for device in devices:
            self.assertEqual([row["message_id"] for row in queued(device)], load.accepted[device])
