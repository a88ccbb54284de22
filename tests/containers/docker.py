"""The image, container registration and the Compose file on Docker."""

import os

from engine import (
    IMAGE,
    PROJECT,
    SERVER,
    check_container_health,
    check_image,
    check_registration,
    docker,
    remove,
    start_docker,
    wait_until_writable,
)
from lab import AGENT, LICTOR, http, passed, run, until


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


def check_minimal_image() -> None:
    if "(NEEDED)" in run("readelf", "-d", LICTOR):
        print("  skipped, needs a static binary: the minimal image")
        return
    os.mkdir("plugins")
    inputs = [LICTOR, "amd64", os.environ["VERSION"], "0", "/dev/null", "plugins"]
    run("python3", str(PROJECT / "cross/image.py"), *inputs, "minimal.tar", "minimal")
    docker("load", "--input=minimal.tar")
    docker("run", "--detach", "--name=minimal", f"{IMAGE}-minimal", *SERVER)
    wait_until_writable("minimal")
    remove("minimal")
    passed("the minimal image")


start_docker()
check_image()
check_minimal_image()
check_registration()
check_container_health(can_pause=True, run_healthcheck=lambda _: None)
check_compose()
