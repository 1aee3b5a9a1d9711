// What a group runs with: papilio.Options as resolved in Python, and the form in which torch
// carries it from a group to the groups split from it.
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <chrono>
#include <cstddef>
#include <string>
#include <utility>

#include "fault/options.hpp"
#include "process_group/torch_compat.hpp"

namespace papilio::pg {

// papilio.Options, resolved and validated in Python.
struct Settings {
  fault::GroupOptions group;
  std::string fingerprint;
  std::string interface;
  std::string listen;    // the port of the control listener; the transport uses the next
  std::string announce;  // where the others reach it, if elsewhere
  std::string transport = "auto";
  std::string encryption = "auto";
  std::string gpu_direct = "auto";
  std::string log_level = "warn";
  std::string substitute = "raise";
  std::string hierarchy = "auto";
  std::string host_backend = "auto";  // adds up tensors on devices within a host
  Duration gpu_timeout = 120s;
  std::size_t report_history = 256;

  // Whether the program has asked for a host backend by its name.
  bool namesHostBackend() const {
    return !host_backend.empty() && host_backend != "auto" && host_backend != "off";
  }
};

struct OptionsPapilio final : compat::Options {
  explicit OptionsPapilio(Settings values, std::chrono::milliseconds limit = kBackendDefaultTimeout)
      : Options("papilio", limit), settings(std::move(values)) {}

  c10::intrusive_ptr<c10d::Backend::Options> clone() const override {
    return c10::make_intrusive<OptionsPapilio>(*this);
  }

  Settings settings;
};

}  // namespace papilio::pg
