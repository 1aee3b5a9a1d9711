// Two threads that make the system calls of all streams for large payloads: one sends and one
// receives. They know nothing of the protocol, and never call the engine. The engine's thread calls
// all public methods, none of which waits for the network.
#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <unordered_map>
#include <vector>

#include "engine/transport.hpp"
#include "tcp_transport/frames.hpp"

namespace papilio::tcp {

class SocketThreads;

// What the threads have done with one socket since the engine last looked.
class SocketResults {
 public:
  std::uint64_t written = 0;  // frames
  std::string write_error;
  std::string read_error;  // it follows all frames

  void add(const IncomingFrame& frame);
  std::size_t frameCount() const { return frames_.size(); }
  IncomingFrame takeFrame(std::size_t index);
  void clear();  // keeps its memory

 private:
  struct Stored {
    std::uint64_t taken;
    std::size_t offset;  // of the header in bytes_; a payload without a buffer follows it
    std::size_t header_bytes;
    std::size_t payload_bytes;
    ReceiveBuffer buffer;
  };
  std::vector<Stored> frames_;
  std::vector<std::byte> bytes_;
};

// The threads' access to one socket, and to its writer and reader. These must outlive close().
class ThreadedSocket {
 public:
  ThreadedSocket(SocketThreads& threads, engine::PeerId peer, int socket, FrameWriter& writer,
                 FrameReader& reader)
      : threads_(threads), peer_(peer), socket_(socket), writer_(writer), reader_(reader) {}

  // The caller must not use the writer until all frames have been reported as written.
  void send(const OutgoingFrame& frame);
  // The caller must not use the reader in between, and must take the results before it does so.
  void startReading();
  void stopReading();
  // `results` must be empty.
  void takeResults(SocketResults& results);
  // Waits for a running system call, and writes what the socket still has room for. Afterwards no
  // thread touches the socket or a payload.
  void close();

 private:
  friend class SocketThreads;
  void write();  // on the sending thread
  void read();   // on the receiving thread
  template <class Change>
  void report(Change change);

  SocketThreads& threads_;
  const engine::PeerId peer_;
  const int socket_;

  std::mutex writing_;
  FrameWriter& writer_;
  bool closed_ = false;

  std::mutex reading_;
  FrameReader& reader_;
  bool reads_ = false;

  std::mutex queues_;  // never held during a system call; taken after the two above
  std::vector<OutgoingFrame> outgoing_;
  SocketResults results_;
  bool reported_ = false;  // the socket is in the list of those with results
  bool paused_ = false;    // the receiving thread waits for the engine to take its frames
};

class SocketThreads {
 public:
  // Throws std::system_error without descriptors or threads.
  SocketThreads(BufferPool& buffers, Lender& lender);
  ~SocketThreads();
  SocketThreads(const SocketThreads&) = delete;
  SocketThreads& operator=(const SocketThreads&) = delete;

  // Returns null if the threads cannot watch the socket. There is one socket per peer.
  std::shared_ptr<ThreadedSocket> add(engine::PeerId peer, int socket, FrameWriter& writer,
                                      FrameReader& reader);
  // Readable when takeReady() has something.
  int eventFd() const { return ready_event_.get(); }
  // Replaces the contents of `peers` with those whose sockets have results.
  void takeReady(std::vector<engine::PeerId>& peers);

 private:
  friend class ThreadedSocket;
  void serve(const char* name, int poller, void (ThreadedSocket::*work)());
  void stop();
  void remove(engine::PeerId peer, int socket);
  void onResults(engine::PeerId peer);

  BufferPool& buffers_;
  Lender& lender_;
  const Descriptor writable_;  // an epoll, as the next
  const Descriptor readable_;
  const Descriptor ready_event_;
  const Descriptor stop_event_;
  std::mutex mutex_;
  std::unordered_map<engine::PeerId, std::shared_ptr<ThreadedSocket>> sockets_;
  std::vector<engine::PeerId> ready_;
  std::vector<std::thread> threads_;
};

}  // namespace papilio::tcp
