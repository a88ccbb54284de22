"""Puts an emulated device through shortages and power cuts. All repairs come from the hub or from the agent itself."""

import argparse
import itertools
import json
import random
import socket
import threading
import time
from http.client import HTTPException
from pathlib import Path

from lab import passed, until
from machine import Machine
from shop import HUB, Shop

DATA = "/var/lib/lictor"
WATCHDOG_S = 30


def rejection(shop: Shop, key: str, size: int) -> str | None:
    try:
        shop.api("PUT", f"kv/{key}", "x" * size)
    except OSError as error:
        return str(error)
    return None


def power_cycle(shop: Shop) -> None:
    shop.machine.cut_power()
    shop.machine.boot()


def figures(shop: Shop) -> str:
    sizes = shop.machine.shell(f"""
        busybox awk '/^Vm(HWM|RSS)/ {{ print $2 }}' /proc/$(systemctl show --value -p MainPID lictor)/status
        busybox awk '/^Mem(Total|Available)/ {{ print $2 }}' /proc/meminfo
        du -sk {DATA} | cut -f1""")
    peak, resident, total, available, disk = (f"{int(kib) / 1024:.1f}" for kib in sizes.split())
    return f"MiB: resident {resident}, peak {peak}; available {available} of {total}; data directory {disk}"


def full_disk(shop: Shop) -> str:
    shop.machine.shell(f"cat /dev/zero >{DATA}/filler || sync")
    until("a rejected write", lambda: " 503 " in (rejection(shop, "large", 400_000) or ""))
    until("the hub's report", lambda: "shortage:disk" in shop.reported_problems())
    shop.expect_job()
    power_cycle(shop)
    shop.expect_job()
    # The other program gives its space back.
    shop.machine.shell(f"rm {DATA}/filler")
    shop.change_price()
    until("a report without problems", lambda: not shop.reported_problems())
    return "a full disk, with a power cut meanwhile"


def too_much_data(shop: Shop) -> str:
    accepted = 0
    while not (cause := rejection(shop, f"junk/{accepted}", 400_000)):
        accepted += 1
    assert " 503 " in cause, cause
    shop.expect_job()
    at_limit = figures(shop)
    power_cycle(shop)
    shop.expect_job()
    assert len(until("the keys", lambda: shop.api("GET", "kv/junk/?keys"))) == accepted
    until("a deletion from the hub", lambda: shop.via_hub("DELETE", "kv/junk/?recurse"))
    until("an accepted write", lambda: not rejection(shop, "more", 400_000))
    return f"too much data: {accepted} keys of 400 kB, then {cause.partition(' 503 ')[2]} ({at_limit})"


def silent_resolver(shop: Shop) -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as name_server:
        name_server.bind((HUB, 53))
        checks = [{"TCP": f"host-{number}.example:80", "Interval": "1s"} for number in range(12)]
        shop.api("PUT", "agent/service/register", {"Name": "far", "Checks": checks})
        deadline = time.monotonic() + 1.5 * WATCHDOG_S
        name_server.settimeout(WATCHDOG_S)
        name_server.recv(512)
        while time.monotonic() < deadline:
            shop.api("PUT", "agent/reload")
            shop.change_price()
            shop.expect_job()
        shop.api("PUT", "agent/service/deregister/far")
    return "a silent name server"


def greedy_script(shop: Shop) -> str:
    gradual = ["/usr/bin/busybox", "awk", 'BEGIN { for (;;) leak[n++] = sprintf("%999s", n) }']
    sudden = ["/usr/bin/dd", "if=/dev/zero", "of=/dev/null", "bs=200M", "count=1"]
    for arguments in (gradual, sudden):
        service = {"name": "greedy", "check": {"args": arguments, "interval": "1h", "timeout": "5m"}}
        shop.machine.write("/etc/lictor.d/greedy.json", json.dumps({"service": service}))
        # Otherwise the kernel would deny the sudden allocation.
        shop.machine.shell("echo 1 >/proc/sys/vm/overcommit_memory; systemctl restart lictor")
        until("the kill", lambda: "out of memory" in shop.api("GET", "agent/checks")["service:greedy"]["Output"])
        shop.expect_job()
    shop.machine.shell("rm /etc/lictor.d/greedy.json; sync; echo 0 >/proc/sys/vm/overcommit_memory")
    shop.api("PUT", "agent/reload")
    return "script checks that take all memory, gradually and at once"


def strict_limits(shop: Shop) -> str:
    drop_in = "/etc/systemd/system/lictor.service.d/limit.conf"
    shop.machine.write(drop_in, "[Service]\nLimitAS=256M")
    shop.machine.shell("""
        echo 100 >/proc/sys/vm/overcommit_ratio; echo 2 >/proc/sys/vm/overcommit_memory
        systemctl daemon-reload; systemctl restart lictor""")
    shop.change_price()
    shop.expect_job()
    shop.machine.shell(f"rm {drop_in}; sync; echo 0 >/proc/sys/vm/overcommit_memory")
    return "no overcommit, and 256 MiB of address space"


def power_cuts(shop: Shop, count: int = 20) -> str:
    durable: list[str] = []
    numbers = itertools.count()

    def write_until_cut(acknowledged: list[tuple[str, int]]) -> None:
        try:
            for key in (f"ledger/{number}" for number in numbers):
                shop.api("PUT", f"kv/{key}", key * random.choice([1, 1, 200]))
                acknowledged.append((key, shop.machine.card.position()))
        except (OSError, HTTPException):
            pass

    for _ in range(count):
        acknowledged: list[tuple[str, int]] = []
        began, wanted = shop.machine.card.position(), random.randint(5, 40)
        writer = threading.Thread(target=write_until_cut, args=[acknowledged])
        writer.start()
        until("writes", lambda written=acknowledged, wanted=wanted: len(written) >= wanted)
        cut = shop.machine.cut_power(not_before=began)
        writer.join()
        durable += [key for key, position in acknowledged if position <= cut]
        shop.machine.boot()
        lost = set(durable) - set(until("the keys", lambda: shop.api("GET", "kv/ledger/?keys") or ["none"]))
        assert not lost, f"acknowledged writes are lost: {sorted(lost)}"
        shop.expect_job()
    return f"{count} power cuts, and all {len(durable)} acknowledged writes are there"


STEPS = {
    step.__name__: step for step in (full_disk, too_much_data, silent_resolver, greedy_script, strict_limits, power_cuts)
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("package", type=Path)
    parser.add_argument("pages", choices=["4k", "16k"])
    parser.add_argument("--memory", type=int, default=128, metavar="MIB")
    parser.add_argument("--disk", type=int, default=128, metavar="MIB")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", nargs="*", choices=STEPS, default=list(STEPS))
    options = parser.parse_args()
    random.seed(options.seed)
    machine = Machine(options.pages, options.memory, options.disk, options.package, options.seed)
    shop = Shop(machine)
    machine.boot()
    assert machine.shell("getconf PAGESIZE") == str(int(options.pages[:-1]) << 10)
    try:
        shop.install()
        shop.change_price()
        shop.expect_job()
        passed(f"the main job ({figures(shop)})")
        for step in options.steps:
            result = STEPS[step](shop)
            shop.change_price()
            shop.expect_job()
            passed(result)
    finally:
        machine.save_journal()


main()
