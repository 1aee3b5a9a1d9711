#include "cuda/driver.hpp"

#include <dlfcn.h>

#include <string>

#include "slices/device.hpp"

namespace papilio::cuda {

namespace {

Driver loadDriver() {
  void* library = dlopen("libcuda.so.1", RTLD_NOW | RTLD_LOCAL);
  if (library == nullptr) throw slices::DeviceError("NVIDIA's driver (libcuda.so.1) is missing");
  Driver functions;
#define PAPILIO_DRIVER_FIND(function, ...)                                                        \
  functions.function = reinterpret_cast<decltype(functions.function)>(dlsym(library, #function)); \
  if (functions.function == nullptr) throw slices::DeviceError("the driver has no " #function);
  PAPILIO_DRIVER_FUNCTIONS(PAPILIO_DRIVER_FIND)
#undef PAPILIO_DRIVER_FIND
  return functions;
}

}  // namespace

const Driver& driver() {
  static const Driver functions = loadDriver();
  return functions;
}

void require(int result, const char* what) {
  if (result == 0) return;
  const char* text = nullptr;
  driver().cuGetErrorString(result, &text);
  const std::string message =
      std::string(what) + ": " + (text != nullptr ? text : "CUDA error " + std::to_string(result));
  constexpr int kOutOfMemory = 2;
  if (result == kOutOfMemory) throw slices::OutOfMemory(message);
  constexpr int kDeviceUnavailable = 46;  // another process has it in an exclusive compute mode
  if (result == kDeviceUnavailable) throw slices::DeviceUnavailable(message);
  throw slices::DeviceError(message);
}

}  // namespace papilio::cuda
