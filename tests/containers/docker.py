"""The image, container registration and the Compose file on Docker."""

import os

from engine import (
    PROJECT,
    check_container_health,
    check_image,
    check_registration,
    load_images,
)
from lab import AGENT, http, passed, run, start, until


def compose(*arguments):
    run("docker-compose", "--file", str(PROJECT / "cross/compose.yaml"), *arguments)


def check_compose():
    compose("up", "--detach")
    until("four nodes", lambda: len(http("GET", f"http://{AGENT}/v1/catalog/nodes")) == 4)
    until("a write", lambda: http("PUT", f"http://{AGENT}/v1/kv/kept", "yes"))
    compose("down")
    compose("up", "--detach")
    until("the key", lambda: http("GET", f"http://{AGENT}/v1/kv/kept?raw") == "yes")
    passed("compose.yaml forms a cluster, which survives `down` and `up`")


start("dockerd", "dockerd", f"--data-root={os.getcwd()}/docker", f"--cgroup-parent=/{os.environ['CGROUP']}")
load_images()
check_image()
check_registration()
check_container_health(can_pause=True, run_healthcheck=lambda _: None)
check_compose()
