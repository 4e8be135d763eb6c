"""Simulated devices: when a client is available, whether its update arrives, how many epochs it
trains, and how long that takes.

A simulated device depends only on the seed, the client, the turn and the time. A simulation adds
the device's times to its virtual clock, without waiting. A worker with the real clock waits as long
as the device would need. Simulations and workers use the same code.
"""

from fluffle.worker.devices.byzantine_attacks import attack_of
from fluffle.worker.devices.devices import DeviceOutcome, Devices, LostAt, pause_s

__all__ = ["DeviceOutcome", "Devices", "LostAt", "attack_of", "pause_s"]
