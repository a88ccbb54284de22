"""modbus_rtu.py PORT DELAY: pymodbus as units 1 and 2 of a serial bus, whose other end is the new symlink PORT.

Two pseudo-terminals form the cable. The cable delays each request by DELAY seconds. It prints "request" for each
request, or "collision" if a client sends before the previous request has been answered.
"""

import asyncio
import os
import sys
import tty
from pathlib import Path

from pymodbus.server import ModbusSerialServer
from pymodbus.simulator import DataType, SimData, SimDevice


def device(unit: int, holding: list[int], inputs: list[int]) -> SimDevice:
    def registers(values: list[int]) -> list[SimData]:
        return [SimData(0, values=values, datatype=DataType.REGISTERS)]

    def bits() -> list[SimData]:
        return [SimData(0, values=False, datatype=DataType.BITS)]

    return SimDevice(unit, simdata=(bits(), bits(), registers(holding), registers(inputs)))


def terminal() -> tuple[int, str]:
    master, slave = os.openpty()
    tty.setraw(slave)
    return master, os.ttyname(slave)


async def main(port: Path, delay: float) -> None:
    loop = asyncio.get_running_loop()
    (client, client_path), (server, server_path) = terminal(), terminal()
    busy = False

    def forward_request() -> None:
        nonlocal busy
        print("collision" if busy else "request", flush=True)
        busy = True
        loop.call_later(delay, os.write, server, os.read(client, 256))

    def forward_response() -> None:
        nonlocal busy
        busy = False
        os.write(client, os.read(server, 256))

    loop.add_reader(client, forward_request)
    loop.add_reader(server, forward_response)
    units = [device(1, [258, 0xFFFE, 0x4148, 0], [7]), device(2, [0x0D0A], [0x4366, 0x8000])]
    modbus = ModbusSerialServer(units, port=server_path, ignore_missing_devices=True)
    await modbus.serve_forever(background=True)
    port.symlink_to(client_path)
    print("ready", flush=True)
    await asyncio.Event().wait()


asyncio.run(main(Path(sys.argv[1]), float(sys.argv[2])))
