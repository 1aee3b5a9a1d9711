#include "controls.hpp"

#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <filesystem>

#include "machine.hpp"

using stand_in::machine;

void standInLoadOperators() {
  static std::atomic<bool> loaded{false};
  if (loaded.exchange(true)) return;
  Dl_info own{};
  dladdr(reinterpret_cast<void*>(&standInLoadOperators), &own);
  const auto path = std::filesystem::path(own.dli_fname).replace_filename("operators.so");
  void* library = dlopen(path.c_str(), RTLD_NOW);
  if (library == nullptr) {
    std::fprintf(stderr, "stand-in: %s\n", dlerror());
    std::abort();
  }
  reinterpret_cast<void (*)()>(dlsym(library, "standInReplaceOperators"))();
}

void standInFail(int error) { machine().fail(static_cast<cudaError_t>(error)); }

void standInSetKernelWait(double seconds) {
  machine().kernel_wait = std::chrono::duration<double>(seconds);
}

const char* standInStats() {
  thread_local std::string text;
  text = machine().statsAsJson();
  return text.c_str();
}

int standInLaunch(void* stream, int device, std::function<void()>* kernel) {
  if (const cudaError_t error = machine().enter("a kernel")) return error;
  machine().count("kernels");
  machine().push(machine().resolve(static_cast<cudaStream_t>(stream), device), std::move(*kernel));
  return cudaSuccess;
}

int standInDrain(void* stream, int device) {
  if (const cudaError_t error = machine().enter("a kernel")) return error;
  machine().count("kernels");
  return machine().drain(machine().resolve(static_cast<cudaStream_t>(stream), device));
}

void standInLoadKernel() { machine().stall(); }
