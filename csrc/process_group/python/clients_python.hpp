// The binding of control/clients/service.hpp.
#pragma once

#include <pybind11/pybind11.h>

#include "process_group/links.hpp"

namespace papilio::pg {

// The constructor opens the service.
class ClientPort {
 public:
  explicit ClientPort(LinkClient links);
  static void bind(pybind11::module_& m);

 private:
  using Messages = std::vector<std::pair<control::ClientId, std::string>>;

  pybind11::list receive(double timeout) const;
  void send(Messages messages) const;

  LinkClient links_;
};

}  // namespace papilio::pg
