"""Numbered sends to simulated devices while they move."""

from itertools import groupby

from .cluster import HUB_A, HUB_B, berth, emulator, queued, wait_until
from .load import Load
from .scenario import Scenario

DEVICES = [f"unit-{number:06}" for number in range(12)]


def migrate(hub: str, *flags: str) -> None:
    berth("migrate", "create", *DEVICES, "--to", hub, "--automatic", "--nudge", "reprovision", *flags)


class Migrations(Scenario):
    def check_devices_reach(self, hub: str, load: Load) -> None:
        wait_until(f"lookups return {hub}", lambda: all(row["hub"] == hub for row in berth("lookup", *DEVICES)))
        # One send per device may have started before the lookup.
        first = {device: len(accepted) + 1 for device, accepted in load.accepted.items()}
        load.wait_for_sends(21)
        for device in DEVICES:
            self.assertEqual({row["hub"] for row in queued(device)[first[device] :]}, {hub})

    def test_sends_follow_handover_cut_over_and_rollback(self) -> None:
        emulator("assigning", dps="dps-a.azure-devices-provisioning.net", ms=300)
        node, python = self.app("node"), self.app("python")
        node.call("disable_retries")
        load = Load(dict.fromkeys(DEVICES, node) | dict.fromkeys(DEVICES[:2], python), pause_seconds=0.05)
        self.addCleanup(load.stop)
        self.check_devices_reach(HUB_A, load)
        migrate(HUB_B)
        self.check_devices_reach(HUB_B, load)
        wait_until("the handover ends", lambda: berth("migrate", "status", "1")["phase"].lower() == "completed")
        migrate(HUB_A, "--cut-over")
        self.check_devices_reach(HUB_A, load)
        berth("migrate", "rollback", "2")
        self.check_devices_reach(HUB_B, load)
        load.stop()

        self.assertGreaterEqual(sum(map(len, load.accepted.values())), 1000)
        for device, accepted in load.accepted.items():
            rows = queued(device)
            self.assertEqual([row["message_id"] for row in rows], accepted)
            self.assertEqual([hub for hub, _ in groupby(row["hub"] for row in rows)], [HUB_A, HUB_B] * 2)
