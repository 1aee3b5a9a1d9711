// An eventfd, by which one thread ends the wait of another.
#pragma once

#include <sys/eventfd.h>

#include <cerrno>
#include <system_error>

#include "engine/descriptor.hpp"

namespace papilio::slices {

class Wakeup {
 public:
  Wakeup() : descriptor_(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
    if (!descriptor_) throw std::system_error(errno, std::generic_category(), "eventfd");
  }

  int descriptor() const { return descriptor_.get(); }
  void signal() const { eventfd_write(descriptor_.get(), 1); }
  void clear() const {
    eventfd_t count = 0;
    eventfd_read(descriptor_.get(), &count);
  }

 private:
  engine::Descriptor descriptor_;
};

}  // namespace papilio::slices
