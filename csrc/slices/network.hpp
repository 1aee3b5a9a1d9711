// One rank's connections to the other nodes, and the thread that uses them. The thread connects,
// tests the routes and then runs attempts. CUDA calls can block it, so its owner keeps the time,
// and no method blocks. After any failure the network is unusable, and the ranks start a new one.
#pragma once

#include <functional>
#include <future>
#include <memory>
#include <string>

#include "slices/mesh.hpp"
#include "slices/pipeline.hpp"
#include "slices/rails.hpp"

namespace papilio::slices {

class Network {
 public:
  struct Config {
    Plan plan;
    Device& device;
    std::uint8_t routes;  // to test; see fault::bitOf()
    Duration patience;
    Rail rail;  // of this rank's GPU
    Mesh::OpenSocket open_socket;
    // `socket` is connected to a peer. Throws if the route is not available.
    std::function<std::unique_ptr<AddressedRoute>(fault::GpuRoute route, Rail rail, int socket)>
        open_route;
    bool competes = false;  // with NCCL, so even a single route is timed
  };
  struct Tested {
    bool passed = false;
    Duration time{};
    std::string problem;
  };
  using Tests = std::array<Tested, fault::kGpuRoutes>;
  struct Batch {
    fault::Nodes nodes;  // with the current weights
    std::vector<BatchEntry> entries;
    fault::GpuRoute route;
    Lease slab;
    NodeCollectives* collectives;
  };
  using Outcome = Pipeline::Outcome;

  explicit Network(Config config);
  ~Network();  // cancels
  Network(const Network&) = delete;
  Network& operator=(const Network&) = delete;

  const Plan& plan() const;
  const std::shared_future<Tests>& started() const { return started_; }
  // The batch follows those that are under way. The future holds a DeviceError if the GPU has
  // failed. Once it is ready, no stream of the network uses the batch's memory any more.
  std::future<Outcome> run(Batch batch);
  // Any thread must call the returned function when one of the batch's collectives has ended.
  std::function<void()> waker() const;
  // Changes as long as an attempt gets on.
  std::uint64_t progress() const;
  void cancel(const std::string& why);

 private:
  class Worker;
  std::shared_ptr<Worker> worker_;
  std::shared_future<Tests> started_;
};

}  // namespace papilio::slices
