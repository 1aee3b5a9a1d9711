// A request from another thread to the thread that drives the engine: a callable without arguments
// that runs once. A collective's call and its request fit into it without an allocation.
#pragma once

#include <cstddef>
#include <memory>
#include <new>
#include <type_traits>
#include <utility>

namespace papilio::engine {

class Command {
 public:
  Command() = default;
  template <class Action>
    requires(!std::is_same_v<std::decay_t<Action>, Command>)
  Command(Action&& action) {  // NOLINT(google-explicit-constructor): as std::function
    using Stored = std::decay_t<Action>;
    if constexpr (fits<Stored>()) {
      ::new (static_cast<void*>(storage_)) Stored(std::forward<Action>(action));
      kind_ = &kInside<Stored>;
    } else {
      *this = [stored = std::make_unique<Stored>(std::forward<Action>(action))] { (*stored)(); };
    }
  }
  Command(Command&& other) noexcept { take(other); }
  Command& operator=(Command&& other) noexcept {
    if (this != &other) {
      reset();
      take(other);
    }
    return *this;
  }
  ~Command() { reset(); }

  void operator()() { kind_->run(storage_); }
  void reset() {
    if (kind_ != nullptr) std::exchange(kind_, nullptr)->destroy(storage_);
  }

 private:
  static constexpr std::size_t kCapacity = 352;
  struct Kind {
    void (*run)(void* stored);
    void (*move)(void* from, void* to);  // and destroys what it leaves
    void (*destroy)(void* stored);
  };
  template <class Stored>
  static constexpr bool fits() {
    return sizeof(Stored) <= kCapacity && alignof(Stored) <= alignof(std::max_align_t) &&
           std::is_nothrow_move_constructible_v<Stored>;
  }
  template <class Stored>
  static constexpr Kind kInside{
      [](void* stored) { (*static_cast<Stored*>(stored))(); },
      [](void* from, void* to) {
        ::new (to) Stored(std::move(*static_cast<Stored*>(from)));
        std::destroy_at(static_cast<Stored*>(from));
      },
      [](void* stored) { std::destroy_at(static_cast<Stored*>(stored)); }};

  void take(Command& other) {
    if (other.kind_ != nullptr) other.kind_->move(other.storage_, storage_);
    kind_ = std::exchange(other.kind_, nullptr);
  }

  const Kind* kind_ = nullptr;  // nullptr: empty
  alignas(std::max_align_t) std::byte storage_[kCapacity];
};

}  // namespace papilio::engine
