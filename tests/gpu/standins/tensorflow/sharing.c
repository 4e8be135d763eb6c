// Keeps the contexts and the memory of all processes on the GPU, in the file that STANDIN_GPU
// names. Each process locks its own row, so a row counts only as long as its process lives.
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <unistd.h>

#include "standin.h"

enum { ROWS = 256 };
// An assumption. On a real GPU, it depends on the model, the driver and the loaded kernels.
#define CONTEXT_BYTES ((size_t)400 << 20)

static struct {
  size_t most_contexts, most_bytes, refused;
  size_t bytes[ROWS];
} *gpu;
static int file, own_row = -1;
static pthread_mutex_t threads = PTHREAD_MUTEX_INITIALIZER;

static void lock(void) {
  pthread_mutex_lock(&threads);
  if (!gpu) {
    file = open(getenv("STANDIN_GPU"), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (file < 0 || ftruncate(file, sizeof *gpu)) {
      perror("STANDIN_GPU");
      abort();
    }
    gpu = mmap(NULL, sizeof *gpu, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  }
  flock(file, LOCK_EX);
}

static void unlock(void) {
  flock(file, LOCK_UN);
  pthread_mutex_unlock(&threads);
}

static struct flock lock_of(int row) {
  return (struct flock){.l_type = F_WRLCK, .l_start = row, .l_len = 1};
}

static size_t used(size_t *contexts) {
  size_t bytes = *contexts = 0;
  for (int row = 0; row < ROWS; row++) {
    struct flock other = lock_of(row);
    fcntl(file, F_GETLK, &other);
    if (row != own_row && other.l_type == F_UNLCK) continue;
    bytes += gpu->bytes[row];
    *contexts += gpu->bytes[row] > 0;
  }
  return bytes;
}

static void take_row(void) {
  for (own_row = 0; own_row < ROWS; own_row++) {
    struct flock own = lock_of(own_row);
    if (fcntl(file, F_SETLK, &own)) continue;
    gpu->bytes[own_row] = 0;
    return;
  }
  abort();
}

int standin_allocate(size_t bytes) {
  lock();
  if (own_row < 0) take_row();
  int is_new = !gpu->bytes[own_row];
  if (is_new) bytes += CONTEXT_BYTES;
  size_t contexts, after = used(&contexts) + bytes;
  if (after > MEMORY) {
    gpu->refused++;
  } else {
    gpu->bytes[own_row] += bytes;
    if (after > gpu->most_bytes) gpu->most_bytes = after;
    contexts += is_new;
    if (contexts > gpu->most_contexts) gpu->most_contexts = contexts;
  }
  unlock();
  return after > MEMORY ? OUT_OF_MEMORY : SUCCESS;
}

size_t standin_used(void) {
  lock();
  size_t contexts, bytes = used(&contexts);
  unlock();
  return bytes;
}
