#include "shm_transport/life_sign.hpp"

#include <linux/futex.h>

#include <cstring>
#include <stdexcept>
#include <string>

namespace papilio::shm {

LifeSign::LifeSign(pthread_mutex_t& mutex) : mutex_(mutex) {
  pthread_mutexattr_t kind;
  pthread_mutexattr_init(&kind);
  pthread_mutexattr_setrobust(&kind, PTHREAD_MUTEX_ROBUST);
  pthread_mutexattr_setpshared(&kind, PTHREAD_PROCESS_SHARED);
  int error = pthread_mutex_init(&mutex_, &kind);
  pthread_mutexattr_destroy(&kind);
  // Nobody else locks it. A call that cannot block also keeps it out of the order of locks.
  if (error == 0) error = pthread_mutex_trylock(&mutex_);
  if (error != 0) throw std::runtime_error(std::string("robust mutex: ") + std::strerror(error));
}

LifeSign::~LifeSign() {
  pthread_mutex_unlock(&mutex_);
  pthread_mutex_destroy(&mutex_);
}

// To lock it would need memory that can be written. Its first word is the futex that the kernel
// marks, in every version of glibc (it is part of its binary interface).
bool endedWith(const pthread_mutex_t& mutex) {
  const auto word = __atomic_load_n(&mutex.__data.__lock, __ATOMIC_ACQUIRE);
  return (static_cast<unsigned>(word) & FUTEX_OWNER_DIED) != 0;
}

}  // namespace papilio::shm
