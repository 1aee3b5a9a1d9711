#include "ucx_transport/library.hpp"

#include <dlfcn.h>

#include <mutex>
#include <stdexcept>

namespace papilio::ucx {

namespace {

constexpr const char* kAdvice =
    "install one with `pip install libucx-cu12` (or libucx-cu13); PAPILIO_TRANSPORT=shm needs none";

std::string pathOf(const void* function) {
  Dl_info info{};
  return dladdr(function, &info) != 0 && info.dli_fname != nullptr ? info.dli_fname : "?";
}

Library openLibrary() {
  // The package's module has loaded one already where there is one in Python's packages.
  void* handle = dlopen("libucp.so.0", RTLD_NOW | RTLD_LOCAL);
  if (handle == nullptr) {
    throw std::runtime_error("there is no UCX, which carries data between hosts (" +
                             std::string(dlerror()) + "); " + kAdvice);
  }
  Library out;
  const char* missing = nullptr;
#define PAPILIO_UCP_FIND(function)                                                   \
  out.function = reinterpret_cast<decltype(out.function)>(dlsym(handle, #function)); \
  if (out.function == nullptr) missing = #function;
  PAPILIO_UCP_FUNCTIONS(PAPILIO_UCP_FIND)
#undef PAPILIO_UCP_FIND
  out.tables = static_cast<const ucs_list_link_t*>(dlsym(handle, "ucs_config_global_list"));
  if (out.tables == nullptr) missing = "ucs_config_global_list";
  out.transports = dlsym(handle, "uct_query_components");
  if (out.transports == nullptr) missing = "uct_query_components";
  if (out.ucp_get_version != nullptr) {
    unsigned major = 0;
    unsigned minor = 0;
    unsigned release = 0;
    out.ucp_get_version(&major, &minor, &release);
    out.path = pathOf(reinterpret_cast<const void*>(out.ucp_get_version));
    out.version =
        std::to_string(major) + "." + std::to_string(minor) + "." + std::to_string(release);
    if (major != kUcxMajor || minor < kOldestUcxMinor) {
      throw std::runtime_error("UCX " + out.version + " (" + out.path +
                               ") is not supported: 1.17 or a later 1.x is needed; " + kAdvice);
    }
  }
  if (missing != nullptr) {
    throw std::runtime_error("UCX " + out.version + " (" + out.path + ") has no " + missing +
                             ": it is corrupted, or too new for this papilio; " + kAdvice);
  }
  return out;
}

}  // namespace

Library library;

void loadLibrary() {
  static std::once_flag once;  // not done when it throws: the next call tries again
  std::call_once(once, [] { library = openLibrary(); });
}

}  // namespace papilio::ucx
