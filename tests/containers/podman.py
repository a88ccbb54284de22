"""The image and container registration on Podman, through its Docker API."""

import os
import subprocess

from engine import (
    SOCKET,
    check_container_health,
    check_image,
    check_registration,
    load_images,
)
from lab import start, write

# Podman's API has no setting for a parent control group. Without control groups, it cannot pause a container.
SETTINGS = """
[containers]
cgroups = "disabled"
default_ulimits = []
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "crun"
[network]
network_backend = "cni"
"""
PODMAN = ["podman", f"--root={os.getcwd()}/podman"]


def run_healthcheck(name):
    subprocess.run([*PODMAN, "healthcheck", "run", name], capture_output=True, check=False)


write("/etc/containers/containers.conf", SETTINGS)
# crun rejects a host that mounts both versions of control groups.
if os.path.ismount("/sys/fs/cgroup/unified"):
    subprocess.run(["umount", "/sys/fs/cgroup/unified"], check=True)
start("podman", *PODMAN, "system", "service", "--time=0", f"unix://{SOCKET}")
load_images()
check_image()
check_registration()
check_container_health(can_pause=False, run_healthcheck=run_healthcheck)
