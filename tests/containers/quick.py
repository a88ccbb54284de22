"""The default image's tools and entrypoint, in a chroot. `quick` provides the namespaces and the directory `root`."""

import json
import os
import re
import signal
from pathlib import Path

from lab import AGENT, LICTOR, Process, http, passed, run, start, until, write

# Runs a command as process 1 of the image's root. Variable assignments may precede the command.
CONTAINER = ["unshare", "--pid", "--fork", "--mount-proc", "--root=root", "/bin/env", "-i", "PATH=/usr/local/bin:/bin"]
ENTRYPOINT = "docker-entrypoint.sh"
SCRIPT_CHECKS = {
    "curl": "curl -fsS https://localhost:8501/v1/status/peers | jq -e 'length == 1'",
    "wget": "wget -T 30 --no-verbose --tries=1 --spider https://localhost:8501/v1/status/leader",
    "nc": "nc -z localhost 8500",
    "ping": "ping -c 1 localhost",
    "nslookup": "nslookup -type=a one.node.consul 127.0.0.1:8600 | grep -x 'Address: 127.0.0.1'",
    "user": '[ "$(whoami)" = consul ] && touch /tmp/file ~consul/file',
    "time-zone": '[ "$(TZ=Asia/Tokyo date +%z)" = +0900 ]',
    "others": "hostname && getent hosts localhost && /usr/bin/env nohup printenv PATH && /sbin/ip address",
}


def shell(script: str) -> str:
    return run(*CONTAINER, "/bin/ash", "-ec", script)


def prepare_root() -> None:
    """Sets up what a container engine would."""
    Path("root/proc").mkdir()
    run("mount", "--bind", "root", "root")
    run("mount", "--bind", LICTOR, "root/bin/lictor")
    for device in ("null", "urandom"):
        run("mount", "--bind", f"/dev/{device}", write(f"root/dev/{device}", ""))
    write("root/etc/hosts", "127.0.0.1 localhost\n")
    write("/proc/sys/net/ipv4/ping_group_range", "0 1000")
    shell("ip link set lo up")


def check_contents() -> None:
    links = {path.name for path in Path("root/bin").iterdir() if path.resolve().name == "busybox"}
    assert links - set(shell("busybox --list").split()) == {"busybox"}
    packages = re.findall(r"^Package: (.*)", Path("root/var/lib/dpkg/status").read_text(), re.MULTILINE)
    assert {"busybox", "curl", "libssl3"} <= set(packages), packages
    for package in packages:
        assert Path("root/usr/share/doc", package, "copyright").is_file(), package
    passed("every applet exists, and every package has its copyright file")


def check_commands() -> None:
    for program in ("sh", "/bin/sh"):
        assert run(*CONTAINER, ENTRYPOINT, program, "-c", "whoami") == "root\n"
    assert "-type" in run(*CONTAINER, ENTRYPOINT, "watch", "-help")
    assert run(*CONTAINER, ENTRYPOINT, "consul", "version") == shell("consul version")
    Path("root/consul/config/local.json").symlink_to("/elsewhere")
    assert run(*CONTAINER, "CONSUL_LOCAL_CONFIG={}", ENTRYPOINT, "cat", "/consul/config/local.json") == "{}"
    assert not Path("root/elsewhere").exists()
    passed("the entrypoint runs other programs, and prefers lictor's commands")


def first_process(container: Process) -> int:
    processes = Path("/proc").glob("[0-9]*/status")
    return next(int(path.parent.name) for path in processes if f"PPid:\t{container.pid}\n" in path.read_text())


def stop(container: Process, process: int) -> None:
    os.kill(process, signal.SIGTERM)
    container.wait(timeout=60)


def check_agent() -> None:
    shell("""cd /consul/config; consul tls ca create; consul tls cert create -server
        openssl x509 -in consul-agent-ca.pem >>/etc/ssl/certs/ca-certificates.crt""")
    certificate = "/consul/config/dc1-server-consul-0"
    config = {"ports": {"https": 8501}, "cert_file": f"{certificate}.pem", "key_file": f"{certificate}-key.pem"}
    inline = f"CONSUL_LOCAL_CONFIG={json.dumps(config)}"
    container = start("agent", *CONTAINER, inline, ENTRYPOINT, "agent", "-dev", "-node=one", "-enable-script-checks")
    until("a leader", lambda: http("GET", f"http://{AGENT}/v1/status/leader"))
    process = first_process(container)

    for name, script in SCRIPT_CHECKS.items():
        check = {"Name": name, "Args": ["/bin/sh", "-c", script], "Interval": "1s"}
        http("PUT", f"http://{AGENT}/v1/agent/check/register", check)
    until("passing checks", require_passing_checks)
    passed("script checks use the tools as the image's user")

    orphan = run("nsenter", f"--target={process}", "--pid", "sh", "-c", "tail -f /dev/null >/dev/null 2>&1 & echo $!")
    run("nsenter", f"--target={process}", "--pid", "sh", "-c", f"kill {orphan}")
    until("the orphan's removal", lambda: orphan.strip() not in os.listdir(f"/proc/{process}/root/proc"))
    stop(container, process)
    passed("process 1 reaps orphans and forwards signals")


def require_passing_checks() -> bool:
    """Raises an error with the output of the checks that fail, which `until` prints after its timeout."""
    checks = http("GET", f"http://{AGENT}/v1/agent/checks")
    if failing := {name: checks[name]["Output"] for name in SCRIPT_CHECKS if checks[name]["Status"] != "passing"}:
        raise OSError(failing)
    return True


def check_stop_without_cap_kill() -> None:
    container = start("restricted", "setpriv", "--bounding-set=-kill", *CONTAINER, ENTRYPOINT, "agent", "-dev")
    until("a leader", lambda: http("GET", f"http://{AGENT}/v1/status/leader"))
    stop(container, first_process(container))
    passed("a container without CAP_KILL stops on a signal")


prepare_root()
check_contents()
check_commands()
check_agent()
check_stop_without_cap_kill()
