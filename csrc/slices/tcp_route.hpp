// The route over the mesh's own connections, between pinned slabs. Its threads do nothing but move
// bytes to and from the kernel.
#pragma once

#include <memory>

#include "slices/mesh.hpp"
#include "slices/route.hpp"

namespace papilio::slices {

// Each direction has a thread, and with `thread_per_channel` each channel has its own two. The mesh
// must outlive the route.
std::unique_ptr<Route> makeTcpRoute(const Mesh& mesh, bool thread_per_channel);

}  // namespace papilio::slices
