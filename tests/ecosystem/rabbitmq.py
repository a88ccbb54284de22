"""Two RabbitMQ nodes form a cluster through the Consul peer discovery plugin."""

import json
from pathlib import Path

from lab import Cluster, Process, passed, run, start, until, write

CONFIG = """
listeners.tcp.default = {address}:{port}
cluster_formation.peer_discovery_backend = consul
cluster_formation.consul.host = 127.0.0.1
cluster_formation.consul.acl_token = {token}
cluster_formation.consul.svc_addr_auto = false
cluster_formation.consul.svc_addr = {address}
cluster_formation.consul.svc_port = {port}
"""


def start_node(name: str, port: int, token: str) -> Process:
    # The address is part of the service ID.
    config = CONFIG.format(address=f"127.0.2.{port % 100}", port=port, token=token)
    return start(
        name,
        "rabbitmq-server",
        RABBITMQ_NODENAME=f"{name}@localhost",
        RABBITMQ_DIST_PORT=str(port + 20000),
        RABBITMQ_CONFIG_FILE=write(f"{name}/rabbitmq.conf", config),
        RABBITMQ_ENABLED_PLUGINS_FILE=write(f"{name}/enabled_plugins", "[rabbitmq_peer_discovery_consul]."),
        RABBITMQ_MNESIA_BASE=str(Path(name, "data").absolute()),
        RABBITMQ_LOG_BASE=str(Path(name).absolute()),
    )


def running_nodes() -> list[str]:
    status = run("rabbitmqctl", "-n", "b@localhost", "cluster_status", "--formatter=json")
    return sorted(json.loads(status)["running_nodes"])


def main() -> None:
    cluster = Cluster()
    token = cluster.token(
        "rabbitmq", service="rabbitmq:write", key_prefix="rabbitmq/:write", session_prefix="write", node_prefix="read"
    )
    for count, (name, port) in enumerate((("a", 5672), ("b", 5673)), start=1):
        start_node(name, port, token)
        until(f"node {name}", lambda name=name: "completed with" in Path(f"{name}.log").read_text())
        until(f"the service of {name}", lambda count=count: len(cluster.healthy("rabbitmq")) == count)
    until("a cluster of two nodes", lambda: running_nodes() == ["a@localhost", "b@localhost"])
    passed("both nodes register, and the second joins the first")


main()
