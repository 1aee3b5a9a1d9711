// The driver's functions for modules and kernels. An image is only inspected, and its kernels run
// from the CPU's build of the same source.
#include <elf.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <string>

#include "driver.hpp"
#include "faults.hpp"
#include "kernels.hpp"

using stand_in::machine;

struct CUmod_st {
  int device;
  std::string image;
};

struct CUfunc_st {
  int device;
  const stand_in::Kernel* kernel;
};

namespace {

bool isElf(const char* image) { return std::strncmp(image, ELFMAG, SELFMAG) == 0; }

// Returns 0 if it is neither a cubin nor PTX.
std::size_t sizeOfImage(const char* image) {
  if (!isElf(image)) {
    const bool is_ptx =
        std::strstr(image, ".version") != nullptr && std::strstr(image, ".target") != nullptr;
    return is_ptx ? std::strlen(image) : 0;
  }
  Elf64_Ehdr header;
  std::memcpy(&header, image, sizeof(header));
  if (header.e_machine != EM_CUDA) return 0;
  // One of these tables ends the file.
  return std::max(header.e_shoff + header.e_shnum * header.e_shentsize,
                  header.e_phoff + header.e_phnum * header.e_phentsize);
}

// A cubin has a section for the code of each kernel.
bool hasEntryPoint(const std::string& image, const std::string& name) {
  const std::string wanted = isElf(image.c_str()) ? ".text." + name + '\0' : ".entry " + name + '(';
  return image.find(wanted) != std::string::npos;
}

}  // namespace

CUresult cuModuleLoadData(CUmodule* out, const void* image) {
  STAND_IN_ADMIT_IN_CONTEXT;
  if (stand_in::environmentHas("STAND_IN_NO_MODULES", "1")) return CUDA_ERROR_NO_BINARY_FOR_GPU;
  const auto* text = static_cast<const char*>(image);
  const std::size_t bytes = sizeOfImage(text);
  if (bytes == 0) return CUDA_ERROR_INVALID_IMAGE;
  machine().stall();
  *out = new CUmod_st{stand_in::currentDevice(), std::string(text, bytes)};
  return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction* out, CUmodule module, const char* name) {
  STAND_IN_ADMIT_IN_CONTEXT;
  if (!hasEntryPoint(module->image, name)) return CUDA_ERROR_NOT_FOUND;
  const stand_in::Kernel* kernel = stand_in::findKernel(name);
  if (kernel == nullptr) return stand_in::asResult(stand_in::missing(name));
  *out = new CUfunc_st{module->device, kernel};
  return CUDA_SUCCESS;
}

CUresult cuLaunchKernel(CUfunction function, unsigned grid_x, unsigned grid_y, unsigned grid_z,
                        unsigned block_x, unsigned block_y, unsigned block_z,
                        unsigned /*shared_bytes*/, CUstream on, void** arguments,
                        void** /*extra*/) {
  STAND_IN_ADMIT_IN_CONTEXT;
  CUstream_st& stream = machine().resolve(on);
  if (function->device != stream.device || function->device != stand_in::currentDevice()) {
    return CUDA_ERROR_INVALID_HANDLE;
  }
  const bool is_linear = grid_y == 1 && grid_z == 1 && block_y == 1 && block_z == 1;
  if (!is_linear || grid_x == 0 || block_x != papilio::cuda::kBlockThreads) {
    std::fprintf(stderr, "stand-in: the kernel %s needs one row of blocks with %u threads each\n",
                 function->kernel->symbol, papilio::cuda::kBlockThreads);
    return CUDA_ERROR_INVALID_VALUE;
  }
  stand_in::launchKernel(*function->kernel, arguments[0], grid_x, stream);
  return CUDA_SUCCESS;
}
