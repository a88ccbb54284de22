"""Runs a program in its own namespaces, and gives it a network of hosts. Needs root, iproute2 and nftables.

The program's first network namespace is the router. Each datacenter has a LAN, 10.N.0.0/24, and each host a namespace.
As behind a NAT, the router forwards only the connections that a site opens to the WAN port of the hub's LAN.
"""

import contextlib
import ctypes
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback

CLONE_NEWNET = 0x40000000
HUB_LAN, WAN_PORT = 1, 8302
DIRECTORY_VARIABLE = "LICTOR_FLEET_DIRECTORY"
LIBC = ctypes.CDLL(None, use_errno=True)


class Failure(Exception):
    """The run cannot continue."""


def clock(moment):
    """Formats a monotonic time like the times in the agents' logs."""
    return time.strftime("%H:%M:%S", time.gmtime(time.time() - time.monotonic() + moment))


def say(text):
    print(f"{clock(time.monotonic())} {text}\n", end="", flush=True)


def run(*words, env=None):
    """Returns the output of a command that must succeed."""
    words = [str(word) for word in words]
    result = subprocess.run(words, check=False, env=env, input="", capture_output=True, text=True, timeout=900)
    if result.returncode != 0:
        raise Failure(f"`{' '.join(words[:3])}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout.strip()


def run_isolated(main, logs, clean_up=None):
    """Calls `main(directory)` as process 1 of new namespaces, and exits with 1 if it returns any problems.

    The kernel ends all other processes, mounts and links with process 1. The original process stays outside to remove
    the directory, after it has copied the subdirectory `logs` to the path `logs`, if there is one. It also calls
    `clean_up(directory)`, for resources that outlive the namespaces.
    """
    if DIRECTORY_VARIABLE in os.environ:
        # The exit skips the threads of clients and services, which never end.
        os._exit(run_inside(main, pathlib.Path(os.environ[DIRECTORY_VARIABLE])))
    if os.geteuid() != 0:
        sys.exit("this program needs root to create namespaces")
    with tempfile.TemporaryDirectory(prefix="lictor-fleet-") as directory:
        os.mkdir(f"{directory}/logs")
        status = supervise(directory)
        if clean_up:
            clean_up(pathlib.Path(directory))
        if logs:
            shutil.copytree(f"{directory}/logs", logs, dirs_exist_ok=True)
    sys.exit(status)


def supervise(directory):
    """Runs this program again in new namespaces. Returns its exit status once all of its processes are gone."""
    inherited = {name: os.environ[name] for name in ("HOME", "USER") if name in os.environ}
    env = {**inherited, "PATH": os.environ["PATH"] + ":/usr/sbin:/sbin", DIRECTORY_VARIABLE: directory}
    unshare = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--propagation=private"]
    child = subprocess.Popen(
        [*unshare, sys.executable, "-B", *sys.argv],
        env=env,
        stdin=subprocess.PIPE,
        start_new_session=True,
    )
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: child.stdin.close())
    return child.wait()


def exit_with_supervisor():
    """The supervisor closes the pipe to stop the run. The pipe also closes if the supervisor is killed."""
    os.read(0, 1)
    os._exit(128 + signal.SIGTERM)


def run_inside(main, directory):
    # An exception in any thread ends the run, because a dead client would report no failures.
    sys.excepthook, threading.excepthook = exit_on_exception, lambda arguments: exit_on_exception(*arguments)
    in_background(exit_with_supervisor)
    try:
        create_router()
        problems = main(directory)
    except Failure as failure:
        problems = [str(failure)]
    for problem in problems:
        say(f"FAILED: {problem}")
    say("FAILED" if problems else "PASSED")
    return 1 if problems else 0


def exit_on_exception(_kind, error, *_):
    traceback.print_exception(error)
    say("FAILED")
    os._exit(1)


def in_background(work, *arguments):
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread


def create_router():
    run("mount", "-t", "tmpfs", "fleet", "/run")
    run("ip", "link", "set", "lo", "up")
    pathlib.Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    # With the module br_netfilter, the rules would also see the traffic within a LAN.
    with contextlib.suppress(FileNotFoundError):
        pathlib.Path("/proc/sys/net/bridge/bridge-nf-call-iptables").write_text("0")
    run(
        "nft",
        f"""table ip router {{
            chain faults {{ }}
            chain forward {{
                type filter hook forward priority 0; policy drop;
                jump faults
                ct state established accept
                ip daddr 10.{HUB_LAN}.0.0/24 meta l4proto {{ tcp, udp }} th dport {WAN_PORT} accept
            }}
        }}""",
    )


class Lan:
    """The network of one datacenter."""

    def __init__(self, number):
        self.number, self.bridge, self.router = number, f"lan{number}", f"10.{number}.0.254"
        run("ip", "link", "add", self.bridge, "type", "bridge")
        run("ip", "address", "add", f"{self.router}/24", "dev", self.bridge)
        run("ip", "link", "set", self.bridge, "up")
        run("nft", f"add chain ip router {self.bridge}")
        for direction in ("iifname", "oifname"):
            run("nft", f"add rule ip router faults {direction} {self.bridge} jump {self.bridge}")

    def drop_on_uplink(self, match=""):
        """Drops the packets that match an nftables expression, in both directions, until `heal_uplink`."""
        run("nft", f"add rule ip router {self.bridge} {match} drop")

    def heal_uplink(self):
        run("nft", f"flush chain ip router {self.bridge}")


class Host:
    """A network namespace on a LAN."""

    def __init__(self, lan, number):
        self.lan = lan
        self.address, self.namespace = f"10.{lan.number}.0.{number}", f"host{lan.number}-{number}"
        run("ip", "netns", "add", self.namespace)
        run("ip", "link", "add", self.namespace, "type", "veth", "peer", "name", "eth0", "netns", self.namespace)
        run("ip", "link", "set", self.namespace, "master", lan.bridge, "up")
        with self.entered():
            run("ip", "link", "set", "lo", "up")
            run("ip", "link", "set", "eth0", "up")
            run("ip", "address", "add", f"{self.address}/24", "dev", "eth0")
            run("ip", "route", "add", "default", "via", lan.router)

    @contextlib.contextmanager
    def entered(self):
        """The sockets and processes that this thread creates within the block belong to the host."""
        with open("/proc/thread-self/ns/net") as previous, open(f"/run/netns/{self.namespace}") as namespace:
            enter(namespace)
            try:
                yield
            finally:
                enter(previous)

    def set_plugged(self, is_plugged):
        """Connects the host to its LAN, or drops all of its packets while its interface stays up."""
        run("ip", "link", "set", self.namespace, *(["master", self.lan.bridge] if is_plugged else ["nomaster"]))


def enter(namespace):
    if LIBC.setns(namespace.fileno(), CLONE_NEWNET) != 0:
        raise Failure(f"could not enter {namespace.name}: {os.strerror(ctypes.get_errno())}")
