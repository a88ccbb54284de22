"""check_chart.py LICTOR CHART: renders the Helm chart with default and with hardened values, compares every object with Kubernetes'
schema, and has the agent judge the configuration that it would be started with."""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import kubernetes_validate
import yaml

# What Kubernetes would put in: a UUID, and a key of 32 bytes.
SECRETS = {"$(CONSUL_HTTP_TOKEN)": "2b7a1c52-9c8e-4a80-9a3c-6a3a0a5f2f10", "$(GOSSIP_KEY)": "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA="}
SECRETS["$(DNS_TOKEN)"] = "7f1d3c0e-55aa-4c1b-8d52-0c9b6f3e4a21"


def objects(chart: str, *flags: str) -> list[dict]:
    rendered = subprocess.run(["helm", "template", "x", chart, *flags], check=True, capture_output=True, text=True).stdout
    return [found for found in yaml.safe_load_all(rendered) if found]


def judge(lictor: str, kind: str, container: dict) -> None:
    """Has the agent read the configuration that is in the container's environment."""
    text = next(one["value"] for one in container["env"] if one["name"] == "CONSUL_LOCAL_CONFIG")
    for name, value in SECRETS.items():
        text = text.replace(name, value)
    with tempfile.TemporaryDirectory() as folder:
        config = json.loads(text) | {"data_dir": folder, "bind_addr": "127.0.0.1", "server": kind == "StatefulSet"}
        Path(folder, "config.json").write_text(json.dumps(config), encoding="utf-8")
        subprocess.run([lictor, "validate", folder], check=True, stdout=subprocess.DEVNULL)


def check_settings(chart: str) -> None:
    """Checks the agent settings that the chart derives from its values."""
    for limit, mebibytes in {"256Mi": 224, "1Gi": 992, "1.5Gi": 1504, "1G": 921, "268435456": 224}.items():
        found = objects(chart, "-f", f"{chart}/hardened.yaml", "--set", f"server.resources.limits.memory={limit}")
        server = next(one for one in found if one["kind"] == "StatefulSet")["spec"]["template"]["spec"]["containers"][0]
        assert f'-hcl=limits {{ memory = "{mebibytes}MiB" }}' in server["args"], (limit, server["args"])
    variables = {one["name"]: one.get("value") for one in server["env"]}
    config = json.loads(variables["CONSUL_LOCAL_CONFIG"])
    assert config["auto_reload_config"] and config["acl"]["tokens"]["dns"] == "$(DNS_TOKEN)" and "DNS_TOKEN" in variables


def check_notes(chart: str) -> None:
    """Checks that the installation warns exactly when client agents would lose their registrations."""
    with tempfile.TemporaryDirectory() as folder:
        # `helm template` omits the notes, and `helm install` needs a cluster, so a copy of the chart renders them as an object.
        copy = shutil.copytree(chart, f"{folder}/lictor")
        template = 'kind: Notes\ntext: {{ include (print .Template.BasePath "/NOTES.txt") . | toJson }}\n'
        Path(copy, "templates/notes.yaml").write_text(template, encoding="utf-8")
        for setting, warns in {"client.enabled=true": True, "client.enabled=false": False, "client.dataDirectoryHostPath=/data": False}.items():
            notes = next(one["text"] for one in objects(copy, "--set", setting) if one["kind"] == "Notes")
            assert ("client.dataDirectoryHostPath" in notes) == warns, (setting, notes)


def main(lictor: str, chart: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-xzf", chart, "-C", folder], check=True)
        chart = f"{folder}/lictor"
        subprocess.run(["helm", "lint", "--quiet", chart], check=True)
        check_settings(chart)
        check_notes(chart)
        for name, flags in {"default": [], "hardened": ["-f", f"{chart}/hardened.yaml"]}.items():
            found = objects(chart, *flags)
            for one in found:
                kubernetes_validate.validate(one, "1.33", strict=True)
                if one["kind"] in ("StatefulSet", "DaemonSet"):
                    judge(lictor, one["kind"], one["spec"]["template"]["spec"]["containers"][0])
            print(f"  ok: {len(found)} objects with {name} values")


if __name__ == "__main__":
    main(*sys.argv[1:])
