// Gives out the GPU's memory, and copies to it and from it.
#include <string.h>
#include <sys/mman.h>

#include "standin.h"

enum { PAGE = 4096, GRANULE = 2 << 20, LARGEST_CLEANED = 8 << 20, LARGEST_COPIED = 64 << 20 };

// The host gives pages only when they are touched, so it need not have the GPU's memory.
static void *reserve(size_t bytes) {
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  return mmap(NULL, bytes + PAGE, PROT_READ | PROT_WRITE, flags, -1, 0);
}

int cuDeviceTotalMem_v2(size_t *total) {
  *total = MEMORY;
  return SUCCESS;
}

int cuMemGetInfo_v2(size_t *unused, size_t *total) {
  *unused = MEMORY - standin_used();
  *total = MEMORY;
  return SUCCESS;
}

int cuMemAlloc_v2(void **address, size_t bytes) {
  if (standin_allocate(bytes)) return OUT_OF_MEMORY;
  *address = reserve(bytes);
  return SUCCESS;
}
SAME(cuMemCreate, cuMemAlloc_v2)

int cuMemHostAlloc(void **address, size_t bytes) {
  *address = reserve(bytes);
  return SUCCESS;
}

int cuMemGetAllocationGranularity(size_t *bytes) {
  *bytes = GRANULE;
  return SUCCESS;
}

int cuMemAddressReserve(size_t *address, size_t bytes) {
  size_t start = (size_t)reserve(bytes + GRANULE);
  *address = (start + GRANULE - 1) / GRANULE * GRANULE;
  return SUCCESS;
}

// No kernel reads a data set, and ten copies of it would fill the host's memory.
int cuMemcpyHtoD_v2(void *target, void *source, size_t bytes) {
  standin_add(TO_GPU, 1);
  standin_add(TO_GPU_BYTES, bytes);
  if (bytes <= LARGEST_COPIED) memmove(target, source, bytes);
  return SUCCESS;
}
SAME(cuMemcpyHtoDAsync_v2, cuMemcpyHtoD_v2)

// A result is whatever the memory held. Words that are no small float become 0, so that a training
// does not stop at a NaN.
int cuMemcpyDtoH_v2(float *target, void *source, size_t bytes) {
  standin_add(TO_HOST, 1);
  standin_add(TO_HOST_BYTES, bytes);
  memmove(target, source, bytes);
  if (bytes >= LARGEST_CLEANED) return SUCCESS;
  for (size_t i = 0; i < bytes / sizeof(float); i++)
    if (!(target[i] > -1 && target[i] < 1)) target[i] = 0;
  return SUCCESS;
}
SAME(cuMemcpyDtoHAsync_v2, cuMemcpyDtoH_v2)

int cuMemcpyDtoD_v2(void *target, void *source, size_t bytes) {
  standin_add(ON_GPU, 1);
  memmove(target, source, bytes);
  return SUCCESS;
}
SAME(cuMemcpyDtoDAsync_v2, cuMemcpyDtoD_v2)
SAME(cuMemcpyAsync, cuMemcpyDtoD_v2)
SAME(cudaMemcpyAsync, cuMemcpyDtoD_v2)
