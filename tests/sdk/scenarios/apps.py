"""One interface to both SDKs. Each runs in a child process, so a crash or a hang fails only one test."""

import atexit
import itertools
import json
import re
import subprocess
import sys
import threading
from concurrent.futures import Future
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from .cluster import GATEWAY, KEY, WAIT_SECONDS, connection_string

ROOT = Path(__file__).parent.parent
SDKS = {"node": ["node", f"{ROOT}/node/app.js"], "python": [sys.executable, f"{ROOT}/python/app.py"]}
_ids = itertools.count()


class SdkError(Exception):
    """An error that the SDK reported to its caller."""


@dataclass
class Message:
    device: str
    body: str = "text"
    properties: dict[str, str] = field(default_factory=dict)
    message_id: str = field(default_factory=lambda: f"message-{next(_ids)}")


class Driver:
    """Exchanges JSON lines with a child process. Node runs requests concurrently, and Python runs them in order."""

    def __init__(self, command: list[str]) -> None:
        self.pending: dict[int, Future[Any]] = {}
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        threading.Thread(target=self.read_responses, daemon=True).start()
        atexit.register(self.stop)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def submit(self, **request: Any) -> Future[Any]:
        assert self.process.stdin
        number = next(_ids)
        future = self.pending[number] = Future()
        self.process.stdin.write(json.dumps({"id": number, **request}).encode() + b"\n")
        self.process.stdin.flush()
        return future

    def read_responses(self) -> None:
        assert self.process.stdout
        for response in map(json.loads, self.process.stdout):
            future = self.pending.pop(response["id"])
            if "error" in response:
                future.set_exception(SdkError(response["error"]))
            else:
                future.set_result(response.get("result"))
        for future in list(self.pending.values()):
            future.set_exception(RuntimeError(f"the SDK's process exited with code {self.process.wait()}"))


_drivers: dict[str, Driver] = {}


class App:
    """An SDK client with its own connection. With `manual`, Node does not accept feedback automatically."""

    def __init__(
        self,
        sdk: str,
        host: str = GATEWAY,
        *,
        key: str = KEY,
        token: str | None = None,
        websockets: bool = False,
        manual: bool = False,
    ) -> None:
        if sdk not in _drivers or _drivers[sdk].process.poll() is not None:
            _drivers[sdk] = Driver(SDKS[sdk])
        self.sdk, self.driver, self.number = sdk, _drivers[sdk], next(_ids)
        connection = connection_string(host, key)
        self.options = {
            "host": host,
            "connection": connection,
            "token": token,
            "websockets": websockets,
            "manual": manual,
        }

    def submit(self, method: str, *args: Any) -> Future[Any]:
        if self.sdk == "node":
            method = re.sub("_(.)", lambda match: match[1].upper(), method)
        return self.driver.submit(app=self.number, options=self.options, method=method, args=args)

    def call(self, method: str, *args: Any) -> Any:
        try:
            return self.submit(method, *args).result(WAIT_SECONDS)
        except TimeoutError:
            self.driver.stop()
            raise

    def start_send(self, message: Message) -> Future[Any]:
        return self.submit("send", asdict(message))

    def send(self, message: Message) -> Message:
        self.call("send", asdict(message))
        return message

    def close(self) -> None:
        if self.driver.process.poll() is None:
            self.call("close")
