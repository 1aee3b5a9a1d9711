// TLS 1.3 on memory buffers. Both ends present a certificate that carries their Identity::proof.
// Names, dates and the system's certificate authorities play no part.
#pragma once

#include <memory>

#include "tls/identity.hpp"

struct ssl_ctx_st;
struct ssl_st;
struct x509_store_ctx_st;

namespace papilio::tls {

enum class Role : std::uint8_t { dialer, listener };

// The settings that all sessions of a process share.
class Context {
 public:
  explicit Context(const Identity& identity);  // throws std::runtime_error
  const Key& key() const { return key_; }

 private:
  friend class Session;
  Key owner_;
  Key key_;
  std::shared_ptr<ssl_ctx_st> context_;
};

class Session {
 public:
  // AES-GCM is safe for about 360 GB per key.
  static constexpr std::uint64_t kBytesPerKey = 16ULL << 30;

  Session(const Context& context, Role role, std::uint64_t bytes_per_key = kBytesPerKey);
  Session(const Session&) = delete;  // OpenSSL has its address
  Session& operator=(const Session&) = delete;

  // Appends the plain text of `received` to `plain`. Returns false if the session has failed.
  bool decrypt(ByteView received, Bytes& plain);
  // Appends what has to be sent to `wire`: the session's own messages, and then `plain`, which must
  // be empty until the session is established.
  void encrypt(ByteView plain, Bytes& wire);

  bool established() const { return established_; }
  const Member& peer() const { return peer_; }  // once it is established
  // The session has failed because the two ends belong to different jobs.
  bool foreign() const { return foreign_; }

 private:
  friend class Context;
  static int checkCertificate(x509_store_ctx_st* store, void* unused) noexcept;

  Key owner_;
  std::shared_ptr<ssl_st> ssl_;
  Member peer_;
  std::uint64_t bytes_per_key_;
  std::uint64_t under_key_ = 0;
  bool established_ = false;
  bool foreign_ = false;
  bool failed_ = false;
};

}  // namespace papilio::tls
