#include "ucx_transport/address_choice.hpp"

#include <dlfcn.h>
#include <ifaddrs.h>
#include <link.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstring>
#include <memory>
#include <stdexcept>

#include "tcp_transport/sockets.hpp"
#include "ucx_transport/library.hpp"

namespace papilio::ucx {

namespace {

thread_local const engine::Route* chosen_route = nullptr;

bool isFirstOfInterface(const engine::Route& route) {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) return true;
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> all(first, freeifaddrs);
  for (const ifaddrs* one = first; one != nullptr; one = one->ifa_next) {
    if (one->ifa_addr == nullptr || route.interface != one->ifa_name) continue;
    if (one->ifa_addr->sa_family != tcp::familyOf(route.address)) continue;
    return tcp::textOf(*one->ifa_addr) == route.address;
  }
  return false;
}

// Replaces getifaddrs() for UCX, which skips the entries that are not up.
int listChosenAddress(ifaddrs** list) {
  const int status = getifaddrs(list);
  if (status != 0 || chosen_route == nullptr) return status;
  for (ifaddrs* one = *list; one != nullptr; one = one->ifa_next) {
    if (one->ifa_addr != nullptr && tcp::textOf(*one->ifa_addr) == chosen_route->address) {
      one->ifa_name[std::strcspn(one->ifa_name, ":")] = '\0';  // UCX does not know "eth0:1"
    } else if (chosen_route->interface == one->ifa_name) {
      one->ifa_flags = 0;
    }
  }
  return status;
}

// NOLINTBEGIN(performance-no-int-to-ptr): ELF gives addresses as integers.

// Returns the entry of the library's global offset table through which it calls `function`.
void** importOf(const link_map& object, const char* function) {
  const auto value = [&](int tag) -> ElfW(Addr) {
    for (const ElfW(Dyn)* entry = object.l_ld; entry->d_tag != DT_NULL; ++entry) {
      if (entry->d_tag == tag) return entry->d_un.d_ptr;
    }
    return 0;
  };
  if (value(DT_SYMTAB) < object.l_addr) return nullptr;  // this loader does not relocate them
  const auto* symbols = reinterpret_cast<const ElfW(Sym)*>(value(DT_SYMTAB));
  const auto* names = reinterpret_cast<const char*>(value(DT_STRTAB));
  for (const auto& [table, bytes] : {std::pair{DT_JMPREL, DT_PLTRELSZ}, {DT_RELA, DT_RELASZ}}) {
    const auto* first = reinterpret_cast<const ElfW(Rela)*>(value(table));
    for (const auto& relocation : std::span(first, value(bytes) / sizeof *first)) {
      const char* name = names + symbols[ELF64_R_SYM(relocation.r_info)].st_name;
      if (std::strcmp(name, function) != 0) continue;
      return reinterpret_cast<void**>(object.l_addr + relocation.r_offset);
    }
  }
  return nullptr;
}

bool redirectGetifaddrs() {
  Dl_info info{};
  link_map* ucs = nullptr;
  if (dladdr1(library.tables, &info, reinterpret_cast<void**>(&ucs), RTLD_DL_LINKMAP) == 0) {
    return false;
  }
  void** entry = importOf(*ucs, "getifaddrs");
  if (entry == nullptr) return false;
  const auto page_size = static_cast<std::uintptr_t>(sysconf(_SC_PAGESIZE));
  const auto page = reinterpret_cast<std::uintptr_t>(entry) & ~(page_size - 1);
  if (mprotect(reinterpret_cast<void*>(page), page_size, PROT_READ | PROT_WRITE) != 0) return false;
  *entry = reinterpret_cast<void*>(&listChosenAddress);
  return true;
}

// NOLINTEND(performance-no-int-to-ptr)

}  // namespace

AddressChoice::AddressChoice(const engine::Route& route) {
  if (route.address.empty() || isFirstOfInterface(route)) return;
  static const bool redirected = redirectGetifaddrs();
  if (!redirected) {
    throw std::runtime_error("UCX " + library.version + " (" + library.path + ") cannot use " +
                             route.address + " because it is not the first address of " +
                             route.interface + "; set PAPILIO_INTERFACE to a first address");
  }
  chosen_route = &route;
}

AddressChoice::~AddressChoice() { chosen_route = nullptr; }

}  // namespace papilio::ucx
