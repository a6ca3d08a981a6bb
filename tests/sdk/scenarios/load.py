"""Continuous sends in the background."""

import threading
from concurrent.futures import ThreadPoolExecutor

from .apps import App, Message
from .cluster import wait_until


class Load:
    """Sends numbered messages to each device with that device's app. Any SDK error fails the test."""

    def __init__(self, apps: dict[str, App], pause_seconds: float) -> None:
        self.accepted: dict[str, list[str]] = {device: [] for device in apps}
        self.pause_seconds = pause_seconds
        self.stopping = threading.Event()
        pool = ThreadPoolExecutor(len(apps))
        self.senders = [pool.submit(self.run_sender, app, device) for device, app in apps.items()]

    def run_sender(self, app: App, device: str) -> None:
        while not self.stopping.wait(self.pause_seconds):
            self.accepted[device].append(app.send(Message(device)).message_id)

    def wait_for_sends(self, count: int) -> None:
        """Waits until each device has `count` more accepted messages."""
        goals = {device: len(accepted) + count for device, accepted in self.accepted.items()}

        def is_reached() -> bool:
            if any(sender.done() for sender in self.senders):
                self.stop()
            return all(len(self.accepted[device]) >= goal for device, goal in goals.items())

        wait_until(f"each device has {count} more messages", is_reached)

    def stop(self) -> None:
        self.stopping.set()
        for sender in self.senders:
            sender.result()
