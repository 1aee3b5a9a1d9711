// The RDMA cards of this host, and whether this process may use them.
#pragma once

#include <string>
#include <vector>

namespace papilio::ucx {

struct RdmaHost {
  struct Port {
    std::string name;     // "mlx5_0:1"
    std::string state;    // "ACTIVE"
    std::string place{};  // the card's folder below /sys/devices
  };
  std::vector<Port> ports;  // those that PAPILIO_UCX_NET_DEVICES, or else NCCL_IB_HCA, allows
  // PAPILIO_UCX_NET_DEVICES names nothing but cards, so it does not concern TCP.
  bool only_cards_chosen = false;
  bool has_device_files = false;
  bool can_lock_memory = false;

  std::vector<std::string> activePorts() const;
  // The active ports with the fewest PCIe bridges between them and the device at that PCI address.
  // GPUs that have the same such ports divide them. It reads /sys below `root`.
  std::vector<std::string> portsNear(const std::string& address,
                                     const std::string& root = "") const;
  // Returns what prevents RDMA and how to fix it, or an empty string.
  std::string obstacle() const;
};

// Reads /sys and /dev below `root`.
RdmaHost inspectRdmaHost(const std::string& root = "");
// The PCI addresses of all devices of the same vendor and class as this one, in ascending order.
std::vector<std::string> devicesLike(const std::string& address, const std::string& root = "");

}  // namespace papilio::ucx
