"""A Kubernetes cluster of one node, without kube-proxy."""

import hashlib
import io
import json
import os
import tarfile
import uuid
from pathlib import Path

from engine import HOST, busybox_layer
from lab import run, start, until, write

KUBECONFIG = os.environ["KUBECONFIG"] = os.path.abspath("kubeconfig")
CGROUP = os.environ["CGROUP"]
CA_FILE = os.path.abspath("certificates/apiserver.crt")
SANDBOX_IMAGE = "docker.io/library/sandbox:1"


def kubectl(*arguments):
    return run("kubectl", *arguments)


def flags(**values):
    return [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]


def start_control_plane():
    token = str(uuid.uuid4())
    run("openssl", "genrsa", "-out", "signing.key", "2048")
    start("etcd", "etcd", "--data-dir=etcd")
    api_flags = flags(
        etcd_servers="http://127.0.0.1:2379",
        advertise_address=HOST,
        cert_dir="certificates",
        token_auth_file=write("users.csv", f"{token},admin,admin,system:masters\n"),
        service_cluster_ip_range="198.51.100.0/24",
        service_account_issuer="https://kubernetes.default.svc",
        service_account_key_file="signing.key",
        service_account_signing_key_file="signing.key",
        kubelet_preferred_address_types="InternalIP",
    )
    start("kube-apiserver", "kube-apiserver", *api_flags)
    until("the API server's certificate", Path(CA_FILE).exists)
    kubectl("config", "set-cluster", "test", *flags(server=f"https://{HOST}:6443", certificate_authority=CA_FILE))
    kubectl("config", "set-credentials", "admin", f"--token={token}")
    kubectl("config", "set-context", "test", "--cluster=test", "--user=admin")
    kubectl("config", "use-context", "test")
    until("the API server", lambda: kubectl("get", "--raw=/readyz"))
    common = flags(kubeconfig=KUBECONFIG, leader_elect="false", secure_port=0)
    keys = flags(service_account_private_key_file="signing.key", root_ca_file=CA_FILE)
    start("kube-controller-manager", "kube-controller-manager", *common, *keys)
    start("kube-scheduler", "kube-scheduler", *common)
    zone = f"cluster.local {{\nbind {HOST}\nkubernetes {{\nkubeconfig {KUBECONFIG} test\n}}\n}}\n"
    start("coredns", "coredns", "-conf", write("Corefile", zone))


def sandbox_archive():
    """Writes an image that only waits, in place of Kubernetes' own `pause` image."""
    layer = Path(busybox_layer()).read_bytes()
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Entrypoint": ["/bin/sleep", "1000000"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [SANDBOX_IMAGE], "Layers": ["layer.tar"]}]
    files = {"layer.tar": layer, "config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    with tarfile.open("sandbox.tar", "w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return "sandbox.tar"


def start_container_runtime():
    bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": "203.0.113.0/24"}}
    host_ports = {"type": "portmap", "capabilities": {"portMappings": True}}
    write("cni/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge, host_ports]})
    settings = f"""
        version = 2
        root = "{os.path.abspath("containerd")}"
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{SANDBOX_IMAGE}"
        restrict_oom_score_adj = true
        cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{os.path.abspath("cni")}" }}
    """
    start("containerd", "containerd", "--config", write("containerd.toml", settings))
    until("containerd", lambda: run("ctr", "version"))
    for archive in (sandbox_archive(), os.environ["IMAGE_ARCHIVE"]):
        run("ctr", "--namespace=k8s.io", "images", "import", archive)


def create_cgroup():
    """The kubelet needs its root group to exist: in each hierarchy of version 1, or once in version 2."""
    top = Path("/sys/fs/cgroup")
    for hierarchy in [top] if (top / "cgroup.controllers").exists() else top.iterdir():
        (hierarchy / CGROUP).mkdir(exist_ok=True)
    for name in ("cpuset.cpus", "cpuset.mems"):
        if (top / "cpuset" / name).exists():
            (top / "cpuset" / CGROUP / name).write_text((top / "cpuset" / name).read_text())


def start_kubelet():
    create_cgroup()
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "cgroupRoot": f"/{CGROUP}",
        "clusterDNS": [HOST],
        "clusterDomain": "cluster.local",
        "evictionHard": {"memory.available": "1Mi"},
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
        "makeIPTablesUtilChains": False,
        "oomScoreAdj": 0,
        "resolvConf": "",
    }
    config, root = write("kubelet.json", settings), os.path.abspath("kubelet")
    start("kubelet", "kubelet", *flags(config=config, kubeconfig=KUBECONFIG, root_dir=root, hostname_override="node"))
    until("a ready node", lambda: kubectl("wait", "--for=condition=Ready", "node/node"))
    until("the default account", lambda: kubectl("get", "serviceaccount/default"))


def add_volume(name):
    path = Path("volumes", name).absolute()
    path.mkdir(parents=True)
    anywhere = [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "10Gi"},
        "local": {"path": str(path)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": anywhere}},
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
    kubectl("create", "--filename", write(f"{name}.json", volume))


def start_cluster():
    start_control_plane()
    start_container_runtime()
    start_kubelet()
