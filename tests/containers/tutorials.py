"""The steps that Consul tutorials perform with `docker run` and `docker exec`."""

from engine import (
    HOST,
    IMAGE,
    docker,
    member_states,
    passing,
    remove,
    serves_ui,
    start_docker,
    wait_until_writable,
)
from lab import AGENT, http, passed, start, until, write


def start_agent(name: str, options: list[str], *flags: str) -> str:
    """Returns the container's address."""
    docker("run", "--detach", f"--name={name}", f"--hostname={name}", *options, IMAGE, "agent", *flags)
    until(f"the agent {name}", lambda: member_states(name))
    return docker("inspect", "--format={{.NetworkSettings.IPAddress}}", name)


def shell(name: str, script: str) -> str:
    return docker("exec", "--tty", name, "/bin/ash", "-ec", script)


def check_membership() -> None:
    server = start_agent("server", ["-it"], "-server", "-bootstrap")
    expected = {"server": "alive", "killed": "failed", "leaving": "left", "interrupted": "left", "stopped": "left"}
    for name in list(expected)[1:]:
        start_agent(name, ["-it"])
        assert member_states(name) == {name: "alive"}
        assert "Successfully joined" in shell(name, f"consul join {server}")
    until("all members", lambda: member_states("killed") == dict.fromkeys(expected, "alive"))
    passed("agents without flags join from /bin/ash")

    remove("killed")
    assert "Graceful leave complete" in shell("leaving", "consul leave")
    docker("kill", "--signal=INT", "interrupted")
    docker("stop", "--time=60", "stopped")
    assert docker("wait", "leaving", "interrupted", "stopped").split() == ["0"] * 3
    until("failed and left members", lambda: member_states("server") == expected)
    passed("a removed container fails; `leave`, SIGINT and `docker stop` leave")

    wait_until_writable("server")
    script = """index=$(consul kv get -detailed key | awk '/ModifyIndex/ { print $2 }')
        for value in first second; do consul kv put -cas --modify-index=$index key $value || true; done"""
    assert shell("server", script).count("CAS failed") == 1
    assert shell("server", "consul kv get key") == "first"
    assert "No key exists" in shell("server", "consul kv delete key; ! consul kv get key")
    passed("keys from the container's shell")

    start_agent("ui", ["-it", "--publish=8500:8500"], "-ui", "--client", "0.0.0.0", "-join", server)
    until("the UI", serves_ui)
    until("the catalog", lambda: passing("consul"))
    for name in ("ui", "server"):
        remove(name)
    passed("a client agent publishes the UI")


def check_cluster() -> None:
    interface, public = "--env=CONSUL_BIND_INTERFACE=eth0", "--client=0.0.0.0"
    flags = ["--server=true", "--bootstrap-expect=3", public, "-ui"]
    first = start_agent("first", [interface, "--publish=8500:8500"], *flags)
    for name, is_server in {"second": "true", "third": "true", "client": "false"}.items():
        start_agent(name, [interface], f"--server={is_server}", public, "--join", first)
    wait_until_writable("client")
    until("three voters", lambda: shell("client", "consul operator raft list-peers").count("true") == 3)
    until("four nodes", lambda: len(http("GET", f"http://{AGENT}/v1/catalog/nodes")) == 4)
    assert serves_ui()
    passed("a cluster forms with -bootstrap-expect on only its first server")


def check_services() -> None:
    start_agent("single", ["--publish=8500:8500"], "-server", "-bootstrap", "-client=0.0.0.0")
    check = {"http": "http://localhost:8080/", "method": "Get", "tls_skip_verify": False, "interval": "1s"}
    definition = write("shop.json", {"services": [{"name": "shop", "port": 8080, "checks": [check]}]})
    docker("cp", definition, "single:/consul/config")
    docker("exec", "single", "consul", "reload")
    until("a failed check", lambda: "refused" in str(http("GET", f"http://{AGENT}/v1/health/checks/shop")))
    docker("exec", "single", "sh", "-c", "echo open >/tmp/index.html; httpd -p 8080 -h /tmp")
    until("a passing check", lambda: passing("shop"))
    passed("`docker cp` and `reload` register a service")

    application = start("application", "python3", "-m", "http.server", f"--bind={HOST}", "8081")
    service = {"Name": "files", "Check": {"HTTP": f"http://{HOST}:8081/", "Interval": "1s"}}
    http("PUT", f"http://{AGENT}/v1/agent/service/register", service)
    until("the host's service", lambda: passing("files"))
    application.terminate()
    until("its failure", lambda: not passing("files"))
    remove("single")
    passed("the container checks a service on the host")


start_docker()
check_membership()
check_services()
check_cluster()
