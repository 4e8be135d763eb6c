// Loads and launches kernels, which do nothing. So a stream has always done its work.
#include "standin.h"

HANDLE(cuStreamCreate)
HANDLE(cuStreamCreateWithPriority)
HANDLE(cuEventCreate)
HANDLE(cuModuleLoadData)
HANDLE(cuModuleLoadDataEx)
HANDLE(cuModuleLoadFatBinary)
HANDLE(cuModuleGetFunction)
HANDLE(cudaGetFuncBySymbol)

void *__cudaRegisterFatBinary(void) {
  static void *handle[8];
  return handle;
}

int cuLaunchKernel(void) {
  standin_add(KERNELS, 1);
  return SUCCESS;
}
SAME(cuLaunchKernelEx, cuLaunchKernel)
SAME(cudaLaunchKernel, cuLaunchKernel)

int __cudaPopCallConfiguration(void *grid, void *block, size_t *shared_bytes, void **stream) {
  *shared_bytes = 0;
  *stream = NULL;
  return SUCCESS;
}

int cuLaunchHostFunc(void *stream, void (*function)(void *), void *data) {
  function(data);
  return SUCCESS;
}

int cuStreamAddCallback(void *stream, void (*function)(void *, int, void *), void *data) {
  function(stream, SUCCESS, data);
  return SUCCESS;
}

int cuStreamIsCapturing(void *stream, int *status) {
  *status = cudaStreamCaptureStatusNone;
  return SUCCESS;
}
SAME(cudaStreamIsCapturing, cuStreamIsCapturing)

int cuCtxGetStreamPriorityRange(int *least, int *greatest) {
  *least = *greatest = 0;
  return SUCCESS;
}
SAME(cudaDeviceGetStreamPriorityRange, cuCtxGetStreamPriorityRange)

int cuEventElapsedTime(float *milliseconds) {
  *milliseconds = 1;
  return SUCCESS;
}
