"""modbus_gateway.py HOST PORT: pymodbus as units 1 to 8 behind a Modbus TCP gateway that serves one connection at a time.

Each response takes 150 ms, and other units never respond. The gateway prints "request for unit N" for each request, and
"refused" for each connection that arrives while another one is open.
"""

import asyncio
import contextlib
import sys

from pymodbus.server import ModbusTcpServer
from pymodbus.simulator import DataType, SimData, SimDevice

UNITS = range(1, 9)
REQUEST_BYTES = 12


def device(unit: int) -> SimDevice:
    coils = [SimData(0, values=[False, True, *[False] * 14], datatype=DataType.BITS)]
    discrete_inputs = [SimData(0, values=[*[False] * 9, True, *[False] * 6], datatype=DataType.BITS)]
    holding = [SimData(0, values=[0x0102, unit, 0x4148, 0], datatype=DataType.REGISTERS)]
    inputs = [SimData(0, values=[7], datatype=DataType.REGISTERS)]
    return SimDevice(unit, simdata=(coils, discrete_inputs, holding, inputs))


async def main(host: str, port: int) -> None:
    await ModbusTcpServer([device(unit) for unit in UNITS], address=(host, port + 1)).serve_forever(background=True)
    responses, requests = await asyncio.open_connection(host, port + 1)
    busy = asyncio.Lock()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            request = await reader.readexactly(REQUEST_BYTES)
            print(f"request for unit {request[6]}", flush=True)
            if request[6] in UNITS:
                await asyncio.sleep(0.15)
                requests.write(request)
                writer.write(await responses.read(260))

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if busy.locked():
            print("refused", flush=True)
        else:
            async with busy:
                with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                    await forward(reader, writer)
        writer.close()

    server = await asyncio.start_server(serve, host, port)
    print("ready", flush=True)
    await server.serve_forever()


asyncio.run(main(sys.argv[1], int(sys.argv[2])))
