"""The Helm chart on a real kubelet, with the hardened values of the manual's example."""

import json
import os
import uuid

from engine import HOST, IMAGE, PROJECT
from lab import LICTOR, CommandError, passed, run, until
from node import add_volume, kubectl, start_cluster

ROOT_TOKEN, DNS_TOKEN, AGENT_TOKEN = (str(uuid.uuid4()) for _ in range(3))
AGENT_POLICY = 'node_prefix "" { policy = "write" } service_prefix "" { policy = "read" } key "none/" { policy = "read" }'


def create_secrets():
    def create(name, *sources):
        kubectl("create", "secret", "generic", f"lictor-{name}", *sources)

    create("gossip", f"--from-literal=key={run(LICTOR, 'keygen').strip()}")
    for name, token in {"token": ROOT_TOKEN, "dns-token": DNS_TOKEN, "agent-token": AGENT_TOKEN}.items():
        create(name, f"--from-literal=token={token}")
    run(LICTOR, "tls", "ca", "create")
    create("ca", "--from-file=tls.crt=consul-agent-ca.pem")
    for role in ("server", "client"):
        run(LICTOR, "tls", "cert", "create", f"-{role}", f"-additional-ipaddress={HOST}")
        create(role, f"--from-file=tls.crt=dc1-{role}-consul-0.pem", f"--from-file=tls.key=dc1-{role}-consul-0-key.pem")


def deploy(*values):
    chart = PROJECT / "cross/chart"
    values = (f"global.image={IMAGE}", "client.dataDirectoryHostPath=/var/lib/lictor-client", *values)
    options = [f"--values={chart}/hardened.yaml", *(f"--set={value}" for value in values)]
    run("helm", "upgrade", "--install", "lictor", str(chart), *options)


def wait_for_rollout():
    for workload in ("statefulset/lictor-server", "daemonset/lictor-client"):
        kubectl("rollout", "status", workload, "--timeout=300s")


def on_server(*arguments):
    return kubectl("exec", "lictor-server-0", "--", "lictor", *arguments)


def through_client(*arguments):
    """Runs a command as a pod would: against the agent at its node's address."""
    agent = {"CONSUL_HTTP_ADDR": f"https://{HOST}:8501", "CONSUL_CACERT": os.path.abspath("consul-agent-ca.pem")}
    return run(LICTOR, *arguments, CONSUL_HTTP_TOKEN=ROOT_TOKEN, **agent)


def client_pod():
    return json.loads(kubectl("get", "pods", "--selector=component=client", "--output=json"))["items"][0]["metadata"]["uid"]


def check_installation():
    for number in range(3):
        add_volume(f"volume-{number}")
    create_secrets()
    deploy()
    until("a leader", lambda: on_server("acl", "policy", "create", "-name=agent", f"-rules={AGENT_POLICY}"))
    on_server("acl", "token", "create", "-policy-name=agent", f"-secret={AGENT_TOKEN}")
    on_server("acl", "token", "create", "-templated-policy=builtin/dns", f"-secret={DNS_TOKEN}")
    wait_for_rollout()
    through_client("services", "register", "-name=app", "-address=203.0.113.200", "-port=80")
    until("the service in DNS", lambda: "203.0.113.200" in run("dig", "+short", f"@{HOST}", "-p8600", "app.service.consul"))
    passed("the hardened chart serves its API and DNS")


def check_upgrade():
    through_client("kv", "put", "kept", "yes")
    before = client_pod()
    deploy("global.logLevel=debug")
    wait_for_rollout()
    assert client_pod() != before
    assert through_client("kv", "get", "kept") == "yes\n"
    until("the service", lambda: "app" in through_client("catalog", "services").split())
    passed("an upgrade replaces all pods, and keeps keys and the services of pods")


def check_scaling():
    try:
        deploy("server.replicas=1")
    except CommandError as error:
        assert "would lose the quorum" in str(error), error
    else:
        raise AssertionError("three servers were reduced to one")
    deploy("server.replicas=2")
    wait_for_rollout()
    through_client("force-leave", "lictor-server-2")
    until("two servers", lambda: through_client("operator", "raft", "list-peers").count("lictor-server") == 2)
    until("a write", lambda: through_client("kv", "put", "after", "scaling"))
    passed("three servers cannot become one, and can become two")


start_cluster()
check_installation()
check_upgrade()
check_scaling()
