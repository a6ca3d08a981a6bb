"""One interface to the test apps. Each request goes to all clients at once, so a test injects a fault once.

An app reads requests as JSON lines and runs them concurrently. Before each attempt of `with_device`, it appends the hub
to the file `trace`, and then waits while the file `TRACE.holdN` exists, where N counts the attempts from 1.
"""

import itertools
import os
import re
import sys
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.sdk.scenarios.apps import Driver, SdkError
from tests.sdk.scenarios.cluster import KEY, WAIT_SECONDS, WORK, wait_until

from .cluster import AGENT_PORT

FOLDER = os.environ["CLIENT_APPS"]
# Nothing listens at the proxy's address. Only the calls to hubs are exempt from it.
ENVIRONMENT = ["env", f"BERTH_AGENT=127.0.0.1:{AGENT_PORT}", "NODE_USE_ENV_PROXY=1"]
ENVIRONMENT += [f"{name}=http://127.0.0.1:9" for name in ("http_proxy", "HTTP_PROXY")]
ENVIRONMENT += [f"{name}=.azure-devices.net" for name in ("no_proxy", "NO_PROXY")]
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-classpath", f"{FOLDER}/packages/*:{FOLDER}/classes"]
JAVA += ["-Dhttp.proxyHost=127.0.0.1", "-Dhttp.proxyPort=9", "-Dhttp.nonProxyHosts="]
COMMANDS = {
    "python": [sys.executable, f"{FOLDER}/app.py"],
    "asyncio": [sys.executable, f"{FOLDER}/app.py", "--asyncio"],
    "typescript": ["node", f"{FOLDER}/app.mjs"],
    "csharp": ["dotnet", f"{FOLDER}/dotnet/App.dll"],
    "java": [*JAVA, "App"],
}
LANGUAGES = list(COMMANDS)
_drivers = {language: Driver(ENVIRONMENT + command) for language, command in COMMANDS.items()}
_sending = threading.Lock()
_numbers = itertools.count()


def submit(language: str, op: str, timeout_ms: int = WAIT_SECONDS * 1000, **fields: Any) -> Future[Any]:
    with _sending:
        return _drivers[language].submit(op=op, timeout_ms=timeout_ms, **fields)


def normalize(value: Any) -> Any:
    """Removes the differences between the languages' JSON: the case of keys, and null fields."""
    if isinstance(value, list):
        return list(map(normalize, value))
    if not isinstance(value, dict):
        return value
    return {
        re.sub("[A-Z]", lambda match: f"_{match[0].lower()}", key): field if key == "labels" else normalize(field)
        for key, field in value.items()
        if field is not None
    }


def outcome(future: Future[Any]) -> Any:
    """Returns the result, or the fields of the error."""
    try:
        return normalize(future.result(WAIT_SECONDS + 10))
    except SdkError as error:
        return error.args[0]


def ask_all(op: str, **fields: Any) -> dict[str, Any]:
    futures = {language: submit(language, op, **fields) for language in LANGUAGES}
    return {language: outcome(future) for language, future in futures.items()}


def is_confirmed(result: Any) -> bool:
    if isinstance(result, list):
        return all(map(is_confirmed, result))
    is_outage = result.get("retryable") and result["reason"] != "AGENT_UNAVAILABLE"
    return not is_outage and result.get("confirmed", True) and result.get("source", "LINEARIZABLE") == "LINEARIZABLE"


def ask_confirmed(op: str, **fields: Any) -> dict[str, Any]:
    """Asks until no result is a fallback. The agent treats a very busy machine as an outage."""

    def ask() -> dict[str, Any]:
        results = ask_all(op, **fields)
        return results if all(map(is_confirmed, results.values())) else {}

    return wait_until(f"the cluster answers {op}", ask)


def expect_all(op: str, expected: dict[str, Any], **request: Any) -> None:
    """Checks some fields of each language's result or error."""
    for language, result in ask_confirmed(op, **request).items():
        assert expected.items() <= result.items(), f"{language}, {request}: {result}"


class Call:
    """A call of `with_device`. Its `action` is read, update, method or send. Each returns the ID.

    A method and a send state their kinds. `kind=None` states nothing.
    """

    def __init__(self, language: str, device: str, hold: int = 0, **options: Any) -> None:
        self.language, self.device, self.trace = language, device, WORK / f"trace-{next(_numbers)}"
        self.hold, self.held_attempt = Path(f"{self.trace}.hold{hold}"), hold
        self.trace.touch()
        if hold:
            self.hold.touch()
        options = {"repeatable": False, "only_reads": False, "action": "method", **options}
        options.setdefault("kind", {"method": "method", "send": "message"}.get(options["action"]))
        if options["kind"] is None:
            del options["kind"]
        self.future = submit(
            language,
            "with_device",
            device=device,
            trace=str(self.trace),
            credential=f"SharedAccessKeyName=iothubowner;SharedAccessKey={KEY}",
            hub_port=int(os.environ["BERTH_EMULATOR_CONTROL"].split(":")[1]),
            **options,
        )

    def __repr__(self) -> str:
        return f"{self.language}, {self.device} at {self.hubs()}: {self.future.done() and outcome(self.future)}"

    def hubs(self) -> list[str]:
        return self.trace.read_text().split()

    def wait_until_held(self) -> None:
        wait_until("the attempt starts", lambda: len(self.hubs()) == self.held_attempt or self.future.done())
        assert not self.future.done(), self

    def release(self) -> None:
        self.hold.unlink()

    def expect_success(self, *hubs: str) -> None:
        assert outcome(self.future) == self.device and (not hubs or self.hubs() == list(hubs)), self

    def expect_hub_error(self, status: int, *hubs: str) -> None:
        error = outcome(self.future)
        assert isinstance(error, dict) and error.get("hub_status") == status and self.hubs() == list(hubs), self


def start_held(devices: Iterable[str], hold: int, **options: Any) -> list[Call]:
    """Starts one call for each device, in each language in turn. Returns when all have reached the attempt `hold`."""
    calls = [Call(language, device, hold, **options) for language, device in zip(itertools.cycle(LANGUAGES), devices)]
    for call in calls:
        call.wait_until_held()
    return calls


class Load:
    """Repeats a step for each language until the `with` block ends. A failed step fails the test."""

    def __init__(self, step: Callable[[str], None]) -> None:
        self.step, self.counts, self.stopping = step, dict.fromkeys(LANGUAGES, 0), threading.Event()

    def __enter__(self) -> "Load":
        pool = ThreadPoolExecutor(len(LANGUAGES))
        self.loops = [pool.submit(self.repeat, language) for language in LANGUAGES]
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        for loop in self.loops:
            loop.result()

    def repeat(self, language: str) -> None:
        while not self.stopping.wait(0.03):
            self.step(language)
            self.counts[language] += 1

    def has_failed(self) -> bool:
        return any(loop.done() for loop in self.loops)

    def wait_for_steps(self, count: int) -> None:
        goals = {language: done + count for language, done in self.counts.items()}

        def is_reached() -> bool:
            for loop in filter(Future.done, self.loops):
                loop.result()
            return all(self.counts[language] >= goal for language, goal in goals.items())

        wait_until(f"each language has done {count} more steps", is_reached)
