"""OpenTofu's `consul` state backend: state, locking and workspaces."""

import os
from pathlib import Path

from lab import AGENT, Cluster, CommandError, passed, run, start, until, write

CONFIG = f"""
terraform {{
  backend "consul" {{
    address = "{AGENT}"
    path    = "tofu/state"
  }}
}}
variable "command" {{ default = "true" }}
resource "terraform_data" "step" {{
  input            = var.command
  triggers_replace = var.command
  provisioner "local-exec" {{ command = var.command }}
}}
output "command" {{ value = terraform_data.step.output }}
"""


def main() -> None:
    cluster = Cluster()
    os.environ["CONSUL_HTTP_TOKEN"] = cluster.token("tofu", key_prefix="tofu/:write", session_prefix="write")
    write("main.tf", CONFIG)
    run("tofu", "init")
    run("tofu", "apply", "-auto-approve")
    assert run("tofu", "output", "-raw", "command") == "true"
    assert cluster.api("GET", "kv/tofu/state")
    passed("apply stores the state")

    command = "touch started; until test -e release; do sleep 0.2; done"
    holder = start("tofu", "tofu", "apply", "-auto-approve", f"-var=command={command}")
    until("the first apply", Path("started").exists)
    try:
        run("tofu", "plan")
        raise AssertionError("a plan ran while the state was locked")
    except CommandError as error:
        assert "Error acquiring the state lock" in str(error), error
    Path("release").touch()
    assert holder.wait() == 0
    run("tofu", "plan")
    passed("the lock excludes a second run until the first one ends")

    run("tofu", "workspace", "new", "staging")
    assert run("tofu", "workspace", "list").split() == ["default", "*", "staging"]
    passed("workspaces are created and listed")


main()
