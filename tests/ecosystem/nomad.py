"""Nomad's workload identity: `nomad setup consul`, services, checks and templates, across a signing key rotation."""

import base64
import json
from pathlib import Path

from lab import AGENT, Cluster, http, passed, run, start, until, write

NOMAD = "http://127.0.0.1:4646"
JWKS = f"{NOMAD}/.well-known/jwks.json"

CONFIG = """
data_dir             = "DIRECTORY/nomad"
bind_addr            = "127.0.0.1"
disable_update_check = true
advertise {
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}
server {
  enabled          = true
  bootstrap_expect = 1
}
client {
  enabled           = true
  network_interface = "lo"
  cpu_total_compute = 4000
  options = {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,vault"
    "driver.allowlist"     = "raw_exec"
  }
}
plugin "raw_exec" {
  config { enabled = true }
}
consul {
  service_identity {
    aud = ["consul.io"]
    ttl = "1h"
  }
  task_identity {
    aud  = ["consul.io"]
    ttl  = "1h"
    file = true
  }
}
"""

JOB = """
job "NAME" {
  group "group" {
    network {
      port "http" {}
    }
    service {
      name = "NAME"
      port = "http"
      check {
        type     = "http"
        path     = "/"
        interval = "1s"
        timeout  = "10s"
      }
    }
    task "task" {
      driver = "raw_exec"
      consul {}
      config {
        command = "python3"
        args    = ["-m", "http.server", "--bind", "127.0.0.1", "${NOMAD_PORT_http}"]
      }
      template {
        data        = "{{ key \\"app/word\\" }} {{ range service \\"NAME\\" }}{{ .Name }}{{ end }}"
        destination = "local/NAME.txt"
        change_mode = "noop"
      }
    }
  }
}
"""


def rendered(job: str) -> str:
    return "".join(path.read_text() for path in Path("nomad/alloc").glob(f"*/task/local/{job}.txt"))


def signing_key(job: str) -> str:
    """The ID of the key that signed the JWT with which the job's task logged in."""
    [output] = Path("nomad/alloc").glob(f"*/task/local/{job}.txt")
    jwt = (output.parents[1] / "secrets/nomad_consul_default.jwt").read_text()
    return json.loads(base64.urlsafe_b64decode(jwt.split(".")[0] + "=="))["kid"]


def deploy(cluster: Cluster, job: str) -> None:
    run("nomad", "job", "run", "-detach", write(f"{job}.nomad", JOB.replace("NAME", job)))
    until(f"the service {job}", lambda: cluster.healthy(job))
    until(f"the template of {job}", lambda: rendered(job) == f"one {job}")


def main() -> None:
    cluster = Cluster()
    cluster.api("PUT", "kv/app/word", "one")
    token = cluster.token("nomad", agent_prefix="read", node_prefix="write", service_prefix="write")
    config = write("nomad.hcl", CONFIG.replace("DIRECTORY", str(Path.cwd())))
    start("nomad", "nomad", "agent", "-config", config, CONSUL_HTTP_ADDR=AGENT, CONSUL_HTTP_TOKEN=token)
    until("Nomad's client", lambda: [node["Status"] for node in http("GET", f"{NOMAD}/v1/nodes")] == ["ready"])
    until("Nomad's services", lambda: cluster.healthy("nomad") and cluster.healthy("nomad-client"))
    passed("Nomad registers itself")

    run("nomad", "setup", "consul", "-y", f"-jwks-url={JWKS}", CONSUL_HTTP_TOKEN=cluster.root)
    deploy(cluster, "before")
    passed("nomad setup consul; a job logs in, registers a service and renders a template")

    run("nomad", "operator", "root", "keyring", "rotate", "-now")
    deploy(cluster, "after")
    assert signing_key("before") != signing_key("after")
    cluster.api("PUT", "kv/app/word", "two")
    until("both templates", lambda: (rendered("before"), rendered("after")) == ("two before", "two after"))
    passed("a job logs in with a rotated key, and the older job keeps working")

    tokens = "acl/tokens?authmethod=nomad-workloads"
    assert len(cluster.api("GET", tokens)) >= 4, "each service and each task has a token"
    for job in ("before", "after"):
        run("nomad", "job", "stop", "-detach", "-purge", job)
    until("deregistration", lambda: not {"before", "after"} & cluster.api("GET", "catalog/services").keys())
    until("logout", lambda: cluster.api("GET", tokens) == [])
    passed("stopping the jobs removes their services and tokens")


main()
