#include "ucx_transport/imports.hpp"

#include <dlfcn.h>
#include <link.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstdint>
#include <cstring>
#include <span>
#include <utility>

namespace papilio::ucx {

// NOLINTBEGIN(performance-no-int-to-ptr): ELF gives addresses as integers.

namespace {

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

}  // namespace

bool redirectImport(const void* inside, const char* function, void* replacement) {
  Dl_info info{};
  link_map* object = nullptr;
  if (dladdr1(inside, &info, reinterpret_cast<void**>(&object), RTLD_DL_LINKMAP) == 0) return false;
  void** entry = importOf(*object, function);
  if (entry == nullptr) return false;
  const auto page_size = static_cast<std::uintptr_t>(sysconf(_SC_PAGESIZE));
  const auto page = reinterpret_cast<std::uintptr_t>(entry) & ~(page_size - 1);
  if (mprotect(reinterpret_cast<void*>(page), page_size, PROT_READ | PROT_WRITE) != 0) return false;
  *entry = replacement;
  return true;
}

// NOLINTEND(performance-no-int-to-ptr)

}  // namespace papilio::ucx
