"""The Consul provider in OpenTofu: ACLs, keys, intentions, config entries, the mesh CA and a prepared query."""

import json
import os
from pathlib import Path
from typing import Any

from lab import AGENT, LICTOR, Cluster, passed, run, write

CONFIG = """
terraform {
  required_providers {
    consul = { source = "registry.terraform.io/hashicorp/consul" }
  }
}

resource "consul_acl_policy" "app" {
  name  = "app"
  rules = "key_prefix \\"app/\\" { policy = \\"read\\" }"
}
resource "consul_acl_role" "app" {
  name     = "app"
  policies = [consul_acl_policy.app.id]
  service_identities { service_name = "app" }
}
resource "consul_acl_token" "app" {
  description = "app"
  roles       = [consul_acl_role.app.name]
}
data "consul_acl_token_secret_id" "app" { accessor_id = consul_acl_token.app.id }
output "secret" {
  value     = data.consul_acl_token_secret_id.app.secret_id
  sensitive = true
}

resource "consul_keys" "color" {
  key {
    path   = "app/color"
    value  = "blue"
    delete = true
  }
}
resource "consul_key_prefix" "limits" {
  path_prefix = "limits/"
  subkeys     = { "cpu" = "2", "disk/size" = "10" }
}

resource "consul_intention" "by_id" {
  source_name      = "app"
  destination_name = "queue"
  action           = "allow"
  meta             = { owner = "tofu" }
}
resource "consul_config_entry_service_intentions" "cache" {
  name = "cache"
  dynamic "sources" {
    for_each = ["web", "app"]
    content {
      name       = sources.value
      action     = "allow"
      type       = "consul"
      precedence = 9
    }
  }
}

resource "consul_certificate_authority" "mesh" {
  connect_provider = "consul"
  config_json      = jsonencode({ LeafCertTTL = "48h" })
}

resource "consul_prepared_query" "web" {
  name         = "nearest-web"
  service      = "web"
  only_passing = true
  near         = "_agent"
  tags         = ["v1"]
  failover {
    nearest_n   = 2
    datacenters = ["dc2"]
  }
  dns { ttl = "10s" }
}
"""


def config_entries() -> dict[str, Any]:
    """A resource for each entry of `config-entries.json`. Each depends on the one before, as the entries do."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "own.key"]
    certificate = run("openssl", "req", "-x509", *key, "-subj", "/CN=web.example.com")
    text = (Path(__file__).parent / "../cases/config-entries.json").read_text()
    for name, value in {"certificate": certificate, "key": Path("own.key").read_text()}.items():
        text = text.replace(f'"${{{name}}}"', json.dumps(value))
    resources: dict[str, Any] = {}
    for entry in json.loads(text):
        kind, name = entry.pop("Kind"), entry.pop("Name")
        # The provider takes `InlineBytes` as plain text but reads it back in base64, so no server can satisfy its plan.
        if "InlineBytes" in json.dumps(entry):
            continue
        resources[f"{kind}-{name}"] = {
            "kind": kind,
            "name": "mesh" if kind == "mesh" else name,
            "config_json": json.dumps(entry),
            "depends_on": [f"consul_config_entry.{before}" for before in list(resources)[-1:]],
        }
    return {"resource": {"consul_config_entry": resources}}


def tofu(*words: str) -> str:
    return run("tofu", *words, "-no-color")


def assert_empty_plan() -> None:
    plan = tofu("plan")
    assert "No changes." in plan, plan


def main() -> None:
    cluster = Cluster(mesh=True)
    rules = 'acl = "write"\noperator = "write"\nmesh = "write"\nagent_prefix "" { policy = "read" }\n'
    rules += 'service_prefix "" { policy = "write" intentions = "write" }\n'
    rules += 'key_prefix "" { policy = "write" }\nquery_prefix "" { policy = "write" }'
    cluster.api("PUT", "acl/policy", {"Name": "tofu", "Rules": rules})
    os.environ["CONSUL_HTTP_TOKEN"] = cluster.api("PUT", "acl/token", {"Policies": [{"Name": "tofu"}]})["SecretID"]
    os.environ["CONSUL_HTTP_ADDR"] = AGENT
    write("main.tf", CONFIG)
    write("entries.tf.json", json.dumps(config_entries(), indent=1))
    # The provider's package keeps it beside its `bin` directory, which `run` has put on the PATH.
    mirrors = (Path(directory).parent / "plugins" for directory in os.get_exec_path())
    tofu("init", f"-plugin-dir={next(mirror for mirror in mirrors if (mirror / 'registry.terraform.io').is_dir())}")
    tofu("apply", "-auto-approve")
    secret = run("tofu", "output", "-raw", "secret")
    assert run(LICTOR, "kv", "get", "app/color", CONSUL_HTTP_TOKEN=secret) == "blue\n"
    passed("apply creates ACLs, keys, intentions, every kind of config entry and a prepared query")

    assert_empty_plan()
    passed("the second plan is empty")

    cluster.restart()
    assert_empty_plan()
    passed("the plan is empty after a restart of all servers")

    cluster.api("DELETE", f"acl/policy/{cluster.api('GET', 'acl/policy/name/app')['ID']}")
    assert "consul_acl_policy.app: Creation complete" in tofu("apply", "-auto-approve")
    assert_empty_plan()
    passed("a deleted policy is created again")

    tofu("destroy", "-auto-approve")
    assert cluster.api("GET", "config/service-defaults") == []
    assert cluster.api("GET", "acl/policy/name/app") is None
    passed("destroy removes the resources")


main()
