"""Runs the `sh` blocks of docs/switch.md unchanged, and compares the output with its `text` blocks."""

import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from .redis_servers import FIRST_PORT, Cluster, Server

ROOT = Path(__file__).parents[2]
# Without PYTHONPATH, the guide must install what it needs.
PASSED_ON = ("PIP_", "PYTHONDONTWRITEBYTECODE", "LD_")
SEPARATOR = "=== end of block ==="
# Lists keys without the script under test.
KEYS = """
keys() { for port in $PORTS; do redis-cli --no-auth-warning -u "${REDIS_URL%:*}:$port" --scan; done; }
"""
MATCHES_EXPORT = """
exported() { berth export --status assigned --format jsonl | jq -r '"{berth}:" + .device_id + " " + .hub' | sort; }
mirrored() { keys | grep '^{berth}:' | while read -r key; do echo "$key $(redis get "$key")"; done; }
until diff <(exported) <(mirrored | sort); do sleep 0.2; done
"""
IS_BACK = """
[ "$(keys | grep -vc '^hub:')" = 0 ]
[ "$(keys | wc -l)" = 24 ]
[ "$(for n in 1 2 3; do redis get hub:meter-00000$n; done | cut -d. -f1 | xargs)" = "prod-2 prod-1 prod-2" ]
"""
# The old cache has a wrong hub for IDs that a shell or `redis-cli` could misread.
ADD_ODD_IDS = r"""
printf '%s\n' "it's;\$HOME,(%2F)#=@:+!" '*' -x 007 >odd.txt
berth import odd.txt --hub prod-1
while read -r id; do redis set "hub:$id" prod-2.azure-devices.net EX 900; done <odd.txt
"""
ODD_IDS_ARE_CORRECTED = """
while read -r id; do
  [ "$(redis get "hub:$id")" = prod-1.azure-devices.net ]
  [ "$(redis ttl "hub:$id")" -gt 0 ]
done <odd.txt
"""
# Each check follows the block that has this text.
CHECKS = {
    "--compare '{berth}:'": MATCHES_EXPORT,
    "/reconcile": ADD_ODD_IDS + MATCHES_EXPORT,
    "KEEPTTL": ODD_IDS_ARE_CORRECTED,
    "delete_keys": IS_BACK,
}


def pattern(expected: str) -> str:
    """`...` stands for any lines."""
    return "".join(r"(.*\n)*" if line == "..." else re.escape(line) + r"\n" for line in expected.splitlines())


class Guide(unittest.TestCase):
    """An app keeps calling from the cache to Berth and back."""

    def test_rehearsal(self) -> None:
        self.follow_guide({"PORTS": "7479 7480 7481"})

    def test_own_cluster_with_tls(self) -> None:
        cluster = Cluster(self, 4)
        ports = " ".join(str(node.port) for node in cluster.nodes)
        certificate = str(cluster.certificate)
        self.follow_guide({"PORTS": ports, "REDIS_URL": cluster.nodes[0].url, "SSL_CERT_FILE": certificate})

    def test_own_redis_without_cluster_mode(self) -> None:
        self.follow_guide({"PORTS": str(FIRST_PORT), "REDIS_URL": Server(self, FIRST_PORT).url})

    def follow_guide(self, variables: dict[str, str]) -> None:
        """With a REDIS_URL, it skips the block that starts Redis."""
        page = (ROOT / "docs/switch.md").read_text()
        blocks: list[tuple[str, str]] = re.findall(r"```sh\n([^`]*)```(?:\n\n```text\n([^`]*)```)?", page)
        self.assertEqual(len(blocks), page.count("```sh"))
        if "REDIS_URL" in variables:
            blocks = [block for block in blocks if "redis-server" not in block[0]]
        script = KEYS
        checks = dict(CHECKS)
        for commands, _ in blocks:
            check = "".join(checks.pop(text) for text in CHECKS if text in commands)
            script += f"{commands}echo '{SEPARATOR}'\n{{ :\n{check}}} >/dev/null\n"
        self.assertEqual(checks, {})
        outputs = self.run_script(script, variables).split(f"{SEPARATOR}\n")
        for (commands, expected), output in zip(blocks, outputs, strict=False):
            if expected:
                self.assertRegex(output, rf"\A{pattern(expected)}\Z", commands)

    def run_script(self, script: str, variables: dict[str, str]) -> str:
        work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (work / "deploy").symlink_to(ROOT / "deploy")
        (work / "berth").symlink_to(os.environ["BERTH_BINARY"])
        (work / "script").write_text(script)
        # Other variables could point the commands at the servers of the user.
        environment = {name: value for name, value in os.environ.items() if name.startswith(PASSED_ON)}
        environment |= variables | {"PATH": f"{work}:{os.environ['PATH']}", "HOME": str(work), "TMPDIR": str(work)}
        with (work / "output").open("w") as log:
            # The limit includes `pip install`, which takes two minutes beside a build.
            command = ["timeout", "480", "bash", "-e", "script"]
            code = subprocess.call(command, cwd=work, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        output = (work / "output").read_text()
        logs = "".join(f"--- {path.name}\n{path.read_text()[-1500:]}" for path in work.glob("switch/*.log"))
        self.assertEqual(code, 0, f"\n{output}{logs}")
        return output
