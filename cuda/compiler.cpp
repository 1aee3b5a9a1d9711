#include "cuda/compiler.hpp"

#include <dlfcn.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <memory>

#include "core/hash.hpp"
#include "kernel_sources.hpp"  // cmake/Cuda.cmake generates it
#include "slices/device.hpp"

namespace papilio::cuda {

namespace {

// NVRTC has no standard library.
constexpr const char* kIntegerTypes =
    "namespace std { using uint16_t = unsigned short; using uint32_t = unsigned; "
    "using uint64_t = unsigned long; }";

class Nvrtc {
 public:
  explicit Nvrtc(const std::vector<std::string>& libraries) {
    for (const std::string& name : libraries) {
      void* library = dlopen(name.c_str(), RTLD_NOW | RTLD_LOCAL);
      if (library != nullptr && dlsym(library, "nvrtcVersion") != nullptr) library_ = library;
    }
    if (library_ == nullptr) {
      throw slices::DeviceError(
          "NVRTC (libnvrtc) is missing; reinstall torch with its CUDA libraries");
    }
  }

  std::string version() const {
    int major = 0;
    int minor = 0;
    call("nvrtcVersion", &major, &minor);
    return std::to_string(major) + "." + std::to_string(minor);
  }

  // "sm_90", or "compute_90" for a later GPU that this version does not know.
  std::string targetFor(int architecture) const {
    int count = 0;
    call("nvrtcGetNumSupportedArchs", &count);
    std::vector<int> known(static_cast<std::size_t>(count));
    call("nvrtcGetSupportedArchs", known.data());
    std::erase_if(known, [&](int candidate) { return candidate > architecture; });
    if (known.empty()) {
      throw slices::DeviceError("NVRTC " + version() + " does not support sm_" +
                                std::to_string(architecture) + "; install a torch for this GPU");
    }
    const int newest = std::ranges::max(known);
    return (newest == architecture ? "sm_" : "compute_") + std::to_string(newest);
  }

  std::string compile(const std::string& target) const {
    std::array headers{kIntegerTypes, kElementSource, kBodiesSource};
    std::array names{"cstdint", "cuda/element.hpp", "cuda/bodies.hpp"};
    void* program = nullptr;
    call("nvrtcCreateProgram", &program, kKernelsSource, "kernels.cu",
         static_cast<int>(headers.size()), headers.data(), names.data());
    const auto destroy = [this](void** made) { tryCall("nvrtcDestroyProgram", made); };
    const std::unique_ptr<void*, decltype(destroy)> owner(&program, destroy);
    const std::string architecture = "-arch=" + target;
    // A fused multiply-add would round differently from the CPU. The kernels are C++20, because
    // the NVRTC of some supported versions of torch knows no later standard.
    std::array options{architecture.c_str(), "--fmad=false", "-std=c++20", "-default-device"};
    if (tryCall("nvrtcCompileProgram", program, static_cast<int>(options.size()), options.data())) {
      throw slices::DeviceError("NVRTC " + version() + " could not compile the kernels: " +
                                output(program, "ProgramLog").substr(0, 400).c_str());
    }
    return output(program, target.starts_with("sm_") ? "CUBIN" : "PTX");
  }

 private:
  template <class... Arguments>
  int tryCall(const std::string& name, Arguments... arguments) const {
    const auto function = reinterpret_cast<int (*)(Arguments...)>(dlsym(library_, name.c_str()));
    return function != nullptr ? function(arguments...) : -1;
  }

  template <class... Arguments>
  void call(const std::string& name, Arguments... arguments) const {
    if (const int error = tryCall(name, arguments...)) {
      throw slices::DeviceError(name + " has failed with error " + std::to_string(error));
    }
  }

  std::string output(void* program, const std::string& kind) const {
    std::size_t size = 0;
    call("nvrtcGet" + kind + "Size", program, &size);
    std::string bytes(size, '\0');
    call("nvrtcGet" + kind, program, bytes.data());
    return bytes;
  }

  void* library_ = nullptr;
};

// A file of the cache begins with a line that holds the hash of the rest.
std::string hashLine(const std::string& image) { return std::to_string(hashBytes(image)) + "\n"; }

std::string readCached(const std::string& path) {
  std::ifstream file(path, std::ios::binary);
  std::string line;
  std::getline(file, line);
  std::string image(std::istreambuf_iterator<char>(file), {});
  return line + "\n" == hashLine(image) ? image : "";
}

// The cache only saves time, so errors are ignored.
void writeCached(const std::string& path, const std::string& image) {
  const std::string partial = path + "." + std::to_string(getpid());
  std::ofstream(partial, std::ios::binary) << hashLine(image) << image;
  std::error_code ignored;
  std::filesystem::rename(partial, path, ignored);
}

}  // namespace

std::string kernelImage(int architecture, const CompilerSettings& settings) {
  const Nvrtc nvrtc(settings.libraries);
  const std::string target = nvrtc.targetFor(architecture);
  if (settings.cache.empty()) return nvrtc.compile(target);
  const std::uint64_t source =
      hashBytes(std::string(kElementSource) + kBodiesSource + kKernelsSource);
  const std::string path =
      settings.cache + "/kernels-" + std::to_string(source) + "-" + nvrtc.version() + "-" + target;
  std::string image = readCached(path);
  if (image.empty()) {
    image = nvrtc.compile(target);
    writeCached(path, image);
  }
  return image;
}

}  // namespace papilio::cuda
