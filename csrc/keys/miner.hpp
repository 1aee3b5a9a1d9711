// What a miner needs to talk to validators: TLS sessions.
#pragma once

#include <pybind11/pybind11.h>

namespace papilio::keys {

void bindMiner(pybind11::module_& m);

}  // namespace papilio::keys
