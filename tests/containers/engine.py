"""What Docker and Podman must both do, through Docker's client and API."""

import os
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

from lab import AGENT, LICTOR, http, passed, run, start, until, write

PROJECT = Path(__file__).parents[2]
IMAGE = f"lictor:{os.environ['VERSION']}"
SOCKET = "/var/run/docker.sock"
HOST = "192.0.2.1"
SERVER = ["agent", "-server", "-bootstrap-expect=1"]


def docker(*arguments):
    return run("docker", *arguments).strip()


def remove(name):
    docker("rm", "--force", "--volumes", name)


def busybox_layer():
    """Writes an archive with a shell, a web server and a page, and returns its path."""
    write("busybox/www/index.html", "hello\n")
    Path("busybox/bin").mkdir()
    shutil.copy("/usr/bin/busybox", "busybox/bin")
    for name in ("sh", "httpd", "sleep", "test", "touch", "rm"):
        Path("busybox/bin", name).symlink_to("busybox")
    with tarfile.open("busybox.tar", "w") as archive:
        archive.add("busybox", ".")
    return "busybox.tar"


def load_images():
    """Loads lictor's image, and a stand-in for the manual's nginx."""
    until("the engine", lambda: docker("version"))
    docker("load", "--input", os.environ["IMAGE_ARCHIVE"])
    settings = ["EXPOSE 80", "ENV PATH=/bin", 'CMD ["httpd", "-f", "-h", "/www"]']
    docker("import", *(f"--change={setting}" for setting in settings), busybox_layer(), "nginx:latest")


def start_docker() -> None:
    start("dockerd", "dockerd", f"--data-root={os.getcwd()}/docker", f"--cgroup-parent=/{os.environ['CGROUP']}")
    load_images()


def member_states(container: str) -> dict[str, str]:
    rows = map(str.split, docker("exec", container, "consul", "members").splitlines()[1:])
    return {row[0]: row[2] for row in rows}


def serves_ui(address: str = AGENT) -> bool:
    return "<title>" in (http("GET", f"http://{address}/") or "")


def run_example(page, first_words):
    """Runs the manual's shell block that starts with `first_words`."""
    blocks = re.findall(r"```sh[^\n]*\n(.*?)```", (PROJECT / "docs" / page).read_text(), re.DOTALL)
    script = next(block for block in blocks if block.startswith(first_words))
    run("timeout", "120", "bash", "-ec", script)


def wait_until_writable(name):
    try:
        until(f"a write in {name}", lambda: docker("exec", name, "lictor", "kv", "put", "key", "value"))
    except TimeoutError:
        subprocess.run(["docker", "logs", name], check=False)
        raise


def passing(service):
    return http("GET", f"http://{AGENT}/v1/health/service/{service}?passing")


def critical(service):
    return [check for check in http("GET", f"http://{AGENT}/v1/health/checks/{service}") if check["Status"] == "critical"]


def check_image():
    Path("dist").mkdir()
    Path(f"dist/lictor-{os.environ['VERSION']}-image-amd64.tar").symlink_to(os.environ["IMAGE_ARCHIVE"])
    run_example("guide/install.md", "docker load")
    until("the published API", lambda: http("PUT", f"http://{AGENT}/v1/kv/kept", "yes"))
    remove("lictor")
    passed("the manual's image example")

    docker("run", "--rm", "--volume=lictor:/data", "nginx", "busybox", "chown", "-R", "0:0", "/data")
    config = Path(write("config/name.hcl", 'node_name = "server1"')).parent
    mounts = ["--volume=lictor:/consul/data", f"--volume={config}:/consul/config:ro", "--read-only"]
    inline = '--env=CONSUL_LOCAL_CONFIG={"node_meta": {"from": "inline"}}'
    docker("run", "--detach", "--name=strict", *mounts, inline, IMAGE, *SERVER)
    wait_until_writable("strict")
    assert docker("exec", "strict", "lictor", "kv", "get", "kept") == "yes"
    until("the node", lambda: "server1" in docker("exec", "strict", "lictor", "catalog", "nodes", "-node-meta=from=inline"))
    remove("strict")
    passed("a read-only container with read-only and inline configuration, on a volume that root wrote")

    options = ["--net=host", "--env=CONSUL_ALLOW_PRIVILEGED_PORTS=yes"]
    docker("run", "--detach", "--name=dns", *options, IMAGE, *SERVER, f"-bind={HOST}", "-dns-port=53")
    until("an answer on port 53", lambda: HOST in run("dig", "+short", "@127.0.0.1", "consul.service.consul"))
    assert "Uid:\t100\t" in docker("exec", "dns", "sh", "-c", "cat /proc/$(pidof lictor)/status")
    remove("dns")
    passed("DNS on the host's port 53, as user 100")

    docker("run", "--detach", "--name=bare", "--user=100:1000", "--cap-drop=ALL", IMAGE, *SERVER)
    wait_until_writable("bare")
    remove("bare")
    passed("no capabilities")


def check_registration():
    """The agent runs in a container, and reaches the engine's socket through a group."""
    os.chown(SOCKET, 0, 997)
    os.chmod(SOCKET, 0o660)
    options = ["--net=host", f"--volume={SOCKET}:{SOCKET}", "--group-add=997"]
    flags = [f"-bind={HOST}", "-enable-script-checks", f'-hcl=containers {{ socket = "{SOCKET}" }}']
    docker("run", "--detach", "--name=agent", *options, IMAGE, *SERVER, *flags)
    wait_until_writable("agent")
    run_example("services/containers.md", "docker run")
    (web,) = until("the web service", lambda: passing("web"))
    remove(web["Service"]["Meta"]["docker-container"])
    until("the removal of the service", lambda: http("GET", f"http://{AGENT}/v1/catalog/service/web") == [])
    remove("agent")
    passed("the manual's registration example, with --group-add")


def check_container_health(can_pause, run_healthcheck):
    """`run_healthcheck` stands in for the timer of an engine that has none."""
    containers = f'-hcl=containers {{ socket = "{SOCKET}" }}'
    agent = start("agent", LICTOR, "agent", "-dev", "-enable-script-checks", containers)

    healthcheck = ["--health-cmd=test ! -e /broken", "--health-interval=1s", "--health-retries=1"]
    docker("run", "--detach", "--name=app", "--publish=80", "--label=SERVICE_NAME=app", *healthcheck, "nginx")
    until("a healthy container", lambda: run_healthcheck("app") or passing("app"))
    docker("exec", "app", "touch", "/broken")
    until("an unhealthy container", lambda: run_healthcheck("app") or critical("app"))
    assert not passing("app")
    docker("exec", "app", "rm", "/broken")
    until("a recovered container", lambda: run_healthcheck("app") or passing("app"))
    passed("a service follows its container's HEALTHCHECK")
    if can_pause:
        docker("pause", "app")
        until("a paused container", lambda: critical("app"))
        docker("unpause", "app")
        until("a resumed container", lambda: passing("app"))
        passed("a paused container is critical")

    labels = ["NAME=stuck", "CHECK_CMD=sleep 1000", "CHECK_INTERVAL=1s", "CHECK_TIMEOUT=3s"]
    docker("run", "--detach", "--name=stuck", "--publish=80", *(f"--label=SERVICE_{one}" for one in labels), "nginx")
    assert_one_hanging_command()
    agent.terminate()
    agent.wait()
    agent = start("restarted-agent", LICTOR, "agent", "-dev", "-enable-script-checks", containers)
    assert_one_hanging_command()
    passed("a hanging command runs once, also across a restart of the agent")
    agent.terminate()
    agent.wait()


def assert_one_hanging_command() -> None:
    """Waits until the check of the container `stuck` hangs, and counts its processes."""
    until("a hanging command", lambda: "still running" in str(http("GET", f"http://{AGENT}/v1/agent/checks")))
    assert docker("exec", "stuck", "busybox", "ps").count("sleep 1000") == 1
