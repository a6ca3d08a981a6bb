"""Runs the `az` commands on stdin and in the manual. Those that the emulator cannot serve must at least be parsed."""

import os
import random
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[3]
BERTH = os.environ["BERTH_BINARY"]
DPS = "example-dps.azure-devices-provisioning.net"
VALUES = {
    "DPS_HOST": DPS,
    "DPS": "example-dps",
    "GROUP": "meters",
    "NEW_GROUP": "cora",
    "NEW_HOST": "prod-2.azure-devices.net",
    "ALL_HOSTS": "prod-1.azure-devices.net prod-2.azure-devices.net",
    "URL": "https://127.0.0.1:1/hooks/dps/allocate?scope=0ne00112233&code=only-for-the-emulator",
    "HUB_NAME": "prod-1",
    "WEST": "prod-1",
    "ID": "d-000000",
    "UNITS": "2",
    "SKU": "S1",
}
# What the manual's shell variables get from Azure.
GUID = "00000000-0000-0000-0000-000000000000"
RESULTS = {
    "PRINCIPAL": GUID,
    "ME": GUID,
    "IOT_SCOPE": f"/subscriptions/{GUID}/resourceGroups/rg-iot",
    "ISSUER": "https://issuer",
    "LOCATION": "westeurope",
}
SERVED = ("az iot dps enrollment", "az iot hub query", "az iot hub device-identity update")


def check(command: str) -> bool:
    line = re.sub(r"\b[A-Z_]+\b", lambda word: VALUES.get(word[0], word[0]), command)
    line = re.sub(r"\$\(.*\)", "/subscriptions/0", line)
    Path("parsed").unlink(missing_ok=True)
    script = f'az() {{ "{sys.executable}" "{Path(__file__).with_name("emulated.py")}" "$@"; }}; {line}'
    result = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=False, timeout=120)
    if result.returncode == 0:
        print("ran:   ", command)
    elif Path("parsed").exists() and not command.startswith(SERVED):
        print("parsed:", command)
    else:
        print("FAILED:", command, result.stderr[-1500:])
        return False
    return True


def seed() -> None:
    for _ in range(100):
        line = [BERTH, "emulator", "seed", DPS, "prod-1.azure-devices.net", "1", "--prefix", "d-"]
        if subprocess.run(line, capture_output=True, check=False).returncode == 0:
            return
        time.sleep(0.2)
    sys.exit("the emulator did not start")


def main() -> None:
    printed = re.findall(r"^az .*", sys.stdin.read(), re.MULTILINE)
    assert printed, "stdin has no command"
    manual = "\n".join(path.read_text() for path in sorted(ROOT.glob("docs/**/*.md")))
    commands = printed + re.findall(r"^az (?!login).*", manual.replace("\\\n", " "), re.MULTILINE)
    commands += re.findall(r"\$\((az .*)\)", "\n".join(commands))
    commands += re.findall(r"^[A-Z_]+=\$\((az .*)\)$", manual, re.MULTILINE)
    variables = dict(re.findall(r"^([A-Z_]+)=([\w.-]+)$", (ROOT / "docs/deploy.md").read_text(), re.MULTILINE))
    host = f"127.{random.randint(1, 254)}.{random.randint(1, 254)}.1"
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ.update(BERTH_EMULATOR_CONTROL=f"{host}:8080", AZURE_CONFIG_DIR=folder)
        # The CLI writes SSH keys to the home directory.
        os.environ.update(variables | RESULTS, HOME=folder)
        fleet = (ROOT / "deploy/emulated/fleet.toml").read_text().replace("127.0.0.1", host)
        Path("fleet.toml").write_text(fleet + 'enrollment_group = "meters"\n')
        with subprocess.Popen([BERTH, "emulator", "--config", "fleet.toml"], stdout=subprocess.DEVNULL) as emulator:
            try:
                seed()
                results = [check(command) for command in commands]
            finally:
                emulator.terminate()
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
