"""Runs the `sh` blocks of docs/switch.md unchanged, and compares the output with its `text` blocks."""

import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).parents[2]
SEPARATOR = "=== end of block ==="
MATCHES_EXPORT = """
exported() { berth export --status assigned --format jsonl | jq -r '"berth:" + .device_id + " " + .hub' | sort; }
mirrored() { redis --scan --pattern 'berth:*' | while read -r key; do echo "$key $(redis get "$key")"; done; }
until diff <(exported) <(mirrored | sort); do sleep 0.2; done
"""
IS_BACK = """
[ "$(redis --scan | grep -vc '^hub:')" = 0 ]
[ "$(redis mget hub:meter-00000{1,2,3} | cut -d. -f1 | xargs)" = "prod-2 prod-1 prod-2" ]
"""
# Each check follows the block that has this text.
CHECKS = {"--compare berth:": MATCHES_EXPORT, "/reconcile": MATCHES_EXPORT, "UNLINK": IS_BACK}


def pattern(expected: str) -> str:
    """`...` stands for any lines."""
    return "".join(r"(.*\n)*" if line == "..." else re.escape(line) + r"\n" for line in expected.splitlines())


class Guide(unittest.TestCase):
    def test_app_keeps_calling_from_the_cache_to_berth_and_back(self) -> None:
        page = (ROOT / "docs/switch.md").read_text()
        blocks: list[tuple[str, str]] = re.findall(r"```sh\n([^`]*)```(?:\n\n```text\n([^`]*)```)?", page)
        self.assertEqual(len(blocks), page.count("```sh"))
        script = ""
        checks = dict(CHECKS)
        for commands, _ in blocks:
            check = "".join(checks.pop(text) for text in CHECKS if text in commands)
            script += f"{commands}echo '{SEPARATOR}'\n{{ :\n{check}}} >/dev/null\n"
        self.assertEqual(checks, {})
        for (commands, expected), output in zip(blocks, self.run_script(script).split(f"{SEPARATOR}\n"), strict=False):
            if expected:
                self.assertRegex(output, rf"\A{pattern(expected)}\Z", commands)

    def run_script(self, script: str) -> str:
        work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (work / "deploy").symlink_to(ROOT / "deploy")
        (work / "berth").symlink_to(os.environ["BERTH_BINARY"])
        (work / "script").write_text(script)
        # Other variables could point the commands at the servers of the user.
        environment = {name: value for name, value in os.environ.items() if name.startswith(("PIP_", "PYTHON", "LD_"))}
        environment |= {"PATH": f"{work}:{os.environ['PATH']}", "HOME": str(work), "TMPDIR": str(work)}
        with (work / "output").open("w") as log:
            # The limit includes `pip install`, which takes two minutes beside a build.
            command = ["timeout", "480", "bash", "-e", "script"]
            code = subprocess.call(command, cwd=work, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        output = (work / "output").read_text()
        logs = "".join(f"--- {path.name}\n{path.read_text()[-1500:]}" for path in work.glob("switch/*.log"))
        self.assertEqual(code, 0, f"\n{output}{logs}")
        return output
