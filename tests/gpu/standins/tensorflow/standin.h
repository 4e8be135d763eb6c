// A stand-in for NVIDIA's driver and libraries. The GPU's memory is the host's, copies are real,
// and kernels compute nothing. TensorFlow's placer and executors run unchanged, so the counters show
// what a real GPU would be asked to copy and to launch.
//
// A function declares only its first parameters, up to the last one that it uses.
#include <stdlib.h>

#include "driver_types.h"

enum { SUCCESS = 0, OUT_OF_MEMORY = 2 };
#define MEMORY ((size_t)16000 << 20)

// `standin_counts` reports them in this order.
enum Counter { TO_GPU, TO_GPU_BYTES, TO_HOST, TO_HOST_BYTES, ON_GPU, KERNELS, COUNTERS };
void standin_add(enum Counter counter, long amount);

// Takes memory of the GPU that all processes share. A process's first call also makes its context.
int standin_allocate(size_t bytes);
size_t standin_used(void);

// Defines a function that always gives this number.
#define ANSWER(name, value) \
  int name(int *answer) {   \
    *answer = value;        \
    return SUCCESS;         \
  }

// Defines a function that makes an object, which nobody looks into.
#define HANDLE(name)         \
  int name(void **handle) {  \
    *handle = calloc(1, 64); \
    return SUCCESS;          \
  }

// Gives a function a second name.
#define SAME(name, other) __typeof__(other) name __attribute__((alias(#other)));
