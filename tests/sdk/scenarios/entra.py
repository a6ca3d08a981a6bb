"""Issues Microsoft Entra ID access tokens with a local key."""

import base64
import json
import subprocess
import time
from pathlib import Path

TENANT = "00000000-0000-0000-0000-000000000001"
# The gateway accepts a token for this long after its expiry.
SKEW_SECONDS = 60


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def openssl(*args: str | Path, data: str = "") -> bytes:
    return subprocess.run(["openssl", *args], input=data.encode(), capture_output=True, check=True).stdout


class Issuer:
    def __init__(self, folder: Path) -> None:
        self.key, self.keys_file = folder / "entra.key", folder / "entra.json"
        openssl("genrsa", "-out", self.key, "2048")
        modulus = openssl("rsa", "-in", self.key, "-noout", "-modulus").decode().split("=")[1]
        key = {"kty": "RSA", "use": "sig", "kid": "1", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}
        self.keys_file.write_text(json.dumps({"keys": [key]}))

    def gateway_settings(self) -> str:
        return f"""
            [entra]
            tenant = "{TENANT}"
            keys_file = "{self.keys_file}"
            [policies]
            sender = {{ permissions = ["ServiceConnect"], callers = ["role:sender"] }}
            reader = {{ permissions = ["RegistryRead"], callers = ["role:reader"] }}
        """

    def issue(self, seconds: int = 3600, role: str = "sender") -> str:
        """Returns a token that the gateway accepts for the given time."""
        claims = {
            "iss": f"https://sts.windows.net/{TENANT}/",
            "aud": "https://iothubs.azure.net",
            "appid": TENANT,
            "roles": [role],
            "exp": int(time.time()) + seconds - SKEW_SECONDS,
        }
        text = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": "1"}, claims))
        return f"{text}.{encode(openssl('dgst', '-sha256', '-sign', self.key, data=text))}"
