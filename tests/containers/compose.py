"""Compose files of the kinds that are written for Consul's image."""

from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

from engine import (
    HOST,
    IMAGE,
    docker,
    member_states,
    passing,
    serves_ui,
    start_docker,
    wait_until_writable,
)
from lab import AGENT, LICTOR, http, passed, run, start, until, write

Service = dict[str, Any]
PUBLIC_UI = {"ui_config": {"enabled": True}, "addresses": {"http": "0.0.0.0"}}


@contextmanager
def project(name: str, **services: Service) -> Iterator[None]:
    """Runs the services on a network of their own. Each container and its host name are named after the service."""
    complete = {key: {"image": IMAGE, "container_name": key, "hostname": key} | one for key, one in services.items()}
    compose = ["docker-compose", "--file", write(f"{name}/compose.json", {"services": complete})]
    run(*compose, "up", "--detach", "--pull=never")
    yield
    run(*compose, "down", "--volumes")


def configured(name: str, config: dict[str, Any], *volumes: str) -> Service:
    path = write(f"{name}.json", config)
    return {"command": "agent", "volumes": [f"{path}:/consul/config/agent.json:ro", *volumes]}


def check_health_checks() -> None:
    url = "http://localhost:8500/v1/status/leader"
    tests = {
        "string": "consul members | grep -q alive",
        "curl": ["CMD", "curl", "-f", url],
        "wget": ["CMD", "wget", "-q", "--spider", url],
        "jq": ["CMD-SHELL", f"wget -qO- {url} | jq -e 'length > 0'"],
        "nc": ["CMD", "nc", "-z", "localhost", "8500"],
    }
    agents = {name: {"healthcheck": {"test": test, "interval": "1s", "retries": 60}} for name, test in tests.items()}
    job = {
        "command": "sh -c 'consul kv put -http-addr=jq:8500 seeded yes'",
        "depends_on": {name: {"condition": "service_healthy"} for name in agents},
    }
    with project("health", job=job, **agents):
        assert docker("wait", "job") == "0"
    passed("health checks with a string, curl, wget, jq and nc start a dependent shell command")


def check_discovery() -> None:
    checks = [{"tcp": "localhost:8600"}, {"args": ["sh", "-c", "ping -c 1 server && test ! -e /tmp/broken"]}]
    service = {"name": "resolver", "port": 8600, "checks": [check | {"interval": "1s"} for check in checks]}
    common = {"service": service, "enable_local_script_checks": True}
    server = configured("server", common | PUBLIC_UI | {"server": True, "bootstrap": True}) | {"ports": ["8500:8500"]}
    with project("discovery", server=server, client=configured("client", common | {"retry_join": ["server"]})):
        until("two instances", lambda: len(passing("resolver")) == 2)
        assert serves_ui()
        docker("exec", "client", "touch", "/tmp/broken")
        until("one instance", lambda: len(passing("resolver")) == 1)
    passed("a server and a client agent with mounted files, TCP checks and script checks")


def check_published_server() -> None:
    ports = [f"{port}:{port}/{protocol}" for port in (8300, 8301, 8302, 8500, 8600) for protocol in ("tcp", "udp")]
    server = {"command": f"agent -server -bootstrap -client 0.0.0.0 -advertise={HOST} -ui", "ports": ports}
    client = {"command": f"agent -client 0.0.0.0 -retry-join {HOST}", "ports": ["8510:8500"]}
    with project("central", server=server), project("remote", client=client):
        wait_until_writable("client")
        until("two members", lambda: member_states("client") == {"server": "alive", "client": "alive"})
        until("two nodes", lambda: len(http("GET", f"http://{AGENT}/v1/catalog/nodes")) == 2)
        assert HOST in run("dig", "+short", f"@{HOST}", "-p8600", "consul.service.consul")
        passed("a client agent on another network joins through published ports")
        check_template_restart("127.0.0.1:8510")


def check_template_restart(agent: str) -> None:
    source, page = write("page.tpl", '{{ keyOrDefault "banner" "closed" }}'), Path(write("pages/index.html", ""))
    # The application reads its page only at startup.
    command = "sh -c 'cp /pages/index.html /tmp && exec httpd -f -h /tmp'"
    with project("shop", app={"command": command, "volumes": [f"{page.parent}:/pages"], "ports": ["8080:80"]}):
        flags = [f"-consul-addr={agent}", f"-template={source}:{page}:docker restart app"]
        template = start("template", LICTOR, "template", *flags)
        until("the default page", lambda: run("curl", "-s", "http://127.0.0.1:8080") == "closed")
        http("PUT", f"http://{AGENT}/v1/kv/banner", "open")
        until("the new page", lambda: run("curl", "-s", "http://127.0.0.1:8080") == "open")
        template.terminate()
        template.wait()
    passed("a template restarts a container when its key changes")


def check_encrypted_cluster() -> None:
    """All agents share one server certificate, as is common in demos."""
    Path("tls").mkdir()
    with chdir("tls"):
        run(LICTOR, "tls", "ca", "create")
        run(LICTOR, "tls", "cert", "create", "-server")
        run("chown", "-R", "100", ".")
    files = {"ca_file": "consul-agent-ca", "cert_file": "dc1-server-consul-0", "key_file": "dc1-server-consul-0-key"}
    names, mount = ["one", "two", "three"], f"{Path('tls').absolute()}:/consul/config/tls"
    common = {
        "encrypt": run(LICTOR, "keygen").strip(),
        "retry_join": names,
        **{setting: f"/consul/config/tls/{name}.pem" for setting, name in files.items()},
        **dict.fromkeys(["verify_incoming", "verify_outgoing", "verify_server_hostname"], True),
    }
    server = common | PUBLIC_UI | {"server": True, "bootstrap_expect": 3}
    servers = {name: configured(name, server, mount) for name in names}
    servers["one"]["ports"] = ["8500:8500"]
    with project("encrypted", client=configured("client", common, mount), **servers):
        wait_until_writable("client")
        until("four nodes", lambda: len(http("GET", f"http://{AGENT}/v1/catalog/nodes")) == 4)
        assert serves_ui()
    passed("three servers and a client agent with TLS and a gossip key")


start_docker()
check_health_checks()
check_discovery()
check_published_server()
check_encrypted_cluster()
