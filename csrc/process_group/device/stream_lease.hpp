// Assigns torch's pooled streams to collectives. The pool hands out 32 streams in turn, whether or
// not they are in use, so Papilio keeps track of its own users for the whole process. Thread-safe.
#pragma once

#include <c10/core/Stream.h>

namespace papilio::pg {

struct StreamLease {
  c10::Stream stream;
  // False when the pool is exhausted. All such leases share one stream, which must never be gated.
  bool exclusive;
};

StreamLease leaseStream(c10::Device device);
void returnStream(const StreamLease& lease);

}  // namespace papilio::pg
