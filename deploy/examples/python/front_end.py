"""Runs an operation at a device's IoT hub, even while the device moves. See docs/grpc.md.

    pip install -r requirements.txt
    python -m grpc_tools.protoc -I ../../../proto --python_out=. --grpc_python_out=. ../../../proto/berth/v1/*.proto
    BERTH_ENDPOINTS=127.0.0.1:7400 python front_end.py meter-000001 meter-000002

For TLS, set BERTH_TLS to a folder with ca.crt. To authenticate, add tls.crt and tls.key to the folder, or set
BERTH_TOKEN_FILE or BERTH_TOKEN.
"""

import json
import math
import os
import re
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Literal, TypeVar

import grpc
from berth.v1 import follow_service_pb2 as follow
from berth.v1 import lookup_service_pb2 as lookup
from berth.v1.common_pb2 import Consistency, OperationKind
from berth.v1.follow_service_pb2_grpc import FollowServiceStub
from berth.v1.lookup_service_pb2_grpc import LookupServiceStub

# Any node serves any call. The retries skip an unavailable node and wait for an election.
SERVICE_CONFIG = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "methodConfig": [
        {
            "name": [{"service": "berth.v1.FollowService"}, {"service": "berth.v1.LookupService"}],
            "retryPolicy": {
                "maxAttempts": 5,
                "initialBackoff": "0.05s",
                "maxBackoff": "1s",
                "backoffMultiplier": 2,
                "retryableStatusCodes": ["UNAVAILABLE"],
            },
        }
    ],
}
CHANNEL_OPTIONS = [
    ("grpc.service_config", json.dumps(SERVICE_CONFIG)),
    # The default authority would be the whole address list, which is not a valid host.
    ("grpc.default_authority", "berth"),
    ("grpc.enable_http_proxy", 0),
    # Only pings take a frozen node out of the rotation.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.http2.ping_timeout_ms", 2000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_reconnect_backoff_ms", 2000),
]
DEADLINE_SECONDS = 30
# A node waits up to four seconds for Azure.
ATTEMPT_SECONDS = 6
TEMPORARY_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.RESOURCE_EXHAUSTED)
# These reasons come with UNAVAILABLE, but from a node that has a quorum.
DEVICE_REASONS = (b"DEVICE_ENROLLING", b"DEVICE_UNVERIFIED")
# An election, or a retry at another node, takes less than this.
OUTAGE_AFTER_SECONDS = 3
# Failures that are further apart belong to different outages.
OUTAGE_GAP_SECONDS = 10
OUTAGE_ATTEMPT_SECONDS = 1
PROBE_EVERY_SECONDS = 2

T = TypeVar("T")
Kind = Literal["read", "method", "message", "write"]


class DeviceNotFound(Exception):
    """An operation raises this for error 404001: the hub does not have the device, and the call did not run."""

    observation = lookup.HUB_OBSERVATION_NOT_FOUND


class DeviceOffline(Exception):
    """An operation raises this for error 404103: the device is not connected, and the call did not run."""

    observation = lookup.HUB_OBSERVATION_OFFLINE


class TryLater(TimeoutError):
    """The operation has not run, and the device may still exist."""


def wait(seconds: float, deadline: float, cause: str) -> None:
    """Sleeps, or raises TryLater if no time would be left."""
    if time.monotonic() + seconds >= deadline:
        raise TryLater(f"{cause}; try again later")
    time.sleep(seconds)


def parse_first_step(text: str) -> Consistency:
    if text == "local":
        return Consistency(local={})
    if match := re.fullmatch(r"bounded:([0-9]+)s", text):
        return Consistency(bounded={"seconds": int(match[1])})
    raise ValueError(f"first_step is {text!r}; use local, or an age in seconds such as bounded:5s")


def is_unanswered(error: grpc.RpcError) -> bool:
    """Returns true if the error may mean that the cluster has no quorum."""
    if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
        return False
    details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    return not any(reason in details for reason in DEVICE_REASONS)


class Outage:
    """Tracks how long every Follow has failed. One failure proves nothing, because its node may be isolated."""

    def __init__(self) -> None:
        self._first_failure = 0.0
        self._last_failure = -math.inf
        self._last_probe = -math.inf

    def record(self, has_failed: bool) -> None:
        now = time.monotonic()
        if now - self._last_failure > OUTAGE_GAP_SECONDS:
            self._first_failure = now
        self._last_failure = now if has_failed else -math.inf

    def is_active(self) -> bool:
        is_recent = time.monotonic() - self._last_failure <= OUTAGE_GAP_SECONDS
        return is_recent and self._last_failure - self._first_failure >= OUTAGE_AFTER_SECONDS

    def take_probe(self) -> bool:
        """Returns true if this caller should test whether the outage has ended."""
        if time.monotonic() - self._last_probe < PROBE_EVERY_SECONDS:
            return False
        self._last_probe = time.monotonic()
        return True


def channel_target(endpoints):
    """Builds a gRPC target from HOST:PORT endpoints. A host is a name, an IPv4 address or an IPv6 address in brackets.

    gRPC resolves a single name again when it reconnects. Names in a list are resolved once, here.
    """
    if len(endpoints) == 1:
        return f"dns:///{endpoints[0].strip()}"
    addresses = set()
    for endpoint in endpoints:
        host, _, port = endpoint.strip().rpartition(":")
        try:
            addresses.update(info[4][:2] for info in socket.getaddrinfo(host.strip("[]"), port))
        except socket.gaierror as error:
            # A node that is down may have no DNS record.
            print(f"cannot resolve {endpoint}: {error.strerror}", file=sys.stderr)
    if not addresses:
        raise ValueError("no endpoint has an address; write each as HOST:PORT")
    if not any(":" in ip for ip, _ in addresses):
        return "ipv4:" + ",".join(f"{ip}:{port}" for ip, port in addresses)
    # A target has one address family, so IPv4 addresses are mapped to IPv6.
    return "ipv6:" + ",".join(f"[{ip if ':' in ip else '::ffff:' + ip}]:{port}" for ip, port in addresses)


def read_token() -> str:
    """Returns the bearer token, or an empty string if none is configured."""
    path = os.environ.get("BERTH_TOKEN_FILE")
    token = (Path(path).read_text(encoding="utf-8-sig") if path else os.environ.get("BERTH_TOKEN", "")).strip()
    if path and not token:
        raise ValueError(f"the token file {path} is empty")
    if not all("!" <= character <= "~" for character in token):
        raise ValueError("the token must be one line of ASCII text without spaces")
    return token


def add_token(_context: grpc.AuthMetadataContext, callback: grpc.AuthMetadataPluginCallback) -> None:
    """Reads the token for each call, so that another program can renew the file."""
    callback((("authorization", f"Bearer {read_token()}"),), None)


def open_channel(target: str, options: list[tuple[str, str | int]]) -> grpc.Channel:
    """Opens a TLS channel if BERTH_TLS is set, and a plain channel otherwise."""
    if not os.environ.get("BERTH_TLS"):
        if read_token():
            raise ValueError("a token requires TLS; set BERTH_TLS")
        return grpc.insecure_channel(target, options=options)
    folder = Path(os.environ["BERTH_TLS"])
    identity = ["tls.key", "tls.crt"] if (folder / "tls.crt").exists() else []
    credentials = grpc.ssl_channel_credentials(*[(folder / file).read_bytes() for file in ["ca.crt", *identity]])
    if read_token():
        credentials = grpc.composite_channel_credentials(credentials, grpc.metadata_call_credentials(add_token))
    # Every node's certificate has this name, regardless of the node's address.
    name = os.environ.get("BERTH_TLS_NAME") or "node.berth.internal"
    names = {"grpc.ssl_target_name_override": name, "grpc.default_authority": name}
    return grpc.secure_channel(target, credentials, options=list((dict(options) | names).items()))


class Devices:
    """Asks Berth before each call to a hub. It caches nothing, because devices move. Share one in a process."""

    def __init__(self, endpoints: list[str]) -> None:
        channel = open_channel(channel_target(endpoints), CHANNEL_OPTIONS)
        self._stub = FollowServiceStub(channel)
        self._lookups = LookupServiceStub(channel)
        self._outage = Outage()

    def hub_of(self, device_id: str) -> lookup.LookupResult:
        """Returns the device's hub and epoch. Raises grpc.RpcError if it has no hub."""
        request = follow.FollowRequest(device_id=device_id, kind="OPERATION_KIND_READ")
        return self._ask(request, time.monotonic() + DEADLINE_SECONDS).call

    def with_device(
        self,
        device_id: str,
        operation: Callable[[str], T],
        timeout: float = DEADLINE_SECONDS,
        allow_stale: bool = False,
        first_step: str | None = None,
        kind: Kind = "write",
        accept_loss: bool = False,
    ) -> T:
        """Runs `operation(hub)` at the device's hub, and follows the device if it moves.

        DeviceNotFound and DeviceOffline are final. Any other error of the operation passes through.
        Unless `accept_loss` is set, a write or a message waits while its hub could lose it.
        `allow_stale` keeps reads and methods working without a quorum.
        With `first_step`, such as "bounded:5s" or "local", a replica may name the first hub. See docs/regions.md.
        Omit it when you repeat a call that has failed, because the replica may name a dead hub.
        """
        if allow_stale and kind not in ("read", "method"):
            raise ValueError(f"allow_stale could lose a {kind}; use it only with the kind read or method")
        deadline = time.monotonic() + timeout
        consistency = parse_first_step(first_step) if first_step else None
        request = follow.FollowRequest(device_id=device_id, first_step=consistency, accept_loss=accept_loss)
        request.kind = OperationKind.Value(f"OPERATION_KIND_{kind.upper()}")
        while True:
            step = self._ask(request, deadline, allow_stale)
            request = follow.FollowRequest(device_id=device_id, token=step.token)
            if step.HasField("call"):
                try:
                    return operation(step.call.hub)
                except (DeviceNotFound, DeviceOffline) as error:
                    if not step.token:
                        raise TryLater(f"{device_id}: Berth cannot confirm the hub; try again later") from error
                    failure = error
                    request.observation = error.observation
            elif step.wait_ms:
                wait(step.wait_ms / 1000, deadline, f"{device_id} is not reachable yet")
            elif step.stop.temporary:
                raise TryLater(f"{device_id}: {step.stop.reason}; try again later")
            else:
                raise failure

    def _ask(self, request: follow.FollowRequest, deadline: float, allow_stale: bool = False) -> follow.FollowResponse:
        """Repeats a request until Berth gives an answer or a final error."""
        while True:
            timeout = min(ATTEMPT_SECONDS, deadline - time.monotonic())
            try:
                if allow_stale and self._outage.is_active():
                    return self._ask_in_outage(request, min(OUTAGE_ATTEMPT_SECONDS, timeout / 2))
                return self._follow(request, timeout)
            except grpc.RpcError as error:
                if error.code() not in TEMPORARY_CODES:
                    raise
                wait(1, deadline, f"{error.code().name}: {error.details()}")

    def _follow(self, request: follow.FollowRequest, timeout: float) -> follow.FollowResponse:
        try:
            step = self._stub.Follow(request, timeout=timeout, wait_for_ready=True)
        except grpc.RpcError as error:
            self._outage.record(has_failed=is_unanswered(error))
            raise
        # A weak first step can succeed without a quorum.
        if not request.HasField("first_step"):
            self._outage.record(has_failed=False)
        return step

    def _ask_in_outage(self, request: follow.FollowRequest, timeout: float) -> follow.FollowResponse:
        """Returns the hub that one node has stored, as a step without a token, unless a probe ends the outage."""
        if self._outage.take_probe():
            request.ClearField("first_step")
            try:
                return self._follow(request, timeout)
            except grpc.RpcError:
                if not self._outage.is_active():
                    raise
        local = lookup.LookupRequest(device_id=request.device_id, consistency={"local": {}})
        response = self._lookups.Lookup(local, timeout=timeout, wait_for_ready=True)
        if not response.HasField("found"):
            raise TryLater(f"{request.device_id}: Berth has no quorum and knows no hub; try again later")
        return follow.FollowResponse(call=response.found)


if __name__ == "__main__":
    try:
        devices = Devices(os.environ.get("BERTH_ENDPOINTS", "127.0.0.1:7400").split(","))
        for device in sys.argv[1:]:
            # A real operation would call the hub, for example to invoke a direct method.
            print(device, devices.with_device(device, lambda hub: hub, kind="method"))
    except grpc.RpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
    except (OSError, ValueError) as error:
        sys.exit(str(error))
