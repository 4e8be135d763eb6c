// Describes one GPU, which resembles an A100 with 16 GB, as NVIDIA's driver and runtime would.
#include <stdio.h>
#include <string.h>

#include "standin.h"

static const char NAME[] = "Stand-in";
enum { CUDA_VERSION = 12090, THREADS_PER_BLOCK = 1024, SHARED_PER_BLOCK = 49152 };
// Only the driver has these attributes.
enum { VIRTUAL_MEMORY_SUPPORTED = 102, FILE_HANDLES_SUPPORTED = 103 };

// The driver and the runtime give their attributes the same numbers.
static const int ATTRIBUTES[cudaDevAttrMax] = {
    [cudaDevAttrMaxThreadsPerBlock] = THREADS_PER_BLOCK,
    [cudaDevAttrMaxBlockDimX] = 1024,
    [cudaDevAttrMaxBlockDimY] = 1024,
    [cudaDevAttrMaxBlockDimZ] = 64,
    [cudaDevAttrMaxGridDimX] = 2147483647,
    [cudaDevAttrMaxGridDimY] = 65535,
    [cudaDevAttrMaxGridDimZ] = 65535,
    [cudaDevAttrMaxSharedMemoryPerBlock] = SHARED_PER_BLOCK,
    [cudaDevAttrTotalConstantMemory] = 65536,
    [cudaDevAttrWarpSize] = 32,
    [cudaDevAttrMaxRegistersPerBlock] = 65536,
    [cudaDevAttrClockRate] = 1410000,
    [cudaDevAttrTextureAlignment] = 512,
    [cudaDevAttrMultiProcessorCount] = 108,
    [cudaDevAttrMemoryClockRate] = 1215000,
    [cudaDevAttrGlobalMemoryBusWidth] = 5120,
    [cudaDevAttrL2CacheSize] = 40 << 20,
    [cudaDevAttrMaxThreadsPerMultiProcessor] = 2048,
    [cudaDevAttrAsyncEngineCount] = 2,
    [cudaDevAttrUnifiedAddressing] = 1,
    [cudaDevAttrComputeCapabilityMajor] = 8,
    [cudaDevAttrMaxSharedMemoryPerMultiprocessor] = 167936,
    [cudaDevAttrMaxRegistersPerMultiprocessor] = 65536,
    [cudaDevAttrMaxSharedMemoryPerBlockOptin] = 166912,
    [VIRTUAL_MEMORY_SUPPORTED] = 1,
    [FILE_HANDLES_SUPPORTED] = 1,
    [cudaDevAttrMaxBlocksPerMultiprocessor] = 32,
};

ANSWER(cuDeviceGetCount, 1)
ANSWER(cudaGetDeviceCount, 1)
ANSWER(cuDeviceGet, 0)
ANSWER(cuCtxGetDevice, 0)
ANSWER(cudaGetDevice, 0)
ANSWER(cuDeviceCanAccessPeer, 0)
ANSWER(cuDriverGetVersion, CUDA_VERSION)
ANSWER(cudaDriverGetVersion, CUDA_VERSION)
ANSWER(cudaRuntimeGetVersion, CUDA_VERSION)
ANSWER(cuOccupancyMaxActiveBlocksPerMultiprocessor, 2)
ANSWER(cuOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, 2)
ANSWER(cudaOccupancyMaxActiveBlocksPerMultiprocessor, 2)
ANSWER(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, 2)

int cuDeviceGetName(char *name, int length) {
  snprintf(name, length, "%s", NAME);
  return SUCCESS;
}

int cuDeviceGetPCIBusId(char *address, int length) {
  snprintf(address, length, "0000:70:00.0");
  return SUCCESS;
}

int cuDeviceGetAttribute(int *value, int attribute) {
  *value = attribute < cudaDevAttrMax ? ATTRIBUTES[attribute] : 0;
  return SUCCESS;
}
SAME(cudaDeviceGetAttribute, cuDeviceGetAttribute)

int cudaGetDeviceProperties(struct cudaDeviceProp *gpu) {
  *gpu = (struct cudaDeviceProp){
      .totalGlobalMem = MEMORY,
      .sharedMemPerBlock = SHARED_PER_BLOCK,
      .regsPerBlock = ATTRIBUTES[cudaDevAttrMaxRegistersPerBlock],
      .warpSize = ATTRIBUTES[cudaDevAttrWarpSize],
      .maxThreadsPerBlock = THREADS_PER_BLOCK,
      .major = ATTRIBUTES[cudaDevAttrComputeCapabilityMajor],
      .multiProcessorCount = ATTRIBUTES[cudaDevAttrMultiProcessorCount],
      .maxThreadsPerMultiProcessor = ATTRIBUTES[cudaDevAttrMaxThreadsPerMultiProcessor],
      .clockRate = ATTRIBUTES[cudaDevAttrClockRate],
      .memoryClockRate = ATTRIBUTES[cudaDevAttrMemoryClockRate],
      .memoryBusWidth = ATTRIBUTES[cudaDevAttrGlobalMemoryBusWidth],
      .l2CacheSize = ATTRIBUTES[cudaDevAttrL2CacheSize],
      .sharedMemPerMultiprocessor = ATTRIBUTES[cudaDevAttrMaxSharedMemoryPerMultiprocessor],
      .regsPerMultiprocessor = ATTRIBUTES[cudaDevAttrMaxRegistersPerMultiprocessor],
  };
  strcpy(gpu->name, NAME);
  for (int axis = 0; axis < 3; axis++) {
    gpu->maxThreadsDim[axis] = ATTRIBUTES[cudaDevAttrMaxBlockDimX + axis];
    gpu->maxGridSize[axis] = ATTRIBUTES[cudaDevAttrMaxGridDimX + axis];
  }
  return SUCCESS;
}
SAME(cudaGetDeviceProperties_v2, cudaGetDeviceProperties)

int cuFuncGetAttribute(int *value, int attribute) {
  enum { MAX_THREADS_PER_BLOCK };
  *value = attribute == MAX_THREADS_PER_BLOCK ? THREADS_PER_BLOCK : 0;
  return SUCCESS;
}

// The fields are set one by one, because the caller's structure may be shorter than the header's.
int cudaFuncGetAttributes(struct cudaFuncAttributes *kernel) {
  kernel->sharedSizeBytes = kernel->constSizeBytes = kernel->localSizeBytes = 0;
  kernel->maxThreadsPerBlock = THREADS_PER_BLOCK;
  kernel->numRegs = 32;
  kernel->ptxVersion = kernel->binaryVersion = 10 * ATTRIBUTES[cudaDevAttrComputeCapabilityMajor];
  kernel->maxDynamicSharedSizeBytes = SHARED_PER_BLOCK;
  return SUCCESS;
}

static __thread void *current_context;

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
  *flags = *is_active = 0;
  return SUCCESS;
}

int cuDevicePrimaryCtxRetain(void **context) {
  static char only;
  *context = &only;
  return standin_allocate(0);
}

int cuCtxGetCurrent(void **context) {
  *context = current_context;
  return SUCCESS;
}

int cuCtxSetCurrent(void *context) {
  current_context = context;
  return SUCCESS;
}

const char *cudaGetErrorString(void) { return NAME; }
SAME(nvmlErrorString, cudaGetErrorString)

int cuGetErrorName(int error, const char **name) {
  *name = error == OUT_OF_MEMORY ? "CUDA_ERROR_OUT_OF_MEMORY" : NAME;
  return SUCCESS;
}
SAME(cuGetErrorString, cuGetErrorName)
