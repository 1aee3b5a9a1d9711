// UCX's functions are loaded at their first use, so the other transports also work without UCX.
#pragma once

#include <ucp/api/ucp.h>
extern "C" {
#include <ucs/config/parser.h>
#include <ucs/sys/sock.h>
}

#include <string>

namespace papilio::ucx {

#define PAPILIO_UCP_FUNCTIONS(X)    \
  X(ucp_am_send_nbx)                \
  X(ucp_cleanup)                    \
  X(ucp_config_modify)              \
  X(ucp_config_read)                \
  X(ucp_config_release)             \
  X(ucp_context_query)              \
  X(ucp_ep_close_nbx)               \
  X(ucp_ep_create)                  \
  X(ucp_ep_query)                   \
  X(ucp_get_version)                \
  X(ucp_init_version)               \
  X(ucp_mem_map)                    \
  X(ucp_request_cancel)             \
  X(ucp_request_check_status)       \
  X(ucp_request_free)               \
  X(ucp_tag_recv_nbx)               \
  X(ucp_tag_send_nbx)               \
  X(ucp_worker_arm)                 \
  X(ucp_worker_create)              \
  X(ucp_worker_destroy)             \
  X(ucp_worker_get_address)         \
  X(ucp_worker_progress)            \
  X(ucp_worker_release_address)     \
  X(ucp_worker_set_am_recv_handler) \
  X(ucs_config_sscanf_table)        \
  X(ucs_socket_send)                \
  X(ucs_status_string)

// Of the interface that is used here.
inline constexpr unsigned kUcxMajor = 1;
inline constexpr unsigned kOldestUcxMinor = 17;

struct Library {
#define PAPILIO_UCP_POINTER(function) decltype(&::function) function = nullptr;
  PAPILIO_UCP_FUNCTIONS(PAPILIO_UCP_POINTER)
#undef PAPILIO_UCP_POINTER
  const ucs_list_link_t* tables = nullptr;  // all settings that there are
  const void* transports = nullptr;         // an address in libuct
  std::string version;                      // "1.22.0"
  std::string path;
};

// Empty until loadLibrary() has returned.
extern Library library;

// Any thread. Throws std::runtime_error with one line that says what is missing.
void loadLibrary();

}  // namespace papilio::ucx
