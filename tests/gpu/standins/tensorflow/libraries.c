// Answers the questions that TensorFlow asks cuBLAS, cuDNN and NVML.
#include <stdio.h>

#include "library_types.h"
#include "standin.h"

enum { CUDNN_MAJOR = 9, CUDNN_MINOR = 28, NVML_NOT_SUPPORTED = 3 };

// Defines a function that always gives this number about an object.
#define PROPERTY(name, value)           \
  int name(void *object, int *answer) { \
    *answer = value;                    \
    return SUCCESS;                     \
  }

HANDLE(cublasCreate_v2)
HANDLE(cublasLtCreate)
HANDLE(cublasLtMatmulDescCreate)
HANDLE(cublasLtMatrixLayoutCreate)
HANDLE(cublasLtMatmulPreferenceCreate)
PROPERTY(cublasGetMathMode, 0)
PROPERTY(cublasGetPointerMode_v2, 0)

HANDLE(cudnnCreate)

int cudnnGetProperty(libraryPropertyType part, int *value) {
  *value = part == MAJOR_VERSION ? CUDNN_MAJOR : part == MINOR_VERSION ? CUDNN_MINOR : 0;
  return SUCCESS;
}

size_t cudnnGetVersion(void) { return 10000 * CUDNN_MAJOR + 100 * CUDNN_MINOR; }

PROPERTY(nvmlDeviceGetCurrPcieLinkGeneration, 4)
PROPERTY(nvmlDeviceGetCurrPcieLinkWidth, 16)

int nvmlDeviceGetHandleByPciBusId_v2(const char *address, void **device) {
  static char only;
  *device = &only;
  return SUCCESS;
}

int nvmlSystemGetDriverVersion(char *version, unsigned length) {
  snprintf(version, length, "580.65.06");
  return SUCCESS;
}

int nvmlDeviceGetNvLinkState(void) { return NVML_NOT_SUPPORTED; }
SAME(nvmlDeviceGetGpuFabricInfoV, nvmlDeviceGetNvLinkState)
