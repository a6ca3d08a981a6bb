"""Runs the example consumer of events against Azurite and `berth dev`. `.ci/events` starts Azurite and this test."""

import base64
import json
import os
import random
import subprocess
import sys
import time
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from azure.storage.queue import QueueClient

BERTH = os.environ["BERTH_BINARY"]
CONSUMER = Path(__file__).parents[2] / "deploy/examples/events/consumer.py"
DEVICES = [f"meter-{number:06}" for number in range(12)]


def event(kind: str, device: str, host: str, is_cloud_event: bool = False) -> str:
    """Builds a message with the fields of "Azure IoT Hub as an Event Grid source"."""
    hub = host.split(".")[0]
    topic = f"/SUBSCRIPTIONS/0/RESOURCEGROUPS/STAMP/PROVIDERS/MICROSOFT.DEVICES/IOTHUBS/{hub.upper()}"
    name = f"Microsoft.Devices.{kind}"
    now = "2026-01-02T19:17:44.4383997Z"
    if is_cloud_event:
        envelope = {"source": topic, "type": name, "time": now, "specversion": "1.0"}
    else:
        envelope = {"topic": topic, "eventType": name, "eventTime": now, "dataVersion": "1", "metadataVersion": "1"}
    data = {"twin": {"deviceId": device, "status": "enabled"}, "hubName": hub, "deviceId": device}
    return base64.b64encode(
        json.dumps({"id": "1", "subject": f"devices/{device}", "data": data, **envelope}).encode()
    ).decode()


class Events(unittest.TestCase):
    def setUp(self) -> None:
        dev = self.start([BERTH, "dev", "--devices=12", "--random-ports", "--json"])
        assert dev.stdout
        self.fleet = json.loads(dev.stdout.readline())
        self.old, self.new = self.fleet["hubs"]
        os.environ["BERTH_ENDPOINTS"] = self.fleet["endpoints"][0]
        os.environ["BERTH_URL"] = f"http://{self.fleet['endpoints'][0]}"
        os.environ["BERTH_EMULATOR_CONTROL"] = self.fleet["emulator"]["http"]
        self.events = self.create_queue("berth-events")
        self.unreadable = self.create_queue("berth-events-unreadable")
        self.start([sys.executable, str(CONSUMER)])

    def start(self, command: list[str]) -> subprocess.Popen[bytes]:
        process = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE))
        self.addCleanup(process.terminate)
        return process

    def create_queue(self, name: str) -> QueueClient:
        queue = self.enterContext(QueueClient.from_connection_string(os.environ["STORAGE_CONNECTION_STRING"], name))
        queue.create_queue()
        self.addCleanup(queue.delete_queue)
        return queue

    def berth(self, *words: str) -> Any:
        return json.loads(subprocess.check_output([BERTH, *words, "--json"]))

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 120
        while not is_done():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.2)

    def drain(self) -> None:
        self.wait_until(lambda: self.events.get_queue_properties().approximate_message_count == 0)

    def move(self, device: str) -> None:
        self.berth("emulator", "place", self.fleet["dps"], device, self.new)

    def delete(self, host: str, path: str) -> None:
        headers = {"Host": host, "Authorization": "Bearer dev", "If-Match": "*"}
        urlopen(Request(f"http://{self.fleet['emulator']['http']}{path}", headers=headers, method="DELETE")).close()

    def count_reads(self) -> int:
        calls = self.berth("emulator", "calls")
        return sum(count for name, count in calls.items() if name.startswith("dps.registration.get"))

    def assert_moved(self, device: str) -> None:
        mapping = self.berth("device", "get", device)
        self.assertEqual((mapping["hub"], mapping["status"]), (self.new, "ASSIGNED"))

    def test_shuffled_and_repeated_events(self) -> None:
        messages = [event("DeviceDeleted", "never-known", self.old)]
        for device in DEVICES:
            self.move(device)
            messages += [event("DeviceDeleted", device, self.old), event("DeviceCreated", device, self.new, True)]
        messages += messages[::5]
        random.Random(1).shuffle(messages)
        for message in messages:
            self.events.send_message(message)
        self.drain()
        for device in DEVICES:
            self.assert_moved(device)

    def test_move_costs_one_read_in_either_order(self) -> None:
        for device in DEVICES:
            self.move(device)
        # The devices register again, and an event that meets a registration needs a further read.
        self.wait_until(lambda: self.berth("emulator", "status")["hubs"][1]["connected"] == len(DEVICES))
        before = self.count_reads()
        for number, device in enumerate(DEVICES):
            messages = [event("DeviceDeleted", device, self.old), event("DeviceCreated", device, self.new)]
            for message in messages if number % 2 else reversed(messages):
                self.events.send_message(message)
        self.drain()
        for device in DEVICES:
            self.assert_moved(device)
        self.assertEqual(self.count_reads() - before, len(DEVICES))

    def test_event_before_the_record(self) -> None:
        before = self.count_reads()
        self.events.send_message(event("DeviceCreated", DEVICES[0], self.new))
        self.wait_until(lambda: self.count_reads() != before)
        self.move(DEVICES[0])
        self.drain()
        self.assert_moved(DEVICES[0])

    def test_deletion_before_the_record_retires_no_moved_device(self) -> None:
        self.berth("emulator", "lie", self.fleet["dps"], "4900ms")
        self.move(DEVICES[0])
        self.events.send_message(event("DeviceDeleted", DEVICES[0], self.old))
        self.drain()
        self.assert_moved(DEVICES[0])

    def test_creation_before_the_record_retires_no_moved_device(self) -> None:
        epoch = self.berth("device", "get", DEVICES[0])["epoch"]
        self.berth("emulator", "lie", self.fleet["dps"], "4900ms")
        self.move(DEVICES[0])
        self.events.send_message(event("DeviceCreated", DEVICES[0], self.new))
        self.drain()
        self.assert_moved(DEVICES[0])
        self.assertEqual(self.berth("device", "get", DEVICES[0])["epoch"], epoch + 1)

    def test_deletion_needs_one_event_and_two_readings(self) -> None:
        # With its enrollment, the simulated device would register again.
        self.delete(self.fleet["dps"], f"/enrollments/{DEVICES[0]}?api-version=2021-10-01")
        self.delete(self.old, f"/devices/{DEVICES[0]}?api-version=2021-04-12")
        before = self.count_reads()
        self.events.send_message(event("DeviceDeleted", DEVICES[0], self.old))
        self.drain()
        # An election would drop the leader's second reading, so the event must stay in the queue until then.
        self.assertEqual(self.berth("device", "get", DEVICES[0])["status"], "UNASSIGNED")
        self.assertEqual(self.count_reads() - before, 2)

    def test_event_outlasts_a_failure_of_dps(self) -> None:
        self.move(DEVICES[0])
        self.berth("emulator", "fail-next", "dps.registration.get", "500")
        self.events.send_message(event("DeviceCreated", DEVICES[0], self.new))
        self.drain()
        self.assert_moved(DEVICES[0])

    def test_unreadable_messages_are_set_aside(self) -> None:
        bad = ["not an event", "[]", '{"data": 1}', event("DeviceCreated", "a b", self.new)]
        self.move(DEVICES[0])
        for message in [*bad, event("DeviceCreated", DEVICES[0], self.new)]:
            self.events.send_message(message)
        self.drain()
        self.assertCountEqual([message.content for message in self.unreadable.peek_messages(32)], bad)
        self.assert_moved(DEVICES[0])


if __name__ == "__main__":
    unittest.main()
