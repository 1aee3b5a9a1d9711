#include "shm_transport/sealed_memory.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <stdexcept>
#include <string>
#include <utility>

#include "engine/descriptor.hpp"

namespace papilio::shm {

namespace {

constexpr int kSeals = F_SEAL_SHRINK | F_SEAL_GROW;

[[noreturn]] void fail(const std::string& what) {
  throw std::runtime_error(what + ": " + std::strerror(errno));
}

std::byte* mapOf(std::uint32_t pid, int fd, std::uint64_t bytes, bool writes) {
  const std::string path = "/proc/" + std::to_string(pid) + "/fd/" + std::to_string(fd);
  const engine::Descriptor file{
      open(path.c_str(), (writes ? O_RDWR : O_RDONLY) | O_CLOEXEC | O_NONBLOCK)};
  if (!file) fail("opening " + path + " (same user needed)");
  struct stat info{};
  if (fstat(file.get(), &info) != 0) fail("looking at " + path);
  const int seals = fcntl(file.get(), F_GET_SEALS);
  if (!S_ISREG(info.st_mode) || seals < 0 || (seals & kSeals) != kSeals ||
      static_cast<std::uint64_t>(info.st_size) != bytes) {
    throw std::runtime_error(path + " is not a segment of this version");
  }
  void* map =
      mmap(nullptr, bytes, PROT_READ | (writes ? PROT_WRITE : 0), MAP_SHARED, file.get(), 0);
  if (map == MAP_FAILED) fail("mapping " + path);
  madvise(map, bytes, MADV_DONTFORK);
  return static_cast<std::byte*>(map);
}

}  // namespace

SealedMemory::SealedMemory(std::uint64_t bytes) : bytes_(bytes) {
  fd_ = memfd_create("papilio", MFD_CLOEXEC | MFD_ALLOW_SEALING);
  if (fd_ < 0) fail("creating shared memory (memfd_create)");
  void* map = MAP_FAILED;
  if (ftruncate(fd_, static_cast<off_t>(bytes)) == 0 &&
      fcntl(fd_, F_ADD_SEALS, kSeals | F_SEAL_SEAL) == 0) {
    map = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd_, 0);
  }
  if (map == MAP_FAILED) {
    const int error = errno;
    close(fd_);
    errno = error;
    fail("mapping shared memory");
  }
  base_ = static_cast<std::byte*>(map);
  // A child of fork() must not write here.
  madvise(base_, bytes, MADV_DONTFORK);
}

SealedMemory::SealedMemory(std::uint32_t pid, int fd, std::uint64_t bytes)
    : bytes_(bytes), base_(mapOf(pid, fd, bytes, true)) {}

SealedMemory::~SealedMemory() {
  munmap(base_, bytes_);
  closeFile();
}

void SealedMemory::closeFile() {
  if (fd_ >= 0) close(std::exchange(fd_, -1));
}

void SealedMemory::drop(std::uint64_t offset, std::uint64_t bytes) const {
  static_cast<void>(fallocate(fd_, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE,
                              static_cast<off_t>(offset), static_cast<off_t>(bytes)));
}

SealedView::SealedView(std::uint32_t pid, int fd, std::uint64_t bytes)
    : bytes_(bytes), base_(mapOf(pid, fd, bytes, false)) {}

SealedView::~SealedView() { munmap(base_, bytes_); }

void SealedView::forget(std::uint64_t offset, std::uint64_t bytes) const {
  madvise(base_ + offset, bytes, MADV_DONTNEED);
}

}  // namespace papilio::shm
