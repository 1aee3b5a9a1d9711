// Adding a variable can free the array that getenv() is reading in another thread. That crash is
// rare, so the stand-in ends the process whenever one of Papilio's threads risks it.
#include <dlfcn.h>
#include <pthread.h>

#include <array>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string>

namespace {

void requireSafeChange(const std::string& variable) {
  std::array<char, 16> thread{};
  pthread_getname_np(pthread_self(), thread.data(), thread.size());
  if (!std::string_view(thread.data()).starts_with("papilio-") || std::getenv(variable.c_str())) {
    return;
  }
  std::fprintf(stderr, "stand-in: the thread %s has added %s to the environment\n", thread.data(),
               variable.c_str());
  std::abort();
}

}  // namespace

extern "C" int setenv(const char* name, const char* value, int replace) noexcept {
  static const auto next = reinterpret_cast<decltype(&setenv)>(dlsym(RTLD_NEXT, "setenv"));
  requireSafeChange(name);
  return next(name, value, replace);
}

extern "C" int putenv(char* string) noexcept {
  static const auto next = reinterpret_cast<decltype(&putenv)>(dlsym(RTLD_NEXT, "putenv"));
  requireSafeChange({string, std::strcspn(string, "=")});
  return next(string);
}
