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
from pathlib import Path

import grpc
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
DEADLINE_SECONDS = 10


class DeviceNotFound(Exception):
    """An operation raises this for error 404001: the hub does not have the device, and the call did not run."""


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


def open_channel(target: str, options: list[tuple[str, str]]) -> grpc.Channel:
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
        # The default authority would be the whole address list, which is not a valid host.
        options = [("grpc.service_config", json.dumps(SERVICE_CONFIG)), ("grpc.default_authority", "berth")]
        channel = open_channel(channel_target(endpoints), options)
        self._lookups = services.LookupServiceStub(channel)

    def hub_of(self, device_id):
        """Returns the device's hub and epoch. Raises grpc.RpcError if it has no hub."""
        asked = lookup.LookupRequest(device_id=device_id)
        return self._lookups.Lookup(asked, timeout=DEADLINE_SECONDS, wait_for_ready=True).found

    def with_device(self, device_id, operation):
        """Runs `operation(hub)` at the device's hub. If the device is not there, reports it and retries at its new hub."""
        at = self.hub_of(device_id)
        try:
            return operation(at.hub)
        except DeviceNotFound:
            # Berth queries Azure once for all callers that report this device.
            seen = lookup.ReportRequest(
                device_id=device_id, hub=at.hub, epoch=at.epoch, observation=lookup.HUB_OBSERVATION_NOT_FOUND
            )
            told = self._lookups.Report(seen, timeout=DEADLINE_SECONDS, wait_for_ready=True)
            if told.found.hub in ("", at.hub):
                raise
            return operation(told.found.hub)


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
