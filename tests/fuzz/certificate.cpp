// No input but the real proof authenticates a key, and no input establishes a TLS session.
#include <algorithm>

#include "fuzz/fuzz.hpp"
#include "tls/session.hpp"

namespace papilio::fuzz {

namespace {

const tls::Identity& identity() {
  static const tls::Identity fixed = [] {
    const tls::Key seed{};
    const tls::Key key = tls::publicKey(seed);
    return tls::makeIdentity(key, tls::issueTicket(seed, {key, 1, 2, 3}), seed, seed);
  }();
  return fixed;
}

const tls::Context& context() {
  static const tls::Context fixed(identity());
  return fixed;
}

}  // namespace

std::vector<Bytes> seeds() {
  Bytes first_message;
  tls::Session(context(), tls::Role::dialer).encrypt({}, first_message);
  return {identity().proof, first_message};
}

bool parseOne(std::span<const std::byte> input) {
  const bool proves = tls::checkProof(identity().owner, context().key(), input).has_value();
  require(proves == std::ranges::equal(input, identity().proof));
  tls::Session listener(context(), tls::Role::listener);
  Bytes plain;
  const bool continues = listener.decrypt(input, plain);
  require(plain.empty() && !listener.established());
  return proves || continues;
}

}  // namespace papilio::fuzz
