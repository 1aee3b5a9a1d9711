#include "process_group/membership/handles.hpp"

#include <algorithm>
#include <string_view>

#include "core/hash.hpp"

namespace papilio::pg {

#ifdef C10D_BACKEND_HAS_RECONFIGURE

namespace {

constexpr std::string_view kHandlePrefix = "papilio:1:";

struct Handles {
  std::vector<std::string> texts;    // by rank
  std::vector<std::string> records;  // engine::GroupConfig::records
};

// "papilio:1:<number of the backend in its process>:<record of the process>"
std::string recordOf(const std::string& handle) {
  const bool ours = handle.starts_with(kHandlePrefix);
  const auto end = ours ? handle.find(':', kHandlePrefix.size()) : std::string::npos;
  TORCH_CHECK_VALUE(end != std::string::npos && end + 1 < handle.size(), "papilio: '", handle,
                    "' is no handle of this version; pass what get_reconfigure_handle() returned "
                    "on each member");
  return handle.substr(end + 1);
}

// A list says who has which rank; a set leaves it to us, and all members must decide alike.
Handles orderedHandles(const c10d::ReconfigureOptions& opts) {
  Handles out;
  if (const auto* list = std::get_if<std::vector<std::string>>(&opts.handles)) {
    out.texts = *list;
  } else {
    const auto& any = std::get<std::unordered_set<std::string>>(opts.handles);
    out.texts.assign(any.begin(), any.end());
    std::sort(out.texts.begin(), out.texts.end());
  }
  for (const auto& text : out.texts) {
    out.records.push_back(recordOf(text));
    TORCH_CHECK_VALUE(std::count(out.records.begin(), out.records.end(), out.records.back()) == 1,
                      "papilio: two of the handles are of one process (", out.records.back(),
                      "); a process can be in a group once");
  }
  return out;
}

GroupId identityOf(std::int64_t uuid, const Handles& handles) {
  auto hash = hashCombine(hashBytes("reconfigure"), static_cast<std::uint64_t>(uuid));
  for (const auto& text : handles.texts) hash = hashCombine(hash, hashBytes(text));
  return GroupId{static_cast<std::uint32_t>(hash ^ (hash >> 32))};
}

}  // namespace

std::string handleOf(std::uint64_t backend_number, const std::string& record) {
  return std::string(kHandlePrefix) + std::to_string(backend_number) + ":" + record;
}

std::pair<Rendezvous, Rank> membersOf(const c10d::ReconfigureOptions& opts,
                                      const std::string& own) {
  const auto handles = orderedHandles(opts);
  const auto mine = std::find(handles.texts.begin(), handles.texts.end(), own);
  TORCH_CHECK_VALUE(mine != handles.texts.end(), "papilio: this rank's handle is not among the ",
                    handles.texts.size(), " handles; only members may call reconfigure()");
  return {Rendezvous{identityOf(opts.uuid, handles), handles.records},
          Rank{static_cast<std::uint32_t>(mine - handles.texts.begin())}};
}

#endif

}  // namespace papilio::pg
