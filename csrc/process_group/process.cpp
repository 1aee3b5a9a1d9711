#include "process_group/process.hpp"

#include <torch/version.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <optional>
#include <stdexcept>

#include "control/control_plane.hpp"
#include "core/release.hpp"
#include "engine/origin.hpp"
#include "process_group/device/gpu_hooks.hpp"
#include "process_group/transports.hpp"
#include "ucx_transport/ucx_transport.hpp"

namespace papilio::pg {

namespace {

std::mutex instance_mutex;
std::weak_ptr<Process> instance;
std::optional<engine::Origin> instance_origin;

engine::LogLevel parseLevel(const std::string& text) {
  using engine::LogLevel;
  if (text == "debug") return LogLevel::debug;
  if (text == "info") return LogLevel::info;
  if (text == "error") return LogLevel::error;
  if (text == "off") return LogLevel::off;
  return LogLevel::warn;
}

// A host behind NAT has only private addresses, and finds out from that of the store.
bool isExposed(const ProcessSettings& settings, const control::Reach& reach, const Ports& ports) {
  if (settings.encryption == "off") return false;
  const bool own = !reach.addresses.empty() && control::isPublic(reach.addresses.front());
  // A cluster may keep its store on a public network and name a private one for the ranks.
  const bool store = !reach.addresses.empty() &&
                     control::addressTowards(settings.store) == reach.addresses.front() &&
                     control::isPublic(resolved(settings.store));
  return settings.exposed || own || store || control::isPublic(ports.control);
}

}  // namespace

std::string versions() {
  return "papilio " PAPILIO_VERSION " torch " TORCH_VERSION " ucx " + ucx::version();
}

Process::Process(const ProcessSettings& settings)
    : transport_(settings.transport),
      encryption_(settings.transport == "tls" ? "on" : settings.encryption),
      secret_(settings.secret),
      callbacks_(std::make_shared<CallbackThreads>()) {
  const auto callbacks = callbacks_;
  const auto threshold = parseLevel(settings.log_level);
  engine::EngineConfig config;
  config.versions = versions();
  // The progress thread must not wait for whoever reads stderr.
  config.log = [callbacks, threshold](engine::LogLevel level, const std::string& line) {
    if (level < threshold) return;
    callbacks->post([line] {
      std::fputs((line + "\n").c_str(), stderr);
      std::fflush(stderr);
    });
  };
  log_ = config.log;
  auto reach = control::reachOf(settings.interface, control::lookAround(settings.store));
  const auto log_line = [log = config.log](const std::string& line) {
    log(engine::LogLevel::info, "papilio: " + line);
  };
  const auto warn = [log = config.log](const std::string& line) {
    log(engine::LogLevel::warn, "papilio: " + line);
  };
  auto ports = portsFor(settings.listen, settings.announce, warn);
  const bool exposed = isExposed(settings, reach, ports);
  config.transports = transports(
      {settings.transport, std::move(reach), std::move(ports), secret_.value(), encryption_ == "on",
       exposed, settings.identity, versionText(PAPILIO_VERSION), link_access_, gpuHooks().sees_gpu},
      log_line, warn);
  engine_ = engine::Engine::start(std::move(config));
}

Process::~Process() {
  engine_->shutdown();
  engine_.reset();
  // Works may still hold the thread object: end the thread here, not wherever the last one goes.
  callbacks_->stop();
  watchdog_->stop();
}

std::shared_ptr<Process> Process::acquire(const std::string& transport,
                                          const std::function<ProcessSettings()>& settings) {
  std::lock_guard lock(instance_mutex);
  // After a fork the parent's threads do not exist here: start afresh.
  auto existing = instance_origin && instance_origin->here() ? instance.lock() : nullptr;
  if (existing && existing->transport() != transport) {
    throw std::invalid_argument("transport='" + transport + "': this process already runs with '" +
                                existing->transport() +
                                "', which all its groups share; set PAPILIO_TRANSPORT for all");
  }
  if (existing) return existing;
  auto fresh = std::make_shared<Process>(settings());
  instance = fresh;
  instance_origin.emplace();
  return fresh;
}

void Process::onBegan(const std::vector<std::string>& records) {
  if (haveTalked(records)) return;
  std::lock_guard lock(begun_mutex_);
  begun_.emplace_back(records.begin(), records.end());
}

bool Process::haveTalked(const std::vector<std::string>& records) {
  std::lock_guard lock(begun_mutex_);
  return std::any_of(begun_.begin(), begun_.end(), [&](const auto& group) {
    return std::all_of(records.begin(), records.end(),
                       [&](const auto& record) { return group.contains(record); });
  });
}

std::shared_ptr<Process> Process::current() {
  std::lock_guard lock(instance_mutex);
  return instance_origin && instance_origin->here() ? instance.lock() : nullptr;
}

}  // namespace papilio::pg
