"""Runs the load scenario with simulated power failures.

Killing a process does not lose data that it has written, because the page cache survives. In this scenario each store
has its own ext4 file system, which is shut down without writeback before the node is killed, so unsynced data is lost.
Every fourth failure hits all three nodes at once.

Requires root for loop mounts.
"""

import argparse
import fcntl
import os
import pathlib
import struct
import subprocess
import sys

from cluster import Cluster, Failed, run_script, wait_for
from load import add_options, run

# EXT4_IOC_SHUTDOWN (_IOR('X', 125, __u32)) with EXT4_GOING_FLAGS_NOLOGFLUSH simulates a power failure.
SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
# Size of each disk image. The image is sparse, so only written blocks use space.
DISK_BYTES = 16 << 30
# This variable is set once the script runs in a mount namespace of its own.
PRIVATE_MOUNTS = "POWER_HAS_PRIVATE_MOUNTS"


def system(*command):
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        raise Failed(f"{' '.join(command)}: {done.stderr.strip()}")


class Disk:
    """An ext4 file system in a loop-mounted image file."""

    def __init__(self, image, mount):
        self.image, self.mount = image, mount
        mount.mkdir(parents=True)
        with open(image, "wb") as file:
            file.truncate(DISK_BYTES)
        system("mkfs.ext4", "-q", "-F", str(image))

    def attach(self):
        system("mount", "-o", "loop", str(self.image), str(self.mount))

    def cut_power(self):
        """Shuts the file system down, discarding all unsynced data."""
        fd = os.open(self.mount, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(fd)

    def detach(self):
        wait_for(
            f"{self.mount} to unmount",
            lambda: subprocess.run(["umount", str(self.mount)], capture_output=True).returncode == 0,
        )


class PowerCutCluster(Cluster):
    """A cluster whose nodes lose unsynced data when they crash."""

    def __init__(self, stores):
        super().__init__(stores)
        self.disks, self.power_cuts = {}, 0
        for node in self.nodes:
            disk = Disk(pathlib.Path(stores) / f"disk{node.number}.img", pathlib.Path(stores) / f"disk{node.number}")
            disk.attach()
            self.disks[node.number] = disk
            # Use a subdirectory, because the root of the file system contains lost+found.
            node.store = disk.mount / "store"

    def crash(self, node):
        self.power_cuts += 1
        for node in self.nodes if self.power_cuts % 4 == 0 else [node]:
            self.disks[node.number].cut_power()
            node.kill()
            self.disks[node.number].detach()

    def restart(self, node):
        for node in self.nodes:
            if node.has_exited():
                self.disks[node.number].attach()
                node.start()

    def __exit__(self, *_):
        super().__exit__()
        for disk in self.disks.values():
            subprocess.run(["umount", str(disk.mount)], capture_output=True)


def main():
    if os.geteuid() != 0:
        print("failed: loop mounts require root; run this scenario with sudo", file=sys.stderr)
        return 1
    # A container that starts meanwhile would inherit the mounts, and keep a file system that was shut down in use.
    if not os.environ.get(PRIVATE_MOUNTS):
        os.execvpe("unshare", ["unshare", "--mount", sys.executable, *sys.argv], os.environ | {PRIVATE_MOUNTS: "1"})
    parser = argparse.ArgumentParser(description=__doc__)
    add_options(parser)
    return run_script(parser, lambda arguments, stores: run(arguments, stores, PowerCutCluster), "power")


if __name__ == "__main__":
    sys.exit(main())
