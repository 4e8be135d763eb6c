// Counts what TensorFlow asks of the GPU.
#include <string.h>

#include "standin.h"

static long counts[COUNTERS];

void standin_add(enum Counter counter, long amount) {
  __atomic_add_fetch(&counts[counter], amount, __ATOMIC_RELAXED);
}

void standin_counts(long *copy) { memcpy(copy, counts, sizeof counts); }
