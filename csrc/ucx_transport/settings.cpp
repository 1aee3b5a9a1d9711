#include "ucx_transport/settings.hpp"

#include <dlfcn.h>
#include <strings.h>
#include <unistd.h>

#include <algorithm>
#include <cstddef>
#include <cstdlib>
#include <map>
#include <set>
#include <sstream>
#include <stdexcept>
#include <string_view>

#include "ucx_transport/ucx_transport.hpp"

namespace papilio::ucx {

namespace {

constexpr std::string_view kPrefix = "PAPILIO_UCX_";

using Values = std::map<std::string, std::string>;  // by name

bool isTable(const ucs_config_field_t& field) {
  return field.parser.read == library.ucs_config_sscanf_table;
}

// The fields of a table with the values that they have when nobody sets them.
void addDefaults(const ucs_config_field_t* field, const std::string& prefix, Values& out) {
  for (; field->name != nullptr; ++field) {
    if (field->dfl_value == nullptr || field->offset == UCS_CONFIG_DEPRECATED_FIELD_OFFSET)
      continue;
    if (!isTable(*field)) {
      out[prefix + field->name] = field->dfl_value;
      continue;
    }
    // Of a table within, whose fields go by the name of the outer one too: "NAME=value;NAME=value".
    addDefaults(static_cast<const ucs_config_field_t*>(field->parser.arg), prefix, out);
    std::istringstream others(field->dfl_value);
    for (std::string one; std::getline(others, one, ';');) {
      const auto sign = one.find('=');
      if (sign != std::string::npos) out[prefix + one.substr(0, sign)] = one.substr(sign + 1);
    }
  }
}

// A field of an inner table also has that table's prefix: IB_TRAFFIC_CLASS sets
// RC_MLX5_TRAFFIC_CLASS, UD_VERBS_TRAFFIC_CLASS and the others at once.
void addInheritedNames(const ucs_config_field_t* field, std::set<std::string>& out) {
  for (; field->name != nullptr; ++field) {
    if (!isTable(*field)) continue;
    const auto* inner = static_cast<const ucs_config_field_t*>(field->parser.arg);
    Values values;
    addDefaults(inner, field->name, values);
    for (const auto& [name, value] : values) out.insert(name);
    addInheritedNames(inner, out);
  }
}

const void* fileOf(const void* address) {
  Dl_info info{};
  return dladdr(address, &info) != 0 ? info.dli_fbase : nullptr;
}

struct Known {
  Values ours;    // of contexts and transports
  Values shared;  // of the whole process: read when the library was loaded, not ours to change
  std::set<std::string> inherited;
};

Known defaults() {
  Known out;
  const void* shared = fileOf(library.tables);
  for (const auto* link = library.tables->next; link != library.tables; link = link->next) {
    const auto* entry = reinterpret_cast<const ucs_config_global_list_entry_t*>(
        reinterpret_cast<const std::byte*>(link) - offsetof(ucs_config_global_list_entry_t, list));
    if (entry->table == nullptr) continue;
    addDefaults(entry->table, entry->prefix == nullptr ? "" : entry->prefix,
                fileOf(entry->table) == shared ? out.shared : out.ours);
    addInheritedNames(entry->table, out.inherited);
  }
  return out;
}

// Clusters set these for all hosts, including those whose UCX was built without RDMA.
bool isOfMissingRdma(const std::string& name, const Known& known) {
  const std::string family = name.substr(0, name.find('_'));
  const bool rdma = family == "IB" || family == "RC" || family == "DC" || family == "UD";
  return rdma && !known.inherited.contains("IB_TRAFFIC_CLASS");
}

// A UCX with verbs has about a thousand settings, and searches all of them for each change. Those
// of unused transports are left alone, because a context may open during a handshake.
bool isOfUnusedTransport(const std::string& name, bool uses_rc) {
  const std::string family = name.substr(0, name.find('_'));
  if (family == "RC" || family == "UD") return !uses_rc || name.starts_with("RC_GDA_");
  return family == "DC" || family == "GGA" || family == "SRD";
}

bool set(ucp_config_t* settings, const std::string& name, const std::string& value) {
  return library.ucp_config_modify(settings, name.c_str(), value.c_str()) == UCS_OK;
}

}  // namespace

bool userHasSetTcp() {
  for (char** variable = environ; *variable != nullptr; ++variable) {
    const std::string_view text(*variable);
    if (text.starts_with("PAPILIO_UCX_TCP_") || text.starts_with("PAPILIO_UCX_TLS=")) return true;
  }
  return false;
}

bool userHasSetTransports() { return std::getenv("PAPILIO_UCX_TLS") != nullptr; }

bool userHasSetDevices(const RdmaHost& host) {
  return std::getenv("PAPILIO_UCX_NET_DEVICES") != nullptr &&
         (userHasSetTransports() || !host.only_cards_chosen);
}

bool hasVerbs() { return defaults().inherited.contains("IB_TRAFFIC_CLASS"); }

RdmaConfig rdmaOfThisProcess() {
  const auto variable = [](const char* name) -> std::string {
    const char* value = std::getenv(name);
    return value != nullptr ? value : "";
  };
  const std::string choice = variable("PAPILIO_RDMA");
  const bool off = strcasecmp(choice.c_str(), "off") == 0;
  if (!off && !choice.empty() && strcasecmp(choice.c_str(), "auto") != 0) {
    throw std::invalid_argument("papilio: PAPILIO_RDMA='" + choice +
                                "' is not allowed: it must be 'auto' or 'off'");
  }
  const std::string local = variable("LOCAL_WORLD_SIZE");
  const std::string store = variable("MASTER_ADDR");
  const bool local_store = store == "localhost" || store == "::1" || store.starts_with("127.");
  const bool one_host = local.empty() ? local_store : local == variable("WORLD_SIZE");
  return {off ? RdmaUse::off : RdmaUse::other_hosts, inspectRdmaHost(), !one_host};
}

SettingsPtr settingsWith(const std::vector<Setting>& chosen) {
  ucp_config_t* raw = nullptr;
  if (library.ucp_config_read(nullptr, nullptr, &raw) != UCS_OK) {
    throw std::runtime_error("UCX can not read its configuration");
  }
  SettingsPtr settings(raw);
  // UCX has read UCX_* by now, whatever prefix it is given, and reads those of transports later.
  const Known known = defaults();
  const bool uses_rc = std::ranges::any_of(
      chosen, [](const Setting& one) { return one.name == "TLS" && one.value.starts_with("rc"); });
  const bool uses_any = userHasSetTransports();
  for (const auto& [name, value] : known.ours) {
    if (uses_any || !isOfUnusedTransport(name, uses_rc)) set(raw, name, value);
  }
  std::set<std::string> fixed_names;
  for (const auto& [name, value, optional, fixed] : chosen) {
    if (fixed) fixed_names.insert(name);
    if (set(raw, name, value) || optional) continue;
    throw std::runtime_error("UCX " + library.version + " rejects " + name + "=" + value);
  }
  for (char** variable = environ; *variable != nullptr; ++variable) {
    const std::string_view text(*variable);
    const auto sign = text.find('=');
    if (!text.starts_with(kPrefix) || sign == std::string_view::npos) continue;
    const std::string name(text.substr(kPrefix.size(), sign - kPrefix.size()));
    const std::string value(text.substr(sign + 1));
    if (known.shared.contains(name) || isOfMissingRdma(name, known)) continue;
    if (fixed_names.contains(name)) continue;
    const bool exists = known.ours.contains(name) || known.inherited.contains(name);
    if (exists && set(raw, name, value)) continue;
    throw std::runtime_error("UCX " + library.version + " rejects " + std::string(text));
  }
  return settings;
}

}  // namespace papilio::ucx
