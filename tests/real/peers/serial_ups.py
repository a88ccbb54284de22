"""serial_ups.py PORT: a UPS on battery, on a pseudo-terminal whose other end is the new symlink PORT.

It responds to Q1 with its status line, and to other commands with Latin-1 text that has no terminator. At any speed
other than 2400 baud, it responds with noise.
"""

import os
import sys
import termios
import tty
from pathlib import Path

device, port = os.openpty()
tty.setraw(port)
Path(sys.argv[1]).symlink_to(os.ttyname(port))
print("ready", flush=True)
while True:
    command = b"".join(iter(lambda: os.read(device, 1), b"\r"))
    if termios.tcgetattr(port)[tty.OSPEED] != termios.B2400:
        os.write(device, b"\x80\x00\xf8\x80\xfe\r")
    elif command == b"Q1":
        os.write(device, b"(000.0 140.0 230.1 034 50.0 12.4 25.0 10001001\r")
    else:
        os.write(device, b"25.0 \xb0C")
