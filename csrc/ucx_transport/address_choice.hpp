// UCX binds to the first address of an interface and has no setting to choose another one.
#pragma once

#include "engine/transport.hpp"

namespace papilio::ucx {

// While this object lives, UCX sees the route's address as the only one of its interface. Only the
// calling thread is affected, and nothing is changed if UCX would choose that address anyway.
// Requires loadLibrary(). Throws std::runtime_error if the choice cannot be made.
class AddressChoice {
 public:
  explicit AddressChoice(const engine::Route& route);
  ~AddressChoice();
  AddressChoice(const AddressChoice&) = delete;
  AddressChoice& operator=(const AddressChoice&) = delete;
};

}  // namespace papilio::ucx
