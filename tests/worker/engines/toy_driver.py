"""A small library that plays NVIDIA's driver for two GPUs of 16,000 MiB, but runs no engine."""

import os
import subprocess
from pathlib import Path

DRIVER = r"""
#include <stdio.h>
#include <stdlib.h>
int cuInit(unsigned flags) { return atoi(getenv("DRIVER_ERROR")); }
int cuDeviceGetCount(int *count) { *count = atoi(getenv("DRIVER_GPUS")); return 0; }
int cuDeviceGet(int *device, int number) { *device = number; return 0; }
int cuDeviceGetName(char *name, int size, int device) { snprintf(name, size, "Toy"); return 0; }
int cuDeviceGetPCIBusId(char *id, int size, int at) { snprintf(id, size, "%d", at); return 0; }
int cuDriverGetVersion(int *version) { *version = atoi(getenv("DRIVER_CUDA")); return 0; }
int cuDeviceGetAttribute(int *value, int attribute, int device) {
    char *given = getenv("DRIVER_CAPABILITY");
    int capability = given ? atoi(given) : 80;
    *value = attribute == 75 ? capability / 10 : capability % 10;
    return 0;
}
int cuDevicePrimaryCtxRetain(void) { return 0; }
int cuDevicePrimaryCtxRelease_v2(void) { return 0; }
int cuCtxPushCurrent_v2(void) { return 0; }
int cuCtxPopCurrent_v2(void) { return 0; }
int cuMemGetInfo_v2(size_t *left, size_t *all) { *left = *all = 16000ul << 20; return 0; }
int cuDeviceGetUuid(char *id, int device) { return 0; }
"""


def with_driver(folder: Path) -> dict[str, str]:
    """Builds the library in this folder. Returns the environment of a process that finds it."""
    command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", folder / "libcuda.so.1"]
    subprocess.run(command, input=DRIVER, text=True, check=True)
    inherited = {k: v for k, v in os.environ.items() if k != "CUDA_VISIBLE_DEVICES"}
    answers = {"DRIVER_GPUS": "2", "DRIVER_ERROR": "0", "DRIVER_CUDA": "13000"}
    return inherited | answers | {"LD_LIBRARY_PATH": str(folder)}
