"""Keeps together in a binary what an agent uses, so that little of it is resident: the kernel maps 64 KiB around each page that is touched.

    order.py trace BINARY MAP     prints the functions an agent touches, for order.txt; MAP is the linker map that cross/ld
                                  wrote for BINARY (LICTOR_MAP). Runs a server and a client of it under qemu-user, which logs what runs.
    order.py symbols FILE         prints the symbols of an object file that order.txt lists, for the linker's --symbol-ordering-file

A Rust function is listed as a digest of its mangled name, which includes its type arguments and can be thousands of bytes long. The
digest omits the parts that differ between builds: crate hashes, the offsets of back references, and the number at the end.
What is new and not listed makes more of the binary resident, up to 64 KiB for each function that lies
alone (77 of 10,000 made it 1.3 MB). Each build inlines different functions, so trace all four before a release:

    touch cross/order.txt    # link again, to get the maps
    for architecture in x86_64 aarch64; do for flavor in edge full; do
        python3 cross/order.py trace "$(LICTOR_MAP=/tmp/lictor.map just binary $architecture $flavor)" /tmp/lictor.map
    done; done | LC_ALL=C sort -u >/tmp/order.txt && mv /tmp/order.txt cross/
"""

import bisect
import hashlib
import os
import re
import subprocess
import sys
import tempfile
import time

from agent import NETWORK, Agent
from constrained import churn

HERE = os.path.dirname(os.path.abspath(__file__))
LIST = os.path.join(HERE, "order.txt")
HASH = re.compile(r"(?<=.)\.(llvm\.)?\d+$")
CRATE_HASH = re.compile(r"Cs[0-9A-Za-z]{6,11}_")
BACK_REFERENCE = re.compile(r"B[0-9A-Za-z]{0,3}_")
# Code that several functions share. Its names are numbers, and there is little of it.
SHARED = re.compile(r"OUTLINED_FUNCTION_\d+$")
IDLE_S = 60
# Enough turns of the soak test to fill the journal several times.
TURNS = 400
# The offset at which qemu loads a binary. Only the x86_64 binaries are position-independent.
LOADED_AT = {"x86_64": 0x4000000000, "aarch64": 0}


def bare(symbol):
    name = HASH.sub("", symbol)
    if not name.startswith("_R"):
        return name
    return hashlib.sha256(BACK_REFERENCE.sub("B", CRATE_HASH.sub("C", name)).encode()).hexdigest()[:12]


def symbols(path):
    with open(LIST, encoding="ascii") as file:
        listed = file.read().split()
    wanted = set(listed)
    table = subprocess.run(["readelf", "-sW", path], check=True, stdout=subprocess.PIPE, text=True).stdout
    for line in table.splitlines():
        fields = line.split()
        if len(fields) == 8 and fields[3] == "FUNC" and (SHARED.match(fields[7]) or bare(fields[7]) in wanted):
            print(fields[7])
    # Those of C and assembly, which lie in other files, have no hash.
    print("\n".join(listed))


def functions(path):
    """The address, size and symbol of every function in a linker's map, by address."""
    found = []
    with open(path, encoding="utf-8") as file:
        for line in file:
            if at := re.match(r"\s*([0-9a-f]+)\s+[0-9a-f]+\s+([0-9a-f]+)\s+\d+ {9}\S.*:\(\.text\.(?:unlikely\.|hot\.)?([^.()][^()]*)\)$", line):
                found.append((int(at[1], 16), int(at[2], 16), at[3]))
    return sorted(found)


def use(agent):
    """What every agent is asked."""
    for number in range(3):
        check = {"TTL": "1h", "Status": "passing"}
        agent.request("PUT", "/v1/agent/service/register", {"Name": f"web{number}", "Port": 80, "Check": check})
    agent.request("PUT", "/v1/kv/key", "value")
    for path in ("kv/key", "health/service/web1", "catalog/services", "agent/self", "agent/members"):
        agent.get(f"/v1/{path}")
    agent.look_up("web1.service.consul")


def trace(binary, mapped):
    architecture = subprocess.check_output([os.path.join(HERE, "architecture"), binary], text=True).strip()
    placed = functions(mapped)
    starts = [start for start, _, _ in placed]
    touched = set()
    with tempfile.TemporaryDirectory(prefix="lictor-order-") as folder:
        agents = []
        try:
            for name, role in (("server", ["-server", "-bootstrap"]), ("client", [f"-retry-join=127.90.{NETWORK}.1"])):
                emulator = [f"qemu-{architecture}-static", "-d", "in_asm", "-D", f"{folder}/{name}.log"]
                agents.append(Agent([*emulator, binary], folder, ["-profile=edge", *role]))
                agents[-1].wait_for_leader()
                use(agents[-1])
            for turn in range(TURNS):
                churn(*agents, turn)
            time.sleep(IDLE_S)
        finally:
            for agent in agents:
                agent.end()
        for name in ("server", "client"):
            with open(f"{folder}/{name}.log", encoding="utf-8", errors="replace") as log:
                for line in log:
                    if at := re.match(r"0x([0-9a-f]+):", line):
                        address = int(at[1], 16) - LOADED_AT[architecture]
                        place = bisect.bisect(starts, address) - 1
                        if place >= 0 and address < placed[place][0] + placed[place][1]:
                            touched.add(bare(placed[place][2]))
    if not touched:
        sys.exit(f"nothing that ran is in {mapped}: is it the map of {binary}?")
    print("\n".join(sorted(name for name in touched if not SHARED.match(name))))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["trace", binary, mapped]:
            trace(os.path.abspath(binary), mapped)
        case ["symbols", path]:
            symbols(path)
        case _:
            sys.exit(__doc__)
