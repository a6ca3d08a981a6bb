"""Finds the IoT hub that a device is on now, as a front-end does before it calls the device.

    pip install -r requirements.txt
    python -m grpc_tools.protoc -I ../../../proto --python_out=. --grpc_python_out=. ../../../proto/berth/v1/*.proto
    BERTH_ENDPOINTS=127.0.0.1:7400 python front_end.py meter-000001 meter-000002

For TLS, set BERTH_TLS to a folder with ca.crt. To authenticate, add tls.crt and tls.key to the folder, or set
BERTH_TOKEN_FILE or BERTH_TOKEN.
"""

import json
import os
import socket
import sys
import time
from pathlib import Path
from typing import Any

import grpc
from berth.v1 import common_pb2 as common
from berth.v1 import lookup_service_pb2 as lookup
from berth.v1 import lookup_service_pb2_grpc as services

# Any node serves any lookup. The retries skip an unavailable node and wait for an election.
SERVICE_CONFIG = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "methodConfig": [
        {
            "name": [{"service": "berth.v1.LookupService"}],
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
    # Only pings take a frozen node out of the rotation.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.http2.ping_timeout_ms", 2000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_reconnect_backoff_ms", 2000),
]
DEADLINE_SECONDS = 30
# A report waits up to four seconds for Azure.
ATTEMPT_SECONDS = 6
# A moving device connects within seconds. One that is switched off would only tie up its callers.
OFFLINE_SECONDS = 8
TEMPORARY_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.RESOURCE_EXHAUSTED)


class DeviceNotFound(Exception):
    """An operation raises this for error 404001: the hub does not have the device, and the call did not run."""


class DeviceOffline(Exception):
    """An operation raises this for error 404103: the device is not connected, and the call did not run."""


class Deadline:
    """Paces the retries of one call."""

    def __init__(self, seconds: float) -> None:
        self._started = time.monotonic()
        self._seconds = seconds

    def elapsed(self) -> float:
        return time.monotonic() - self._started

    def remaining(self) -> float:
        return self._seconds - self.elapsed()

    def wait(self, cause: str, at_least: float = 0) -> None:
        """Raises TimeoutError if no time would be left. The pauses grow, so that a late device costs few hub calls."""
        pause = max(at_least, 1, min(self.elapsed() / 5, self.remaining() / 2))
        if pause >= self.remaining():
            raise TimeoutError(f"{cause}; try again later")
        time.sleep(pause)


def ask(method: grpc.UnaryUnaryMultiCallable, request: object, deadline: Deadline) -> Any:
    """Calls Berth until it gives an answer or a final error."""
    while True:
        try:
            return method(request, timeout=min(ATTEMPT_SECONDS, deadline.remaining()), wait_for_ready=True)
        except grpc.RpcError as error:
            if error.code() not in TEMPORARY_CODES:
                raise
            deadline.wait(f"{error.code().name}: {error.details()}")


def is_final(report: lookup.ReportResponse) -> bool:
    """Returns True if the hub's "not found" stands for a device that no migration is moving."""
    if report.finding == lookup.REPORT_FINDING_NOT_VERIFIED:
        return not report.HasField("retry_after")
    is_on_its_way = report.negative.kind == lookup.NEGATIVE_KIND_ENROLLING or report.drift == common.DRIFT_CLASS_PENDING
    return report.HasField("negative") and not is_on_its_way


def is_moving(at: lookup.LookupResult) -> bool:
    return at.HasField("move") and at.move.phase != common.MEMBER_PHASE_STAGED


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
    """Looks up the device for each call. It caches nothing, because devices move."""

    def __init__(self, endpoints):
        channel = open_channel(channel_target(endpoints), CHANNEL_OPTIONS)
        self._lookups = services.LookupServiceStub(channel)

    def hub_of(self, device_id, deadline=None):
        """Returns the device's hub and epoch. Raises grpc.RpcError if it has no hub."""
        asked = lookup.LookupRequest(device_id=device_id)
        return ask(self._lookups.Lookup, asked, deadline or Deadline(DEADLINE_SECONDS)).found

    def with_device(self, device_id, operation, timeout=DEADLINE_SECONDS):
        """Runs `operation(hub)` at the device's hub, and follows the device if it moves.

        DeviceNotFound is final. TimeoutError means that the operation has not run, and that the device may still exist.
        """
        deadline = Deadline(timeout)
        at = self.hub_of(device_id, deadline)
        offline_until = None
        while True:
            try:
                return operation(at.hub)
            except DeviceNotFound:
                offline_until = None
                at = self._follow(device_id, at, deadline)
                if at is None:
                    raise
            except DeviceOffline:
                offline_until = offline_until or deadline.elapsed() + OFFLINE_SECONDS
                if deadline.elapsed() > offline_until or not is_moving(self.hub_of(device_id, deadline)):
                    raise
                deadline.wait(f"{device_id} is moving, and has not connected yet")
                at = self.hub_of(device_id, deadline)

    def _follow(self, device_id: str, at: lookup.LookupResult, deadline: Deadline) -> lookup.LookupResult | None:
        """Reports that a hub lacks the device. Returns the mapping to call next, or None if the device is gone."""
        seen = lookup.ReportRequest(
            device_id=device_id, hub=at.hub, epoch=at.epoch, observation=lookup.HUB_OBSERVATION_NOT_FOUND
        )
        while True:
            # Berth queries Azure once for all callers that report this device.
            report = ask(self._lookups.Report, seen, deadline)
            if report.found.hub not in ("", at.hub):
                return report.found
            moving = is_moving(at) or is_moving(report.found)
            if is_final(report) and not moving:
                return None
            cause = report.problem or f"{device_id} has not arrived at {at.hub}"
            deadline.wait(cause, report.retry_after.ToTimedelta().total_seconds())
            # Until Berth can verify the report, another call would only spend the hub's quota.
            if moving or report.finding != lookup.REPORT_FINDING_NOT_VERIFIED:
                return self.hub_of(device_id, deadline)


if __name__ == "__main__":
    try:
        devices = Devices(os.environ.get("BERTH_ENDPOINTS", "127.0.0.1:7400").split(","))
        for device in sys.argv[1:]:
            # A real operation would call the hub, for example to invoke a direct method.
            print(device, devices.with_device(device, lambda hub: hub))
    except grpc.RpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
    except (OSError, ValueError) as error:
        sys.exit(str(error))
