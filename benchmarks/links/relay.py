"""Passes packets between two devices after a delay, because not every kernel has netem.

python relay.py SECONDS DEVICE DEVICE
"""

import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress

# Python has no names for these numbers of Linux.
ETH_P_ALL, SOL_PACKET, PACKET_VNET_HDR, SO_SNDBUFFORCE, SO_RCVBUFFORCE = 3, 263, 15, 32, 33


def open_device(name):
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    # This header says that a packet is a bundle, and has no checksum yet.
    port.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    for buffer in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
        port.setsockopt(socket.SOL_SOCKET, buffer, 2**25)
    port.bind((name, ETH_P_ALL))
    return port


delay_s = float(sys.argv[1])
left, right = map(open_device, sys.argv[2:])
waiting = deque()
while True:
    pause_s = max(0.001, waiting[0][0] - time.monotonic()) if waiting else None
    for source in select.select([left, right], [], [], pause_s)[0]:
        sink = right if source is left else left
        waiting.append((time.monotonic() + delay_s, sink, source.recv(2**16)))
    while waiting and waiting[0][0] <= time.monotonic():
        _, sink, packet = waiting.popleft()
        with suppress(OSError):  # the queue is full
            sink.send(packet)
