// What happens to a rank, in the words of the traces that people read (scenarios/README.txt).
#pragma once

#include <string>

#include "core/control_message.hpp"
#include "core/time.hpp"
#include "core/wire.hpp"
#include "fault/report.hpp"

namespace papilio::sim {

// "CONTRIB seq 7 chunk 2 late"
std::string words(const DataHeader& header);
// "EVENT peer_lost rank 2 (dead) seq 7: …"
std::string words(const fault::Event& event);
// "RETURNS seq 7 complete [0,40000)=reduced{0,1,2,3}"
std::string words(Seq seq, const fault::Report& report, const fault::RoundError& error);
// "    12.345 ms  2  " and what it did.
std::string stamped(Duration when, Rank rank, const std::string& what);

}  // namespace papilio::sim
