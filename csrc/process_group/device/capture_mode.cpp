#include "process_group/device/capture_mode.hpp"

#include <dlfcn.h>

#include <string>

namespace papilio::pg {

namespace {

constexpr int kRelaxed = 2;  // cudaStreamCaptureModeRelaxed

// In the runtime that torch has loaded: this library is not linked with CUDA, so that one build
// runs with and without it.
void* runtimeSymbol(const char* name) {
  if (void* symbol = dlsym(RTLD_DEFAULT, name)) return symbol;
  for (const char* major : {"14", "13", "12", "11.0"}) {
    const std::string file = std::string("libcudart.so.") + major;
    if (void* library = dlopen(file.c_str(), RTLD_NOLOAD | RTLD_LAZY)) {
      void* symbol = dlsym(library, name);
      dlclose(library);  // only the count that dlopen added
      if (symbol != nullptr) return symbol;
    }
  }
  return nullptr;
}

}  // namespace

void relaxCapture() {
  static const auto exchange =
      reinterpret_cast<int (*)(int*)>(runtimeSymbol("cudaThreadExchangeStreamCaptureMode"));
  int mode = kRelaxed;
  if (exchange != nullptr) exchange(&mode);
}

bool isCudaStreamCapturing(void* stream) {
  static const auto query =
      reinterpret_cast<int (*)(void*, int*)>(runtimeSymbol("cudaStreamIsCapturing"));
  int status = 0;  // cudaStreamCaptureStatusNone
  return query != nullptr && query(stream, &status) == 0 && status != 0;
}

}  // namespace papilio::pg
