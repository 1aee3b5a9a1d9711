#include "ucx_transport/rendezvous_route.hpp"

#include <poll.h>
#include <sys/epoll.h>

#include <algorithm>
#include <chrono>
#include <list>
#include <map>
#include <mutex>

#include "tcp_transport/sockets.hpp"
#include "ucx_transport/address_choice.hpp"
#include "ucx_transport/settings.hpp"
#include "ucx_transport/ucx_context.hpp"

namespace papilio::ucx {

namespace {

using slices::Lease;
using slices::Transfer;

std::string gpuOnRail(const RendezvousConfig& config) {
  const std::vector<std::string> gpus = devicesLike(config.gpu);
  return config.rail < gpus.size() ? gpus[config.rail] : config.gpu;
}

// A context and the registrations of the slabs. Both live as long as the process, like the slabs.
class SlabContext {
 public:
  static SlabContext& of(const RendezvousConfig& config) {
    static std::mutex mutex;
    static auto* contexts =
        new std::map<std::tuple<std::string, slices::Place, std::string>, SlabContext>;
    const std::string network =
        config.over_tcp ? "tcp " + config.over_tcp->address : gpuOnRail(config);
    const std::lock_guard lock(mutex);
    return contexts->try_emplace({config.gpu, config.place, network}, config).first->second;
  }

  explicit SlabContext(const RendezvousConfig& config)
      : type_(config.place == slices::Place::device ? UCS_MEMORY_TYPE_CUDA : UCS_MEMORY_TYPE_HOST),
        context_(openRendezvousContext(gpuOnRail(config), type_ == UCS_MEMORY_TYPE_CUDA,
                                       config.over_tcp)) {
    ucp_context_attr_t attributes{};
    attributes.field_mask = UCP_ATTR_FIELD_MEMORY_TYPES;
    check(library.ucp_context_query(get(), &attributes), "querying a context");
    if (UCS_BIT_GET(attributes.memory_types, type_) == 0) {
      throw std::runtime_error("UCX " + library.version + " (" + library.path +
                               ") has no CUDA support");
    }
  }

  ucp_context_h get() const { return context_.get(); }

  ucp_request_param_t parametersFor(const slices::Block& slab) {
    const std::lock_guard lock(mutex_);
    ucp_mem_h& handle = handles_[slab.data];
    if (handle == nullptr) {
      ucp_mem_map_params_t region{};
      region.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH |
                          UCP_MEM_MAP_PARAM_FIELD_MEMORY_TYPE;
      region.address = slab.data;
      region.length = slab.bytes;
      region.memory_type = type_;
      check(library.ucp_mem_map(get(), &region, &handle), "registering a buffer (see `ulimit -l`)");
    }
    ucp_request_param_t parameters{};
    parameters.op_attr_mask = UCP_OP_ATTR_FIELD_MEMORY_TYPE | UCP_OP_ATTR_FIELD_MEMH;
    parameters.memory_type = type_;
    parameters.memh = handle;
    return parameters;
  }

 private:
  const ucs_memory_type_t type_;
  const ContextPtr context_;
  std::mutex mutex_;
  std::map<const std::byte*, ucp_mem_h> handles_;
};

// A worker and its unfinished requests. A rendezvous cannot be cancelled, so each request keeps its
// slab until UCX reports its end.
class Requests {
 public:
  struct Request {
    void* handle;
    Lease slab;
    Rank peer;
    std::uint32_t token;
    bool receives;
  };

  explicit Requests(ucp_context_h context)
      : events_(epoll_create1(EPOLL_CLOEXEC)),
        worker_(openWorker(context, 0, events_.get()).worker) {}

  ucp_worker_h worker() const { return worker_.get(); }
  int events() const { return events_.get(); }
  bool empty() const { return open_.empty(); }
  void add(Request request) { open_.push_back(std::move(request)); }

  // Calls `on_end` with each request that has ended, and its status.
  template <class OnEnd>
  unsigned progress(OnEnd on_end) {
    unsigned events = 0;
    for (unsigned more = 1; more != 0 && events < 64; events += more) {
      more = library.ucp_worker_progress(worker());
    }
    std::erase_if(open_, [&](const Request& request) {
      const ucs_status_t status = library.ucp_request_check_status(request.handle);
      if (status == UCS_INPROGRESS) return false;
      library.ucp_request_free(request.handle);
      on_end(request, status);
      return true;
    });
    return events;
  }

  // This ends only the receives whose senders have not begun.
  void cancelReceives() {
    for (const Request& request : open_) {
      if (request.receives) library.ucp_request_cancel(worker(), request.handle);
    }
  }

  bool settle() {
    progress([](const Request&, ucs_status_t) {});
    return open_.empty();
  }

 private:
  const engine::Descriptor events_;
  const WorkerPtr worker_;
  std::list<Request> open_;
};

// Holds the workers whose requests have outlived their routes. Each new route tries to free them.
void quarantine(std::unique_ptr<Requests> requests) {
  static std::mutex mutex;
  static auto* held = new std::list<std::unique_ptr<Requests>>;
  const std::lock_guard lock(mutex);
  held->remove_if([](const auto& earlier) { return earlier->settle(); });
  if (requests) held->push_back(std::move(requests));
}

class RendezvousRoute final : public slices::AddressedRoute {
 public:
  explicit RendezvousRoute(const RendezvousConfig& config) : me_(config.me), place_(config.place) {
    loadLibrary();
    quarantine(nullptr);
    const engine::Route route = config.over_tcp.value_or(engine::Route{});
    const AddressChoice choice(route);
    context_ = &SlabContext::of(config);
    requests_ = std::make_unique<Requests>(context_->get());
  }

  ~RendezvousRoute() override {
    ucp_request_param_t forced{};
    forced.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS;
    forced.flags = UCP_EP_CLOSE_FLAG_FORCE;
    for (const auto& [rank, peer] : peers_) {
      if (peer.endpoint == nullptr) continue;
      void* closing = library.ucp_ep_close_nbx(peer.endpoint, &forced);
      if (UCS_PTR_IS_PTR(closing)) requests_->add({closing, nullptr, rank, 0, false});
    }
    requests_->cancelReceives();
    const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(1);
    while (!requests_->settle()) {
      if (std::chrono::steady_clock::now() > deadline) {
        quarantine(std::move(requests_));
        return;
      }
      ::poll(nullptr, 0, 1);
    }
  }

  std::vector<std::byte> address() const override {
    ucp_address_t* address = nullptr;
    std::size_t size = 0;
    check(library.ucp_worker_get_address(requests_->worker(), &address, &size),
          "getting an address");
    const auto* first = reinterpret_cast<const std::byte*>(address);
    std::vector<std::byte> bytes(first, first + size);
    library.ucp_worker_release_address(requests_->worker(), address);
    return bytes;
  }

  void connect(Rank rank, std::span<const std::byte> address) override {
    Peer& peer = peers_[rank];
    ucp_ep_params_t parameters{};
    parameters.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS |
                            UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE | UCP_EP_PARAM_FIELD_ERR_HANDLER;
    parameters.address = reinterpret_cast<const ucp_address_t*>(address.data());
    parameters.err_mode = UCP_ERR_HANDLING_MODE_PEER;
    parameters.err_handler.arg = &peer;
    parameters.err_handler.cb = [](void* failed, ucp_ep_h, ucs_status_t status) {
      static_cast<Peer*>(failed)->status = status;
    };
    check(library.ucp_ep_create(requests_->worker(), &parameters, &peer.endpoint),
          "connecting to a peer");
  }

  slices::Place place() const override { return place_; }

  void send(const Lease& slab, const Transfer& transfer) override {
    Peer& peer = peers_.at(transfer.peer);
    const ucp_request_param_t parameters = context_->parametersFor(*slab);
    const ucp_tag_t tag = nextTag(me_, transfer.channel, peer.sent);
    track(library.ucp_tag_send_nbx(peer.endpoint, transfer.memory.data(), transfer.memory.size(),
                                   tag, &parameters),
          slab, transfer, false);
  }

  void receive(const Lease& slab, const Transfer& transfer) override {
    const ucp_request_param_t parameters = context_->parametersFor(*slab);
    const ucp_tag_t tag =
        nextTag(transfer.peer, transfer.channel, peers_.at(transfer.peer).received);
    track(library.ucp_tag_recv_nbx(requests_->worker(), transfer.memory.data(),
                                   transfer.memory.size(), tag, ~ucp_tag_t{0}, &parameters),
          slab, transfer, true);
  }

  void poll(std::vector<std::uint32_t>& ended) override {
    progress_ += requests_->progress([&](const Requests::Request& request, ucs_status_t status) {
      status == UCS_OK ? ended_.push_back(request.token)
                       : static_cast<void>(peers_.at(request.peer).status = status);
    });
    for (const auto& [rank, peer] : peers_) {
      if (peer.status != UCS_OK)
        check(peer.status, "a transfer with rank " + std::to_string(rank.value));
    }
    // Every peer has been reached once the first transfers have all ended.
    if (!has_adopted_ && !ended_.empty() && requests_->empty()) {
      has_adopted_ = true;
      tcp::adoptConnections();
    }
    ended.insert(ended.end(), ended_.begin(), ended_.end());
    ended_.clear();
  }

  int arm() override {
    const bool armed = ended_.empty() && library.ucp_worker_arm(requests_->worker()) == UCS_OK;
    return armed ? requests_->events() : -1;
  }

  std::uint64_t progress() const override { return progress_; }

 private:
  using Counts = std::array<std::uint32_t, slices::kChannels>;
  struct Peer {
    ucp_ep_h endpoint = nullptr;
    ucs_status_t status = UCS_OK;
    Counts sent{};
    Counts received{};
  };

  static ucp_tag_t nextTag(Rank sender, slices::Channel channel, Counts& counts) {
    const auto index = static_cast<std::size_t>(channel);
    return (ucp_tag_t{sender.value} * slices::kChannels + index) << 32 | counts[index]++;
  }

  void track(void* handle, const Lease& slab, const Transfer& transfer, bool receives) {
    if (UCS_PTR_IS_PTR(handle))
      return requests_->add({handle, slab, transfer.peer, transfer.token, receives});
    if (handle == nullptr) return ended_.push_back(transfer.token);
    peers_.at(transfer.peer).status = UCS_PTR_STATUS(handle);
  }

  const Rank me_;
  const slices::Place place_;
  SlabContext* context_ = nullptr;
  std::map<Rank, Peer> peers_;  // stable addresses: the error handlers have them
  std::unique_ptr<Requests> requests_;
  std::vector<std::uint32_t> ended_;
  std::uint64_t progress_ = 0;
  bool has_adopted_ = false;
};

}  // namespace

std::unique_ptr<slices::AddressedRoute> makeRendezvousRoute(const RendezvousConfig& config) {
  return std::make_unique<RendezvousRoute>(config);
}

std::uint8_t railOf(const std::string& gpu) {
  const std::vector<std::string> gpus = devicesLike(gpu);
  return static_cast<std::uint8_t>(std::ranges::find(gpus, gpu) - gpus.begin());
}

bool hasWantedCard() {
  const RdmaConfig rdma = rdmaOfThisProcess();
  return rdma.use != RdmaUse::off && !rdma.host.activePorts().empty();
}

bool userHasChosenInterfaces() { return userHasSetDevices(inspectRdmaHost()); }

std::string obstacleToRendezvous() {
  try {
    Config config;
    config.rdma = rdmaOfThisProcess();
    if (config.rdma.use == RdmaUse::off) return "PAPILIO_RDMA is off";
    requireRdma(config);
    return "";
  } catch (const std::exception& error) {
    return error.what();
  }
}

}  // namespace papilio::ucx
