// Checks the kernels and the routes on this hardware before a job relies on them. Each function
// blocks, and throws std::runtime_error with what went wrong.
#pragma once

#include "slices/exchange.hpp"
#include "slices/mesh.hpp"

namespace papilio::slices {

// Compares every kernel with the CPU.
void testKernels(Device& device);

// Averages changing patterns with the peers, which do the same, through every slot of a reused
// slab. Returns the time of a large average if it `measures`, and otherwise zero.
Duration testRoute(const Plan& plan, Device& device, Route& route, bool measures,
                   const Interrupt& interrupt);
// The size of the tensor of that average.
std::uint64_t timedBytes(const Plan& plan);

// Sends a pattern between two unconnected routes of this process, which are those of ranks 0 and 1.
void testLoopback(Device& device, AddressedRoute& sender, AddressedRoute& receiver,
                  const Interrupt& interrupt);

}  // namespace papilio::slices
