// Memory for a handler that is set up again and again, and of which only one waits at a time.
#pragma once

#include <array>
#include <cstddef>
#include <new>

namespace papilio::control {

class HandlerMemory {
 public:
  // Use it as a handler's allocator: asio::bind_allocator(memory.allocator(), handler).
  template <class T>
  class Allocator {
   public:
    using value_type = T;
    explicit Allocator(HandlerMemory& storage) : storage_(&storage) {}
    template <class Other>
    Allocator(const Allocator<Other>& other)  // NOLINT(google-explicit-constructor): as asked for
        : storage_(other.storage()) {}
    T* allocate(std::size_t count) { return static_cast<T*>(storage_->take(count * sizeof(T))); }
    void deallocate(T* memory, std::size_t) { storage_->giveBack(memory); }
    HandlerMemory* storage() const { return storage_; }
    bool operator==(const Allocator&) const = default;

   private:
    HandlerMemory* storage_;
  };
  Allocator<std::byte> allocator() { return Allocator<std::byte>(*this); }

 private:
  // asio gives it back before it calls the handler, which lets the next one be set up.
  void* take(std::size_t bytes) {
    if (taken_ || bytes > storage_.size()) return ::operator new(bytes);
    taken_ = true;
    return storage_.data();
  }
  void giveBack(void* memory) {
    if (memory != storage_.data()) return ::operator delete(memory);
    taken_ = false;
  }

  alignas(std::max_align_t) std::array<std::byte, 256> storage_;
  bool taken_ = false;
};

}  // namespace papilio::control
