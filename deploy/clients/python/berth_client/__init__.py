"""Finds the IoT hub of a device through a local `berth agent`."""

import asyncio
import contextlib
import dataclasses
import functools
import inspect
import json
import logging
import os
import re
import socket
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal, Self, TypeVar
from urllib.parse import quote, urlencode

__all__ = ["AsyncBerth", "Berth", "BerthError", "Change", "DeviceState", "HubFailure", "Location", "Move", "NoHub"]
_Status = Literal["UNKNOWN", "UNASSIGNED", "ENROLLING", "ASSIGNED", "DISABLED", "FAILED", "MISSING"]
_Kind = Literal["read", "method", "message", "write"]
_T = TypeVar("_T")
_BATCH_MAX = 10_000
_BODY_MAX = 16_384
_IDLE_MAX = 64
_URL_MAX = 65_534
_READ_MAX = 65_536
_SLOTS = 128
# With fewer seconds left, a lookup could fail only for lack of time.
_LOOKUP_MIN = 0.25
_TIMEOUT_MS_MAX = 2**31 - 1
# A healthy watch has an event every 5 seconds.
_SILENCE_MAX = 15
_CHUNK_SIZE = re.compile(rb"([0-9a-fA-F]++).*\r\n")
_HEADER_NAME = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_HEADER_VALUE = re.compile(r"[\t -~]*")
# These frame the request, or would change how the agent answers it.
_RESERVED_HEADER = re.compile(
    r"host|content-(length|type|encoding)|transfer-encoding|te|trailer|connection|keep-alive|upgrade|expect"
    r"|accept-encoding|berth-timeout-ms",
    re.IGNORECASE,
)
_log = logging.getLogger("berth_client")
# Builds a path and a body from the remaining milliseconds.
_Request = Callable[[int], tuple[str, object]]


class BerthError(Exception):
    """An error from Berth. `reason` is stable, such as DEVICE_UNKNOWN. `status` is an HTTP status."""

    def __init__(self, status: int, reason: str, detail: str, retry_after_ms: int | None = None) -> None:
        super().__init__(status, reason, detail, retry_after_ms)
        self.status, self.reason, self.detail, self.retry_after_ms = status, reason, detail, retry_after_ms
        self.retryable = status in (429, 503)

    def __str__(self) -> str:
        return f"{self.reason}: {self.detail}"


@dataclass(frozen=True)
class Move:
    """A device's move within a migration."""

    migration: str
    from_hub: str
    to_hub: str
    phase: str


@dataclass(frozen=True)
class Location:
    """A device's hub. Any source other than LINEARIZABLE may be out of date."""

    device_id: str
    hub: str
    stamp: str
    status: _Status
    epoch: int
    revision: int
    hub_state: str
    move: Move | None
    source: Literal["LINEARIZABLE", "BOUNDED", "LAST_KNOWN", "DPS"]
    age_ms: int | None
    timeout_ms: int | None
    """In `with_device`, the time that this attempt may take."""
    doubt: Literal["SWITCHED", "RETURNING", "SEEN_ELSEWHERE"] | None = None
    """Why this hub could lose a write or a message."""


_LOCATION_FIELDS = [field.name for field in dataclasses.fields(Location)]
# The `__init__` of a frozen dataclass takes longer than parsing its JSON.
_set_location_fields = vars(Location)["__dict__"].__set__


@dataclass(frozen=True)
class NoHub:
    """A device without a hub. Unless `confirmed` is set, it may have one by now."""

    device_id: str
    hub: None
    status: _Status
    confirmed: bool


@dataclass(frozen=True)
class DeviceState:
    hub: str | None
    stamp: str | None
    status: _Status
    scope: str | None
    labels: dict[str, str]


@dataclass(frozen=True)
class Change:
    """An event of a watch. Only the type `device` has a device. Resume after the last `token` or `initial_token`."""

    type: Literal["device", "object", "restore", "progress"]
    revision: int
    time: str | None
    actor: str | None
    reason: str | None
    migration: str | None
    device_id: str | None
    epoch: int | None
    before: DeviceState | None
    after: DeviceState | None
    initial: bool | None
    token: str | None
    initial_token: str | None


@dataclass(frozen=True)
class HubFailure:
    """How a hub call failed: an IoT Hub error `code`, a `status` and `body`, or `unreached` if nothing was sent."""

    code: int | None = None
    status: int | None = None
    body: str | None = None
    retry_after_ms: int | None = None
    unreached: bool | None = None


class _Call:
    """Repeats a request until the agent answers. All routes are safe to repeat. `patient` also waits out a 503."""

    def __init__(self, agent: str, headers: str, request: _Request, deadline: float, patient: bool) -> None:
        self.agent, self.headers = agent, headers
        self.request, self.deadline, self.patient = request, deadline, patient
        self.ms, self.failures = _ms_until(deadline), 0
        self.error: BerthError | None = None

    def encode(self) -> bytes:
        self.ms = _ms_until(self.deadline)
        path, body = self.request(self.ms)
        if len(path) > _URL_MAX:
            detail = f"the URL has {len(path)} bytes, and the limit is {_URL_MAX}; shorten the device ID or the filter"
            raise BerthError(414, "INVALID_ARGUMENT", detail)
        head = f"{path} HTTP/1.1\r\nHost: {self.agent}\r\nBerth-Timeout-Ms: {self.ms}\r\n{self.headers}"
        if body is None:
            return f"GET {head}\r\n".encode()
        # The text is ASCII, so its length is its size.
        text = json.dumps(body)
        return f"POST {head}Content-Type: application/json\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode()

    def decode(self, response: "_Response") -> Any:
        status = response.status
        try:
            document = json.loads(response.body.decode())
            if status == 200:
                return document
            if "unknown field `timeout_ms`" in document["detail"]:
                document["detail"] = f"{self.agent} is a node, not an agent; start `berth agent` and use its address"
            elif document["reason"] == "TLS_REQUIRED":
                document["detail"] += f" for `berth agent`, and check that {self.agent} is the agent, not a node"
            raise _build_error(document)
        except (ValueError, LookupError, TypeError):
            detail = f"{self.agent} returned HTTP {status}, but is no Berth agent; check BERTH_AGENT"
            raise BerthError(502, "INVALID_RESPONSE", detail) from None

    def pause_after(self, error: Exception) -> float:
        """Returns the delay before the next try, or raises the call's error."""
        if not isinstance(error, BerthError):
            detail = f"no response from {self.agent} ({str(error) or 'timed out'}); check that `berth agent` runs there"
            error = BerthError(503, "AGENT_UNAVAILABLE", detail)
        elif not (self.patient and error.retryable) and error.reason != "OVERLOADED":
            raise error
        # A try just before the deadline says less than the agent's earlier error.
        if self.error is None or self.error.reason == "AGENT_UNAVAILABLE" or self.ms > 1000:
            self.error = error
        pause = min(0.01 * self.failures**2, 0.5)
        if time.monotonic() + pause + 0.001 >= self.deadline:
            raise self.error from None
        # The first failure is often only a closed idle connection.
        _log.log(logging.WARNING if self.failures == 1 else logging.DEBUG, "retrying after %s", error)
        self.failures += 1
        return pause


class _Response:
    """Parses the part of HTTP/1.1 that the agent uses. `http.client` is slow, and does not work with asyncio."""

    def __init__(self) -> None:
        self.status = 0
        self.body = bytearray()
        self.is_complete = False
        self.keeps_alive = False
        self._length: int | None = None
        self._is_chunked = False
        self._head = b""
        self._chunks = bytearray()

    def feed(self, data: bytes) -> None:
        """Takes the result of one `recv`."""
        if not data:
            if not self.status or self._is_chunked or self._length is not None:
                raise ConnectionError("the connection closed")
            self.is_complete, self.keeps_alive = True, False
            return
        if not self.status:
            self._head += data
            head, separator, data = self._head.partition(b"\r\n\r\n")
            if len(head) > _READ_MAX:
                raise ConnectionError("the response is not HTTP")
            if not separator:
                return
            self.status, self._length, self._is_chunked, self.keeps_alive = _parse_head(head)
        if self._is_chunked:
            self._chunks += data
            self._parse_chunks()
        else:
            self.body += data
            self.is_complete = self._length is not None and len(self.body) >= self._length

    def take_lines(self) -> list[bytearray]:
        """Removes the complete lines from the body."""
        *lines, self.body = self.body.split(b"\n")
        return lines

    def _parse_chunks(self) -> None:
        while line := _CHUNK_SIZE.match(self._chunks):
            size = int(line[1], 16)
            if size == 0:
                self.is_complete = self._chunks.endswith(b"\r\n\r\n")
                return
            end = line.end() + size
            if len(self._chunks) < end + 2:
                return
            self.body += self._chunks[line.end() : end]
            del self._chunks[: end + 2]
        if b"\n" in self._chunks:
            raise ConnectionError("the response has an invalid chunk")


class _Attempts:
    """The state of one `with_device` call."""

    def __init__(self, at: dict[str, Any], deadline: float, **options: bool) -> None:
        self.at, self.deadline, self.options = at, deadline, options

    def location(self) -> Location:
        return _location({"timeout_ms": _ms_until(self.deadline)} | self.at)

    def report(self, error: Exception, described: HubFailure | None) -> _Request:
        self.had_time = _ms_until(self.deadline) > 10
        if not self.at.get("previous_hub"):
            self.last = error
        failure = {key: value for key, value in vars(described or _classify_azure(error)).items() if value is not None}
        return lambda ms: ("/v1/retry", dict(self.options, attempt=self.at["attempt"], failure=failure, timeout_ms=ms))

    def advance(self, at: dict[str, Any]) -> None:
        _log.info("retrying device `%s` at `%s` after %s", at["device_id"], at["hub"], type(self.last).__name__)
        self.at = at

    def end(self, refusal: BerthError) -> None:
        """Marks the last error, unless the agent found it to be final."""
        if refusal.reason == "RETRIES_ENDED" and refusal.retry_after_ms is None:
            return
        if refusal.reason == "AGENT_UNAVAILABLE" and not self.had_time:
            refusal = BerthError(504, "DEADLINE_EXCEEDED", "no time was left to report the error; try again")
        self.last.berth_error = refusal  # type: ignore[attr-defined]
        self.last.add_note(f"Berth could not retry: {refusal}")


class _Watch:
    """The filter, position and connection of a watch."""

    def __init__(
        self, hub: Any, stamp: Any, scope: Any, statuses: Any, labels: Any, devices: Any, after: Any, initial: bool
    ) -> None:
        if hub or stamp or scope or statuses or labels or devices:
            # Wrappers pass on `()`, which was the default.
            statuses, devices = (None if values == () else values for values in (statuses, devices))
            labels = labels or None
        query: dict[str, object] = {"hub": hub, "stamp": stamp, "scope": scope}
        # An empty list becomes an empty value, which the agent refuses.
        query["status"] = None if statuses is None else _strings(statuses) or ""
        query["label"] = None if labels is None else [f"{key}={value}" for key, value in labels.items()] or ""
        self.query = query | {"after": after, "initial": "true" if initial else None}
        self.body = None if devices is None else {"device_ids": _strings(devices)}
        self.connection: socket.socket | None = None

    def request(self, _: int) -> tuple[str, object]:
        given = {key: value for key, value in self.query.items() if value is not None}
        return "/v1/watch?" + urlencode(given, doseq=True), self.body

    def decode(self, line: bytearray) -> Change:
        """Raises ConnectionError if the watch must reconnect."""
        event = json.loads(line)
        if "type" not in event:
            error = _build_error(event)
            raise ConnectionError(error) if error.retryable else error
        if position := event.get("token") or event.get("initial_token"):
            self.query |= {"after": position, "initial": None}
        states = {side: _build(DeviceState, event[side]) for side in ("before", "after") if event.get(side)}
        change: Change = _build(Change, event | states)
        return change


class _Client:
    def __init__(
        self,
        agent: str | None = None,
        *,
        timeout: float = 30,
        classify: Callable[[Exception], HubFailure | None] = lambda _: None,
        inject_headers: Callable[[dict[str, str]], object] | None = None,
    ) -> None:
        agent = agent or os.environ.get("BERTH_AGENT") or "127.0.0.1:7450"
        if not (address := re.fullmatch(r"(?:http://)?([^/\s]+:\d+)/?", agent)):
            raise ValueError(f"the agent's address `{agent}` is not HOST:PORT; check BERTH_AGENT")
        self._agent, self._timeout, self._classify = address[1], timeout, classify
        self._inject_headers = inject_headers
        host, port = self._agent.rsplit(":", 1)
        self._address = host.strip("[]"), int(port)
        # Each connection is listed with the ID of its process.
        self._idle: deque[tuple[int, socket.socket]] = deque()

    def close(self) -> None:
        """Closes the idle connections."""
        while connection := self._take():
            connection.close()

    def _take(self) -> socket.socket | None:
        while True:
            try:
                process, connection = self._idle.pop()
            except IndexError:
                return None
            # After a fork, a shared connection would mix the responses of two processes.
            if process == os.getpid():
                return connection
            connection.close()

    def _release(self, connection: socket.socket, response: _Response) -> None:
        if response.keeps_alive and len(self._idle) < _IDLE_MAX:
            self._idle.append((os.getpid(), connection))
        else:
            connection.close()

    def _deadline(self, timeout: float | None) -> float:
        return time.monotonic() + (self._timeout if timeout is None else timeout)

    def _call(self, request: _Request, deadline: float, patient: bool = False) -> _Call:
        headers = _header_lines(self._inject_headers) if self._inject_headers else ""
        return _Call(self._agent, headers, request, deadline, patient)

    def _lookup(self, device_id: str, deadline: float, stated: str = "", wait_ms: int = 0) -> _Call:
        """With `wait_ms`, the lookup starts a call, and can wait that long at the agent."""
        path = f"/v1/lookup/{quote(device_id, safe='')}"
        return self._call(
            lambda ms: (f"{path}?timeout_ms={min(ms, wait_ms)}{stated}" if wait_ms else path, None), deadline
        )

    def _batch(self, device_ids: list[str], deadline: float) -> _Call:
        call = self._call(lambda _: ("/v1/lookup", {"device_ids": device_ids}), deadline)
        call.headers += "Prefer: return=minimal\r\n"
        return call

    def _batches(self, device_ids: Iterable[str], timeout: float | None) -> Iterator[tuple[list[str], _Call]]:
        ids, deadline = _strings(device_ids), self._deadline(timeout)
        for start in range(0, len(ids), _BATCH_MAX):
            batch = ids[start : start + _BATCH_MAX]
            yield batch, self._batch(batch, deadline)

    def _retry(self, attempts: _Attempts, error: Exception) -> _Call:
        return self._call(attempts.report(error, self._classify(error)), attempts.deadline, patient=True)


class Berth(_Client):
    """A client that threads can share. `agent` defaults to BERTH_AGENT, then 127.0.0.1:7450. Timeouts are seconds.

    `classify` describes an operation's error, or returns None. Errors of Azure's SDKs need no `classify`.
    `inject_headers` adds a request's headers to the dict that it gets, like OpenTelemetry's `inject`.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def lookup(self, device_id: str, *, timeout: float | None = None) -> Location:
        """Returns the device's hub. Raises BerthError if it has none."""
        return _location(self._run(self._lookup(device_id, self._deadline(timeout))))

    def lookup_many(self, device_ids: Iterable[str], *, timeout: float | None = None) -> list[Location | NoHub]:
        """Returns one row for each ID, in order."""
        return [row for ids, call in self._batches(device_ids, timeout) for row in _rows(ids, self._run(call))]

    def with_device(
        self,
        device_id: str,
        operation: Callable[[Location], _T],
        *,
        kind: _Kind | None = None,
        accept_loss: bool = False,
        repeatable: bool = False,
        only_reads: bool = False,
        timeout: float | None = None,
    ) -> _T:
        """Runs one hub call at the device's hub, and again if that is safe. Raises its last error when retries end.

        The default `kind` is a write. Unless `accept_loss` is set, a write or a message waits while its hub could lose
        it, and fails with DEVICE_UNVERIFIED. `repeatable` allows a retry after an unknown outcome.
        `only_reads` equals the kind "read", which may also run at the device's previous hub.
        The timeout cannot interrupt the operation, so pass `Location.timeout_ms` to the call.
        An error with the attribute `berth_error` may be temporary, and does not prove that the device is gone.
        """
        stated = _kind_query(kind, only_reads, accept_loss)
        call = self._lookup(device_id, self._deadline(timeout), stated, _TIMEOUT_MS_MAX)
        attempts = _Attempts(self._run(call), call.deadline, repeatable=repeatable, only_reads=only_reads)
        while True:
            try:
                result = operation(attempts.location())
                break
            except Exception as error:
                try:
                    attempts.advance(self._run(self._retry(attempts, error)))
                    continue
                except BerthError as refusal:
                    attempts.end(refusal)
            raise attempts.last
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError("the operation is a coroutine; use AsyncBerth")
        return result

    def watch(
        self,
        *,
        hub: str | None = None,
        stamp: str | None = None,
        scope: str | None = None,
        statuses: Iterable[str] | None = None,
        labels: Mapping[str, str] | None = None,
        devices: Iterable[str] | None = None,
        after: str | int | None = None,
        initial: bool = False,
        stop: threading.Event | None = None,
    ) -> Generator[Change, None, None]:
        """Yields matching changes from the first iteration on, or `after` a position. `initial` lists devices first.

        It resumes without a gap, but can repeat events since the last token. It fails if it cannot reconnect in time.
        An empty filter is an error. Pass None to omit a filter. Another thread can set `stop` to end the watch.
        """
        watch = _Watch(hub, stamp, scope, statuses, labels, devices, after, initial)
        stopped = stop or threading.Event()
        with _interrupt_on(stop, watch):
            while not stopped.is_set():
                call = self._call(watch.request, self._deadline(None), patient=True)
                if not (opened := self._run(call, watch, stop)):
                    return
                connection, response = opened
                with connection, contextlib.suppress(OSError):
                    connection.settimeout(_SILENCE_MAX)
                    while True:
                        for line in response.take_lines():
                            if stopped.is_set():
                                return
                            yield watch.decode(line)
                        if response.is_complete:
                            break
                        response.feed(connection.recv(_READ_MAX))
                if not stopped.wait(0.1):
                    _log.info("reconnecting the watch")

    def _run(self, call: _Call, watch: _Watch | None = None, stop: threading.Event | None = None) -> Any:
        while not (stop and stop.is_set()):
            try:
                return self._send(call, watch)
            except (OSError, BerthError) as error:
                if not isinstance(error, BerthError):
                    self.close()
                time.sleep(call.pause_after(error))

    def _send(self, call: _Call, watch: _Watch | None) -> Any:
        """Returns the document, or a watch's open connection and response."""
        request = call.encode()
        response = _Response()
        if watch:
            # `stop` can shut this connection down at any time, so no other call may use it.
            connection = watch.connection = self._connect(call)
        else:
            connection = self._take() or self._connect(call)
        try:
            connection.settimeout(call.ms / 1000)
            connection.sendall(request)
            while not response.is_complete:
                response.feed(connection.recv(_READ_MAX))
                if watch and response.status == 200:
                    return connection, response
        except BaseException:
            connection.close()
            raise
        if watch:
            connection.close()
        else:
            self._release(connection, response)
        return call.decode(response)

    def _connect(self, call: _Call) -> socket.socket:
        connection = socket.create_connection(self._address, call.ms / 1000)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection


class _Slots:
    """Limits the connections of an event loop, because a large `gather` would use up the file descriptors.

    At the agent, a call can wait until DPS has assigned its device, a lookup can wait for one DPS query, and a batch
    never waits for DPS. If all slots of one kind are taken, a request uses the next kind instead of queueing.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.calls = asyncio.Semaphore(_SLOTS)
        self.lookups = asyncio.Semaphore(_SLOTS)
        self.batches = asyncio.Semaphore(_SLOTS)


class AsyncBerth(_Client):
    """`Berth` for asyncio. Tasks, event loops and threads can share it. Cancel a task to end its call or watch."""

    @functools.cached_property
    def _thread(self) -> threading.local:
        return threading.local()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def lookup(self, device_id: str, *, timeout: float | None = None) -> Location:
        """Returns the device's hub. Raises BerthError if it has none."""
        deadline = self._deadline(timeout)
        slots = self._slots()
        if slots.lookups.locked():
            [row] = await self._run(self._batch([device_id], deadline), slots.batches)
            if row["hub"]:
                return _location(row)
        return _location(await self._run(self._lookup(device_id, deadline), slots.lookups))

    async def lookup_many(self, device_ids: Iterable[str], *, timeout: float | None = None) -> list[Location | NoHub]:
        """Returns one row for each ID, in order."""
        slots = self._slots().batches
        batches = self._batches(device_ids, timeout)
        return [row for ids, call in batches for row in _rows(ids, await self._run(call, slots))]

    async def with_device(
        self,
        device_id: str,
        operation: Callable[[Location], Awaitable[_T]],
        *,
        kind: _Kind | None = None,
        accept_loss: bool = False,
        repeatable: bool = False,
        only_reads: bool = False,
        timeout: float | None = None,
    ) -> _T:
        """See `Berth.with_device`. At the timeout, it cancels the operation and fails with DEADLINE_EXCEEDED."""
        deadline = self._deadline(timeout)
        first = await self._first_attempt(device_id, deadline, _kind_query(kind, only_reads, accept_loss))
        attempts = _Attempts(first, deadline, repeatable=repeatable, only_reads=only_reads)
        while True:
            at = attempts.location()
            try:
                async with asyncio.timeout((at.timeout_ms or 0) / 1000) as limit:
                    if not inspect.isawaitable(result := operation(at)):
                        break
                    return await result
            except Exception as error:
                detail = f"device `{device_id}` at `{at.hub}`: no response in time; the operation may have run"
                failure = BerthError(504, "DEADLINE_EXCEEDED", detail) if limit.expired() else error
                try:
                    attempts.advance(await self._run(self._retry(attempts, failure)))
                    continue
                except BerthError as refusal:
                    attempts.end(refusal)
            raise attempts.last
        raise TypeError("the operation ran, but returned no awaitable; wrap a blocking call in asyncio.to_thread")

    async def watch(
        self,
        *,
        hub: str | None = None,
        stamp: str | None = None,
        scope: str | None = None,
        statuses: Iterable[str] | None = None,
        labels: Mapping[str, str] | None = None,
        devices: Iterable[str] | None = None,
        after: str | int | None = None,
        initial: bool = False,
    ) -> AsyncGenerator[Change, None]:
        """See `Berth.watch`."""
        watch = _Watch(hub, stamp, scope, statuses, labels, devices, after, initial)
        while True:
            call = self._call(watch.request, self._deadline(None), patient=True)
            connection, response = await self._run(call, stream=True)
            with connection, contextlib.suppress(OSError):
                while True:
                    for line in response.take_lines():
                        yield watch.decode(line)
                    if response.is_complete:
                        break
                    # `sock_recv` lets no other task run while data keeps arriving.
                    await asyncio.sleep(0)
                    async with asyncio.timeout(_SILENCE_MAX):
                        response.feed(await asyncio.get_running_loop().sock_recv(connection, _READ_MAX))
            _log.info("reconnecting the watch")
            await asyncio.sleep(0.1)

    def _slots(self) -> _Slots:
        slots = getattr(self._thread, "slots", None)
        if slots is None or slots.loop is not asyncio.get_running_loop():
            slots = self._thread.slots = _Slots()
        return slots

    async def _first_attempt(self, device_id: str, deadline: float, stated: str) -> Any:
        slots = self._slots()
        while slots.calls.locked():
            at = None
            try:
                at = await self._run(self._lookup(device_id, deadline), slots.lookups)
                is_certain = at.get("source") == "LINEARIZABLE" and not at.get("doubt")
                if is_certain and not stated:
                    return at
                # A plain lookup holds no write and carries no kind. A held write must wait here, without a slot.
                call = self._lookup(device_id, deadline, stated, _TIMEOUT_MS_MAX if is_certain else 1000)
                return await self._run(call, slots.lookups)
            except BerthError as error:
                pause = (error.retry_after_ms or 1000) / 1000
                may_wait = error.retryable if at else error.reason == "DEVICE_ENROLLING"
                if not may_wait or time.monotonic() + pause + _LOOKUP_MIN >= deadline:
                    raise
            await asyncio.sleep(pause)
        async with slots.calls:
            return await self._run(self._lookup(device_id, deadline, stated, _TIMEOUT_MS_MAX))

    async def _run(self, call: _Call, slots: asyncio.Semaphore | None = None, stream: bool = False) -> Any:
        while True:
            try:
                async with asyncio.timeout(_ms_until(call.deadline) / 1000), slots or contextlib.nullcontext():
                    return await self._send(call, stream)
            except (OSError, BerthError) as error:
                if not isinstance(error, BerthError):
                    self.close()
                await asyncio.sleep(call.pause_after(error))

    async def _send(self, call: _Call, stream: bool) -> Any:
        """Returns the document, or a stream's open connection and response."""
        loop = asyncio.get_running_loop()
        # Unlike a transport, an idle socket belongs to no event loop.
        connection = self._take() or await self._connect(loop)
        response = _Response()
        try:
            await loop.sock_sendall(connection, call.encode())
            while not response.is_complete:
                response.feed(await loop.sock_recv(connection, _READ_MAX))
                if stream and response.status == 200:
                    return connection, response
        except BaseException:
            connection.close()
            raise
        self._release(connection, response)
        return call.decode(response)

    async def _connect(self, loop: asyncio.AbstractEventLoop) -> socket.socket:
        try:
            addresses = socket.getaddrinfo(*self._address, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        except socket.gaierror:
            # Only a name needs a thread of the executor, which the app's operations may occupy.
            addresses = await loop.getaddrinfo(*self._address, type=socket.SOCK_STREAM)
        for family, kind, protocol, _, address in addresses:
            try:
                with contextlib.ExitStack() as on_failure:
                    connection = on_failure.enter_context(socket.socket(family, kind, protocol))
                    connection.setblocking(False)
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    await loop.sock_connect(connection, address)
                    on_failure.pop_all()
                    return connection
            except OSError as error:
                failure = error
        raise failure


@contextlib.contextmanager
def _interrupt_on(stop: threading.Event | None, watch: _Watch) -> Iterator[None]:
    """Ends the watch's blocked reads once `stop` is set."""
    done = threading.Event()

    def poll(stop: threading.Event) -> None:
        while not done.wait(0.1):
            if stop.is_set() and watch.connection:
                with contextlib.suppress(OSError):
                    watch.connection.shutdown(socket.SHUT_RDWR)

    if stop:
        threading.Thread(target=poll, args=[stop], daemon=True).start()
    try:
        yield
    finally:
        done.set()


# The agent's responses repeat their heads, and the cache saves a tenth of a lookup's CPU time.
@functools.lru_cache(maxsize=32)
def _parse_head(head: bytes) -> tuple[int, int | None, bool, bool]:
    """Returns the status, the body's length, whether the body is chunked, and whether the connection stays open."""
    head = head.lower()
    if not (status := re.match(rb"http/1\.\d ([1-5]\d\d)", head)):
        raise ConnectionError("the response is not HTTP")
    length = re.search(rb"\ncontent-length: *(\d+)", head)
    is_chunked = b"\ntransfer-encoding: chunked" in head
    keeps_alive = head.startswith(b"http/1.1") and b"\nconnection: close" not in head
    return int(status[1]), int(length[1]) if length else None, is_chunked, keeps_alive


def _header_lines(inject: Callable[[dict[str, str]], object]) -> str:
    """Returns the callback's headers. An error omits the value, which may be a secret."""
    headers: dict[str, str] = {}
    result = inject(headers)
    if result is not headers and isinstance(result, Mapping | Awaitable):
        raise TypeError("inject_headers must add the headers to its argument, and cannot be async")
    for name, value in headers.items():
        if not (isinstance(name, str) and _HEADER_NAME.fullmatch(name)):
            raise ValueError(f"inject_headers: {name!r} is not a valid header name")
        if _RESERVED_HEADER.fullmatch(name):
            raise ValueError(f"inject_headers: the header {name!r} is reserved for the client")
        if not (isinstance(value, str) and _HEADER_VALUE.fullmatch(value)):
            raise ValueError(f"inject_headers: the header {name!r} must be a string of printable ASCII on one line")
    return "".join(name + ": " + value + "\r\n" for name, value in headers.items())


def _kind_query(kind: _Kind | None, only_reads: bool, accept_loss: bool) -> str:
    if only_reads and kind not in (None, "read"):
        raise ValueError(f"only_reads contradicts the kind `{kind}`; remove one of them")
    kind = "read" if only_reads else kind
    return ("" if kind is None else f"&kind={quote(kind)}") + ("&accept_loss=true" if accept_loss else "")


def _ms_until(deadline: float) -> int:
    return max(1, int(min((deadline - time.monotonic()) * 1000, _TIMEOUT_MS_MAX)))


def _strings(values: Iterable[str]) -> list[str]:
    if isinstance(values, str):
        raise TypeError(f"expected a list of strings, not the string `{values}`")
    return list(values)


def _build(kind: Any, document: dict[str, Any]) -> Any:
    return kind(*(document.get(field.name) for field in dataclasses.fields(kind)))


def _build_error(problem: dict[str, Any]) -> BerthError:
    return BerthError(problem["status"], problem["reason"], problem["detail"], problem.get("retry_after_ms"))


def _location(row: dict[str, Any]) -> Location:
    fields = {name: row.get(name) for name in _LOCATION_FIELDS}
    if move := fields["move"]:
        fields["move"] = Move(move["migration"], move["from"], move["to"], move["phase"])
    location = object.__new__(Location)
    _set_location_fields(location, fields)
    return location


def _rows(device_ids: list[str], batch: list[Any]) -> list[Location | NoHub]:
    rows: list[Location | NoHub] = []
    for device_id, row in zip(device_ids, batch, strict=True):
        if type(row) is dict:
            rows.append(_location(row) if row["hub"] else _build(NoHub, row))
            continue
        # A short row names an earlier one that has its other fields.
        model, epoch, revision = row
        fields = rows[model].__dict__.copy()
        fields["device_id"] = device_id
        fields["epoch"] = epoch
        fields["revision"] = revision
        location = object.__new__(Location)
        _set_location_fields(location, fields)
        rows.append(location)
    return rows


def _classify_azure(error: Exception) -> HubFailure:
    """Recognizes the errors of msrest and azure-core without importing them."""
    with contextlib.suppress(AttributeError):
        response = error.response  # type: ignore[attr-defined]
        body = response.text() if callable(response.text) else response.text
        wait = response.headers.get("Retry-After", "")
        wait_ms = int(wait) * 1000 if wait.isdecimal() else None
        return HubFailure(status=response.status_code, body=body[:_BODY_MAX], retry_after_ms=wait_ms)
    with contextlib.suppress(AttributeError, IndexError):
        # urllib3 derives all errors of opening a connection from this class.
        reason = error.inner_exception.args[0].reason  # type: ignore[attr-defined]
        if any(kind.__name__ == "ConnectTimeoutError" for kind in type(reason).__mro__):
            return HubFailure(unreached=True)
    return HubFailure()
