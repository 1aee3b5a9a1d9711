#include "tls/session.hpp"

#include <openssl/ssl.h>
#include <openssl/x509.h>

#include "tls/openssl.hpp"

namespace papilio::tls {

namespace {

// Identifiers below 2.25 are UUIDs and need no registration.
constexpr const char* kProofOid = "2.25.212684793527740912358847102365918470431";
constexpr long kLargestCertificate = 2048;

auto proofOid() { return own(OBJ_txt2obj(kProofOid, 1), ASN1_OBJECT_free); }

auto makeCertificate(EVP_PKEY* key, ByteView proof) {
  const auto data = own(ASN1_OCTET_STRING_new(), ASN1_OCTET_STRING_free);
  require(ASN1_OCTET_STRING_set(data.get(), in(proof), static_cast<int>(proof.size())) == 1,
          "make a certificate");
  const auto extension = own(X509_EXTENSION_create_by_OBJ(nullptr, proofOid().get(), 0, data.get()),
                             X509_EXTENSION_free);
  auto certificate = own(X509_new(), X509_free);
  X509* x509 = certificate.get();
  require(X509_set_version(x509, 2) == 1 &&
              ASN1_TIME_set(X509_getm_notBefore(x509), 0) != nullptr &&
              ASN1_TIME_set(X509_getm_notAfter(x509), 0) != nullptr &&
              X509_set_pubkey(x509, key) == 1 && X509_add_ext(x509, extension.get(), -1) == 1 &&
              X509_sign(x509, key, nullptr) > 0,
          "make a certificate");
  return certificate;
}

std::optional<Member> memberOf(const X509* certificate, const Key& owner) {
  const EVP_PKEY* offered = X509_get0_pubkey(certificate);
  const int place = X509_get_ext_by_OBJ(certificate, proofOid().get(), -1);
  Key key{};
  std::size_t size = key.size();
  if (offered == nullptr || place < 0 || EVP_PKEY_id(offered) != EVP_PKEY_ED25519 ||
      EVP_PKEY_get_raw_public_key(offered, out(key), &size) != 1) {
    return std::nullopt;
  }
  const auto* data = X509_EXTENSION_get_data(X509_get_ext(certificate, place));
  const std::span proof(ASN1_STRING_get0_data(data), ASN1_STRING_length(data));
  return checkProof(owner, key, std::as_bytes(proof));
}

}  // namespace

Context::Context(const Identity& identity)
    : owner_(identity.owner),
      key_(publicKey(identity.seed)),
      context_(own(SSL_CTX_new(TLS_method()), SSL_CTX_free)) {
  SSL_CTX* context = context_.get();
  const auto key = privateKey(identity.seed);
  require(
      SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION) == 1 &&
          SSL_CTX_use_certificate(context, makeCertificate(key.get(), identity.proof).get()) == 1 &&
          SSL_CTX_use_PrivateKey(context, key.get()) == 1 &&
          SSL_CTX_set_num_tickets(context, 0) == 1,
      "set up TLS 1.3");
  // A resumed TLS session would skip the check of the certificate.
  SSL_CTX_set_options(context, SSL_OP_NO_TICKET);
  SSL_CTX_set_session_cache_mode(context, SSL_SESS_CACHE_OFF);
  SSL_CTX_set_mode(context, SSL_MODE_NO_AUTO_CHAIN);
  SSL_CTX_set_max_cert_list(context, kLargestCertificate);
  SSL_CTX_set_verify(context, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, nullptr);
  SSL_CTX_set_cert_verify_callback(context, &Session::checkCertificate, nullptr);
}

Session::Session(const Context& context, Role role, std::uint64_t bytes_per_key)
    : owner_(context.owner_),
      ssl_(own(SSL_new(context.context_.get()), SSL_free)),
      bytes_per_key_(bytes_per_key) {
  SSL_set0_rbio(ssl_.get(), own(BIO_new(BIO_s_mem()), BIO_vfree).release());
  SSL_set0_wbio(ssl_.get(), own(BIO_new(BIO_s_mem()), BIO_vfree).release());
  SSL_set_app_data(ssl_.get(), this);
  if (role == Role::listener) {
    SSL_set_accept_state(ssl_.get());
  } else {
    SSL_connect(ssl_.get());  // writes the first message
  }
}

// OpenSSL itself verifies afterwards that the peer has the certificate's private key.
int Session::checkCertificate(X509_STORE_CTX* store, void* /*unused*/) noexcept try {
  const auto* ssl =
      static_cast<SSL*>(X509_STORE_CTX_get_ex_data(store, SSL_get_ex_data_X509_STORE_CTX_idx()));
  auto& session = *static_cast<Session*>(SSL_get_app_data(ssl));
  if (const auto member = memberOf(X509_STORE_CTX_get0_cert(store), session.owner_)) {
    session.peer_ = *member;
    return 1;
  }
  session.foreign_ = true;
  X509_STORE_CTX_set_error(store, X509_V_ERR_CERT_UNTRUSTED);
  return 0;
} catch (const std::exception&) {
  return 0;
}

bool Session::decrypt(ByteView received, Bytes& plain) {
  const int size = static_cast<int>(received.size());
  if (failed_ ||
      (size != 0 && BIO_write(SSL_get_rbio(ssl_.get()), received.data(), size) != size)) {
    return false;
  }
  ERR_clear_error();
  std::array<std::byte, SSL3_RT_MAX_PLAIN_LENGTH> record;
  int got = 0;
  while ((got = SSL_read(ssl_.get(), record.data(), static_cast<int>(record.size()))) > 0) {
    plain.insert(plain.end(), record.begin(), record.begin() + got);
  }
  failed_ = SSL_get_error(ssl_.get(), got) != SSL_ERROR_WANT_READ;
  foreign_ = foreign_ || ERR_GET_REASON(ERR_peek_error()) == SSL_R_SSLV3_ALERT_BAD_CERTIFICATE;
  ERR_clear_error();
  established_ = established_ || (!failed_ && SSL_is_init_finished(ssl_.get()) == 1);
  return !failed_;
}

void Session::encrypt(ByteView plain, Bytes& wire) {
  if (!plain.empty() && !failed_) {
    under_key_ += plain.size();
    if (under_key_ > bytes_per_key_ &&
        SSL_key_update(ssl_.get(), SSL_KEY_UPDATE_NOT_REQUESTED) == 1) {
      under_key_ = plain.size();
    }
    failed_ = SSL_write(ssl_.get(), plain.data(), static_cast<int>(plain.size())) <= 0;
    if (failed_) ERR_clear_error();
  }
  BIO* output = SSL_get_wbio(ssl_.get());
  const std::size_t pending = BIO_ctrl_pending(output);
  if (pending == 0) return;
  wire.resize(wire.size() + pending);
  BIO_read(output, &wire[wire.size() - pending], static_cast<int>(pending));
}

}  // namespace papilio::tls
