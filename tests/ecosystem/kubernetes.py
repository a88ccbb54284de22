"""Login with a real Kubernetes API server, through TokenReview and through its OpenID Connect discovery document."""

import json
import ssl
import urllib.request
import uuid
from pathlib import Path
from typing import Any

from lab import AGENT, LICTOR, Cluster, Process, http, passed, run, start, until, write

URL = "https://127.0.0.1:6443"
ETCD = "http://127.0.0.1:2379"
ADMIN = str(uuid.uuid4())
CA_FILE = "certificates/apiserver.crt"
ACCOUNTS = "api/v1/namespaces/default/serviceaccounts"
RBAC = "rbac.authorization.k8s.io"


def kube(method: str, path: str, body: object = None) -> Any:
    headers = {"Authorization": f"Bearer {ADMIN}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{URL}/{path}", body and json.dumps(body).encode(), headers, method=method)
    with urllib.request.urlopen(request, timeout=60, context=ssl.create_default_context(cafile=CA_FILE)) as response:
        return json.load(response) if "json" in response.headers.get_content_type() else response.read()


def start_api_server() -> Process:
    """Starts the API server with a new signing key."""
    run("openssl", "genrsa", "-out", "signing.key", "2048")
    flags = {
        "etcd-servers": ETCD,
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "endpoint-reconciler-type": "none",
        "service-cluster-ip-range": "127.0.3.0/24",
        "cert-dir": "certificates",
        "authorization-mode": "RBAC",
        "token-auth-file": write("users.csv", f"{ADMIN},admin,admin,system:masters\n"),
        "service-account-issuer": URL,
        "service-account-key-file": "signing.key",
        "service-account-signing-key-file": "signing.key",
    }
    server = start("kube-apiserver", "kube-apiserver", *(f"--{name}={value}" for name, value in flags.items()))
    until("the API server", lambda: kube("GET", "readyz") and kube("GET", "api/v1/namespaces/default"))
    return server


def bind(role: str, subject: dict[str, str]) -> None:
    binding = {"metadata": {"name": f"test-{role}"}, "roleRef": {"kind": "ClusterRole", "name": role}}
    kube("POST", f"apis/{RBAC}/v1/clusterrolebindings", binding | {"subjects": [subject]})


def jwt(account: str) -> str:
    return kube("POST", f"{ACCOUNTS}/{account}/token", {"spec": {}})["status"]["token"]


def login(method: str, token: str) -> str:
    """The service identity that the login grants, or the error."""
    try:
        granted = http("POST", f"http://{AGENT}/v1/acl/login", {"AuthMethod": method, "BearerToken": token})
    except OSError as error:
        return str(error)
    return granted["ServiceIdentities"][0]["ServiceName"]


def token_review(cluster: Cluster) -> None:
    kube("POST", ACCOUNTS, {"metadata": {"name": "reviewer"}})
    rule = {"apiGroups": [""], "resources": ["serviceaccounts"], "verbs": ["get"]}
    kube("POST", f"apis/{RBAC}/v1/clusterroles", {"metadata": {"name": "get-accounts"}, "rules": [rule]})
    for role in ("system:auth-delegator", "get-accounts"):
        bind(role, {"kind": "ServiceAccount", "namespace": "default", "name": "reviewer"})
    reviewer = write("reviewer.jwt", jwt("reviewer") + "\n")
    access = f"-kubernetes-host={URL} -kubernetes-ca-cert=@{CA_FILE} -kubernetes-service-account-jwt=@{reviewer}"
    for command in (
        f"auth-method create -name=k8s -type=kubernetes {access}",
        "binding-rule create -method=k8s -selector=serviceaccount.namespace==default -bind-name=${serviceaccount.name}",
    ):
        run(LICTOR, "acl", *command.split(), CONSUL_HTTP_TOKEN=cluster.root)
    kube("POST", ACCOUNTS, {"metadata": {"name": "old", "annotations": {"consul.hashicorp.com/service-name": "new"}}})
    until("a login", lambda: login("k8s", jwt("web")) == "web")
    token = jwt("old")
    assert login("k8s", token) == "new"
    kube("DELETE", f"{ACCOUNTS}/old")
    until("the rejection of a deleted account", lambda: "jwt not valid" in login("k8s", token))
    passed("the kubernetes auth method accepts service accounts, applies the annotation, and rejects a deleted account")


def discovery(cluster: Cluster, server: Process) -> None:
    bind("system:service-account-issuer-discovery", {"kind": "Group", "name": "system:unauthenticated"})
    config = {
        "OIDCDiscoveryURL": URL,
        "OIDCDiscoveryCACert": Path(CA_FILE).read_text(),
        "BoundAudiences": [URL],
        "ClaimMappings": {"/kubernetes.io/serviceaccount/name": "name"},
    }
    cluster.api("PUT", "acl/auth-method", {"Name": "oidc", "Type": "jwt", "Config": config})
    cluster.api("PUT", "acl/binding-rule", {"AuthMethod": "oidc", "BindType": "service", "BindName": "${value.name}"})
    old = jwt("web")
    until("a login", lambda: login("oidc", old) == "web")
    passed("OIDCDiscoveryURL finds the API server's keys")

    server.kill()
    server.wait()
    assert "could not query the Kubernetes API server" in login("k8s", old)
    start_api_server()
    new = jwt("web")
    until("a login with the new key", lambda: login("oidc", new) == "web")
    until("the rejection of the old key", lambda: "no known key" in login("oidc", old))
    passed("after a key rotation, the new key is accepted and the old key is rejected")


def main() -> None:
    cluster = Cluster()
    start("etcd", "etcd", "--data-dir=etcd", f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}")
    server = start_api_server()
    kube("POST", ACCOUNTS, {"metadata": {"name": "web"}})
    token_review(cluster)
    discovery(cluster, server)


main()
