"""A StatefulSet whose command and probe are shell scripts, as in the charts that are written for Consul's image."""

from engine import IMAGE, serves_ui
from lab import passed, until, write
from node import kubectl, start_cluster

LABELS = {"app": "store"}
COMMAND = """
set -o pipefail
base64 /secret/key | jq -R '{encrypt: .}' >/etc/gossip.json
for number in $(seq 0 2); do set -- "$@" "-retry-join=store-$number.store.default.svc"; done
address=$(ping -c 1 "$(hostname -s)" | sed -n '1s/[^(]*(\\([0-9.]*\\)).*/\\1/p')
test "$address" = "$(hostname -i)"
exec /bin/consul agent -server -bootstrap-expect=$# "$@" -retry-interval=1s -advertise="$address" -bind=0.0.0.0 \\
  -client=0.0.0.0 -ui -data-dir=/var/lib/store -config-file /etc/gossip.json -disable-keyring-file -disable-host-node-id
"""
PROBE = "curl -s localhost:8500/v1/status/leader | grep -q :8300"


def create(version: str, kind: str, **fields: object) -> None:
    resource = {"apiVersion": version, "kind": kind, "metadata": {"name": "store"}, **fields}
    kubectl("create", "--filename", write(f"{kind}.json", resource))


def deploy() -> None:
    container = {
        "name": "agent",
        "image": IMAGE,
        "command": ["/bin/sh", "-ec", COMMAND],
        "readinessProbe": {"exec": {"command": ["/bin/sh", "-ec", PROBE]}, "periodSeconds": 2, "timeoutSeconds": 10},
        "volumeMounts": [{"name": "secret", "mountPath": "/secret"}],
    }
    pod = {"containers": [container], "volumes": [{"name": "secret", "secret": {"secretName": "store"}}]}
    servers = {
        "serviceName": "store",
        "replicas": 3,
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": LABELS},
        "template": {"metadata": {"labels": LABELS}, "spec": pod},
    }
    service = {"clusterIP": "None", "selector": LABELS, "publishNotReadyAddresses": True, "ports": [{"port": 8500}]}
    create("v1", "Secret", stringData={"key": "k" * 24})
    create("v1", "Service", spec=service)
    create("apps/v1", "StatefulSet", spec=servers)


start_cluster()
deploy()
kubectl("rollout", "status", "statefulset/store", "--timeout=300s")
until("three servers", lambda: kubectl("exec", "store-0", "--", "consul", "members").count("alive") == 3)
kubectl("exec", "store-0", "--", "ping", "-c", "1", "store-1.store.default.svc")
assert serves_ui(kubectl("get", "pod/store-0", "--output=jsonpath={.status.podIP}:8500"))
passed("pods that start with /bin/sh form a cluster, and pass a probe that uses curl")
